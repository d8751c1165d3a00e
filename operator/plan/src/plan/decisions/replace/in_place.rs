//! Deletes a member early when its spare has no room, so that the spare can use the member's resources (ADR 0037).
//!
//! This happens with `maintenance.onNoRoom: ReplaceInPlace`, and whenever waiting would end in a loss: all copies of a
//! shard, or half of the voters, are terminating. The ring sees it as the crash of a replica.

use ringmaster_ring::{Command, Member, MemberId, ReplaceReason, Ring};

use super::cancellation::{UNSCHEDULABLE, is_placement_overdue};
use super::pair::Swap;
use crate::crd::OnNoRoom;
use crate::observed::Pod;
use crate::plan::decisions::draft::Draft;
use crate::plan::decisions::step::{KILL_GRACE_S, Step};
use crate::plan::facts::retirement::blocks_retirement;
use crate::plan::facts::startup::{POD_NOT_CREATED, WOULD_PREEMPT, problem};
use crate::plan::facts::view::View;
use crate::plan::facts::{reasons, stale, volumes};

/// How long a spare waits for quota. Retired members free theirs within this time, and no autoscaler adds quota.
const QUOTA_WAIT_S: i64 = 30;

/// The resource that a member lacks in order to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shortage {
    Quota,
    /// Nodes are full.
    Capacity,
    /// The pod is unschedulable for another reason, such as cordons.
    Nodes,
}

pub(crate) fn make_room(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    let mut swaps: Vec<Swap<'_>> = Swap::all(view, ring).collect();
    swaps.iter().filter(|swap| !view.has_stateful_set(swap.member_id)).for_each(|swap| finish(swap, draft));
    swaps.retain(|swap| !stale::is_kept(view, ring, swap.member_id));
    swaps.retain(|swap| !draft.dismissed.contains(&swap.spare_id) && shortage_in_place(swap).is_some());
    swaps.iter().for_each(|swap| report(swap, draft));
    // Data members go before witnesses, and replicas before primaries, which must hand over first.
    swaps.sort_by_key(|swap| (swap.member.shard.is_none(), ring.is_primary(swap.member_id)));
    // One at a time: the next plan counts the copies and votes that are left.
    let Some((swap, because)) = swaps.iter().find_map(|swap| Some((swap, reason_to_give_up(swap)?))) else { return };
    let id = swap.member_id;
    if let Some((shard_id, shard)) = ring.shard_of_member(id).filter(|_| ring.is_primary(id)) {
        let successor = other_copies(swap).min_by_key(|copy| view.pod(*copy).is_some_and(Pod::is_deleting));
        successor.into_iter().for_each(|successor| drop(swap.hand_to(successor, (shard_id, shard), draft)));
    } else if let Some(pod) = view.pod(id) {
        give_up(view, id, pod, because, draft);
    }
}

/// Deletes a member's StatefulSet and its pod.
fn give_up(view: &View<'_>, id: MemberId, pod: &Pod, because: &str, draft: &mut Draft) {
    let name = view.name(id);
    let kill = (Step::KillPod { member: id, uid: pod.uid.clone() }, format!("Stopping {name} to free its room."));
    let why = format!("Deleting {name} before it is replaced: there is no room for a spare, and {because}.");
    let delete = view.stateful_set(id).map(|set| (Step::DeleteMember { member: id, uid: set.uid.clone() }, why));
    // A terminating pod vanishes at once, so its StatefulSet must be gone first, or it would create another. A running
    // pod must be deleted first, or the garbage collector would give it the full grace period.
    let steps = if pod.is_deleting() { [delete, Some(kill)] } else { [Some(kill), delete] };
    steps.into_iter().flatten().for_each(|(step, why)| draft.step(step, why));
}

/// Lets a spare use the quota that its deleted member has freed.
fn finish(swap: &Swap<'_>, draft: &mut Draft) {
    let Swap { view, ring, member_id, member, spare_id, .. } = *swap;
    let Some(gone_at) = view.absent_since(ring, member_id).filter(|_| view.pod(member_id).is_none()) else { return };
    let Some(set) = view.stateful_set(spare_id).filter(|_| shortage(view, spare_id) == Some(Shortage::Quota)) else {
        return;
    };
    if volumes::live_pvcs(view, member_id).next().is_some() && blocks_retirement(ring, member_id, member).is_none() {
        let why = format!("Retiring {}: its volumes may count against the quota.", view.name(member_id));
        draft.propose_on(member.shard, Command::Retire { member: member_id, if_version: member.version }, why);
    }
    // After each rejected pod, a StatefulSet doubles its retry delay, up to a quarter of an hour.
    if view.pod(spare_id).is_none() && !set.deleting && set.created_at < gone_at {
        let why = format!("Recreating the StatefulSet {}, so that it tries again at once.", view.name(spare_id));
        draft.step(Step::DeleteMember { member: spare_id, uid: set.uid.clone() }, why);
    }
}

fn shortage(view: &View<'_>, id: MemberId) -> Option<Shortage> {
    let problem = problem(view, id)?;
    let says = |words: &str| problem.message.contains(words);
    match problem.reason.as_str() {
        POD_NOT_CREATED => says("exceeded quota").then_some(Shortage::Quota),
        WOULD_PREEMPT => Some(Shortage::Capacity),
        UNSCHEDULABLE if says("Insufficient ") || says("Too many pods") => Some(Shortage::Capacity),
        UNSCHEDULABLE => Some(Shortage::Nodes),
        _ => None,
    }
}

/// The shortage that blocks a member's replacement. It may affect any other member of the shard: this member's spare
/// may be running while the spare of an already deleted copy is not.
fn shortage_in_place(swap: &Swap<'_>) -> Option<Shortage> {
    let Swap { view, ring, member_id, member, .. } = *swap;
    let is_peer = |other: &Member| other.is_active() && other.shard == member.shard;
    let mut peers = ring.members.iter().filter(|(id, other)| **id != member_id && is_peer(other));
    is_running(view, member_id).then(|| peers.find_map(|(id, _)| shortage(view, *id)))?
}

/// Whether a member's pod occupies resources that deleting it would free.
fn is_running(view: &View<'_>, id: MemberId) -> bool {
    let is_killed = |pod: &Pod| pod.is_deleting() && pod.grace_s <= KILL_GRACE_S;
    view.pod(id).is_some_and(|pod| pod.node.is_some() && !is_killed(pod)) && !view.is_on_lost_node(id)
}

/// The reason to delete the member before it is replaced, as the end of a message. `None` if it must stay.
fn reason_to_give_up(swap: &Swap<'_>) -> Option<&'static str> {
    let Swap { view, ring, member_id, member, .. } = *swap;
    let pod = view.pod(member_id)?;
    let others = other_copies(swap).count();
    let lasts_as_long = |other| match (view.pod(other).and_then(|pod| pod.killed_at), pod.killed_at) {
        (Some(other), Some(own)) => own.as_second() - other.as_second() <= QUOTA_WAIT_S,
        (other, _) => other.is_none(),
    };
    let is_only_gap = member.shard.is_none() || others + 1 >= usize::from(ring.settings.copies);
    let is_handing_over = ring.shard_of_member(member_id).is_some_and(|(_, shard)| shard.pending_from.is_some());
    if member.shard.is_some() && !other_copies(swap).any(lasts_as_long) || is_handing_over || !keeps_majority(swap) {
        return None;
    }
    if let Some(killed_at) = pod.killed_at.filter(|_| would_end_in_loss(swap)) {
        // The second half of the grace period is long enough to sync every copy.
        let waited_s = pod.grace_s + view.seconds_since(killed_at);
        let half_s = pod.grace_s / 2;
        let is_futile = is_only_gap && shortage_in_place(swap) == Some(Shortage::Quota) && waited_s >= QUOTA_WAIT_S;
        if is_futile || waited_s >= half_s && (is_only_gap || !is_syncing(swap)) {
            return Some("the other members would be killed together with it");
        }
    }
    let is_allowed = view.spec.on_no_room == OnNoRoom::ReplaceInPlace && can_replace_in_place(swap);
    (is_allowed && is_only_gap && has_waited(swap)).then_some("maintenance.onNoRoom is ReplaceInPlace")
}

/// The other in-sync copies of the member's shard that could take over.
fn other_copies<'a>(swap: &Swap<'a>) -> impl Iterator<Item = MemberId> + use<'a> {
    let Swap { view, ring, member_id, .. } = *swap;
    let copies = ring.shard_of_member(member_id).into_iter().flat_map(|(_, shard)| view.copies_left(ring, shard));
    copies
        .filter(move |id| *id != member_id && view.status(*id).is_some() && is_running(view, *id) && !ring.differs(*id))
}

/// Whether a member of the shard is running but not in sync yet.
fn is_syncing(swap: &Swap<'_>) -> bool {
    let Swap { view, ring, member, .. } = *swap;
    let mut peers = member.shard.into_iter().flat_map(|shard| ring.members_of(shard));
    peers.any(|(id, _)| is_running(view, id) && !view.is_in_sync(ring, id))
}

/// The voters that are running and responding.
fn live_voters<'a>(swap: &Swap<'a>) -> impl Iterator<Item = MemberId> + use<'a> {
    let Swap { view, ring, .. } = *swap;
    let silent = swap.view.silent_voters(swap.ring);
    let responding = ring.voters.iter().filter(move |voter| !silent.contains(voter));
    responding.filter_map(|voter| Some(ring.member_of_voter(*voter)?.0)).filter(|id| is_running(view, *id))
}

fn keeps_majority(swap: &Swap<'_>) -> bool {
    live_voters(swap).filter(|id| *id != swap.member_id).count() * 2 > swap.ring.voters.len()
}

/// Whether the end of the grace periods would take all copies of the member's shard, or the ring's majority.
fn would_end_in_loss(swap: &Swap<'_>) -> bool {
    let Swap { view, ring, member_id, member, .. } = *swap;
    let stays = |id: &MemberId| view.pod(*id).is_some_and(|pod| !pod.is_deleting());
    let is_last =
        member.shard.is_some() && view.is_in_sync(ring, member_id) && !other_copies(swap).any(|id| stays(&id));
    let votes = live_voters(swap).any(|id| id == member_id);
    is_last || votes && live_voters(swap).filter(stays).count() * 2 <= ring.voters.len()
}

/// Whether the replacement would finish if the member went first, without stopping writes.
fn can_replace_in_place(swap: &Swap<'_>) -> bool {
    let Swap { view, ring, member_id, member, spare_id, .. } = *swap;
    let keeps_writing = member.shard.is_none() || ring.settings.copies > ring.settings.min_in_sync;
    let helps = match (reasons::reason(view, ring, member_id, member), shortage(view, spare_id)) {
        (None | Some(ReplaceReason::Misplaced), _) => false,
        (Some(ReplaceReason::NodeCordoned | ReplaceReason::Terminating), _) => true,
        // A spec that no node satisfies must not cost a copy.
        (Some(_), shortage) => shortage != Some(Shortage::Nodes),
    };
    keeps_writing && helps && !reasons::is_drained_later(view, ring, member_id)
}

/// Whether the spare has had enough time to find room, on a new node or next to another copy.
fn has_waited(swap: &Swap<'_>) -> bool {
    let Swap { view, ring, spare_id, .. } = *swap;
    match (shortage(view, spare_id), view.stateful_set(spare_id)) {
        (None, _) => view.is_in_sync(ring, spare_id),
        (Some(_), None) => true,
        (Some(Shortage::Quota), Some(set)) => view.seconds_since(set.created_at) >= QUOTA_WAIT_S,
        (Some(_), Some(set)) if view.observed.environment.pending_scale_ups.contains(&spare_id) => {
            !set.own_node_required && is_placement_overdue(swap)
        }
        (Some(_), Some(set)) => !set.own_node_required && view.seconds_since(set.created_at) >= QUOTA_WAIT_S,
    }
}

/// Reports when a terminating member will be killed, and suggests `onNoRoom: ReplaceInPlace` if that would help.
fn report(swap: &Swap<'_>, draft: &mut Draft) {
    let Swap { view, member_id, member, .. } = *swap;
    if let Some(at) = view.pod(member_id).and_then(|pod| pod.killed_at) {
        let is_last = member.shard.is_some() && other_copies(swap).next().is_none();
        let cost = if is_last { ", and it is the only copy of its shard" } else { "" };
        draft.block(NO_ROOM, format!("{} is killed at {at} even if no spare has room{cost}", view.name(member_id)));
    }
    if view.spec.on_no_room == OnNoRoom::Wait && can_replace_in_place(swap) && keeps_majority(swap) {
        let advice = "without room for a spare, maintenance.onNoRoom: ReplaceInPlace replaces one replica at a time, and its shard has one copy fewer meanwhile";
        draft.block(NO_ROOM, advice);
    }
}

const NO_ROOM: &str = "NoRoomForSpare";
