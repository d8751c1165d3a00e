//! The engine's background expiry, the deletion of expired and evicted keys, and the engine's clock.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use ringmaster_ring::{Position, Seq};

use super::observe::Unreported;
use super::{Cause, Engine, GarbageBatch, KeyChange, LaneGuard, Txn};
use crate::dictionary::Dictionaries;
use crate::keyspace::{Garbage, Key, KeyEvent, KeyNames, LANE_COUNT};
use crate::permit::{Permit, WritePermit};
use crate::record::{Change, Effect, RecordWriter};
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// The state of [`Engine::expire_cycle`].
#[derive(Default)]
pub struct ExpiryCycle {
    /// The lane in which the next cycle begins.
    next_lane: AtomicUsize,
    /// While this is set, expired keys stay until a client accesses them.
    is_paused: AtomicBool,
}

impl ExpiryCycle {
    /// Enables or disables [`Engine::expire_cycle`], for `DEBUG SET-ACTIVE-EXPIRE`.
    pub fn set_active(&self, on: bool) {
        self.is_paused.store(!on, Ordering::Relaxed);
    }
}

impl Txn<'_> {
    /// Deletes a key because a command gave it an expiry in the past. An existing key counts as expired, as in Valkey.
    pub(crate) fn expire_now(&mut self, key: &Key<'_>) {
        if self.delete(key) {
            self.engine.removals.expired.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a hash field to which a command gave an expiry in the past.
    pub(crate) fn count_expired_field(&self) {
        self.engine.removals.expired_fields.fetch_add(1, Ordering::Relaxed);
    }
}

impl Engine {
    /// Deletes expired keys and fields, checking about `budget` of them at most, and logs the deletions. Primaries
    /// only. Returns how many were deleted.
    ///
    /// Call it often with a small budget. If the budget runs out, the next call continues from there.
    pub fn expire_cycle(&self, now: UnixMs, budget: usize, permit: Permit<'_>) -> usize {
        self.set_now(now);
        if self.expiry_cycle.is_paused.load(Ordering::Relaxed) {
            return 0;
        }
        let mut left = budget;
        let mut deleted = 0;
        for _ in 0..LANE_COUNT {
            if left == 0 {
                break;
            }
            let number = self.expiry_cycle.next_lane.fetch_add(1, Ordering::Relaxed) % LANE_COUNT;
            let Ok(mut lane) = self.lanes.lock_unless_busy(number) else { continue };
            if !lane.may_have_expired(now) {
                continue;
            }
            let Some(permit) = WritePermit::request(permit) else { break };
            let expired = lane.find_expired(now, self.slots.served_in(number), &mut left);
            deleted += expired.keys.len();
            let keys = expired.keys.iter().map(|(db, name)| Key::new(self.seed, *db, name));
            self.delete_keys(permit, &mut lane, keys, Cause::Expired, now);
            deleted += self.delete_expired_fields(permit, &mut lane, &expired.hashes, now, &mut left);
        }
        if deleted > 0 {
            self.log.notify();
        }
        deleted
    }

    /// Does the work that SWAPDB and FLUSHDB have deferred, so that few clients find it in their lanes. Locking a lane
    /// does that work. This writes no record, so replicas run it too. Call it often.
    pub fn catch_up(&self) {
        self.lanes.each_unless_busy().for_each(drop);
    }

    /// Whether a primary's maintenance cycles may have work by the time `at`, even if no command arrives.
    pub fn has_maintenance_by(&self, at: UnixMs) -> bool {
        let expires = |number| self.lanes.try_lock(number).is_none_or(|lane| lane.may_have_expired(at));
        let has_retries = !self.waiter_retries.is_empty();
        has_retries
            || self.refills.needs_cycle.load(Ordering::Relaxed)
            || self.shared.flushed_tags.len() > 0
            || (0..LANE_COUNT).any(expires)
    }

    /// Discards all data and the log, without a record. The log then ends at position 0:0: call
    /// [`ShardLog::reset`](crate::ShardLog::reset) to set another.
    pub fn clear(&self) -> GarbageBatch {
        let mut lanes: Vec<LaneGuard<'_>> = (0..LANE_COUNT).filter_map(|number| self.lanes.lock(number)).collect();
        self.script_caches.clear();
        self.imports.lock().clear();
        self.sources.lock().clear();
        self.slots.reset_required_ring();
        self.libraries.clear();
        self.receipts.clear();
        self.compression.replace(Dictionaries::default(), &mut lanes);
        self.hit_curves.reset_all();
        let now = self.now();
        let mut garbage = Garbage::default();
        for lane in &mut lanes {
            lane.drop_indexes(|_| true);
            lane.flush(None, LaneSlots::ALL, now);
            lane.reset_seq(Seq(0));
            lane.imported_seq = Seq(0);
            garbage.append(std::mem::take(&mut lane.garbage));
        }
        self.log.reset(Position::default());
        GarbageBatch { garbage }
    }

    /// The latest time that a caller passed to the engine.
    pub(crate) fn now(&self) -> UnixMs {
        UnixMs(self.now_ms.load(Ordering::Relaxed))
    }

    /// Advances the engine's time. A replica executes no writes, but needs the time to record when keys arrived, which
    /// eviction uses after a failover.
    pub fn set_now(&self, now: UnixMs) {
        // All threads share this cache line, so write it at most once per millisecond.
        if self.now_ms.load(Ordering::Relaxed) < now.0 {
            self.now_ms.fetch_max(now.0, Ordering::Relaxed);
        }
    }

    /// Deletes expired or evicted keys of a lane, in a separate record.
    pub(super) fn delete_keys<'k>(
        &self,
        permit: WritePermit,
        lane: &mut LaneGuard<'_>,
        keys: impl IntoIterator<Item = Key<'k>>,
        cause: Cause,
        now: UnixMs,
    ) {
        let counter = if cause == Cause::Expired { &self.removals.expired } else { &self.removals.evicted };
        // Reuse the lane's record buffer, unless it holds an execution's uncommitted changes.
        let mut record =
            if lane.record.is_empty() { std::mem::take(&mut lane.record) } else { RecordWriter::default() };
        let mut unreported = Unreported::default();
        for key in keys {
            counter.fetch_add(1, Ordering::Relaxed);
            if self.notifier.is_on() {
                unreported.push(&KeyChange::removal(&key, cause));
            }
            if lane.apply(&key, &Change::Del, now).is_ok() {
                record.push(&Effect::Keyed { db: key.db, key: key.bytes, change: Change::Del });
            }
            // No execution may follow in this lane, and a consumer group's readers must learn that it is gone.
            lane.waiting.awaited(&key).into_iter().for_each(|name| self.waiter_retries.schedule(name));
        }
        if !record.is_empty() {
            lane.last_seq = record.finish(|framed| self.log.append(permit, framed));
        }
        unreported.report(&self.notifier, lane.last_seq);
        if lane.record.is_empty() {
            lane.record = record;
        }
        lane.sync_used_bytes();
    }

    /// Deletes up to `budget` expired hash fields, and logs the deletions. Returns how many were deleted.
    fn delete_expired_fields(
        &self,
        permit: WritePermit,
        lane: &mut LaneGuard<'_>,
        hashes: &KeyNames,
        now: UnixMs,
        budget: &mut usize,
    ) -> usize {
        let mut deleted = 0;
        for (db, name) in hashes {
            let key = Key::new(self.seed, *db, name);
            let fields = lane.expired_fields(&key, now, *budget);
            *budget -= fields.len();
            deleted += fields.len();
            self.removals.expired_fields.fetch_add(fields.len() as u64, Ordering::Relaxed);
            let mut record = RecordWriter::default();
            for field in &fields {
                let change = Change::HashDel { field };
                if lane.apply(&key, &change, now).is_ok() {
                    record.push(&Effect::Keyed { db: *db, key: name, change });
                }
            }
            if !record.is_empty() {
                lane.last_seq = record.finish(|framed| self.log.append(permit, framed));
            }
            if self.notifier.is_on() && !fields.is_empty() {
                let event = KeyEvent::Remove { at_start: false };
                let is_deleted = lane.entry(&key).is_none();
                self.notifier.notify_one(KeyChange::new(&key, Cause::Expired, event, is_deleted), lane.last_seq);
            }
            lane.reschedule_expiry(&key);
        }
        lane.sync_used_bytes();
        deleted
    }
}
