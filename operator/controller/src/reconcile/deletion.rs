//! Handles a deleted cluster: its members are told to exit at once, instead of waiting for replacements.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::{Api, ListParams};
use kube::{Resource, ResourceExt};
use ringmaster_plan::crd::CacheCluster;
use ringmaster_plan::names;
use ringmaster_plan::observed::Identity;
use ringmaster_ring::Generation;

use super::{ClusterError, Context, guards, with_timeout};

/// The tokens of recently seen clusters. They are cached because Kubernetes deletes a cluster's Secrets together with
/// its members, and without the token those members exit only after their grace period. The cache is also used to
/// restore a deleted Secret.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tokens(Arc<Mutex<BTreeMap<RingKey, (Identity, String)>>>);

/// The ring that a token belongs to: each generation of a ring has its own token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RingKey {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) generation: Generation,
}

impl RingKey {
    fn of(cluster: &CacheCluster, generation: Generation) -> Self {
        let namespace = cluster.namespace().unwrap_or_default();
        let uid = cluster.uid().unwrap_or_default();
        Self { namespace, name: cluster.name_any(), uid, generation }
    }
}

impl Tokens {
    pub(super) fn remember(&self, cluster: &CacheCluster, identity: &Identity, token: &str) {
        self.tokens().insert(RingKey::of(cluster, identity.generation), (identity.clone(), token.to_owned()));
    }

    fn recall(&self, ring_key: &RingKey) -> Option<String> {
        self.tokens().get(ring_key).map(|(_, token)| token.clone())
    }

    pub(super) fn newest(&self, cluster: &CacheCluster) -> Option<(Identity, String)> {
        let generations = RingKey::of(cluster, Generation(0))..=RingKey::of(cluster, Generation(u32::MAX));
        self.tokens().range(generations).next_back().map(|(_, known)| known.clone())
    }

    /// Forgets the tokens of clusters with this name, except those whose UID satisfies `is_alive`.
    fn forget(&self, namespace: &str, name: &str, is_alive: impl Fn(&str) -> bool) {
        self.tokens()
            .retain(|ring_key, _| ring_key.namespace != namespace || ring_key.name != name || is_alive(&ring_key.uid));
    }

    fn tokens(&self) -> MutexGuard<'_, BTreeMap<RingKey, (Identity, String)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tells the terminating pods of deleted clusters with this name to exit at once. A pod that is not terminating may be
/// an orphan that still serves. Pods of the current cluster with this name are skipped, unless its UID is `doomed`.
pub(crate) async fn disband(
    context: &Context,
    namespace: &str,
    name: &str,
    doomed: Option<&str>,
) -> Result<(), ClusterError> {
    let selector = format!(
        "app.kubernetes.io/component=cache,app.kubernetes.io/managed-by={},app.kubernetes.io/instance={name}",
        names::MANAGER
    );
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), namespace);
    let pods = with_timeout("list pods", pods.list(&ListParams::default().labels(&selector))).await?;
    // The cluster is read after the pods, so if the list includes pods of a new cluster with this name, this read finds
    // that cluster.
    let cluster = super::get(&context.client, namespace, name).await?;
    let live_uid =
        cluster.filter(|cluster| cluster.meta().deletion_timestamp.is_none()).and_then(|cluster| cluster.uid());
    let live_uid = live_uid.as_deref().filter(|uid| doomed != Some(uid));
    let is_alive = |uid: &str| {
        live_uid == Some(uid)
            || pods.iter().any(|pod| pod.labels().get(names::LABEL_CLUSTER).is_some_and(|of| of == uid))
    };
    context.tokens.forget(namespace, name, is_alive);
    for pod in &pods {
        let Some(uid) = pod.labels().get(names::LABEL_CLUSTER).filter(|uid| live_uid != Some(uid)) else { continue };
        if pod.metadata.deletion_timestamp.is_none() && doomed != Some(uid) {
            continue;
        }
        let Some(endpoint) = context.members.endpoint_of(pod) else { continue };
        let generation = pod.labels().get(names::LABEL_GENERATION).and_then(|text| text.parse().ok());
        let ring_key = RingKey {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: uid.clone(),
            generation: generation.unwrap_or(Generation(1)),
        };
        let token = match context.tokens.recall(&ring_key) {
            Some(token) => Some(token),
            None => read_token(context, &ring_key).await?,
        };
        let Some(token) = token else {
            let pod_uid = pod.uid().unwrap_or_default();
            if context.reported_pods.get(&pod_uid).is_none() {
                context.reported_pods.insert(&pod_uid, (), std::time::Duration::from_secs(3_600));
                tracing::warn!(pod = %pod.name_any(), %namespace, "the cluster's Secret is gone or has no owner, so the pod exits only after its grace period");
            }
            continue;
        };
        match context.members.disband(&endpoint, &token).await {
            Ok(()) => {
                tracing::info!(pod = %pod.name_any(), %namespace, "told the member of a deleted cluster to exit without a replacement")
            }
            Err(error) => {
                tracing::debug!(pod = %pod.name_any(), %namespace, %error, "failed to tell the member of a deleted cluster to exit")
            }
        }
    }
    Ok(())
}

/// Also returns `None` for a Secret that the cluster does not own: it may be a copy, whose token the original cluster's
/// members accept.
pub(super) async fn read_token(context: &Context, ring_key: &RingKey) -> Result<Option<String>, ClusterError> {
    let RingKey { namespace, name, uid, generation } = ring_key;
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), namespace);
    let secret_name = names::identity_secret(name, uid, *generation);
    let secret = with_timeout("get secret", secrets.get_opt(&secret_name)).await?;
    let token = secret.filter(|secret| guards::belongs_to(secret, uid)).and_then(|secret| secret.data?.remove("token"));
    Ok(token.and_then(|token| String::from_utf8(token.0).ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring_key(name: &str, uid: &str, generation: u32) -> RingKey {
        let namespace = "shop".to_owned();
        let name = name.to_owned();
        let uid = uid.to_owned();
        RingKey { namespace, name, uid, generation: Generation(generation) }
    }

    #[test]
    fn each_generation_has_its_token_and_a_cluster_without_pods_is_forgotten() {
        let tokens = Tokens::default();
        let remember = |ring_key: RingKey, token: &str| {
            let (first_serial, image, recovered) = Default::default();
            let uuid = ringmaster_ring::ClusterUuid(0);
            let generation = ring_key.generation;
            let identity = Identity { uuid, generation, first_serial, image, recovered };
            tokens.tokens().insert(ring_key, (identity, token.to_owned()));
        };
        remember(ring_key("sessions", "old", 1), "first");
        remember(ring_key("sessions", "old", 2), "second");
        remember(ring_key("sessions", "new", 1), "third");
        remember(ring_key("other", "o", 1), "fourth");
        assert_eq!(tokens.recall(&ring_key("sessions", "old", 1)).as_deref(), Some("first"));
        tokens.forget("shop", "sessions", |uid| uid == "new");
        assert_eq!(tokens.recall(&ring_key("sessions", "old", 2)), None);
        assert_eq!(tokens.recall(&ring_key("sessions", "new", 1)).as_deref(), Some("third"));
        assert_eq!(tokens.recall(&ring_key("other", "o", 1)).as_deref(), Some("fourth"));
    }
}
