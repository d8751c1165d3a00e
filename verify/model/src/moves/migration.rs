//! The slot migration itself. The target shard imports the slot. The source shard *freezes* it (stops serving it) and
//! reports that in a *release* message. Then the ring commits the new owner.

use super::state::{
    Condition, Freeze, Import, Member, MemberId, Ring, Slot, SourcePosition, State, Take, other_shard, shard_ids,
    shard_of,
};
use super::{MovesModel, Mutation, Step, Steps};
use crate::collections::Table;

impl Steps<'_> {
    pub(super) fn begin_or_abort_move(&mut self) {
        let model = self.model;
        let counts = self.state.counts;
        let is_moving = self.state.ring().is_moving;
        let toggle = |ring: &mut Ring| {
            ring.is_moving = !is_moving;
            if !model.has(Mutation::MovesKeepVersions) {
                raise_versions(ring);
            }
        };
        if !is_moving && counts.moves < model.limits.moves {
            self.commit(Step::BeginMove, |next, ring| {
                next.counts.moves += 1;
                toggle(ring);
            });
        }
        if is_moving && counts.aborts < model.limits.aborts {
            self.commit(Step::AbortMove, |next, ring| {
                next.counts.aborts += 1;
                toggle(ring);
            });
        }
    }

    /// The source shard's primary may stop serving (freeze) the slot at any time during a migration (rule M2).
    pub(super) fn freeze(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        let shard = shard_of(id);
        let Some(freeze) = state.members[id].freeze.filter(|_| state.is_frozen(id)) else {
            if let Some(view) = state.primary_view(id).filter(|view| view.is_moving && view.owner == shard)
                && !model.has(Mutation::NoFreeze)
            {
                let condition = view.shards[shard].condition();
                let log_length = state.members[id].log.length();
                let freeze = Freeze { condition, log_length, has_timed_out: false };
                self.add(Step::Freeze(id), |next| next.members[id].freeze = Some(freeze));
            }
            return;
        };
        if model.has(Mutation::UnfreezeOnTimeout) {
            let freeze = Freeze { has_timed_out: true, ..freeze };
            self.add(Step::UnfreezeOnTimeout(id), |next| next.members[id].freeze = Some(freeze));
        }
        let is_current = state.ring().owner == shard && state.ring().shards[shard].condition() == freeze.condition;
        if is_current && (state.counts.ended_freezes < model.limits.ended_freezes || model.is_recovering) {
            self.commit(Step::EndFreeze(id), |next, ring| {
                next.counts.ended_freezes += 1;
                ring.shards[shard].version += 1;
            });
        }
    }

    /// The steps of the target shard's primary.
    pub(super) fn import(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        let shard = shard_of(id);
        let Some(view) = state.primary_view(id).filter(|view| view.is_moving && view.owner != shard) else { return };
        self.start_import(id);
        if state.members[id].slot.import == Import::None {
            return;
        }
        for from in model.members().filter(|from| shard_of(*from) != shard) {
            if let Some(source_view) = state.primary_view(from).filter(|view| view.owner != shard) {
                self.receive_data(from, id);
                self.receive_release(from, source_view, id);
            }
        }
        self.propose_take(id, view);
    }

    /// The first record of an import empties the slot (rule M5).
    fn start_import(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        let member = &self.state.members[id];
        let is_restart = member.slot.import != Import::None;
        let can_resume_from = |from: MemberId| {
            shard_of(from) != shard_of(id)
                && state.primary_view(from).is_some()
                && member.slot.source.log.is_prefix_of(&state.members[from].log)
        };
        let may_restart = state.counts.import_restarts < model.limits.import_restarts
            || (model.is_recovering && !model.members().any(can_resume_from));
        let awaits_commit = member.pending_take.is_some() && !model.has(Mutation::RestartDuringTake);
        if (is_restart && !may_restart) || awaits_commit {
            return;
        }
        self.add(Step::StartImport(id), |next| {
            next.counts.import_restarts += u8::from(is_restart);
            let kept = if model.has(Mutation::ImportKeepsOldKeys) { member.slot } else { Slot::default() };
            let target = &mut next.members[id];
            target.release = None;
            target.slot = Slot { import: Import::Started, generation: member.slot.generation + 1, ..kept };
            log_import(target);
        });
    }

    /// The target shard first receives a scan of the source shard's keys, in one step, and then the source shard's log.
    fn receive_data(&mut self, from: MemberId, to: MemberId) {
        let source = &self.state.members[from];
        let slot = &self.state.members[to].slot;
        let position =
            SourcePosition { log: source.log, writes: source.slot.writes.length(), generation: source.slot.generation };
        if slot.import == Import::Started {
            self.add(Step::ImportScan { from, to }, |next| {
                let target = &mut next.members[to];
                let keeps_old_key = !slot.writes.is_empty() && slot.writes.last() != source.slot.writes.last();
                target.slot.has_deleted_key |= source.slot.has_deleted_key || keeps_old_key;
                target.slot.writes = source.slot.writes;
                target.slot.import = Import::Scanned;
                target.slot.source = position;
                log_import(target);
            });
            return;
        }
        let fits_by_length =
            self.model.has(Mutation::ResumeIgnoresEpochs) && slot.source.log.length() <= source.log.length();
        if slot.source.log != source.log && (slot.source.log.is_prefix_of(&source.log) || fits_by_length) {
            self.add(Step::ImportLog { from, to }, |next| {
                let target = &mut next.members[to];
                if slot.source.generation == source.slot.generation {
                    for write in source.slot.writes.iter().skip(slot.source.writes.into()) {
                        target.slot.writes.push(*write);
                    }
                } else {
                    // The new records include one that emptied the slot in the source shard.
                    target.slot.writes = source.slot.writes;
                    target.slot.has_deleted_key = source.slot.has_deleted_key;
                    target.slot.generation += 1;
                }
                target.slot.source = position;
                log_import(target);
            });
        }
    }

    /// The source shard reports that it has stopped serving the slot, once its own replica and the target shard have
    /// its log up to that point (rule M3).
    fn receive_release(&mut self, from: MemberId, source_view: &Ring, to: MemberId) {
        let model = self.model;
        let state = self.state;
        let source = &state.members[from];
        let slot = &state.members[to].slot;
        let (condition, length) = match source.freeze {
            Some(freeze) => (freeze.condition, freeze.log_length),
            None if model.has(Mutation::NoFreeze) => (source_view.shards[shard_of(from)].condition(), 0),
            None => return,
        };
        let target_has_log = slot.source.log.is_prefix_of(&source.log) && slot.source.log.length() >= length;
        // Even with an empty log, the source shard's primary needs an acknowledgement from its replica in this epoch.
        let has_ack = source.ack.is_some() || state.awaited_boots(from).next().is_none();
        if slot.import == Import::Scanned
            && (target_has_log || model.has(Mutation::ReleaseWithoutRecords))
            && has_ack
            && state.committed(from) >= length
        {
            self.add(Step::ReleaseSlot { from, to }, |next| next.members[to].release = Some(condition));
        }
    }

    /// The target shard's primary proposes to take the slot once its replica has all of the imported data (rule M4).
    fn propose_take(&mut self, id: MemberId, view: &Ring) {
        let state = self.state;
        let member = &self.state.members[id];
        let to = shard_of(id);
        let Some(source) = member.release else { return };
        let take = Take { to, source, target: view.shards[to].condition() };
        let is_replicated = state.committed(id) >= member.slot.import_end;
        if (is_replicated || self.model.has(Mutation::TakeBeforeReplicated)) && !state.takes.contains(&take) {
            self.try_add(Step::ProposeTake(id), |next| {
                let mut versions = Table([source.version; 2]);
                versions[to] = take.target.version;
                next.members[id].pending_take = Some(versions);
                next.takes.push(take)
            });
        }
    }

    pub(super) fn deliver_takes(&mut self) {
        let model = self.model;
        let state = self.state;
        let ring = self.state.ring();
        for &take in state.takes.iter() {
            let remove = |next: &mut State| next.takes.retain(|other| *other != take);
            if ring.is_moving && ring.owner != take.to && take.meets(model, ring, |current, wanted| current == wanted) {
                self.commit(Step::CommitTake(take), |next, ring| {
                    remove(next);
                    ring.owner = take.to;
                    ring.is_moving = false;
                    raise_versions(ring);
                });
            }
            if !model.is_recovering {
                self.add(Step::LoseTake(take), remove);
            }
        }
    }

    /// A primary empties a slot that its shard neither owns nor imports, with a record in its log (rule M9).
    pub(super) fn empty_slot(&mut self, id: MemberId) {
        let state = self.state;
        let slot = &self.state.members[id].slot;
        let Some(view) = state.primary_view(id) else { return };
        let owns = view.owner == shard_of(id);
        let is_leftover = match self.model.mutation {
            Some(Mutation::NeverEmpty | Mutation::EmptyOutsideLog) => false,
            Some(Mutation::EmptyDuringImport) => !owns,
            Some(Mutation::EmptyBeforeCommit) if owns => state.is_frozen(id),
            _ => !owns && !view.is_moving,
        };
        if is_leftover && (!slot.writes.is_empty() || slot.import != Import::None || slot.has_deleted_key) {
            self.add(Step::EmptySlot(id), |next| {
                let member = &mut next.members[id];
                member.append();
                member.slot =
                    Slot { generation: slot.generation + 1, rings_known: member.rings_known(), ..Slot::default() };
            });
        }
    }
}

impl Take {
    /// Whether `test(current, wanted)` holds for both shards, given each shard's epoch and version in the ring
    /// (`current`) and in this proposal (`wanted`).
    pub(super) fn meets(&self, model: &MovesModel, ring: &Ring, test: impl Fn(Condition, Condition) -> bool) -> bool {
        let meets = |shard, wanted: Condition, ignores_shard, ignores_version| {
            let current: Condition = ring.shards[shard].condition();
            let version = if model.has(ignores_version) { current.version } else { wanted.version };
            model.has(ignores_shard) || test(current, Condition { version, ..wanted })
        };
        meets(other_shard(self.to), self.source, Mutation::TakeIgnoresSource, Mutation::TakeIgnoresSourceVersion)
            && meets(self.to, self.target, Mutation::TakeIgnoresTarget, Mutation::TakeIgnoresTargetVersion)
    }
}

fn raise_versions(ring: &mut Ring) {
    shard_ids().for_each(|shard| ring.shards[shard].version += 1);
}

/// Appends a record of the import to the target's log.
fn log_import(target: &mut Member) {
    target.slot.import_end = target.append();
    target.slot.rings_known = target.rings_known();
}
