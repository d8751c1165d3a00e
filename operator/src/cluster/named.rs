//! Which clusters the resources of one kind name, so that a cluster without any costs no request. This decides nothing.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::ClusterError;

/// The clusters that a resource may name, by namespace and name.
#[derive(Clone, Debug, Default)]
pub(crate) struct NamedClusters(Arc<Mutex<BTreeSet<(String, String)>>>);

impl NamedClusters {
    /// Notes that a resource names a cluster.
    pub(crate) fn note(&self, namespace: &str, cluster: &str) {
        self.lock().insert((namespace.to_owned(), cluster.to_owned()));
    }

    /// The resources that `request` finds for a cluster. It is made only `in_any_case`, or if there may be some.
    pub(super) async fn list<K>(
        &self,
        namespace: &str,
        cluster: &str,
        in_any_case: bool,
        request: impl Future<Output = Result<Vec<K>, ClusterError>>,
    ) -> Result<Vec<K>, ClusterError> {
        // The note is taken first: one that comes during the request stays.
        let is_named = self.lock().remove(&(namespace.to_owned(), cluster.to_owned()));
        if !is_named && !in_any_case {
            return Ok(Vec::new());
        }
        let listed = request.await;
        if !listed.as_ref().is_ok_and(Vec::is_empty) {
            self.note(namespace, cluster);
        }
        listed
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<(String, String)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
