//! Simulated clients, and the invariants that are checked after every step.

use ringmaster_replica::*;
use ringmaster_ring::*;

use super::data::{Op, REGIONS, Region, slots_of};
use super::{Packet, Pending, World};
use crate::protocol::ledger::{WRITES_MAX, Writes};

/// The number of a region's `nth` write.
pub(super) fn number_of(region: Region, nth: u16) -> u16 {
    nth * REGIONS as u16 + region as u16
}

impl World {
    /// Executes a write on a member, in the region with the fewest writes. Returns the write's number if it was
    /// executed.
    pub fn write(&mut self, index: usize) -> Option<u16> {
        let region = (0..REGIONS).min_by_key(|region| self.writes[*region])?;
        self.write_to(index, region)
    }

    pub fn write_to(&mut self, index: usize, region: Region) -> Option<u16> {
        let now = self.clock(index);
        let id = number_of(region, self.writes[region]);
        let before = self.ledger.observed;
        if usize::from(id) >= WRITES_MAX || !self.can_run(index) {
            return None;
        }
        let ticket = self.nodes[index].gate.ticket(Access::Write);
        let admission = self.nodes[index].gate.may_execute(Access::Write, now);
        if admission != Admission::Yes || !self.may_use(index, Access::Write, region) {
            return None;
        }
        self.writes[region] += 1;
        let deletes = self.nodes[index].data.set.intersection(&Writes::of(region)).last();
        let after = self.append(index, Op::Write { id, deletes });
        self.nodes[index].pending.push(Pending { ticket, after, wrote: Some(id), seen: Writes::NONE, before });
        self.log_trace(|| format!("      write {id} to {region} at {index}, seq {after}"));
        Some(id)
    }

    /// Whether a member's slot ownership lets a command use a region. The gate is checked separately.
    fn may_use(&self, index: usize, access: Access, region: Region) -> bool {
        let node = &self.nodes[index];
        let Some(shares) = &node.shares else { return true };
        let is_stale = shares.ring < node.data.ring && Rule::ReplicasGoByNoOlderRing.holds();
        if is_stale && node.gate.ticket(Access::ReplicaRead).kind == TicketKind::ReplicaRead {
            return false;
        }
        // The source shard still owns the slots that it has paused for migration.
        let reads_on = access != Access::Write && !Rule::FreezeStopsReads.holds();
        let is_own = |ring: &Ring| ring.shard_of_slot(slots_of(region).first).map(|(id, _)| id) == node.shard;
        let known = || self.rings.iter().find(|ring| ring.epoch == shares.ring);
        shares.served[region] || shares.parked[region] && reads_on && known().is_some_and(|ring| is_own(ring))
    }

    pub(super) fn can_run(&self, index: usize) -> bool {
        let node = &self.nodes[index];
        node.alive && node.shard.is_some() && node.paused_until <= self.now
    }

    /// Reads all regions that a member serves, as a thread that last read its clock at `clock_read_at`.
    pub fn read(&mut self, index: usize, access: Access, clock_read_at: Mono) -> bool {
        if !self.can_run(index) {
            return false;
        }
        let node = &self.nodes[index];
        let ticket = node.gate.ticket(access);
        if node.gate.may_execute(access, clock_read_at) != Admission::Yes {
            return false;
        }
        let regions: Vec<Region> = (0..REGIONS).filter(|region| self.may_use(index, access, *region)).collect();
        if regions.is_empty() {
            return false;
        }
        let mut served = Writes::NONE;
        regions.iter().for_each(|region| served.add(&Writes::of(*region)));
        let seen = node.data.set.intersection(&served);
        let before = self.ledger.observed.intersection(&served);
        if ticket.kind == TicketKind::ReplicaRead
            && let Some(region) = regions.iter().find(|region| !node.data.is_whole[**region])
        {
            self.fail(format!("replica {index} shows region {region}, which is emptied or half imported"));
            return false;
        }
        let node = &mut self.nodes[index];
        let after = Seq(node.log.len() as u64);
        node.pending.push(Pending { ticket, after, wrote: None, seen, before });
        self.log_trace(|| format!("      read at {index} of {regions:?} up to {after}"));
        self.local(index, 0, Packet::Flush);
        true
    }

    /// Sends every withheld reply that the gate now allows.
    pub fn flush(&mut self, index: usize) {
        if !self.can_run(index) {
            return;
        }
        let now = self.clock(index);
        let mut withheld = Vec::new();
        for mut pending in std::mem::take(&mut self.nodes[index].pending) {
            self.nodes[index].gate.snapshot(now).record_lease(&mut pending.ticket);
            match self.nodes[index].gate.answer(&pending.ticket, pending.after, now) {
                Answer::Wait => withheld.push(pending),
                Answer::Send => self.answered(index, &pending),
                Answer::Rerun => {
                    assert!(pending.wrote.is_none(), "a write would be executed twice");
                    self.ledger.reruns += 1;
                }
                Answer::Close => {
                    self.ledger.closed += 1;
                    if self.planned {
                        self.fail("planned work closed a client's connection".to_owned());
                    }
                }
            }
        }
        self.nodes[index].pending = withheld;
    }

    pub(super) fn answered(&mut self, index: usize, pending: &Pending) {
        if let Some(id) = pending.wrote {
            self.log_trace(|| format!("      acknowledged {id} at {index}"));
            self.ledger.acknowledged += 1;
            let mut written = Writes::NONE;
            written.insert(id);
            return self.record_observed(&written);
        }
        self.log_trace(|| format!("      read answered at {index}"));
        self.ledger.reads += 1;
        let of_primary = pending.ticket.kind != TicketKind::ReplicaRead;
        if of_primary && let Some(missing) = pending.before.missing_in(&pending.seen) {
            self.fail(format!("stale read at {index}: it does not show write {missing}"));
        }
        // With `reads_uncommitted`, a read may return a write that a power cut later loses.
        if !self.nodes[index].replica.gate_state().reads_uncommitted {
            self.record_observed(&pending.seen);
        }
    }

    fn record_observed(&mut self, writes: &Writes) {
        if !self.modes.is_empty() {
            let mut unseen = *writes;
            unseen.remove_all(&self.ledger.observed);
            if unseen != Writes::NONE {
                self.observed_at.extend(unseen.iter().map(|write| (write, self.now)));
            }
        }
        self.ledger.observe(writes);
    }

    pub fn unanswered(&self) -> usize {
        let running = self.nodes.iter().filter(|node| node.alive);
        running.flat_map(|node| &node.pending).filter(|pending| pending.wrote.is_some()).count()
    }

    /// The members whose gates currently admit writes. There should be at most one per shard.
    pub fn serving(&self) -> Vec<usize> {
        let can = |index: &usize| {
            let node = &self.nodes[*index];
            let admission = node.gate.may_execute(Access::Write, self.clock(*index));
            node.alive && node.shard.is_some() && admission == Admission::Yes
        };
        (0..self.nodes.len()).filter(can).collect()
    }

    /// The members that would currently execute a write to `region`.
    pub fn serving_region(&self, region: Region) -> Vec<usize> {
        self.serving().into_iter().filter(|index| self.may_use(*index, Access::Write, region)).collect()
    }

    pub(super) fn check(&mut self) {
        if self.violation.is_some() {
            return;
        }
        let all_serving = self.serving();
        for region in 0..REGIONS {
            let serves = |index: &&usize| self.may_use(**index, Access::Write, region);
            let serving: Vec<usize> = all_serving.iter().filter(serves).copied().collect();
            if serving.len() > 1 {
                return self.fail(format!("two primaries: {serving:?}"));
            }
            let owner = self.owner(region);
            let epoch = self.ring().shards[&owner].epoch;
            let newest = self.nodes.iter().position(|node| {
                let state = node.replica.gate_state();
                node.alive && node.shard == Some(owner) && state.phase == Phase::Primary && state.epoch == epoch
            });
            let Some(index) = newest else { continue };
            let observed = self.ledger.observed.intersection(&Writes::of(region));
            let data = &self.nodes[index].data;
            if let Some(missing) = observed.missing_in(&data.set) {
                return self.fail(format!("lost write {missing}: {index} serves without it"));
            }
            let keys = data.keys.intersection(&Writes::of(region));
            if keys.count() > 1 {
                return self.fail(format!("deleted key back: {index} has {} keys in region {region}", keys.count()));
            }
        }
        if self.planned {
            self.check_copies();
        }
    }

    /// Checks that planned operations never leave fewer copies than configured.
    fn check_copies(&mut self) {
        for (id, shard) in &self.ring().shards {
            let mut observed = Writes::NONE;
            (0..REGIONS)
                .filter(|region| self.owner(*region) == *id)
                .for_each(|region| observed.add(&Writes::of(region)));
            let observed = self.ledger.observed.intersection(&observed);
            let held = shard.in_sync.iter().filter(|(member, boot)| {
                let node = &self.nodes[member.0 as usize];
                node.alive && node.boot == **boot && observed.missing_in(&node.data.set).is_none()
            });
            let held = held.count();
            let wanted = usize::from(self.ring().settings.copies);
            if held < wanted {
                let what = format!("planned work left {held} in-sync copies, {wanted} are wanted");
                return self.fail(what);
            }
        }
    }

    /// Describes work that remains after faults have stopped: a migration in progress, or stale data in another shard's
    /// region.
    pub fn unfinished(&self) -> Option<String> {
        if let Some(migration) = self.ring().moves.first() {
            return Some(format!("{migration:?} does not end"));
        }
        self.nodes.iter().enumerate().filter(|(_, node)| node.alive).find_map(|(index, node)| {
            let foreign = |region: &Region| Some(self.owner(*region)) != node.shard && node.data.has(*region);
            let left = (0..REGIONS).find(foreign).filter(|_| node.shard.is_some())?;
            Some(format!("member {index} keeps what there was in the slots {}", slots_of(left)))
        })
    }
}
