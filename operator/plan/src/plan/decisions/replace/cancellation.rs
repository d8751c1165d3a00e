//! Decides when a spare is cancelled before it has replaced its member, and what the next spare must do differently.

use ringmaster_ring::{Member, ReplaceReason};

use super::pair::Swap;
use crate::plan::decisions::copies;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::reasons::{self, Urgency};
use crate::plan::facts::retirement::blocks_retirement;
use crate::plan::facts::startup::{self, problem};
use crate::plan::facts::{disks, image, placement};

/// How long a spare may wait for a better node than its member's, or for a node without another copy.
const PLACEMENT_TIMEOUT_S: i64 = 120;
/// The longer timeout that applies if an autoscaler is adding a node, which takes three to five minutes.
const SCALE_UP_TIMEOUT_S: i64 = 420;
/// How long the spare of an urgent replacement may take to start before the operator tries a different one.
pub(super) const START_TIMEOUT_S: i64 = 120;
/// How long a spare with a broken disk is kept. The next one may fare no better, and each costs a full sync.
const BROKEN_DISK_KEPT_S: i64 = 600;
/// The Kubernetes reason for a pod that fits on no node.
pub(super) const UNSCHEDULABLE: &str = "Unschedulable";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cancellation {
    /// The member is being replaced only because it is misplaced, and the spare is placed no better.
    NoBetterPlacement,
    /// The member is being replaced only because it is misplaced, and the spare is unschedulable.
    Unschedulable,
    /// The spare requires a node without another copy, and none is available. The next spare may share a node, if
    /// necessary with the member that it replaces.
    NoOwnNode,
    /// The spare's spec does not start. The next spare uses the other spec: the member's own, or the current one.
    DoesNotStart,
    /// The spare does not start on this node, and Kubernetes never moves a pod. The next one prefers another node.
    DoesNotStartOn(String),
    /// `copies` has been lowered, so the member is removed without a replacement.
    MemberIsSurplus,
    /// Nothing is wrong with the member any more, as after `kubectl uncordon`.
    MemberMayStay,
    Terminating,
    /// The spare was created from an outdated spec.
    Outdated,
    NodeIsLeaving,
    /// The spare was lost before it was in sync. The next one prefers another node.
    Lost,
    /// The spare's disk is beyond repair. The next one gets another volume.
    DiskIsBroken,
    /// The spare's data differs from its primary's.
    Differs,
}

impl Cancellation {
    /// The first reason that applies. A spare that is already primary is never cancelled.
    pub(super) fn of(swap: &Swap<'_>) -> Option<Self> {
        if swap.is_spare_primary() {
            return None;
        }
        let of_placement = || no_better_placement(swap).or_else(|| has_no_own_node(swap).then_some(Self::NoOwnNode));
        let of_start = || {
            let does_not_start = (cannot_start(swap) || is_refused(swap)).then_some(Self::DoesNotStart);
            does_not_start.or_else(|| node_to_leave(swap).map(|node| Self::DoesNotStartOn(node.to_owned())))
        };
        let of_spare = || reason_if_unusable(swap).or_else(|| has_broken_disk(swap).then_some(Self::DiskIsBroken));
        of_placement().or_else(of_start).or_else(|| reason_if_unneeded(swap)).or_else(of_spare)
    }

    /// The first reason to cancel a canary, in sync or not, that is unrelated to its image.
    pub(super) fn of_canary(swap: &Swap<'_>) -> Option<Self> {
        let Swap { view, ring, member_id, member, spare_id, spare } = *swap;
        if has_no_own_node(swap) {
            Some(Self::NoOwnNode)
        } else if copies::surplus(view, ring, member.shard).iter().any(|(id, _)| *id == member_id) {
            Some(Self::MemberIsSurplus)
        } else if reasons::is_leaving(view, spare_id, spare) {
            Some(Self::Terminating)
        } else if reasons::is_on_leaving_node(view, spare_id) {
            Some(Self::NodeIsLeaving)
        } else {
            (view.is_on_lost_node(spare_id) && reasons::is_lost(view, ring, spare_id)).then_some(Self::Lost)
        }
    }

    /// Records in the status what the member's next spare must do differently.
    pub(super) fn remember(&self, swap: &Swap<'_>, draft: &mut Draft) {
        let Swap { view, ring, member_id, member, spare_id, spare } = *swap;
        match self {
            Self::NoBetterPlacement | Self::Unschedulable | Self::NoOwnNode => {
                draft.placement_failed.insert(member_id);
            }
            Self::DoesNotStart => drop(draft.failed_templates.insert(member_id, spare.template.clone())),
            Self::DoesNotStartOn(node) => drop(draft.lost_spares.insert(member_id, node.clone())),
            Self::MemberIsSurplus
            | Self::MemberMayStay
            | Self::Terminating
            | Self::Outdated
            | Self::NodeIsLeaving
            | Self::DiskIsBroken
            | Self::Differs
            | Self::Lost => {
                if !reasons::is_lost(view, ring, spare_id) {
                    return;
                }
                if let Some(node) = view.node_name(spare_id) {
                    draft.lost_spares.insert(member_id, node.to_owned());
                }
                if reasons::reason(view, ring, member_id, member) == Some(ReplaceReason::Misplaced) {
                    draft.placement_failed.insert(member_id);
                }
            }
        }
    }

    /// The reason for messages, worded to follow "because".
    pub(super) fn why(&self, swap: &Swap<'_>) -> String {
        let member = swap.view.name(swap.member_id);
        let spare = swap.view.name(swap.spare_id);
        match self {
            Self::NoBetterPlacement => format!("{spare} is no better placed"),
            Self::Unschedulable => format!("{spare} cannot be scheduled"),
            Self::NoOwnNode => format!("{spare} cannot be scheduled on a node without another copy"),
            Self::DoesNotStart => format!("{spare} does not start"),
            Self::DoesNotStartOn(node) => format!("{spare} does not start on {node}"),
            Self::MemberIsSurplus => format!("{member} is no longer needed"),
            Self::MemberMayStay => format!("{member} no longer has to leave"),
            Self::Terminating => format!("the pod of {spare} is terminating"),
            Self::Outdated => format!("{spare} was created from an older spec"),
            Self::NodeIsLeaving => format!("the node of {spare} is also being removed"),
            Self::Lost => format!("{spare} was lost before it was in sync"),
            Self::Differs => format!("{spare} differs from its primary"),
            Self::DiskIsBroken => format!("the disk of {spare} does not work"),
        }
    }
}

/// Cancels a spare that does not improve a misplaced member's placement. Otherwise two copies on one node would be
/// replaced forever, and an unschedulable spare would block a rolling update.
fn no_better_placement(swap: &Swap<'_>) -> Option<Cancellation> {
    let Swap { view, ring, member_id, member, spare_id, .. } = *swap;
    if reasons::reason(view, ring, member_id, member) != Some(ReplaceReason::Misplaced) {
        return None;
    }
    if let Some(is_improved) = placement::is_improved(view, ring, member_id, spare_id) {
        return (!is_improved).then_some(Cancellation::NoBetterPlacement);
    }
    is_placement_overdue(swap).then_some(Cancellation::Unschedulable)
}

pub(super) fn is_placement_overdue(swap: &Swap<'_>) -> bool {
    let Swap { view, spare_id, .. } = *swap;
    let is_node_coming = view.observed.environment.pending_scale_ups.contains(&spare_id);
    let allowed_s = if is_node_coming { SCALE_UP_TIMEOUT_S } else { PLACEMENT_TIMEOUT_S };
    view.stateful_set(spare_id).is_some_and(|set| view.seconds_since(set.created_at) >= allowed_s)
}

fn has_no_own_node(swap: &Swap<'_>) -> bool {
    let Swap { view, ring, member_id, spare_id, .. } = *swap;
    let Some(set) = view.stateful_set(spare_id) else { return false };
    let pod = view.pod(spare_id).filter(|pod| pod.node.is_none());
    let waits = pod.and_then(|pod| pod.problem.as_ref()).is_some_and(|problem| problem.reason == UNSCHEDULABLE);
    waits && set.own_node_required && is_placement_overdue(swap) && !reasons::is_drained_later(view, ring, member_id)
}

/// Whether the spare of an urgent replacement fails to start, and a spare with a different spec might succeed.
fn cannot_start(swap: &Swap<'_>) -> bool {
    let Swap { view, member, spare_id, spare, .. } = *swap;
    let Some(set) = view.stateful_set(spare_id) else { return false };
    let Some(problem) = problem(view, spare_id) else { return false };
    // This is a placement problem: see `has_no_own_node`.
    let seeks_a_node = set.own_node_required && problem.reason == UNSCHEDULABLE;
    // If the specs differ only in the image, switching to the unproven one would not help with a problem such as lack
    // of room.
    let would_fail_too = || {
        view.is_template_in_use(spare)
            && image::problem(view, spare_id).is_none()
            && view.spec_of(&spare.template).is_some_and(|former| view.spec.only_changes_image_of(&former))
    };
    is_urgent(swap)
        && (spare.present.is_none() || !view.is_outdated(spare) && startup::unready_sidecar(view, spare_id).is_some())
        && !would_fail_too()
        && !seeks_a_node
        && view.seconds_since(set.created_at) >= START_TIMEOUT_S
        && (problem.reason != UNSCHEDULABLE || is_placement_overdue(swap))
        && view.is_outdated(member)
        && (view.is_outdated(spare) || view.spec_of(&member.template).is_some())
}

/// Whether the API server keeps refusing the StatefulSet of an urgent replacement's spare, and there is another spec to
/// try.
fn is_refused(swap: &Swap<'_>) -> bool {
    let Swap { view, member, spare_id, .. } = *swap;
    let since = view.last_status.creating_since(spare_id).filter(|_| view.workload(spare_id).is_none());
    since.is_some_and(|since| view.seconds_since(since) >= START_TIMEOUT_S)
        && is_urgent(swap)
        && view.is_outdated(member)
        && view.spec_of(&member.template).is_some()
}

/// The spare's node, if the replacement is urgent, the spare does not start there, and the node may be at fault. Only
/// one other node is tried.
fn node_to_leave<'a>(swap: &Swap<'a>) -> Option<&'a str> {
    let Swap { view, ring, member_id, spare_id, .. } = *swap;
    let node = view.node_name(spare_id)?;
    let set = view.stateful_set(spare_id)?;
    let is_elsewhere_admitted =
        || view.observed.nodes.iter().any(|(name, other)| name != node && other.admits(name, &view.spec.placement));
    let leaves = is_urgent(swap)
        && view.last_status.spare_lost_on(member_id).is_none()
        && view.status(spare_id).is_none()
        && !view.is_in_sync(ring, spare_id)
        && problem(view, spare_id).is_some()
        && view.seconds_since(set.created_at) >= START_TIMEOUT_S
        && is_elsewhere_admitted();
    leaves.then_some(node)
}

/// The reasons to cancel even a spare that is in sync.
fn reason_if_unneeded(swap: &Swap<'_>) -> Option<Cancellation> {
    let Swap { view, ring, member_id, member, spare_id, spare } = *swap;
    if copies::surplus(view, ring, member.shard).iter().any(|(id, _)| *id == member_id) {
        return Some(Cancellation::MemberIsSurplus);
    }
    if !view.is_in_sync(ring, member_id) {
        return None;
    }
    if reasons::reason(view, ring, member_id, member).is_none() {
        return Some(Cancellation::MemberMayStay);
    }
    if swap.is_spare_worse() && member.check.may_repair() {
        return Some(Cancellation::Differs);
    }
    // Both members are leaving, and a vote never moves to a leaving member, so a third member is needed. A spare that
    // already has the vote takes over first, and is replaced afterwards.
    let may_go = blocks_retirement(ring, spare_id, spare).is_none();
    (reasons::is_leaving(view, spare_id, spare) && may_go).then_some(Cancellation::Terminating)
}

/// The reasons to cancel a spare that is not in sync. An in-sync spare is worth keeping regardless of its node and
/// spec, unless the replacement is routine and the spare is itself outdated.
fn reason_if_unusable(swap: &Swap<'_>) -> Option<Cancellation> {
    let Swap { view, ring, member_id, member, spare_id, spare } = *swap;
    let reason = reasons::reason(view, ring, member_id, member);
    let is_routine = reason.is_some_and(|reason| reasons::urgency(reason) == Urgency::Routine);
    let is_outdated = view.needs_rollout(spare);
    if view.is_in_sync(ring, spare_id) && !(is_routine && is_outdated) {
        return None;
    }
    // The next spare would have the same problem, unless the node is the cause.
    let is_kept_from_starting = || problem(view, spare_id).is_some() && !view.is_on_lost_node(spare_id);
    if is_outdated && (is_routine || !may_start(swap, spare)) {
        Some(Cancellation::Outdated)
    } else if reasons::is_leaving(view, spare_id, spare) {
        Some(Cancellation::Terminating)
    } else if reasons::is_on_leaving_node(view, spare_id) {
        Some(Cancellation::NodeIsLeaving)
    } else if reasons::is_lost(view, ring, spare_id) && !is_kept_from_starting() {
        Some(Cancellation::Lost)
    } else {
        None
    }
}

/// Whether to cancel a spare because of its disk. An in-sync spare of an out-of-sync member is worth keeping even
/// without a disk.
fn has_broken_disk(swap: &Swap<'_>) -> bool {
    let Swap { view, ring, member_id, spare_id, .. } = *swap;
    disks::is_lost(view, spare_id)
        && (view.is_in_sync(ring, member_id) || !view.is_in_sync(ring, spare_id))
        && view.stateful_set(spare_id).is_some_and(|set| view.seconds_since(set.created_at) >= BROKEN_DISK_KEPT_S)
}

/// Whether the outdated spare of an urgent replacement may still come up. One that has its member's spec is given time
/// to start.
fn may_start(swap: &Swap<'_>, spare: &Member) -> bool {
    let Swap { view, member, spare_id, .. } = *swap;
    let is_like_its_member = || {
        view.is_template_in_use(spare) || spare.template == member.template && view.spec_of(&spare.template).is_some()
    };
    spare.present.is_some()
        || is_like_its_member()
        || view.has_stateful_set(spare_id) && problem(view, spare_id).is_none()
}

/// Whether the replacement is urgent.
fn is_urgent(swap: &Swap<'_>) -> bool {
    let reason = reasons::reason(swap.view, swap.ring, swap.member_id, swap.member);
    reason.is_some_and(|reason| reasons::urgency(reason) == Urgency::Urgent)
}
