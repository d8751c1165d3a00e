//! Reconciles a cluster's NetworkPolicy, and deletes it once the spec no longer asks for one.

use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::{Api, Client};
use ringmaster_plan::crd::CacheCluster;
use ringmaster_plan::{SETTLED, Spec, build, names};

use crate::reconcile::refusals::Refusals;
use crate::reconcile::{ClusterError, guards, with_timeout};

/// Returns whether it changed anything.
pub(super) async fn reconcile(client: &Client, cluster: &CacheCluster, spec: &Spec, refusals: &mut Refusals) -> bool {
    // In a pod, a client's default namespace is the pod's own.
    if let Some(policy) = build::network_policy(spec, client.default_namespace()) {
        return !guards::reconcile(client, &spec.uid, &[policy], &[], refusals).await.is_empty();
    }
    // A cluster does not settle while this deletion fails, so a settled cluster has no policy left to look for.
    let status = cluster.status.as_ref();
    if status.is_some_and(|status| status.state == SETTLED && status.observed_generation == spec.observed_generation) {
        return false;
    }
    let api: Api<NetworkPolicy> = Api::namespaced(client.clone(), &spec.namespace);
    let name = names::network_policy(&spec.name);
    match with_timeout("get networkpolicy", api.get_opt(&name)).await {
        Ok(present) => guards::remove(client, &spec.uid, &name, present.as_slice(), refusals).await,
        // An operator without this permission has created no policy.
        Err(ClusterError::Api(kube::Error::Api(status))) if status.code == 403 => false,
        Err(error) => {
            refusals.record(&format!("Reading NetworkPolicy {name}."), error);
            false
        }
    }
}
