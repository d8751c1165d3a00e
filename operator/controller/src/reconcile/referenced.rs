//! Tracks which clusters are referenced by resources of one kind, so that a cluster without any costs no API request.
//! This is only an optimization.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::ClusterError;

/// The clusters that may be referenced by a resource, by namespace and name.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReferencedClusters(Arc<Mutex<BTreeSet<(String, String)>>>);

impl ReferencedClusters {
    /// Records that a resource references a cluster.
    pub(crate) fn record(&self, namespace: &str, cluster: &str) {
        self.lock().insert((namespace.to_owned(), cluster.to_owned()));
    }

    /// Lists a cluster's resources with `request`. The request is only sent if there may be some, or if `force` is set.
    pub(super) async fn list<K>(
        &self,
        namespace: &str,
        cluster: &str,
        force: bool,
        request: impl Future<Output = Result<Vec<K>, ClusterError>>,
    ) -> Result<Vec<K>, ClusterError> {
        // The entry is removed first, so that one recorded during the request is not lost.
        let is_referenced = self.lock().remove(&(namespace.to_owned(), cluster.to_owned()));
        if !is_referenced && !force {
            return Ok(Vec::new());
        }
        let listed = request.await;
        if !listed.as_ref().is_ok_and(Vec::is_empty) {
            self.record(namespace, cluster);
        }
        listed
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<(String, String)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
