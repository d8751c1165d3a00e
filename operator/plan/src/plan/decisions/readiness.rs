//! Takes the pod of a lost copy out of the Services for clients, without waiting for Kubernetes to notice its node
//! (docs/internals/adr/0045).
//!
//! The operator sets the pod's `Ready` condition to false, as Kubernetes does later. A kubelet that runs overwrites the
//! condition with the result of its probe, so the pod comes back even without an operator.

use ringmaster_ring::{MemberId, Ring};

use super::step::{PlannedStep, Step};
use crate::observed::Pod;
use crate::plan::facts::view::View;

pub(crate) fn steps(view: &View<'_>) -> Vec<PlannedStep> {
    // An operator that is cut off from most voters may have an old ring, in which the live copy is the lost one.
    let is_current = |ring: &&Ring| !view.is_majority_silent(ring) && !view.is_stale(ring);
    let Some(ring) = view.ring.filter(is_current).filter(|_| !view.observed.environment.is_one_machine) else {
        return Vec::new();
    };
    ring.members.keys().filter_map(|id| step(view, ring, *id, view.pod(*id)?)).collect()
}

fn step(view: &View<'_>, ring: &Ring, id: MemberId, pod: &Pod) -> Option<PlannedStep> {
    let (is_ready, why) = if view.is_ready(id) && is_lost(view, ring, id) {
        (false, format!("Taking {} out of the Services: it is out of sync and unreachable.", view.name(id)))
    } else if pod.is_withdrawn && view.is_in_sync(ring, id) && view.status(id).is_some() && !view.is_on_lost_node(id) {
        (true, format!("Putting {} back into the Services: it is in sync again.", view.name(id)))
    } else {
        return None;
    };
    Some(PlannedStep { step: Step::SetReady { member: id, uid: pod.uid.clone(), is_ready }, why })
}

/// Whether a copy has left the in-sync set, and its own readiness probe cannot show that: it does not respond, or it is
/// cut off from the ring and has not heard of the change.
fn is_lost(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let has_data = ring.members.get(&id).is_some_and(|member| member.shard.is_some());
    let is_unaware = view.status(id).is_none_or(|status| status.in_sync && status.ring_epoch < Some(ring.epoch));
    has_data && is_unaware && !view.is_in_sync(ring, id)
}
