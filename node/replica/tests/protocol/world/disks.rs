//! Simulated disks and storage threads, and the check of which writes a shard may lose when it recovers from a disk.

use ringmaster_replica::*;
use ringmaster_ring::*;

use super::consensus::held_of;
use super::data::{Data, Entry, regions_in};
use super::{Envelope, MS, Packet, World};
use crate::protocol::ledger::Writes;

/// How often a disk is synced when no sync is urgent.
const SYNC_INTERVAL: u64 = 1_000 * MS;
/// The window of writes that `everySecond` may lose.
const TAIL: u64 = 2_000 * MS;

/// A member's disk, which outlives its processes.
pub struct Volume {
    pub sync: SyncMode,
    boots: Vec<DiskBoot>,
    log: Vec<Entry>,
    /// When the storage thread last read the data that is now on the disk.
    captured_at: u64,
    /// The value of [`DiskDuty::lineage`] with which the current process wrote the files.
    lineage: u64,
    /// The write in progress. A power cut may keep any prefix of it.
    writing: Option<DiskStep>,
    is_complete: bool,
    has_reported: bool,
    is_stopped: bool,
    /// Whether the disk was lost, or has stopped, at any time since the in-sync set last stopped listing an earlier
    /// process of this member.
    was_lost: bool,
    has_stopped: bool,
    is_released: bool,
}

/// One step of the storage thread.
#[derive(Clone, Debug)]
pub struct DiskStep {
    duty: DiskDuty,
    /// `None` if the step deletes the files, because the data in memory was discarded.
    log: Option<Vec<Entry>>,
    captured_at: u64,
}

impl DiskStep {
    pub fn deletes(&self) -> bool {
        self.log.is_none()
    }

    pub fn is_after_full_sync(&self) -> bool {
        self.log.is_some() && self.duty.lineage > 0
    }
}

impl Volume {
    pub(super) fn new(sync: SyncMode) -> Self {
        Self {
            sync,
            boots: Vec::new(),
            log: Vec::new(),
            captured_at: 0,
            lineage: 0,
            writing: None,
            is_complete: false,
            has_reported: false,
            is_stopped: false,
            was_lost: false,
            has_stopped: false,
            is_released: false,
        }
    }
}

impl World {
    /// Starts a process on its volume. It has no data until it has loaded the files.
    pub(super) fn begin_to_load(&mut self, index: usize) {
        let Some(sync) = self.nodes[index].volume.as_ref().map(|volume| volume.sync) else { return };
        let core = self.replica(index, self.nodes[index].shard, self.nodes[index].boot, HeldLog::default());
        let node = &mut self.nodes[index];
        node.replica = core.with_disk(sync, true);
        (node.log, node.data, node.kept_after) = (Vec::new(), Data::EMPTY, 0);
        self.after_a_sync(index, Packet::Loaded);
    }

    pub(super) fn loaded(&mut self, index: usize) {
        let now = self.now;
        let has_log = self.rng.per_mille(700);
        let node = &mut self.nodes[index];
        let volume = node.volume.as_mut().unwrap();
        let boots = volume.boots.clone();
        volume.is_complete = volume.sync == SyncMode::Always && boots.iter().any(|boot| boot.is_complete);
        if !volume.is_stopped {
            volume.boots.push(DiskBoot { boot: node.boot, is_complete: volume.is_complete });
        }
        if boots.is_empty() && !volume.was_lost {
            volume.captured_at = volume.captured_at.max(now);
        }
        (volume.lineage, volume.has_reported, volume.is_released) = (0, false, false);
        (node.log, node.data) = (volume.log.clone(), Data::of(&volume.log));
        node.kept_after = if has_log { 0 } else { node.log.len() as u64 };
        let held = held_of(&node.log);
        let written_ms = volume.captured_at / MS;
        self.input(index, Input::Loaded { held, boots, written_ms });
        self.announce(index);
    }

    /// Starts the storage thread's next step, if one is due.
    pub(super) fn store(&mut self, index: usize) {
        let me = self.holder(index);
        let names_earlier = |shard: &Shard| shard.in_sync.contains_key(&me.member) && !shard.has_in_sync(me);
        let is_earlier_named = self.ring().shards.values().any(names_earlier);
        let now = self.now;
        let node = &mut self.nodes[index];
        let (Some(volume), Some(duty)) = (&mut node.volume, node.replica.disk_duty()) else { return };
        if node.replica.is_loading() || volume.writing.is_some() || !duty.may_change {
            return;
        }
        if !is_earlier_named && !std::mem::replace(&mut volume.is_released, true) {
            (volume.was_lost, volume.has_stopped) = (false, volume.is_stopped);
        }
        if volume.is_stopped {
            if !std::mem::replace(&mut volume.has_reported, true) {
                self.input(index, Input::DiskStopped);
            }
            return;
        }
        volume.is_complete |= duty.is_complete;
        let duty = DiskDuty { is_complete: volume.is_complete, ..duty };
        let is_listed = volume.boots == [DiskBoot { boot: node.boot, is_complete: duty.is_complete }];
        let is_due = !is_listed
            || !volume.has_reported
            || now >= volume.captured_at + SYNC_INTERVAL
            || (duty.is_urgent && node.log.len() > volume.log.len());
        let log = match () {
            () if duty.lineage != volume.lineage => None,
            () if duty.is_whole && is_due => Some(node.log.clone()),
            () => return,
        };
        volume.writing = Some(DiskStep { duty, log, captured_at: now });
        let step = volume.writing.clone().unwrap();
        self.after_a_sync(index, Packet::Stored(step));
    }

    /// Delivers a local event after a random sync delay. A test's filter may hold it back.
    fn after_a_sync(&mut self, index: usize, packet: Packet) {
        let envelope = Envelope { from: index, to: index, to_boot: Some(self.nodes[index].boot), packet };
        self.filter_or(envelope, |world, envelope| {
            let at = world.now + world.rng.between(100, world.sync_ms_max * 1_000) * 1_000;
            world.enqueue(at, envelope);
        });
    }

    pub(super) fn stored(&mut self, index: usize, DiskStep { duty, log, captured_at }: DiskStep) {
        let boot = self.nodes[index].boot;
        let volume = self.nodes[index].volume.as_mut().unwrap();
        volume.writing = None;
        if !volume.is_stopped {
            (volume.lineage, volume.captured_at, volume.has_reported) = (duty.lineage, captured_at, log.is_some());
            volume.boots = log.iter().map(|_| DiskBoot { boot, is_complete: duty.is_complete }).collect();
            volume.log = log.unwrap_or_default();
            if volume.has_reported {
                let seq = Seq(volume.log.len() as u64);
                self.after_a_sync(index, Packet::Synced { lineage: duty.lineage, seq });
            }
        }
        self.store(index);
    }

    pub(super) fn synced(&mut self, index: usize, lineage: u64, seq: Seq) {
        // The storage thread reports no earlier sync after it has reported that the disk stopped.
        if self.nodes[index].volume.as_ref().is_some_and(|volume| !volume.is_stopped) {
            self.input(index, Input::Synced { lineage, seq });
        }
    }

    /// Called when the process exits. A random prefix of the append in progress survives.
    pub(super) fn leave_volume(&mut self, index: usize) {
        let Some(volume) = &mut self.nodes[index].volume else { return };
        if let Some(DiskStep { log: Some(log), .. }) = volume.writing.take()
            && !volume.boots.is_empty()
            && !volume.is_stopped
        {
            let kept = self.rng.between(volume.log.len() as u64, log.len() as u64);
            volume.log = log[..kept as usize].to_vec();
        }
    }

    /// Replaces the disk of a stopped member with an empty one.
    pub fn lose_disk(&mut self, index: usize) {
        assert!(!self.nodes[index].alive);
        self.log_trace(|| format!("      disk of {index} is lost"));
        if let Some(volume) = &mut self.nodes[index].volume {
            *volume = Volume { was_lost: true, ..Volume::new(volume.sync) };
        }
    }

    /// Makes a disk reject writes, or accept them again.
    pub fn stop_disk(&mut self, index: usize, is_stopped: bool) {
        let volume = self.nodes[index].volume.as_mut().filter(|volume| volume.is_stopped != is_stopped);
        let Some(volume) = volume else { return };
        (volume.is_stopped, volume.has_reported) = (is_stopped, false);
        volume.has_stopped = true;
        self.log_trace(|| format!("      disk of {index} is stopped: {is_stopped}"));
    }

    /// Checks a commit that recovers a shard from a disk or starts it empty, and removes the writes that it may lose
    /// from the ledger.
    pub(super) fn check_recovery(&mut self, id: ShardId, next: &Ring) {
        let before = self.ring().clone();
        let shard = &next.shards[&id];
        let recovery = shard.disks.recovery.filter(|recovery| recovery.epoch == shard.epoch);
        let kept = match recovery {
            Some(DiskRecovery { member, position, .. }) => {
                let log = &self.nodes[member.0 as usize].volume.as_ref().unwrap().log;
                // If the disk was lost after it was announced, the next commit reveals that.
                let Some(log) = log.get(..position.seq.0 as usize) else { return };
                Data::of(log).set
            }
            None => Writes::NONE,
        };
        let mut lost = Writes::NONE;
        regions_in(&shard.slots).into_iter().for_each(|region| lost.add(&self.writes_in(region)));
        if let Some(back) = kept.intersection(&lost).intersection(&self.voided).last() {
            return self.fail(format!("write {back} is back from before the shard started empty"));
        }
        lost.remove_all(&kept);
        let first_observed =
            lost.intersection(&self.ledger.observed).iter().map(|write| (self.observed_at[&write], write)).min();
        if let Some((observed_at, write)) = first_observed {
            let had_to_keep = |member: &&MemberId| {
                let is_given_up = before.members[*member].gone == before.members[*member].boot();
                let volume = self.nodes[member.0 as usize].volume.as_ref().filter(|volume| !volume.was_lost);
                let is_old = |volume: &Volume| !volume.has_stopped && observed_at + TAIL < volume.captured_at;
                !is_given_up && volume.is_some_and(|volume| volume.sync == SyncMode::Always || is_old(volume))
            };
            if let Some(member) = before.shards[&id].in_sync.keys().find(had_to_keep) {
                return self.fail(format!("lost write {write}: the disk of {member} had to keep it"));
            }
            if recovery.is_some_and(|recovery| recovery.is_complete) {
                return self.fail(format!("lost write {write}: the ring says that none is"));
            }
        }
        if recovery.is_none() {
            self.voided.add(&lost);
        }
        if !recovery.is_some_and(|recovery| recovery.is_complete) {
            self.ledger.lose(&lost);
            self.nodes.iter_mut().for_each(|node| node.pending.retain(|pending| pending.wrote.is_some()));
        }
    }
}
