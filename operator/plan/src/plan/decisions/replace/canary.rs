//! Drives the replacement whose spare is the canary, the first member with a new image. The old member stays in sync
//! until the canary has passed, so that a rollback needs one handover and no sync.
//!
//! `trial` judges the canary; this module takes the steps. Each step follows from the phase in the last written status,
//! so an operator that dies before it has written a verdict has not acted on it either.

mod comparison;
mod trial;

use ringmaster_ring::{Member, MemberId, ReplaceReason, ReserveMember, Ring, Shard, ShardId};

use super::cancellation::{Cancellation, START_TIMEOUT_S};
use super::pair::Swap;
use super::successor;
use crate::crd::CanaryPhase;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::image;
use crate::plan::facts::reasons::{self, Urgency};
use crate::plan::facts::retirement::{RetirementBlocker, blocks_retirement};
use crate::plan::facts::view::{Trust, View};

/// Plans the next step, and returns what the replacement waits for.
pub(super) fn step(swap: &Swap<'_>, draft: &mut Draft) -> String {
    let Swap { view, ring, spare_id, spare, .. } = *swap;
    let Some((id, shard)) = ring.shard_of_member(spare_id) else { return swap.step(draft) };
    let name = view.name(spare_id);
    let before = view.last_status.canary().filter(|canary| canary.member == name);
    let has_harmed_a_copy = trial::crashed_copy(swap, before).or_else(|| trial::differing_copy(swap)).is_some();
    if !has_harmed_a_copy && cannot_roll_back(swap) {
        return swap.step(draft);
    }
    if view.is_outdated(spare) {
        return roll_back(swap, (id, shard), &Cancellation::Outdated.why(swap), draft);
    }
    if view.trust == Trust::Refused {
        return roll_back(swap, (id, shard), "the rolling update was aborted", draft);
    }
    let has_passed = before.is_some_and(|canary| canary.phase == CanaryPhase::Passed);
    if !has_passed
        && !has_harmed_a_copy
        && let Some(why) = reason_to_yield(swap, id, draft)
    {
        return roll_back(swap, (id, shard), &why, draft);
    }
    let report = trial::advance(swap, (id, shard), before);
    let phase = report.phase;
    let seconds = report.seconds;
    let is_written = before.is_some_and(|canary| canary.phase == phase);
    draft.canary = Some(report);
    match phase {
        CanaryPhase::Starting => swap.wait_for_sync(draft),
        CanaryPhase::Following if swap.is_spare_primary() && is_written => hand_back(swap, (id, shard), draft),
        CanaryPhase::Following => format!("the canary {name} to replicate from its primary for up to {seconds} s"),
        CanaryPhase::Serving if swap.is_spare_primary() || !is_written => {
            format!("the canary {name} to serve shard {id} for {seconds} s")
        }
        CanaryPhase::Serving if !successor::is_known(view, spare_id) => {
            format!("clients to discover {name}, which will take over shard {id}")
        }
        CanaryPhase::Serving => swap.hand_to(spare_id, (id, shard), draft),
        CanaryPhase::Passed if is_written => swap.step(draft),
        CanaryPhase::Passed => "its retirement".to_owned(),
        CanaryPhase::Aborted => format!("{name} to be removed: the rolling update was aborted"),
    }
}

/// What an outdated member of this shard waits for while the image is untried. `None` if its spare may become the
/// canary.
pub(super) fn rollout_blocker(
    view: &View<'_>,
    ring: &Ring,
    shard: Option<ShardId>,
    has_canary: bool,
) -> Option<String> {
    // A witness serves no clients, so it cannot be a canary.
    let may_begin = !has_canary && shard.is_some_and(|shard| urgent_member(view, ring, shard).is_none());
    (!may_begin).then(|| format!("a canary of {} to pass", view.spec.image))
}

/// Whether the shard needs the canary as a copy, because the old image no longer starts.
fn cannot_roll_back(swap: &Swap<'_>) -> bool {
    let Swap { view, ring, member_id, spare_id, .. } = *swap;
    let has_timed_out =
        |id| view.stateful_set(id).is_some_and(|set| view.seconds_since(set.created_at) >= START_TIMEOUT_S);
    // A member that has joined the ring did start, and may have crashed on data that the canary sent it.
    let never_started = |(id, next): (MemberId, &Member)| {
        next.present.is_none() && image::problem(view, id).is_some() && has_timed_out(id)
    };
    view.trust == Trust::Untried && image::problem(view, member_id).is_some() && view.is_in_sync(ring, spare_id)
        || ring.spare_of(spare_id).is_some_and(never_started)
}

/// The reason to cancel the canary without a verdict, if any. Another canary is created later.
fn reason_to_yield(swap: &Swap<'_>, shard: ShardId, draft: &mut Draft) -> Option<String> {
    let Swap { view, ring, spare_id, .. } = *swap;
    if let Some((next, _)) = ring.spare_of(spare_id) {
        return Some(format!("{} is replacing it", view.name(next)));
    }
    // The canary occupies the stable address, and perhaps the node, that an urgent replacement in its shard needs.
    if let Some(member) = urgent_member(view, ring, shard) {
        return Some(format!("{} has to be replaced first", view.name(member)));
    }
    let cancellation = Cancellation::of_canary(swap)?;
    cancellation.remember(swap, draft);
    Some(cancellation.why(swap))
}

/// A member of the shard that needs an urgent replacement because it is drained, deleted or lost. A member that was
/// deleted to make room for the canary does not count.
fn urgent_member(view: &View<'_>, ring: &Ring, shard: ShardId) -> Option<MemberId> {
    let has_canary = |id| ring.spare_of(id).is_some_and(|(spare, _)| image::canary(view, ring) == Some(spare));
    let mut members =
        view.regular_members(ring, Some(shard)).filter(|(id, _)| !(view.has_made_room(*id) && has_canary(*id)));
    let found =
        members.find(|(id, m)| reasons::reason(view, ring, *id, m).map(reasons::urgency) == Some(Urgency::Urgent));
    found.map(|(id, _)| id)
}

fn roll_back(swap: &Swap<'_>, shard: (ShardId, &Shard), why: &str, draft: &mut Draft) -> String {
    let Swap { view, ring, member_id, member, spare_id, spare } = *swap;
    let name = view.name(spare_id);
    if swap.is_spare_primary() && rollback_target(swap, shard.1).is_some() {
        return hand_back(swap, shard, draft);
    }
    if let Some((next, _)) = ring.spare_of(spare_id) {
        return format!("{} to replace {name}", view.name(next));
    }
    // The member gets no second spare while it has the canary. If it cannot take its data or vote back from the canary,
    // a third member must.
    let reason = reasons::reason(view, ring, member_id, member).filter(|it| reasons::urgency(*it) == Urgency::Urgent);
    let is_needed = match blocks_retirement(ring, spare_id, spare) {
        None | Some(RetirementBlocker::Handover) => false,
        Some(RetirementBlocker::Voter) if member.leaving => true,
        Some(RetirementBlocker::Primary) if member.check.differs => true,
        Some(_) => !view.is_in_sync(ring, member_id),
    };
    match reason.filter(|_| is_needed) {
        Some(reason) => replace(swap, reason, why, draft),
        None => swap.cancel(why, draft),
    }
}

fn replace(swap: &Swap<'_>, reason: ReplaceReason, why: &str, draft: &mut Draft) -> String {
    let Swap { view, ring, spare_id, spare, .. } = *swap;
    let wanted = ReserveMember {
        if_next_serial: MemberId(0),
        shard: spare.shard,
        template: image::proven_template(view, ring),
        replaces: Some(spare_id),
        reason: Some(reason),
    };
    let name = view.name(spare_id);
    draft.reserve(wanted, format!("Replacing the canary {name}: {why}."));
    format!("a spare for {name} to be created")
}

fn hand_back(swap: &Swap<'_>, (id, shard): (ShardId, &Shard), draft: &mut Draft) -> String {
    match rollback_target(swap, shard) {
        Some(target) => swap.hand_to(target, (id, shard), draft),
        None => RetirementBlocker::Copies(id).to_string(),
    }
}

/// The copy that takes the shard back from the canary, preferably one that is not about to be replaced.
fn rollback_target(swap: &Swap<'_>, shard: &Shard) -> Option<MemberId> {
    let Swap { view, ring, member_id, spare_id, member, .. } = *swap;
    let left: Vec<MemberId> = view.copies_left(ring, shard).filter(|id| !ring.differs(*id)).collect();
    let copies = view.regular_members(ring, member.shard).filter(|(id, _)| *id != spare_id && left.contains(id));
    let best = copies.min_by_key(|(id, copy)| {
        let has_to_go = reasons::reason(view, ring, *id, copy).map(reasons::urgency) == Some(Urgency::Urgent);
        (has_to_go, *id == member_id, *id)
    });
    best.map(|(id, _)| id)
}
