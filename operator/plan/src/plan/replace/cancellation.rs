//! Why a spare is taken back before it has taken the place of its member, and what the next one is to do otherwise.

use ringmaster_ring::{Member, ReplaceReason};

use super::swap::Swap;
use super::{blocks_retirement, problem};
use crate::plan::draft::Draft;
use crate::plan::reasons::{self, Urgency};
use crate::plan::{copies, disks, image, place, pods};

/// How long a spare may seek a better place than that of its member, or a node without another copy.
const PLACE_FOUND_WITHIN_S: i64 = 120;
/// The same where an autoscaler has said that it starts a node: that takes three to five minutes.
const NODE_STARTED_WITHIN_S: i64 = 420;
/// How long a spare that somebody waits for may take to start before another one is made otherwise.
pub(super) const STARTED_WITHIN_S: i64 = 120;
/// How long a spare with a broken disk is kept. The next one may fare no better, and each costs a full sync.
const BROKEN_DISK_KEPT_S: i64 = 600;
/// What Kubernetes calls a pod that no node takes.
pub(super) const UNSCHEDULABLE: &str = "Unschedulable";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cancellation {
    /// The member is replaced for the sake of its place alone, and the spare stands no better.
    StandsNoBetter,
    /// The member is replaced for the sake of its place alone, and no node takes the spare.
    FindsNoNode,
    /// The spare was made for a node without another copy, and none takes it. The next one may share a node, if need be with
    /// its member.
    FindsNoOwnNode,
    /// What the spare was made from does not start. The next one is made from the other specification, the member's own or the
    /// present one.
    DoesNotStart,
    /// The spare does not start on this node, and Kubernetes never moves a pod. The next one prefers another node.
    DoesNotStartOn(String),
    /// The cluster wants fewer copies by now: the member goes without a replacement.
    MemberIsSurplus,
    /// Nothing is wrong with the member any more, as after `kubectl uncordon`.
    MemberMayStay,
    AskedToEnd,
    /// The spare was made from a former specification.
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
    /// The first reason that holds. A spare that serves already has none.
    pub(super) fn of(swap: &Swap<'_>) -> Option<Self> {
        if swap.is_spare_primary() {
            return None;
        }
        let about_the_place =
            || no_better_place(swap).or_else(|| has_no_own_node(swap).then_some(Self::FindsNoOwnNode));
        let about_the_start = || {
            let does_not_start = cannot_start(swap).then_some(Self::DoesNotStart);
            does_not_start.or_else(|| node_to_leave(swap).map(|node| Self::DoesNotStartOn(node.to_owned())))
        };
        let about_the_spare = || is_of_no_use(swap).or_else(|| has_broken_disk(swap).then_some(Self::DiskIsBroken));
        about_the_place().or_else(about_the_start).or_else(|| is_not_wanted(swap)).or_else(about_the_spare)
    }

    /// The first reason that holds for a canary, in sync or not, and says nothing about its image.
    pub(super) fn of_canary(swap: &Swap<'_>) -> Option<Self> {
        let Swap { view, ring, member_id, member, spare_id, spare } = *swap;
        if has_no_own_node(swap) {
            Some(Self::FindsNoOwnNode)
        } else if copies::surplus(view, ring, member.shard).iter().any(|(id, _)| *id == member_id) {
            Some(Self::MemberIsSurplus)
        } else if reasons::is_leaving(view, spare_id, spare) {
            Some(Self::AskedToEnd)
        } else if reasons::stands_on_leaving_node(view, spare_id) {
            Some(Self::NodeIsLeaving)
        } else {
            (view.stands_on_lost_node(spare_id) && reasons::is_lost(view, ring, spare_id)).then_some(Self::Lost)
        }
    }

    /// Has the status remember what the next spare for this member must know.
    pub(super) fn remember(&self, swap: &Swap<'_>, draft: &mut Draft) {
        let Swap { view, ring, member_id, member, spare_id, spare } = *swap;
        match self {
            Self::StandsNoBetter | Self::FindsNoNode | Self::FindsNoOwnNode => {
                draft.sought_in_vain.insert(member_id);
            }
            Self::DoesNotStart => drop(draft.failed_templates.insert(member_id, spare.template.clone())),
            Self::DoesNotStartOn(node) => drop(draft.lost_spares.insert(member_id, node.clone())),
            Self::MemberIsSurplus
            | Self::MemberMayStay
            | Self::AskedToEnd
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
                    draft.sought_in_vain.insert(member_id);
                }
            }
        }
    }

    /// For people: the end of a sentence that begins with "because".
    pub(super) fn why(&self, swap: &Swap<'_>) -> String {
        let (member, spare) = (swap.view.name(swap.member_id), swap.view.name(swap.spare_id));
        match self {
            Self::StandsNoBetter => format!("{spare} is no better placed"),
            Self::FindsNoNode => format!("{spare} cannot be scheduled"),
            Self::FindsNoOwnNode => format!("{spare} cannot be scheduled on a node without another copy"),
            Self::DoesNotStart => format!("{spare} does not start"),
            Self::DoesNotStartOn(node) => format!("{spare} does not start on {node}"),
            Self::MemberIsSurplus => format!("{member} is no longer needed"),
            Self::MemberMayStay => format!("{member} no longer has to leave"),
            Self::AskedToEnd => format!("the pod of {spare} is terminating"),
            Self::Outdated => format!("{spare} was created from an older spec"),
            Self::NodeIsLeaving => format!("the node of {spare} is also being removed"),
            Self::Lost => format!("{spare} was lost before it was in sync"),
            Self::Differs => format!("{spare} differs from its primary"),
            Self::DiskIsBroken => format!("the disk of {spare} does not work"),
        }
    }
}

/// Two copies that share a node would otherwise be replaced for ever, and a spare that no node takes would hold up a roll.
fn no_better_place(swap: &Swap<'_>) -> Option<Cancellation> {
    let Swap { view, ring, member_id, member, spare_id, .. } = *swap;
    if reasons::reason(view, ring, member_id, member) != Some(ReplaceReason::Misplaced) {
        return None;
    }
    if let Some(is_improved) = place::is_improved(view, ring, member_id, spare_id) {
        return (!is_improved).then_some(Cancellation::StandsNoBetter);
    }
    has_sought_for_long(swap).then_some(Cancellation::FindsNoNode)
}

pub(super) fn has_sought_for_long(swap: &Swap<'_>) -> bool {
    let Swap { view, spare_id, .. } = *swap;
    let is_node_coming = view.observed.surroundings.nodes_on_the_way.contains(&spare_id);
    let allowed_s = if is_node_coming { NODE_STARTED_WITHIN_S } else { PLACE_FOUND_WITHIN_S };
    view.set(spare_id).is_some_and(|set| view.seconds_since(set.created_at) >= allowed_s)
}

fn has_no_own_node(swap: &Swap<'_>) -> bool {
    let Swap { view, ring, member_id, spare_id, .. } = *swap;
    let Some(set) = view.set(spare_id) else { return false };
    let pod = view.pod(spare_id).filter(|pod| pod.node.is_none());
    let waits = pod.and_then(|pod| pod.problem.as_ref()).is_some_and(|problem| problem.reason == UNSCHEDULABLE);
    waits && set.own_node_required && has_sought_for_long(swap) && !reasons::is_drained_later(view, ring, member_id)
}

/// Somebody waits for the member to go, and a spare that is made from another specification starts, or may.
fn cannot_start(swap: &Swap<'_>) -> bool {
    let Swap { view, member_id, member, spare_id, spare, .. } = *swap;
    let Some(set) = view.set(spare_id) else { return false };
    let Some(problem) = problem(view, spare_id) else { return false };
    // That is about the place: see `has_no_own_node`.
    let seeks_a_node = set.own_node_required && problem.reason == UNSCHEDULABLE;
    // An image that is not proven finds no more room than the former one.
    let would_fare_alike = || {
        view.is_still_made(spare)
            && image::problem(view, spare_id).is_none()
            && view.spec_of(&spare.template).is_some_and(|former| view.spec.only_changes_image_of(&former))
    };
    is_awaited(swap)
        && (spare.present.is_none() || !view.is_outdated(spare) && pods::unready_sidecar(view, spare_id).is_some())
        && !would_fare_alike()
        && !seeks_a_node
        && view.seconds_since(set.created_at) >= STARTED_WITHIN_S
        && (problem.reason != UNSCHEDULABLE || has_sought_for_long(swap))
        && view.is_outdated(member)
        && (view.is_outdated(spare) || view.made_from(member_id, &member.template).is_some())
}

/// Somebody waits for the member to go, its spare does not start where it was placed, and that may be the node's fault. One
/// other node is tried.
fn node_to_leave<'a>(swap: &Swap<'a>) -> Option<&'a str> {
    let Swap { view, ring, member_id, spare_id, .. } = *swap;
    let (node, set) = (view.node_name(spare_id)?, view.set(spare_id)?);
    let is_elsewhere_admitted =
        || view.observed.nodes.iter().any(|(name, other)| name != node && other.admits(name, &view.spec.placement));
    let leaves = is_awaited(swap)
        && view.remembered.spare_lost_on(member_id).is_none()
        && view.status(spare_id).is_none()
        && !view.is_in_sync(ring, spare_id)
        && problem(view, spare_id).is_some()
        && view.seconds_since(set.created_at) >= STARTED_WITHIN_S
        && is_elsewhere_admitted();
    leaves.then_some(node)
}

/// Reasons for which even a spare that is in sync is taken back.
fn is_not_wanted(swap: &Swap<'_>) -> Option<Cancellation> {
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
    // Both wait to go, and no vote moves to a member that leaves: a third one has to come. A spare that has the vote already
    // takes over first, and is replaced then.
    let may_go = blocks_retirement(ring, spare_id, spare).is_none();
    (reasons::is_leaving(view, spare_id, spare) && may_go).then_some(Cancellation::AskedToEnd)
}

/// Reasons for which a spare is taken back that is not in sync. One that is in sync is worth having wherever it stands and
/// whatever it was made from, unless the specification is all that the replacement is about.
fn is_of_no_use(swap: &Swap<'_>) -> Option<Cancellation> {
    let Swap { view, ring, member_id, member, spare_id, spare } = *swap;
    let reason = reasons::reason(view, ring, member_id, member);
    let is_in_turn = reason.is_some_and(|reason| reasons::urgency(reason) == Urgency::InTurn);
    let is_outdated = view.is_to_roll(spare);
    if view.is_in_sync(ring, spare_id) && !(is_in_turn && is_outdated) {
        return None;
    }
    // The next spare would meet the same problem, unless it is the node's.
    let is_kept_from_starting = || problem(view, spare_id).is_some() && !view.stands_on_lost_node(spare_id);
    if is_outdated && (is_in_turn || !may_come(swap, spare)) {
        Some(Cancellation::Outdated)
    } else if reasons::is_leaving(view, spare_id, spare) {
        Some(Cancellation::AskedToEnd)
    } else if reasons::stands_on_leaving_node(view, spare_id) {
        Some(Cancellation::NodeIsLeaving)
    } else if reasons::is_lost(view, ring, spare_id) && !is_kept_from_starting() {
        Some(Cancellation::Lost)
    } else {
        None
    }
}

/// A spare that is in sync in the place of a member that is not is worth having without a disk.
fn has_broken_disk(swap: &Swap<'_>) -> bool {
    let Swap { view, ring, member_id, spare_id, .. } = *swap;
    disks::is_lost(view, spare_id)
        && (view.is_in_sync(ring, member_id) || !view.is_in_sync(ring, spare_id))
        && view.set(spare_id).is_some_and(|set| view.seconds_since(set.created_at) >= BROKEN_DISK_KEPT_S)
}

/// Whether an outdated spare that somebody waits for is on its way. One that is made as its member was is given time to start.
fn may_come(swap: &Swap<'_>, spare: &Member) -> bool {
    let Swap { view, member_id, spare_id, .. } = *swap;
    let is_like_its_member = || view.is_still_made(spare) || view.made_from(member_id, &spare.template).is_some();
    spare.present.is_some() || is_like_its_member() || view.has_set(spare_id) && problem(view, spare_id).is_none()
}

/// Whether somebody waits for the member to go.
fn is_awaited(swap: &Swap<'_>) -> bool {
    let reason = reasons::reason(swap.view, swap.ring, swap.member_id, swap.member);
    reason.is_some_and(|reason| reasons::urgency(reason) == Urgency::AtOnce)
}
