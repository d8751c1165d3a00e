//! Finds why a member must be replaced. The first matching reason wins.

use ringmaster_ring::{Member, MemberId, MemberStatus, ReplaceReason, Ring};

use super::members::{is_busy, replaced_by};
use super::placement::{PLACEMENT_INTERVAL_S, is_misplaced};
use super::view::View;
use super::{disks, stale};
use crate::crd::OnCordon;
use crate::observed::{Node, Pod};

/// How soon a replacement begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// A drain or deletion is waiting for the member, or a copy is missing or wrong. The replacement starts
    /// immediately.
    Urgent,
    /// Only the operator wants the replacement. Members take turns, and only while nothing else is wrong.
    Routine,
}

pub(crate) fn urgency(reason: ReplaceReason) -> Urgency {
    match reason {
        ReplaceReason::NodeCordoned | ReplaceReason::Terminating | ReplaceReason::Lost | ReplaceReason::Differs => {
            Urgency::Urgent
        }
        ReplaceReason::Outdated | ReplaceReason::Misplaced => Urgency::Routine,
    }
}

/// Why this member must be replaced, if it must.
///
/// A node that is not ready is not a reason by itself: its members may still be in sync, which the ring tracks.
pub(crate) fn reason(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member) -> Option<ReplaceReason> {
    if disks::is_awaited(ring, id) || stale::is_kept(view, ring, id) {
        None
    } else if is_leaving(view, id, member) {
        Some(ReplaceReason::Terminating)
    } else if is_on_leaving_node(view, id) {
        Some(ReplaceReason::NodeCordoned)
    } else if is_lost(view, ring, id) || disks::is_lost(view, id) {
        Some(ReplaceReason::Lost)
    } else if needs_repair(ring, id, member) {
        Some(ReplaceReason::Differs)
    } else if let Some((_, next)) = replaced_by(ring, member).and_then(|_| ring.spare_of(id)) {
        // A canary that has its own spare inherits that spare's reason, which is the reason of the member that the
        // canary was to replace.
        next.replaces.as_ref().map(|replaces| replaces.reason)
    } else if view.needs_rollout(member) || view.stateful_set(id).is_some_and(|set| set.restart_requested) {
        Some(ReplaceReason::Outdated)
    } else if is_misplaced(view, ring, id, member) && !has_placement_failed(view, id) {
        Some(ReplaceReason::Misplaced)
    } else {
        None
    }
}

/// Whether the member is terminating: the ring says so, or its pod or StatefulSet is being deleted.
pub(crate) fn is_leaving(view: &View<'_>, id: MemberId, member: &Member) -> bool {
    let is_pod_deleting = view.pod(id).is_some_and(Pod::is_deleting);
    let is_set_deleting = view.stateful_set(id).is_some_and(|set| set.deleting);
    is_pod_deleting
        || is_set_deleting
        || (member.leaving && !is_marked_only(view, id, member) && !is_back_with_disk(view, id, member))
}

/// Whether a new process has the member's disk. Its announcement will clear the mark that the former process left.
fn is_back_with_disk(view: &View<'_>, id: MemberId, member: &Member) -> bool {
    let is_new = |status: &MemberStatus| !status.terminating && Some(status.presence.boot) != member.boot();
    view.status(id).is_some_and(|status| status.storage.is_some() && is_new(status))
}

/// Whether the ring marks the member as leaving only because the operator wanted to move its vote. The process itself
/// reports that it is not terminating.
pub(crate) fn is_marked_only(view: &View<'_>, id: MemberId, member: &Member) -> bool {
    let is_running = |status: &MemberStatus| !status.terminating && Some(status.presence.boot) == member.boot();
    member.leaving && view.status(id).is_some_and(is_running)
}

pub(crate) fn is_on_leaving_node(view: &View<'_>, id: MemberId) -> bool {
    view.spec.on_cordon == OnCordon::Replace && view.node(id).is_some_and(|node| node.leave_reason().is_some())
}

/// Whether a healthy member is replaced only because its node will be drained later. All members of all clusters may be
/// in that state at once, so only a few are replaced at a time, and their spares wait for a node without another copy.
pub(crate) fn is_drained_later(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    is_on_leaving_node(view, id)
        && view.node(id).is_some_and(Node::is_drained_later)
        && view.is_in_sync(ring, id)
        && ring.members.get(&id).is_some_and(|member| !is_leaving(view, id, member))
}

/// Whether the member has been out of sync and unreachable for `repairAfterSeconds`, or is partitioned from the other
/// members while the operator can reach it.
pub(crate) fn is_lost(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let allowed_s = i64::from(view.spec.repair_after_s);
    view.absent_since(ring, id).is_some_and(|since| view.seconds_since(since) >= allowed_s)
        || is_stalled(view, ring, id, allowed_s.max(STALLED_S))
}

/// An out-of-sync replica receives data at least this often, unless it cannot reach its primary.
pub(crate) const STALLED_S: i64 = 60;

/// A disk that takes longer than this to load or write all of a member's data is considered hung.
const DISK_TIMEOUT_S: i64 = 3_600;

pub(crate) fn is_stalled(view: &View<'_>, ring: &Ring, id: MemberId, for_s: i64) -> bool {
    let for_s = if view.status(id).is_some_and(is_busy) { for_s.max(DISK_TIMEOUT_S) } else { for_s };
    view.stalled_since(ring, id).is_some_and(|since| view.seconds_since(since) >= for_s)
}

/// Whether a search for a better node failed recently.
pub(crate) fn has_placement_failed(view: &View<'_>, id: MemberId) -> bool {
    view.last_status.placement_tried(id).is_some_and(|tried| view.seconds_since(tried) < PLACEMENT_INTERVAL_S)
}

/// Whether a differing copy must be replaced. A primary is kept, because a spare would only copy its data. A repair in
/// progress is completed.
pub(crate) fn needs_repair(ring: &Ring, id: MemberId, member: &Member) -> bool {
    let replacement = || ring.spare_of(id).and_then(|(_, spare)| spare.replaces.as_ref());
    let is_in_progress = || replacement().is_some_and(|replaces| replaces.reason == ReplaceReason::Differs);
    member.check.differs && !ring.is_primary(id) && (member.check.may_repair() || is_in_progress())
}
