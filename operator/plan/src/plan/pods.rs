//! What the planner decides about the contents of members' pods: whether they may request less memory, and what happens
//! when a sidecar fails.

use ringmaster_ring::MemberId;

use super::draft::Draft;
use super::view::View;
use crate::names::SIDECAR_NOT_READY;
use crate::observed::PodProblem;

/// How long a pod must stay ready. A sidecar that crashes soon after each start makes its pod ready for moments.
const STEADY_AFTER_S: i64 = 10;
/// How long the sidecars of a new member may take to become ready before the status reports them.
const READY_TIMEOUT_S: i64 = 30;

/// The sidecar that keeps a running member's pod from being ready, and so out of the cluster's Service.
pub(super) fn unready_sidecar<'a>(view: &View<'a>, id: MemberId) -> Option<&'a PodProblem> {
    let is_due = view.seconds_since(view.stateful_set(id)?.created_at) >= READY_TIMEOUT_S;
    let pod = view.pod(id).filter(|pod| is_due && !pod.is_deleting())?;
    pod.problem.as_ref().filter(|problem| problem.reason == SIDECAR_NOT_READY)
}

/// A spare can be in sync although its sidecar fails. It must not replace a ready member of another spec, or a rolling
/// update would leave the Service without endpoints. Returns what the replacement waits for.
pub(super) fn swap_blocker(view: &View<'_>, member: MemberId, spare: MemberId, draft: &mut Draft) -> Option<String> {
    let template = &view.stateful_set(spare)?.template;
    let is_update = *template == view.spec.template.0 && *template != view.stateful_set(member)?.template;
    let is_steady = view.pod(spare)?.ready_since.is_some_and(|since| view.seconds_since(since) >= STEADY_AFTER_S);
    let may_stay = view.is_ready(member) && !view.pod(member)?.is_deleting();
    if view.spec.pod_extras.sidecars.is_empty() || !is_update || is_steady || !may_stay {
        return None;
    }
    if let Some(problem) = unready_sidecar(view, spare) {
        draft.cannot_start(format!("{} (the spare for {})", view.name(spare), view.name(member)), problem.clone());
    }
    Some(format!("the sidecars of {} to be ready for {STEADY_AFTER_S} s", view.name(spare)))
}

/// Reports the first member with a failing sidecar, unless a replacement reports one already.
pub(super) fn report(view: &View<'_>, draft: &mut Draft) {
    let active = view.ring.iter().flat_map(|ring| &ring.members).filter(|(_, member)| member.is_active());
    let first = active.map(|(id, _)| *id).find_map(|id| Some((id, unready_sidecar(view, id)?)));
    if let Some((id, problem)) = first
        && draft.blockers.iter().all(|blocker| blocker.reason != SIDECAR_NOT_READY)
    {
        draft.warn(SIDECAR_NOT_READY, format!("the pod of {} is not ready: {}", view.name(id), problem.message));
    }
}
