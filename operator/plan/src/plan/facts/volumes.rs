//! Queries on PVCs: which ones a member has, whether they fit the spec, and which ones earlier clusters have left.

use ringmaster_ring::MemberId;

use super::view::View;
use crate::observed::{PodProblem, VolumeClaim};
use crate::persistence::VolumePart;
use crate::{Bytes, Spec, counted, names};

/// How long provisioning a volume may take before the operator reports a problem.
const BIND_TIMEOUT_S: i64 = 60;

/// The PVCs of a member that are not being deleted.
pub(crate) fn live_pvcs<'a>(view: &View<'a>, id: MemberId) -> impl Iterator<Item = &'a VolumeClaim> + use<'a> {
    view.observed.volumes.get(&id).into_iter().flatten().filter(|pvc| !pvc.deleting)
}

/// Whether any PVC of a member is being deleted. Kubernetes keeps it only until the pod exits.
pub(super) fn is_deleted(view: &View<'_>, id: MemberId) -> bool {
    view.observed.volumes.get(&id).is_some_and(|pvcs| pvcs.iter().any(|pvc| pvc.deleting))
}

/// The PVCs of a data member that are smaller than the spec requires, each with its desired size.
pub(crate) fn too_small<'a>(view: &View<'a>, id: MemberId) -> impl Iterator<Item = (&'a VolumeClaim, Bytes)> + use<'a> {
    let volumes = view.spec.volumes();
    live_pvcs(view, id).filter(|pvc| pvc.shard.is_some()).filter_map(move |pvc| {
        let wanted = volumes?.of_member(pvc.shard).into_iter().find(|wanted| wanted.part == pvc.part)?;
        (pvc.capacity < Some(wanted.size)).then_some((pvc, wanted.size))
    })
}

/// The spec to recreate a member with if its volumes do not match the current spec. With a different volume layout it
/// would not find its files.
pub(crate) fn fitting_spec(view: &View<'_>, id: MemberId) -> Option<Box<Spec>> {
    let is_witness = live_pvcs(view, id).next()?.shard.is_none();
    let has_log = live_pvcs(view, id).any(|pvc| pvc.part == VolumePart::Log);
    let fits = is_witness && view.spec.volumes().is_some();
    view.spec.with_volumes(has_log).filter(|_| !fits).map(Box::new)
}

/// Why a member's PVC is not bound. The scheduler reports only that it is unbound.
pub(super) fn unbound(view: &View<'_>, id: MemberId) -> Option<PodProblem> {
    let pod = view.pod(id).filter(|pod| pod.node.is_none())?;
    let set = view.stateful_set(id)?;
    let pvcs = live_pvcs(view, id).filter(|pvc| pvc.capacity.is_none());
    let pvc = pvcs.max_by_key(|pvc| pvc.bind_error.is_some())?;
    let field = pvc.part.field();
    let namespace = &view.spec.namespace;
    let lacks_class = |words: &str| {
        words.contains("no storage class is set") || words.contains("storageclass") && words.contains("not found")
    };
    // A StorageClass with `WaitForFirstConsumer` binds only after scheduling, so the scheduler's message has the real
    // cause.
    let waits_for_a_node = pod.problem.as_ref().is_some_and(|problem| !problem.message.contains("unbound"));
    let (reason, message) = match pvc.bind_error.as_deref() {
        Some(words) if lacks_class(words) => (
            "StorageClassMissing",
            format!(
                "{words}. Set {field}.className to a class from `kubectl get storageclass`, or set spec.storage to {{type: Memory}} to keep the data only in memory"
            ),
        ),
        Some(words) => {
            ("VolumeUnbound", format!("its volume cannot be provisioned: {words}. Check size and className in {field}"))
        }
        None if waits_for_a_node || view.seconds_since(set.created_at) < BIND_TIMEOUT_S => return None,
        None => {
            ("VolumeUnbound", format!("its PVC is not bound: see `kubectl describe pvc -n {namespace} {}`", pvc.name))
        }
    };
    Some(PodProblem { reason: reason.to_owned(), message })
}

/// Names the volumes that earlier clusters with this name have left, and what can be done with them.
pub(crate) fn retained(view: &View<'_>) -> Option<String> {
    let found = &view.observed.environment.retained_volumes;
    let spec = view.spec;
    let name = &spec.name;
    let namespace = &spec.namespace;
    let label = names::LABEL_CLUSTER;
    let uid = &spec.uid;
    let choices: Vec<String> = found.keys().map(|uid| format!("`adoptVolumesOf: {uid}`")).collect();
    (!found.is_empty()).then(|| {
        format!(
            "an earlier cluster with this name left {}: `kubectl get pvc -n {namespace} -l 'app.kubernetes.io/instance={name},{label},{label}!={uid}'`. A CacheCluster that is created with {} starts with their data",
            counted(found.values().sum::<usize>(), "unused PVC"),
            choices.join(" or ")
        )
    })
}
