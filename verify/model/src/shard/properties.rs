//! The properties of a shard: safety in every state, and progress once faults stop.

use super::state::{Counts, Faults, MemberId, State, member_ids};
use super::{ShardModel, Step};
use crate::Violation;
use crate::collections::List;
use crate::search::Model;

/// Generous limits for the progress check, which needs only a few rounds of steps.
const ROUNDS: usize = 40;
const STEPS_PER_ROUND: usize = 60;

pub(super) fn violation(model: &ShardModel, state: &State) -> Option<Violation> {
    let ring = state.ring();
    let members = &state.members;
    let primary = &members[ring.primary];
    let primary_serves = primary.served_epoch == ring.epoch;
    let has_all_writes = |id: MemberId| state.observed.is_subset(members[id].writes());
    let live_copies = || member_ids().filter(|id| state.is_live_copy(*id));
    let has_diverged = |id: MemberId| ring.in_sync[id].is_some() && !primary.log.starts_with(&members[id].log);

    if state.violation.is_some() {
        state.violation
    } else if member_ids().filter(|id| state.executes_requests(*id) && members[*id].has_lease()).count() > 1 {
        Some(Violation::TwoPrimaries)
    } else if primary_serves && primary.owns_stream() && !has_all_writes(ring.primary) {
        Some(Violation::LostWrite)
    } else if !live_copies().all(has_all_writes) {
        Some(Violation::InSyncCopyLacksWrite)
    } else if is_planned(state) && live_copies().count() < model.copies.into() {
        Some(Violation::TooFewCopies)
    } else if is_planned(state) && primary_serves && member_ids().any(has_diverged) {
        Some(Violation::InSyncCopyDiverged)
    } else {
        None
    }
}

fn is_planned(state: &State) -> bool {
    state.faults == Faults::default()
}

/// Runs a deterministic, fair schedule without new requests or faults.
pub(super) fn recovers(model: &ShardModel, mut state: State) -> bool {
    let model = ShardModel { limits: Counts::default(), max_writes: 0, is_recovering: true, ..*model };
    for round in 0..ROUNDS {
        if state.all_copies_lost || is_healthy(&model, &state) {
            return true;
        }
        state.counts = Counts::default();
        exchange_messages(&model, &mut state);
        if round % 3 == 2 {
            time_out(&model, &mut state);
        }
    }
    false
}

/// The primary serves with a lease, its whole log is committed, and the in-sync set has no dead process.
fn is_healthy(model: &ShardModel, state: &State) -> bool {
    let ring = state.ring();
    let id = state.ring().primary;
    let primary = &state.members[id];
    let must_answer_all = model.former_primary_answers && is_planned(state);
    state.acts_as_primary(id)
        && primary.has_lease()
        && primary.view == Some(state.rings.latest_index())
        && state.committed(id, model) == primary.log.length()
        && primary.pending_addition.is_none()
        && member_ids().all(|id| ring.in_sync[id].is_none() || state.is_live_copy(id))
        && (!must_answer_all || state.members.0.iter().all(|member| member.unanswered.is_empty()))
}

fn exchange_messages(model: &ShardModel, state: &mut State) {
    use Step::{
        AdvanceCommitMark, AnnounceBoot, AnswerWrites, AnswerWritesAsFormerPrimary, CommitFailover, DeliverProposal,
        FinishHandover, LearnRing, ProposeAddition, ReceiveLease, Release, Replicate, RequestLease,
    };
    for _ in 0..STEPS_PER_ROUND {
        let latest = state.rings.latest_index();
        let has_stepped = model.take_step(state, |step| {
            matches!(step, AnnounceBoot(_) | CommitFailover | FinishHandover(_))
                || matches!(step, AnswerWrites(_) | AnswerWritesAsFormerPrimary(_) | AdvanceCommitMark(_))
        }) || model
            .take_step(state, |step| matches!(step, LearnRing { index, .. } if *index == latest))
            || model.take_step(state, |step| matches!(step, DeliverProposal(_) | ReceiveLease(_)));
        if !has_stepped {
            break;
        }
    }
    state.proposals = List::default();
    model.take_step(state, |step| matches!(step, Release(_)));
    model.take_step(state, |step| matches!(step, ProposeAddition { .. }));
    model.take_step(state, |step| matches!(step, DeliverProposal(_)));
    for _ in 0..2 {
        model.take_step(state, |step| matches!(step, RequestLease(_)));
        model.take_step(state, |step| matches!(step, ReceiveLease(_)));
    }
    // Replicate twice to each member, because the first step only makes a replica with a diverged log discard that log.
    for replica in member_ids().chain(member_ids()) {
        model.take_step(state, |step| matches!(step, Replicate { to, .. } if *to == replica));
    }
}

/// Simulates timeouts: fails over from a dead primary, removes a replica that does not acknowledge, or expires the
/// leases.
fn time_out(model: &ShardModel, state: &mut State) {
    let before = *state;
    let ring = before.ring();
    let id = before.ring().primary;
    let primary = &before.members[id];
    let model = ShardModel { limits: Counts { failovers: 1, removals: 1, ..Counts::default() }, ..*model };
    if ring.primary_boot != primary.boot {
        model.take_step(state, |step| matches!(step, Step::LeasesExpire));
        model.take_step(state, |step| matches!(step, Step::DecideFailover { to, .. } if before.is_live_copy(*to)));
    } else if before.acts_as_primary(id) {
        let holds_up_primary = |replica: MemberId| {
            let is_up_to_date = primary.acks[replica]
                .is_some_and(|ack| Some(ack.boot) == ring.in_sync[replica] && ack.length >= primary.log.length());
            !is_up_to_date || !before.is_live_copy(replica) || primary.addition_of(replica).is_some()
        };
        let is_held_up = before.committed(id, &model) < primary.log.length()
            || primary.pending_addition.is_some()
            || member_ids().any(|id| ring.in_sync[id].is_some() && !before.is_live_copy(id));
        if is_held_up {
            model.take_step(
                state,
                |step| matches!(step, Step::ProposeRemoval { member, .. } if holds_up_primary(*member)),
            );
        }
    } else {
        model.take_step(state, |step| matches!(step, Step::LeasesExpire));
    }
}
