//! Strategic merge patches that give a running member more memory.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Container, ResourceRequirements};
use serde_json::{Value, json};

use super::MemberMemory;
use super::arguments::{CLIENT_MEMORY, LOG_SIZE, MEMORY_MAX};
use super::stateful_set::{BESIDE_DATA, CONTAINER, GRACE_S, grace_s};
use crate::{Bytes, Spec, names};

/// The patch for the `resize` subresource of the pod with this UID, which belongs to `set`.
#[must_use]
pub fn resized_pod(spec: &Spec, set: &StatefulSet, uid: &str, limit: Bytes) -> Value {
    let resources = resources(spec, set, limit);
    json!({"metadata": {"uid": uid}, "spec": {"containers": [{"name": CONTAINER, "resources": resources}]}})
}

/// The patch for a StatefulSet, so that its next pod starts with the size of the resized pod. Everything else stays as
/// it was rendered.
#[must_use]
pub fn resized_stateful_set(spec: &Spec, set: &StatefulSet, limit: Option<Bytes>) -> Value {
    let annotations = json!({names::ANNOTATION_TEMPLATE: spec.template.0, names::ANNOTATION_RECIPE: spec.recipe()});
    let metadata = json!({"uid": set.metadata.uid, "annotations": annotations});
    let Some(limit) = limit else { return json!({"metadata": metadata}) };
    let arguments = main_container(set).into_iter().flat_map(|it| it.args.iter().flatten());
    let resized = |argument: &String| match argument.starts_with(MEMORY_MAX) {
        true => format!("{MEMORY_MAX}{}", spec.memory_max.0),
        false => argument.clone(),
    };
    let arguments: Vec<String> = arguments.map(resized).collect();
    let memory = MemberMemory::for_spec(spec, spec.memory_max);
    let environment =
        [(BESIDE_DATA, memory.beside_data()), (LOG_SIZE, memory.log_size()), (CLIENT_MEMORY, memory.client_buffers)];
    let environment = environment.map(|(name, bytes)| json!({"name": name, "value": bytes.0.to_string()}));
    let resources = resources(spec, set, limit);
    let container = json!({"name": CONTAINER, "args": arguments, "env": environment, "resources": resources});
    let pod = json!({"containers": [container], "terminationGracePeriodSeconds": grace_s(spec, spec.memory_max)});
    json!({"metadata": metadata, "spec": {"template": {"spec": pod}}})
}

/// Whether a pod created for the `former` size has a long enough grace period to sync the new size's data. A pod's
/// grace period is immutable, but is computed as twice the time needed. The data may therefore grow as long as the
/// required period stays between the same two doublings of the minimum. Fixed bounds keep small steps from adding up.
pub(crate) fn has_grace_for(spec: &Spec, former: Bytes) -> bool {
    let doublings = |data| (grace_s(spec, data) / GRACE_S).checked_ilog2();
    doublings(former) == doublings(spec.memory_max)
}

fn main_container(set: &StatefulSet) -> Option<&Container> {
    set.spec.as_ref()?.template.spec.as_ref()?.containers.iter().find(|it| it.name == CONTAINER)
}

/// The request stays at least the same share of the limit. A LimitRange or the pod's QoS class may demand that share,
/// and a member of an older operator has a larger log.
fn resources(spec: &Spec, set: &StatefulSet, limit: Bytes) -> Value {
    let same_share = || {
        let ResourceRequirements { requests, limits, .. } = main_container(set)?.resources.as_ref()?;
        let [request, former] = [requests, limits].map(|of| Bytes::parse(&of.as_ref()?.get("memory")?.0).ok());
        let bytes = (u128::from(limit.0) * u128::from(request?.0)).div_ceil(u128::from(former?.0.max(1)));
        Some(Bytes(u64::try_from(bytes).ok()?).round_up_to_mebibytes().min(limit))
    };
    let request = MemberMemory::for_spec(spec, spec.memory_max).request(spec);
    let request = request.max(same_share().unwrap_or(request));
    json!({"requests": {"memory": request.to_string()}, "limits": {"memory": limit.to_string()}})
}
