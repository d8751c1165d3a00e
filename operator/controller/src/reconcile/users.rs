//! Reads users' passwords from their Secrets.
//!
//! Secrets are read by name, so the operator needs no permission to list them. Results are cached for [`CACHE_TTL`] or
//! until the resource changes, because a busy cluster is reconciled every second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::StreamExt;
use k8s_openapi::api::core::v1::Secret;
use kube::api::Api;
use kube::{Client, ResourceExt};
use ringmaster_plan::crd::{CacheCluster, SecretKey};
use ringmaster_plan::observed::{PasswordDigests, PasswordProblem};

use super::with_timeout;

/// Shorter than the reconciliation interval of an idle cluster.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(25);
/// How many Secrets of a cluster are read concurrently.
pub(super) const CONCURRENT_READS: usize = 8;

/// Keyed by user name. A user whose Secret could not be read has no entry.
type UserPasswords = BTreeMap<String, Result<PasswordDigests, PasswordProblem>>;

/// The cached passwords, by the cluster's namespace and name.
#[derive(Clone, Debug, Default)]
pub struct Passwords(Arc<Mutex<BTreeMap<(String, String), CacheEntry>>>);

#[derive(Clone, Debug)]
struct CacheEntry {
    /// The generation and annotations of the `CacheCluster`. Users can annotate it to force an immediate reread.
    generation: Option<i64>,
    annotations: BTreeMap<String, String>,
    read_at: Instant,
    passwords: UserPasswords,
}

impl Passwords {
    /// Reads the passwords from the Secrets that `auth.users` refers to.
    pub(super) async fn of_users(&self, client: &Client, cluster: &CacheCluster) -> UserPasswords {
        let id = (cluster.namespace().unwrap_or_default(), cluster.name_any());
        let generation = cluster.metadata.generation;
        let annotations = cluster.annotations().clone();
        if let Some(known) = self.cached(&id)
            && known.generation == generation
            && known.annotations == annotations
        {
            return known.passwords;
        }
        let named =
            cluster.spec.auth.users.iter().filter_map(|user| Some((&user.name, user.password_secret.as_ref()?)));
        let named: Vec<(&String, &SecretKey)> = named.collect();
        let count = named.len();
        // Users may share a Secret.
        let secrets: BTreeSet<String> = named.iter().map(|(_, key)| key.name.clone()).collect();
        let api: Api<Secret> = Api::namespaced(client.clone(), &id.0);
        let read = futures::stream::iter(secrets).map(|name| {
            let api = api.clone();
            async move {
                let secret = with_timeout("get secret", api.get_opt(&name)).await;
                secret.ok().map(|secret| (name, secret))
            }
        });
        let read: BTreeMap<String, Option<Secret>> =
            read.buffer_unordered(CONCURRENT_READS).filter_map(std::future::ready).collect().await;
        let found = named.into_iter().filter_map(|(user, key)| {
            let secret = read.get(&key.name)?;
            Some((user.clone(), passwords(secret.as_ref(), &key.key)))
        });
        let found: UserPasswords = found.collect();
        // An incomplete result is not cached, so missing passwords are read again until they exist.
        if count > 0 && found.values().filter(|found| found.is_ok()).count() == count {
            self.remember(
                id,
                CacheEntry { generation, annotations, read_at: Instant::now(), passwords: found.clone() },
            );
        }
        found
    }

    fn cached(&self, id: &(String, String)) -> Option<CacheEntry> {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(id).filter(|known| known.read_at.elapsed() < CACHE_TTL).cloned()
    }

    fn remember(&self, id: (String, String), entry: CacheEntry) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|_, known| known.read_at.elapsed() < CACHE_TTL);
        known.insert(id, entry);
    }
}

/// The digests of the passwords under a Secret's `key`.
pub(crate) fn passwords(secret: Option<&Secret>, key: &str) -> Result<PasswordDigests, PasswordProblem> {
    let Some(secret) = secret else { return Err(PasswordProblem::SecretMissing) };
    let data = secret.data.as_ref();
    match data.and_then(|data| data.get(key)) {
        Some(text) => PasswordDigests::of(&text.0).ok_or(PasswordProblem::Empty),
        None => Err(PasswordProblem::KeyMissing(data.map(|data| data.keys().cloned().collect()).unwrap_or_default())),
    }
}
