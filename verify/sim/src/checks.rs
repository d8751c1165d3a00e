//! Checks the invariants that must hold at every instant, in every scenario.
//!
//! In: the state of all processes after each millisecond, including the rings that they know. Out: violations.
//!
//! Where possible, the checks observe a member instead of trusting its status. For example, whether it may serve is
//! read from the same gate and clock that its serving threads use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringmaster_engine::SlotState;
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::{
    Acks, DiskRecovery, Generation, Holder, MemberId, OnDataLoss, Ring, RingEpoch, Seq, Shard, ShardEpoch, ShardId,
    SlotRange, StorageState,
};

use crate::ledger::{Counts, Ledger};
use crate::net::HostId;
use crate::process::{Machine, Process};
use crate::scenario::{FaultProfile, Scenario, slot_ranges};
use crate::violation::{Invariant, Violation};
use crate::volume::RequiredWrites;

/// How many ring versions are kept for comparison.
const RING_HISTORY_LEN: usize = 512;
/// The longest that a request may take during planned maintenance, from its first attempt to its reply.
const WAIT_MS_MAX: u64 = 500;
/// How long a primary may still accept writes after it learns that too few copies are in sync.
const REFUSAL_DELAY_MS_MAX: u64 = 5;

/// Every machine of a run.
#[derive(Clone, Copy)]
pub(crate) struct Machines<'a> {
    pub(crate) present: &'a BTreeMap<MemberId, Machine>,
    /// Machines whose pods were force-deleted. Their processes keep running for a while.
    pub(crate) orphans: &'a [Machine],
}

impl<'a> Machines<'a> {
    fn all(self) -> impl Iterator<Item = &'a Machine> {
        self.present.values().chain(self.orphans)
    }

    /// The writes that each remaining volume of the in-sync set must have kept.
    fn required_writes(self, shard: &Shard) -> impl Iterator<Item = RequiredWrites> {
        shard
            .in_sync
            .iter()
            .filter_map(move |(member, boot)| self.present.get(member)?.volume.as_ref()?.required_writes(*boot))
    }

    /// The process that `holder` names, if it is alive and its pod still exists.
    fn process(self, holder: Holder) -> Option<&'a Process> {
        let process = self.present.get(&holder.member)?.process.as_ref();
        process.filter(|process| process.holder == holder)
    }
}

/// The invariant checker of one run, with the history that it needs.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    /// The run has only planned maintenance, so no shard may ever lack a copy, and no client may see an error.
    planned_only: bool,
    /// Faults never overlap, so no shard may lose an acknowledged write.
    forbids_loss: bool,
    /// Slots move between shards.
    moves_slots: bool,
    /// Recent ring versions, each with the first member that was seen to have it.
    rings: BTreeMap<(Generation, RingEpoch), (MemberId, Arc<Ring>)>,
    /// Two different rings with the same epoch.
    ring_conflict: Option<(Arc<Ring>, Arc<Ring>)>,
    newest: Option<Arc<Ring>>,
    /// The ring that each machine's process had when it was last checked.
    last_seen: BTreeMap<HostId, Arc<Ring>>,
    /// The primary that the ring names for each shard epoch.
    primaries: BTreeMap<(Generation, ShardId, ShardEpoch), Holder>,
    /// Since when a primary has been accepting writes that it should refuse.
    accepting_since: BTreeMap<HostId, u64>,
    /// For each shard, the ring epoch and the last acknowledged write at the time that its copies were last checked.
    checked_writes: BTreeMap<ShardId, (RingEpoch, ShardEpoch, Seq)>,
    /// Every spare created so far. The ring forgets that a member was a spare once the replaced member is removed.
    spares: BTreeSet<MemberId>,
    /// How many times a slot range changed its shard.
    moved: usize,
    /// When each process was first seen outside the in-sync set, after it had been in it.
    left_ms: BTreeMap<Holder, u64>,
    /// How many times a shard resumed from a stale copy.
    resumes: usize,
    /// How many times a shard recovered from a disk.
    recoveries: usize,
    violations: Vec<Violation>,
}

impl Checks {
    #[must_use]
    pub(crate) fn new(scenario: &Scenario, forbids_loss: bool) -> Self {
        let Scenario { profile, moves_slots, .. } = *scenario;
        Self { planned_only: profile == FaultProfile::Planned, moves_slots, forbids_loss, ..Self::default() }
    }

    /// The newest committed ring that any process has had.
    #[must_use]
    pub(crate) fn newest(&self) -> Option<&Arc<Ring>> {
        self.newest.as_ref()
    }

    /// Two different rings with the same epoch, if any were found.
    #[must_use]
    pub(crate) fn ring_conflict(&self) -> Option<&(Arc<Ring>, Arc<Ring>)> {
        self.ring_conflict.as_ref()
    }

    /// How many spares were created.
    #[must_use]
    pub(crate) fn spares(&self) -> usize {
        self.spares.len()
    }

    /// How many times a slot range changed its shard.
    #[must_use]
    pub(crate) fn moved(&self) -> usize {
        self.moved
    }

    #[must_use]
    pub(crate) fn recoveries(&self) -> usize {
        self.recoveries
    }

    #[must_use]
    pub(crate) fn resumes(&self) -> usize {
        self.resumes
    }

    /// The violations found so far.
    #[must_use]
    pub(crate) fn violations(&self) -> &[Violation] {
        &self.violations
    }

    /// Records a violation.
    pub(crate) fn report(&mut self, invariant: Invariant, message: String) {
        self.violations.push(Violation { invariant, message });
    }

    /// Runs all checks once.
    pub(crate) fn check_all(&mut self, machines: Machines<'_>, ledger: &mut Ledger, now_ms: u64) {
        for machine in machines.all() {
            let Some(process) = &machine.process else {
                self.last_seen.remove(&machine.host);
                self.accepting_since.remove(&machine.host);
                continue;
            };
            // A process that did not run in the last millisecond cannot have a new ring.
            let Some(ring) = process.ran_at(now_ms - 1).then(|| process.ring()).flatten() else { continue };
            if !self.last_seen.get(&machine.host).is_some_and(|known| Arc::ptr_eq(known, &ring)) {
                self.last_seen.insert(machine.host, Arc::clone(&ring));
                self.record_ring(machine.member, &ring, machines, ledger);
            }
        }
        // If no process ran, the only possible change is that leases expired.
        if machines.all().filter_map(|machine| machine.process.as_ref()).any(|process| process.ran_at(now_ms - 1)) {
            self.check_single_primary(machines, now_ms);
        }
        self.check_copies_have_writes(machines, ledger, now_ms);
        for message in ledger.take_violations() {
            self.report(Invariant::Linearizable, message);
        }
        for message in ledger.cache.take_violations() {
            self.report(Invariant::NoStaleData, message);
        }
        if self.planned_only {
            self.check_client_impact(ledger.counts());
        }
    }

    /// Checks that planned maintenance caused no errors or long waits for clients.
    fn check_client_impact(&mut self, counts: Counts) {
        let Counts { errors, refused, longest_wait_ms, .. } = counts;
        let problems = [
            (errors > 0).then(|| "a client saw an error".to_owned()),
            (refused > 0).then(|| "a member that served a client refused its connection".to_owned()),
            (longest_wait_ms > WAIT_MS_MAX).then(|| format!("a client waited for {longest_wait_ms} ms")),
        ];
        if self.violations.is_empty() {
            problems.into_iter().flatten().for_each(|message| self.report(Invariant::SeamlessMaintenance, message));
        }
    }

    /// Checks and records a ring that is new to `member`.
    fn record_ring(&mut self, member: MemberId, ring: &Arc<Ring>, machines: Machines<'_>, ledger: &mut Ledger) {
        let version = (ring.generation, ring.epoch);
        if let Some((first, seen)) = self.rings.get(&version) {
            if !Arc::ptr_eq(seen, ring) && **seen != **ring {
                let epoch = ring.epoch;
                let message = format!("members {first} and {member} know different rings as epoch {epoch}");
                self.ring_conflict = Some((Arc::clone(seen), Arc::clone(ring)));
                self.report(Invariant::ConsistentRing, message);
            }
            return;
        }
        self.rings.insert(version, (member, Arc::clone(ring)));
        self.spares.extend(ring.members.iter().filter(|(_, member)| member.replaces.is_some()).map(|(id, _)| *id));
        let level = ring.feature_level;
        let mut present = ring.members.values().filter_map(|member| member.present.as_ref());
        let has_newer_fields = ring.settings != ring.settings.clone().at_level(level)
            || present.any(|present| *present != present.clone().at_level(level));
        if has_newer_fields {
            let message = format!("ring {} holds what its level {level} does not know", ring.epoch);
            self.report(Invariant::ConsistentRing, message);
        }
        if let Err(broken) = ring.check() {
            let message = format!("ring {}, as member {member} knows it, cannot come to be: {broken}", ring.epoch);
            self.report(Invariant::ConsistentRing, message);
        }
        while self.rings.len() > RING_HISTORY_LEN {
            self.rings.pop_first();
        }
        for (id, shard) in &ring.shards {
            let epoch = (ring.generation, *id, shard.epoch);
            let named = *self.primaries.entry(epoch).or_insert(shard.primary);
            if named != shard.primary {
                self.report(Invariant::SinglePrimary, format!("shard {id} has two primaries in epoch {}", shard.epoch));
            }
        }
        if self.newest.as_ref().is_none_or(|newest| (newest.generation, newest.epoch) < version) {
            let before = self.newest.replace(Arc::clone(ring));
            ledger.cache.record_moves(&ring.moves);
            self.check_transition(before.as_deref(), ring, machines, ledger);
        }
    }

    fn check_transition(&mut self, before: Option<&Ring>, ring: &Ring, machines: Machines<'_>, ledger: &mut Ledger) {
        if let Some(before) = before.filter(|before| self.moves_slots && before.generation == ring.generation) {
            let owner = |ring: &Ring, slots: &SlotRange| ring.shard_of_slot(slots.first).map(|(id, _)| id);
            self.moved += slot_ranges().iter().filter(|slots| owner(before, slots) != owner(ring, slots)).count();
        }
        if let Some(before) = before.filter(|before| before.generation != ring.generation) {
            // The newly formed ring lacks these shards, and may later reuse their numbers.
            for (id, former) in before.shards.iter().filter(|(id, _)| !ring.shards.contains_key(id)) {
                self.check_loss(*id, former, machines);
                ledger.record_slots_lost(*id, &former.slots);
            }
            ledger.forget_shards();
        }
        for (id, shard) in &ring.shards {
            let wanted = usize::from(ring.settings.copies);
            if self.planned_only && !shard.slots.is_empty() && shard.in_sync.len() < wanted {
                let message = format!("shard {id} has {} in-sync copies of {wanted}", shard.in_sync.len());
                self.report(Invariant::SeamlessMaintenance, message);
            }
            let Some(before) = before else { continue };
            let Some(former) = before.shards.get(id) else { continue };
            if before.generation == ring.generation && ring.feature_level < before.feature_level {
                self.report(Invariant::ConsistentRing, format!("the feature level fell to {}", ring.feature_level));
            }
            let in_sync_before = former.in_sync.iter().map(|(&member, &boot)| Holder { member, boot });
            self.left_ms
                .extend(in_sync_before.filter(|copy| !shard.has_in_sync(*copy)).map(|copy| (copy, ledger.now_ms())));
            let has_failed_over = former.epoch != shard.epoch && !is_handover(former, shard);
            if before.generation != ring.generation || former.losses != shard.losses {
                self.check_loss(*id, former, machines);
                if former.stale.resumes != shard.stale.resumes {
                    self.check_resume(former, shard, machines, ledger);
                }
                if let Some(before_ms) = machines.required_writes(former).map(|required| required.before_ms).max() {
                    ledger.check_survived(&former.slots, before_ms, |_| 0);
                }
                if before.generation == ring.generation && before.settings.on_data_loss == OnDataLoss::Wait {
                    let message = format!("shard {id} lost data although its owner wants it to wait");
                    self.report(Invariant::NoDataLoss, message);
                }
                ledger.record_slots_lost(*id, &SlotRange::union(&former.slots, &shard.slots));
                if before.generation == ring.generation {
                    ledger.record_log_lost(*id, former.epoch);
                }
            }
            // A shard without slots may restart empty without a declared loss. The writes that it acknowledged now
            // belong to other shards.
            if has_failed_over && shard.slots.is_empty() && !former.has_in_sync(shard.primary) {
                ledger.record_slots_lost(*id, &[]);
                ledger.record_log_lost(*id, former.epoch);
            }
            if let Some(recovery) = shard.disks.recovery.filter(|_| shard.disks.recovery != former.disks.recovery) {
                self.recoveries += 1;
                check_recovery(*id, former, recovery, machines, ledger);
            }
            if self.planned_only && has_failed_over {
                self.report(
                    Invariant::SeamlessMaintenance,
                    format!("shard {id} failed over although nothing was wrong"),
                );
            }
        }
    }

    /// Checks that a shard was allowed to lose its data, after the ring declared the loss or was formed again.
    fn check_loss(&mut self, id: ShardId, former: &Shard, machines: Machines<'_>) {
        for (member, boot) in &former.in_sync {
            let holder = Holder { member: *member, boot: *boot };
            if machines.process(holder).is_some() {
                let message = format!("shard {id} was declared lost while {holder:?} was alive and in sync");
                self.report(Invariant::NoDataLoss, message);
            }
        }
        if self.forbids_loss {
            let message = format!("shard {id} was lost although only one thing went wrong at a time");
            self.report(Invariant::NoDataLoss, message);
        }
    }

    /// Checks that a stale copy has every write that is older than the time which the ring reports.
    fn check_resume(&mut self, former: &Shard, shard: &Shard, machines: Machines<'_>, ledger: &mut Ledger) {
        self.resumes += 1;
        let has_time = shard.stale.last_resume.is_some_and(|resume| resume.complete_until_ms.is_some());
        if let (Some(process), Some(left_ms)) = (machines.process(shard.primary), self.left_ms.get(&shard.primary))
            && has_time
        {
            // The primary may have seen the removal up to a millisecond before these checks.
            ledger.check_survived(&former.slots, left_ms - 1, |key| process.value_of(key));
        }
    }

    /// At most one process may serve a shard, and only one that the ring names.
    fn check_single_primary(&mut self, machines: Machines<'_>, now_ms: u64) {
        let mut serving: BTreeMap<ShardId, &Process> = BTreeMap::new();
        for machine in machines.all() {
            let (Some(process), Some(shard)) = (&machine.process, machine.shard) else { continue };
            let gate = process.gate();
            let now = process.now(now_ms);
            let may = |access| gate.may_execute(access, now) == Admission::Yes;
            self.check_min_in_sync(machine, process, may(Access::Write), now_ms);
            if !may(Access::Write) && !may(Access::Read) {
                continue;
            }
            let epoch = gate.ticket(Access::Write).epoch;
            let me = process.holder;
            let is_writing = machine.volume.as_ref().is_none_or(|it| it.status().state == StorageState::Writing);
            if is_writing && may(Access::Write) && gate.may_store(Access::Write, now) == Admission::Refused {
                self.report(Invariant::WritesWithWorkingDisk, format!("{me:?} refuses writes, but no disk has failed"));
            }
            let conflict = match self.primaries.get(&(machine.generation, shard, epoch)) {
                Some(named) if *named == me => None,
                Some(named) => Some(format!("the ring gave to {named:?}")),
                None => Some("no ring knows".to_owned()),
            };
            if let Some(conflict) = conflict {
                let message = format!("{me:?} serves shard {shard} in epoch {epoch}, which {conflict}");
                self.report(Invariant::SinglePrimary, message);
            }
            if let Some(other) = serving.insert(shard, process) {
                self.report(
                    Invariant::SinglePrimary,
                    format!("{:?} and {me:?} both serve shard {shard}", other.holder),
                );
            }
        }
        if self.moves_slots {
            self.check_single_slot_owner(&serving);
        }
    }

    /// No slot is served by the primaries of two shards.
    fn check_single_slot_owner(&mut self, serving: &BTreeMap<ShardId, &Process>) {
        for slots in slot_ranges() {
            // Until the ring supports slot migration, the engine has no slot states, and only the ring assigns slots.
            let serves = |process: &&&Process| {
                let states = process.engine().slots();
                states.ring() > RingEpoch(0) && states.of(slots.first) == SlotState::Served
            };
            let mut servers = serving.values().filter(serves);
            if let (Some(one), Some(other)) = (servers.next(), servers.next()) {
                let message = format!("{:?} and {:?} both serve slots {slots}", one.holder, other.holder);
                self.report(Invariant::SinglePrimary, message);
            }
        }
    }

    /// A primary must refuse writes while its ring shows fewer in-sync copies than `minInSync`.
    fn check_min_in_sync(&mut self, machine: &Machine, process: &Process, accepts: bool, now_ms: u64) {
        let too_few = |ring: &Ring| {
            let shard = machine.shard.and_then(|id| ring.shards.get(&id));
            shard.is_some_and(|shard| shard.in_sync.len() < usize::from(ring.settings.min_in_sync))
        };
        if !accepts || process.is_stopped() || !process.ring().is_some_and(|ring| too_few(&ring)) {
            self.accepting_since.remove(&machine.host);
            return;
        }
        let since_ms = *self.accepting_since.entry(machine.host).or_insert(now_ms);
        if now_ms - since_ms > REFUSAL_DELAY_MS_MAX {
            let message = format!("{:?} accepts writes with fewer copies than minInSync", process.holder);
            self.report(Invariant::NoDataLoss, message);
        }
    }

    /// Every in-sync copy must hold the last acknowledged write, because any of them may be promoted.
    fn check_copies_have_writes(&mut self, machines: Machines<'_>, ledger: &Ledger, now_ms: u64) {
        let Some(ring) = self.newest.clone().filter(|ring| ring.settings.acks == Acks::InSync) else { return };
        for (id, shard) in &ring.shards {
            let Some((epoch, seq)) = ledger.last_write(*id) else { continue };
            let expected = (ring.epoch, epoch, seq);
            let is_new = self.checked_writes.insert(*id, expected) != Some(expected);
            for (member, boot) in &shard.in_sync {
                let holder = Holder { member: *member, boot: *boot };
                // A process that had the write and has not run since still has it.
                let process = machines.process(holder).filter(|process| is_new || process.ran_at(now_ms - 1));
                let Some(process) = process else { continue };
                if !process.has_write(epoch, seq) {
                    let message =
                        format!("{holder:?} is in sync in shard {id} without acknowledged write {epoch}:{seq}");
                    self.report(Invariant::NoDataLoss, message);
                }
            }
        }
    }
}

/// Checks the data that a shard recovered from a disk. Unless the ring says that nothing was lost, clients switch to
/// new keys.
fn check_recovery(id: ShardId, former: &Shard, recovery: DiskRecovery, machines: Machines<'_>, ledger: &mut Ledger) {
    let DiskRecovery { member, boot, is_complete, .. } = recovery;
    let before_ms = machines.required_writes(former).map(|required| required.before_ms).max().unwrap_or(0);
    if let Some(process) = machines.process(Holder { member, boot }) {
        let before_ms = if is_complete { u64::MAX } else { before_ms };
        ledger.check_survived(&former.slots, before_ms, |key| process.value_of(key));
    }
    // A primary without replicas whose disk has failed lets clients read writes that are not on disk yet.
    let may_have_read_unsynced =
        former.in_sync.len() == 1 && machines.required_writes(former).all(|required| required.has_failed);
    if !is_complete || may_have_read_unsynced {
        ledger.record_slots_lost(id, &former.slots);
    }
}

/// Whether the epoch of `shard` followed that of `former` by a handover.
fn is_handover(former: &Shard, shard: &Shard) -> bool {
    shard.epoch == former.epoch.next() && (shard.pending_from.is_some() || shard.kept_through.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::{Action, KeyKind};
    use crate::serve::Execution;
    use crate::world::{Options, World};

    #[test]
    fn a_write_to_a_removed_shard_is_not_expected_in_the_next_generation() {
        let mut world = World::new(&Options::of_seed(1)).unwrap();
        assert!(world.form().unwrap());
        let ring = world.checks.newest().unwrap();
        let removed = ShardId(99);
        let by = ring.shards[&ShardId(0)].primary;
        let executed =
            Execution { bytes: Vec::new(), by, shard: removed, epoch: ShardEpoch(2), after: Seq(7), wrote: true };
        let no_machines = Machines { present: &BTreeMap::new(), orphans: &[] };
        for (generation, is_expected) in [(ring.generation, true), (ring.generation.next(), false)] {
            let mut ledger = Ledger::default();
            let write = ledger.begin("r", KeyKind::Register, removed, Action::Set(1));
            ledger.complete(&write, 1, &executed);
            Checks::default().check_transition(
                Some(ring),
                &Ring { generation, ..Ring::clone(ring) },
                no_machines,
                &mut ledger,
            );
            assert_eq!(ledger.last_write(removed).is_some(), is_expected);
        }
    }
}
