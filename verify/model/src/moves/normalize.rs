//! Removes data that cannot affect later steps from a state, so that equivalent states compare equal.

use super::state::{Condition, ShardId, SourcePosition, State, member_ids, other_shard, shard_ids, shard_of};
use super::{MovesModel, Mutation};

pub(super) fn normalize(model: &MovesModel, state: &mut State) {
    forget_old_rings(model, state);
    forget_expired_conditions(model, state);
    if state.counts.moves == model.limits.moves {
        forget_last_move(model, state);
    }
    shard_ids().for_each(|shard| renumber_versions(state, shard));
    state.takes.sort_unstable();
}

fn forget_old_rings(model: &MovesModel, state: &mut State) {
    let views = model.members().filter_map(|id| state.members[id].view);
    let oldest = views.min().unwrap_or(state.rings.latest_index());
    state.rings.forget_before(oldest);
    for id in model.members() {
        let member = &mut state.members[id];
        member.view = member.view.map(|index| index - oldest);
        member.slot.rings_known = member.slot.rings_known.saturating_sub(oldest);
    }
}

fn forget_expired_conditions(model: &MovesModel, state: &mut State) {
    let ring = *state.ring();
    let may_come =
        |current: Condition, wanted: Condition| current.epoch <= wanted.epoch && current.version <= wanted.version;
    state.takes.retain(|take| take.meets(model, &ring, may_come));

    let old_releases_matter = matches!(
        model.mutation,
        Some(Mutation::TakeIgnoresSource | Mutation::TakeIgnoresSourceVersion | Mutation::MovesKeepVersions)
    );
    for id in member_ids() {
        let own = ring.shards[shard_of(id)];
        let other = ring.shards[other_shard(shard_of(id))];
        let is_frozen = state.is_frozen(id);
        let member = &mut state.members[id];
        member.freeze.take_if(|freeze| !is_frozen && !freeze.has_timed_out);
        member.release.take_if(|release| *release != other.condition() && !old_releases_matter);
        member.pending_read.take_if(|read| !read.is_confirmed && member.lease != read.epoch && own.epoch > read.epoch);
    }
}

/// After the last migration, the event counters for migrations and the new owner's import progress no longer matter, so
/// they are reset.
fn forget_last_move(model: &MovesModel, state: &mut State) {
    let ring = *state.ring();
    if !ring.is_moving {
        state.counts.aborts = model.limits.aborts;
        state.counts.ended_freezes = model.limits.ended_freezes;
        state.counts.import_restarts = model.limits.import_restarts;
    }
    for id in member_ids().filter(|id| shard_of(*id) == ring.owner) {
        if state.view(id).is_some_and(|view| view.owner == ring.owner) {
            state.members[id].slot.source = SourcePosition::default();
            state.members[id].slot.import_end = 0;
        }
    }
}

/// Versions are only compared, so each is replaced by its rank among the versions that the state mentions.
fn renumber_versions(state: &mut State, shard: ShardId) {
    let mut in_use = 0_u64;
    for_each_version(state, shard, |version| in_use |= 1 << *version);
    for_each_version(state, shard, |version| *version = (in_use << (63 - *version)).count_ones() as u8);
}

fn for_each_version(state: &mut State, shard: ShardId, mut visit: impl FnMut(&mut u8)) {
    for ring in state.rings.all_mut() {
        visit(&mut ring.shards[shard].version);
    }
    for take in state.takes.iter_mut() {
        visit(if take.to == shard { &mut take.target.version } else { &mut take.source.version });
    }
    for id in member_ids() {
        let member = &mut state.members[id];
        let condition = match shard_of(id) == shard {
            true => member.freeze.as_mut().map(|freeze| &mut freeze.condition),
            false => member.release.as_mut(),
        };
        if let Some(condition) = condition {
            visit(&mut condition.version);
        }
        if let Some(versions) = &mut member.pending_take {
            visit(&mut versions[shard]);
        }
    }
}
