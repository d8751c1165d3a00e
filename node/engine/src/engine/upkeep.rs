//! What an engine does of itself: expiring keys, as records, letting data go, and defragmenting.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use ringmaster_ring::Position;

use super::{Cause, Changed, Dropped, Engine, Eviction, HeldLane, LaneBusy, Permit, What, WritePermit};
use crate::keyspace::{DefragPass, Garbage, Key, LANE_COUNT, Names};
use crate::record::{Change, Effect, RecordWriter};
use crate::slots::LaneSlots;
use crate::time::UnixMs;

impl Engine {
    /// Deletes expired keys and fields, looking at no more than about `budget` of them, as records; primaries only. Returns how many went.
    ///
    /// Call it often with a small budget. It returns fewer than there are if the budget ends, and goes on from there.
    pub fn expire_cycle(&self, now: UnixMs, budget: usize, permit: Permit<'_>) -> usize {
        self.set_now(now);
        if !self.expires_actively.load(Ordering::Relaxed) {
            return 0;
        }
        let (mut left, mut gone) = (budget, 0);
        for _ in 0..LANE_COUNT {
            if left == 0 {
                break;
            }
            let number = self.expire_lane.fetch_add(1, Ordering::Relaxed) % LANE_COUNT;
            let Ok(mut lane) = self.hold_unless_busy(number) else { continue };
            if !lane.may_have_expired(now) {
                continue;
            }
            let Some(permit) = WritePermit::request(permit) else { break };
            let expired = lane.find_expired(now, self.slots.served_in(number), &mut left);
            gone += expired.keys.len();
            let keys = expired.keys.iter().map(|(db, name)| Key::new(self.seed, *db, name));
            self.delete(permit, &mut lane, keys, Cause::Expired, now);
            gone += self.delete_expired_fields(permit, &mut lane, &expired.hashes, now, &mut left);
        }
        if gone > 0 {
            self.log.notify();
        }
        gone
    }

    /// Whether a primary's cycles may have work by `at`, even if no command comes.
    pub fn has_upkeep_by(&self, at: UnixMs) -> bool {
        let expires = |number| self.try_hold(number).is_none_or(|lane| lane.may_have_expired(at));
        let has_retries = !self.retries().is_empty();
        has_retries
            || self.refills.needs_cycle.load(Ordering::Relaxed)
            || self.common.flushed_tags.len() > 0
            || (0..LANE_COUNT).any(expires)
    }

    /// Whether [`Self::expire_cycle`] does anything: `DEBUG SET-ACTIVE-EXPIRE`.
    pub fn set_active_expiry(&self, on: bool) {
        self.expires_actively.store(on, Ordering::Relaxed);
    }

    /// Takes one step of a pass: checks about `budget` allocations of one lane, and moves those in sparse pages to the calling thread's heap. It
    /// changes no data and writes no record, so replicas do it too. Returns whether the pass is complete.
    ///
    /// # Errors
    /// Somebody holds the lane. It never waits.
    pub fn defragment(&self, pass: &mut DefragPass, budget: usize) -> Result<bool, LaneBusy> {
        if let Some(number) = pass.lane() {
            self.try_hold(number).ok_or(LaneBusy)?.defragment(pass, budget);
        }
        Ok(pass.lane().is_none())
    }

    /// Discards all data without a record, and the log. Its end is then position 0:0: call [`ShardLog::reset`](crate::ShardLog::reset) if it
    /// is another.
    pub fn clear(&self) -> Dropped {
        let mut lanes: Vec<HeldLane<'_>> = (0..LANE_COUNT).filter_map(|number| self.hold(number)).collect();
        self.script_caches.clear();
        self.lock_imports().clear();
        self.lock_sources().clear();
        self.slots.forget_named_ring();
        self.slots.flushed.retain(&[]);
        self.libraries.clear();
        self.hit_curves.reset_all();
        let now = self.now();
        let mut garbage = Garbage::default();
        for lane in &mut lanes {
            lane.flush(None, LaneSlots::ALL, now);
            (lane.last_seq, lane.imported_seq) = Default::default();
            garbage.append(std::mem::take(&mut lane.garbage));
        }
        self.log.reset(Position::default());
        Dropped { garbage }
    }

    /// Large values and flushed tables that commands took out since the last call.
    pub fn take_dropped(&self) -> Dropped {
        let garbage = std::mem::take(&mut *self.garbage.lock().unwrap_or_else(PoisonError::into_inner));
        Dropped { garbage }
    }

    /// Changes the limit (0 for none) and the policy. Waits for every lane: not for threads that serve clients.
    pub fn set_maxmemory(&self, maxmemory_bytes: u64, eviction: Eviction) {
        self.limit_memory(maxmemory_bytes);
        self.eviction.store(eviction as usize, Ordering::Relaxed);
        for mut lane in (0..LANE_COUNT).filter_map(|number| self.hold(number)) {
            lane.eviction = eviction;
        }
    }

    /// Changes the limit alone, whatever is held.
    pub fn limit_memory(&self, maxmemory_bytes: u64) {
        self.lower_memory(maxmemory_bytes, maxmemory_bytes);
    }

    /// The same where the container has room for less than was configured.
    pub fn lower_memory(&self, configured_bytes: u64, maxmemory_bytes: u64) {
        self.configured_bytes.store(configured_bytes, Ordering::Relaxed);
        self.maxmemory_bytes.store(maxmemory_bytes, Ordering::Relaxed);
    }

    /// While this is set, writes that need memory get `OOM` whatever the policy: the container is full, and eviction does not help.
    pub fn set_out_of_memory(&self, is_out: bool) {
        self.is_out_of_memory.store(is_out, Ordering::Relaxed);
    }

    pub fn is_out_of_memory(&self) -> bool {
        self.is_out_of_memory.load(Ordering::Relaxed)
    }

    /// How long commands may make strings, within the 512 MiB that no string exceeds: one of them may ask for all that at once (SETRANGE).
    pub fn set_string_bytes_max(&self, bytes_max: usize) {
        self.string_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// 0 for no limit.
    pub fn maxmemory_bytes(&self) -> u64 {
        self.maxmemory_bytes.load(Ordering::Relaxed)
    }

    pub fn eviction(&self) -> Eviction {
        Eviction::ALL.get(self.eviction.load(Ordering::Relaxed)).copied().unwrap_or_default()
    }

    /// The latest time that the engine was told.
    pub(crate) fn now(&self) -> UnixMs {
        UnixMs(self.now_ms.load(Ordering::Relaxed))
    }

    /// Tells the time to an engine that executes nothing: a replica notes with it when keys came in, which eviction asks after a failover.
    pub fn set_now(&self, now: UnixMs) {
        // The line is shared by all threads: it is written once a millisecond at most.
        if self.now_ms.load(Ordering::Relaxed) < now.0 {
            self.now_ms.fetch_max(now.0, Ordering::Relaxed);
        }
    }

    /// Deletes keys of a lane, as one record of its own.
    pub(super) fn delete<'k>(
        &self,
        permit: WritePermit,
        lane: &mut HeldLane<'_>,
        keys: impl IntoIterator<Item = Key<'k>>,
        cause: Cause,
        now: UnixMs,
    ) {
        let counter = if cause == Cause::Expired { &self.expired } else { &self.evicted };
        // What somebody else has not committed yet stays where it is.
        let mut record =
            if lane.record.is_empty() { std::mem::take(&mut lane.record) } else { RecordWriter::default() };
        for key @ Key { db, bytes, .. } in keys {
            counter.fetch_add(1, Ordering::Relaxed);
            if self.observed.is_on() {
                let changed = Changed { db, key: Some(bytes), cause, what: What::Del, is_gone: true };
                self.observed.tell(&changed);
            }
            if lane.apply(&key, &Change::Del, now).is_ok() {
                record.push(&Effect::Keyed { db, key: bytes, change: Change::Del });
            }
        }
        if !record.is_empty() {
            lane.last_seq = record.finish(|framed| self.log.append(permit, framed));
        }
        if lane.record.is_empty() {
            lane.record = record;
        }
        lane.settle();
    }

    /// Deletes fields of hashes that have expired, as records, up to the budget. Returns how many went.
    fn delete_expired_fields(
        &self,
        permit: WritePermit,
        lane: &mut HeldLane<'_>,
        hashes: &Names,
        now: UnixMs,
        budget: &mut usize,
    ) -> usize {
        let mut gone = 0;
        for (db, name) in hashes {
            let key = Key::new(self.seed, *db, name);
            let fields = lane.expired_fields(&key, now, *budget);
            *budget -= fields.len();
            gone += fields.len();
            self.expired_fields.fetch_add(fields.len() as u64, Ordering::Relaxed);
            let mut record = RecordWriter::default();
            for field in &fields {
                let change = Change::HashDel { field };
                if lane.apply(&key, &change, now).is_ok() {
                    record.push(&Effect::Keyed { db: *db, key: name, change });
                }
            }
            if self.observed.is_on() && !fields.is_empty() {
                let (what, is_gone) = (What::Remove { at_start: false }, lane.entry(&key).is_none());
                self.observed.tell(&Changed { db: *db, key: Some(name), cause: Cause::Expired, what, is_gone });
            }
            if !record.is_empty() {
                lane.last_seq = record.finish(|framed| self.log.append(permit, framed));
            }
            lane.look_again(&key);
        }
        lane.settle();
        gone
    }
}
