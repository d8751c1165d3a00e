//! The steps inside each shard during a migration: replication, leases, changes of the primary, and crashes.

use super::state::{Ack, Import, LAST_EPOCH, Log, Member, MemberId, Ring, Slot, State, peer_of, shard_ids, shard_of};
use super::{MovesModel, Mutation, Step, Steps};

impl Steps<'_> {
    /// A member may learn any newer ring, skipping those in between.
    pub(super) fn learn_ring(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        for index in state.members[id].rings_known()..=state.rings.latest_index() {
            self.add(Step::LearnRing { member: id, index }, |next| apply_ring(model, next, id, index));
        }
    }

    /// The primary sends its whole log and receives the acknowledgement, in one step.
    pub(super) fn replicate(&mut self, from: MemberId) {
        let state = self.state;
        let shard = shard_of(from);
        let to = peer_of(from);
        let primary = &state.members[from];
        let replica = &state.members[to];
        let epoch = state.members[from].served_epoch;
        let is_outdated =
            epoch < replica.stream_epoch || state.view(to).is_some_and(|view| epoch < view.shards[shard].epoch);
        // Replication to a member that is outside the in-sync set and cannot join it would only add states.
        let matters =
            state.awaited_boots(from).next().is_some() || state.counts.additions < self.model.limits.additions;
        if state.primary_view(from).is_none() || is_outdated || !matters {
            return;
        }
        let has_diverged = !replica.log.is_prefix_of(&primary.log);
        let knows_it_is_out = |view: &Ring| view.in_sync[to] != Some(replica.boot) && view.shards[shard].epoch == epoch;
        if has_diverged && !state.view(to).is_some_and(knows_it_is_out) {
            return;
        }
        self.add(Step::Replicate { from, to }, |next| {
            let replica = &mut next.members[to];
            if has_diverged {
                replica.drop_requests();
            }
            if epoch > replica.stream_epoch {
                replica.enter_epoch(epoch);
            }
            replica.log = primary.log;
            replica.slot = primary.slot;
            next.members[from].ack = Some(Ack { boot: replica.boot, length: primary.log.length() });
        });
    }

    /// The primary's proposal and its commit are one step.
    pub(super) fn change_in_sync_set(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        let ring = self.state.ring();
        let shard = shard_of(id);
        let peer = peer_of(id);
        let primary = &state.members[id];
        let replica = &state.members[peer];
        if state.primary_view(id).is_none_or(|view| view.shards[shard].condition() != ring.shards[shard].condition()) {
            return;
        }
        if ring.in_sync[peer].is_none() {
            let has_caught_up = primary.ack == Some(Ack { boot: replica.boot, length: primary.log.length() });
            if has_caught_up && state.counts.additions < model.limits.additions {
                self.commit(Step::AddReplica(peer), |next, ring| {
                    next.counts.additions += 1;
                    ring.in_sync[peer] = Some(replica.boot);
                    ring.shards[shard].version += 1;
                });
            }
            return;
        }
        // Only the removal of a healthy replica counts against the limit.
        let is_healthy = state.is_live_copy(peer) && replica.log.is_prefix_of(&primary.log);
        if !is_healthy || state.counts.removals < model.limits.removals {
            self.commit(Step::RemoveReplica(peer), |next, ring| {
                next.counts.removals += u8::from(is_healthy);
                ring.in_sync[peer] = None;
                ring.shards[shard].version += 1;
            });
        }
    }

    /// A failover or a handover to this replica.
    pub(super) fn promote(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        let shard = self.state.ring().shards[shard_of(id)];
        if !state.is_live_copy(id) || shard.primary == id || shard.epoch == LAST_EPOCH {
            return;
        }
        let is_primary_dead = !state.is_live_copy(shard.primary);
        let may_fail_over = state.counts.failovers < model.limits.failovers || (model.is_recovering && is_primary_dead);
        if may_fail_over && leases_have_expired(state, id) {
            self.commit(Step::Failover { to: id }, |next, ring| {
                next.counts.failovers += 1;
                if is_primary_dead {
                    ring.in_sync[shard.primary] = None;
                }
                ring.shards[shard_of(id)].promote(id);
            });
        }
        if state.counts.handovers < model.limits.handovers && !shard.is_handing_over {
            self.commit(Step::StartHandover { to: id }, |next, ring| {
                next.counts.handovers += 1;
                ring.shards[shard_of(id)].promote(id);
                ring.shards[shard_of(id)].is_handing_over = true;
            });
        }
    }

    /// The new primary's steps in a handover.
    pub(super) fn continue_handover(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        let shard = shard_of(id);
        let peer = peer_of(id);
        let member = &state.members[id];
        let old_primary = &state.members[peer];
        let Some(view) = state.view(id) else { return };
        let epoch = view.shards[shard].epoch;
        if view.shards[shard].is_handing_over && is_promoted_by(state, id, view) {
            if state.view(peer).is_some_and(|view| view.shards[shard].epoch == epoch)
                && old_primary.served_epoch + 1 == epoch
                && old_primary.stream_epoch == old_primary.served_epoch
                && member.log.is_prefix_of(&old_primary.log)
            {
                self.add(Step::Release(peer), |next| {
                    next.members[id].log = old_primary.log;
                    next.members[id].slot = old_primary.slot;
                    become_primary(model, next, id, view);
                });
            }
            if leases_have_expired(state, id) {
                self.add(Step::ServeWithoutRelease(id), |next| become_primary(model, next, id, view));
            }
        }
        let latest = state.ring().shards[shard];
        if state.is_primary_in(id, view) && latest.is_handing_over && latest.epoch == epoch {
            self.commit(Step::FinishHandover(id), |_, ring| {
                ring.shards[shard].is_handing_over = false;
                ring.shards[shard].version += 1;
            });
        }
    }

    /// The process restarts at once, with a new boot ID and no data.
    pub(super) fn crash(&mut self, id: MemberId) {
        if self.state.counts.crashes < self.model.limits.crashes {
            self.add(Step::Crash(id), |next| {
                next.counts.crashes += 1;
                next.members[id] = Member { boot: next.members[id].boot + 1, ..Member::default() };
            });
        }
    }

    /// A shard that has lost all of its copies resumes without data.
    pub(super) fn start_empty(&mut self, id: MemberId) {
        let state = self.state;
        let shard = shard_of(id);
        let has_copy = state.is_live_copy(id) || state.is_live_copy(peer_of(id));
        if !has_copy && leases_have_expired(state, id) && state.ring().shards[shard].epoch < LAST_EPOCH {
            self.commit(Step::StartEmpty(id), |next, ring| {
                if ring.owner == shard {
                    next.forfeited = (0..state.writes).collect();
                }
                ring.in_sync[id] = Some(state.members[id].boot);
                ring.in_sync[peer_of(id)] = None;
                ring.shards[shard].promote(id);
                ring.shards[shard].starts_empty = true;
            });
        }
    }

    /// Requesting a lease, the leader's decision and its reply are one step.
    pub(super) fn acquire_lease(&mut self, id: MemberId) {
        let state = self.state;
        let shard = shard_of(id);
        let member = &state.members[id];
        let epoch = state.ring().shards[shard].epoch;
        let is_current = |view: &Ring| state.is_named_primary(id, view) && view.shards[shard].epoch == epoch;
        if member.lease != epoch && member.served_epoch == epoch && state.view(id).is_some_and(is_current) {
            self.add(Step::AcquireLease(id), |next| next.members[id].lease = epoch);
        }
    }

    pub(super) fn expire_leases(&mut self) {
        self.add(Step::LeasesExpire, |next| next.members.0.iter_mut().for_each(|member| member.lease = 0));
    }

    /// Any other commit that raises a shard's version, such as that of another migration.
    pub(super) fn change_shards_otherwise(&mut self) {
        if self.state.counts.other_changes < self.model.limits.other_changes {
            for shard in shard_ids() {
                self.commit(Step::OtherChange(shard), |next, ring| {
                    next.counts.other_changes += 1;
                    ring.shards[shard].version += 1;
                });
            }
        }
    }
}

/// Whether neither this member nor its peer holds a lease.
fn leases_have_expired(state: &State, id: MemberId) -> bool {
    state.members[id].lease == 0 && state.members[peer_of(id)].lease == 0
}

/// Whether the ring names this process as the primary of an epoch in which it has not started serving yet.
fn is_promoted_by(state: &State, id: MemberId, ring: &Ring) -> bool {
    let member = &state.members[id];
    let epoch = ring.shards[shard_of(id)].epoch;
    state.is_named_primary(id, ring) && member.served_epoch != epoch && member.stream_epoch <= epoch
}

fn apply_ring(model: &MovesModel, state: &mut State, id: MemberId, index: u8) {
    let ring = *state.rings.at(index);
    let member = &mut state.members[id];
    member.view = Some(index);
    // A newer version of either shard means that the proposal to take the slot has been committed, or never will be
    // (rule M6).
    member.pending_take.take_if(|versions| shard_ids().any(|shard| ring.shards[shard].version > versions[shard]));
    if is_promoted_by(state, id, &ring) && !ring.shards[shard_of(id)].is_handing_over {
        become_primary(model, state, id, &ring);
    }
    if model.has(Mutation::EmptyOutsideLog) && ring.owner != shard_of(id) && !ring.is_moving {
        let slot = &mut state.members[id].slot;
        *slot = Slot { generation: slot.generation, ..Slot::default() };
    }
}

fn become_primary(model: &MovesModel, state: &mut State, id: MemberId, ring: &Ring) {
    let shard = ring.shards[shard_of(id)];
    let peer_slot = state.members[peer_of(id)].slot;
    let member = &mut state.members[id];
    if shard.starts_empty {
        member.log = Log::default();
        member.slot = Slot::default();
        member.drop_requests();
    }
    member.served_epoch = shard.epoch;
    member.enter_epoch(shard.epoch);
    member.ack = None;
    if model.has(Mutation::ProgressOutsideLog) && peer_slot.import == Import::Scanned {
        member.slot.import = Import::Scanned;
        member.slot.source = peer_slot.source;
    }
}
