//! The properties of a slot migration: safety in every state, and progress once faults stop.

use super::state::{Counts, Import, MemberId, State, member_ids, other_shard, peer_of, shard_ids, shard_of};
use super::{MovesModel, Mutation, Step};
use crate::Violation;
use crate::search::Model;

/// Generous limits for the progress check, which needs only a few rounds of steps.
const ROUNDS: usize = 30;
const STEPS_PER_ROUND: usize = 60;
/// A log grows this long only in a livelock.
const LOG_LENGTH_MAX: u8 = 200;

pub(super) fn violation(model: &MovesModel, state: &State) -> Option<Violation> {
    let ring = state.ring();
    let primary = ring.shards[ring.owner].primary;
    let serves = state.is_primary_in(primary, ring);
    let slot = &state.members[primary].slot;

    if state.has_stale_read {
        Some(Violation::StaleRead)
    } else if !state.is_live_copy(primary) && !state.is_live_copy(peer_of(primary)) {
        // The shard that owns the slot has lost all of its copies, so the protocol promises nothing until that shard
        // resumes without data.
        None
    } else if member_ids().filter(|id| state.serves_slot(*id, model) && state.members[*id].has_lease()).count() > 1 {
        Some(Violation::TwoPrimaries)
    } else if serves && !state.observed.without(state.forfeited).is_subset(slot.write_ids()) {
        Some(Violation::LostWrite)
    } else if serves && slot.has_deleted_key {
        Some(Violation::DeletedKeyReturned)
    } else {
        member_ids().filter(|id| serves_replica_reads(model, state, *id)).find_map(|id| {
            let slot = &state.members[id].slot;
            match slot.import {
                Import::Started => Some(Violation::ReplicaShowsPartialImport),
                Import::None if slot.generation > 0 => Some(Violation::ReplicaShowsEmptiedSlot),
                Import::None | Import::Scanned => None,
            }
        })
    }
}

/// Whether this member would answer a `READONLY` read of the slot as a replica (rule M9).
fn serves_replica_reads(model: &MovesModel, state: &State, id: MemberId) -> bool {
    let (member, Some(view)) = (&state.members[id], state.view(id)) else { return false };
    let shard = view.shards[shard_of(id)];
    view.owner == shard_of(id)
        && shard.primary != id
        && view.in_sync[id] == Some(member.boot)
        && member.stream_epoch == shard.epoch
        && (member.rings_known() >= member.slot.rings_known || model.has(Mutation::ReplicaUsesOldRing))
}

/// Runs a deterministic, fair schedule without new requests or faults.
pub(super) fn recovers(model: &MovesModel, mut state: State) -> bool {
    let model = MovesModel { limits: Counts::default(), max_writes: 0, is_recovering: true, ..*model };
    let replaces_primary =
        |step: &Step| matches!(step, Step::ServeWithoutRelease(_) | Step::StartEmpty(_) | Step::Failover { .. });
    for round in 0..ROUNDS {
        for _ in 0..STEPS_PER_ROUND {
            if is_finished(&model, &state) {
                return true;
            }
            if state.members.0.iter().any(|member| member.log.length() > LOG_LENGTH_MAX) {
                return false;
            }
            if !take_routine_step(&model, &mut state) {
                break;
            }
        }
        if model.take_step(&mut state, replaces_primary) {
            continue;
        }
        if round % 3 == 2 {
            model.take_step(&mut state, |step| matches!(step, Step::EndFreeze(_)));
        }
        if shard_ids().any(|shard| state.primary_view(state.ring().shards[shard].primary).is_none()) {
            model.take_step(&mut state, |step| matches!(step, Step::LeasesExpire));
            model.take_step(&mut state, replaces_primary);
        }
    }
    false
}

/// The migration has ended, the owner serves the slot, and the other shard has none of its data.
fn is_finished(model: &MovesModel, state: &State) -> bool {
    let ring = state.ring();
    let [owner, other] = [ring.owner, other_shard(ring.owner)].map(|shard| ring.shards[shard].primary);
    let is_current = |id: MemberId| {
        state.primary_view(id).is_some() && state.members[id].served_epoch == ring.shards[shard_of(id)].epoch
    };
    !ring.is_moving
        && is_current(owner)
        && is_current(other)
        && state.serves_slot(owner, model)
        && state.members[owner].has_lease()
        && state.committed(owner) == state.members[owner].log.length()
        && state.members[other].slot.writes.is_empty()
        && state.members[other].slot.import == Import::None
}

/// Takes the most urgent step that needs no timeout. Returns whether there was one.
fn take_routine_step(model: &MovesModel, state: &mut State) -> bool {
    let latest = state.rings.latest_index();
    let rank = |step: &Step| match step {
        Step::LearnRing { index, .. } if *index == latest => Some(0),
        Step::Release(_)
        | Step::FinishHandover(_)
        | Step::AcquireLease(_)
        | Step::CommitTake(_)
        | Step::EmptySlot(_)
        | Step::RemoveReplica(_)
        | Step::StartImport(_)
        | Step::ImportScan { .. }
        | Step::ImportLog { .. } => Some(1),
        Step::Replicate { .. } => Some(2),
        Step::ReleaseSlot { .. } => Some(3),
        Step::ProposeTake(_) => Some(4),
        Step::Freeze(_) => Some(5),
        _ => None,
    };
    let ranked = model.successors(state).into_iter().filter_map(|(step, next)| Some((rank(&step)?, next)));
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, next)| *state = next).is_some()
}
