//! Key counts and memory statistics, read directly instead of through a command.

use std::sync::atomic::{AtomicU64, Ordering};

use ringmaster_ring::{Database, Seq, Slot, SlotRange};

use super::{Engine, LaneBusy, LaneLocks, Txn};
use crate::commands::CommandError;
use crate::keyspace::{CandidateSlots, KeyCounts, LANE_COUNT, is_bucket, lane_of, lanes_of};
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// How many entries of a lane are sampled to estimate the mean TTL, and how many expiry times are enough.
const SAMPLES_PER_LANE: usize = 4;
const TTL_SAMPLES_MAX: u128 = 64;

/// A database's keys in all lanes, and the record that must be committed before a client sees these counts.
#[derive(Default)]
struct Total {
    keys: u64,
    volatile: u64,
    seq: Seq,
}

/// How many keys and fields the engine has removed by itself.
#[derive(Default)]
pub struct RemovalCounts {
    pub(super) expired: AtomicU64,
    pub(super) expired_fields: AtomicU64,
    pub(super) evicted: AtomicU64,
}

impl RemovalCounts {
    /// How many keys this process removed because they had expired.
    pub fn expired_keys(&self) -> u64 {
        self.expired.load(Ordering::Relaxed)
    }

    /// How many hash fields this process removed because they had expired.
    pub fn expired_fields(&self) -> u64 {
        self.expired_fields.load(Ordering::Relaxed)
    }

    /// How many keys this process has evicted.
    pub fn evicted_keys(&self) -> u64 {
        self.evicted.load(Ordering::Relaxed)
    }

    /// Resets the counts of expired keys, expired fields and evicted keys.
    pub fn reset(&self) {
        let RemovalCounts { expired, expired_fields, evicted } = self;
        [expired, expired_fields, evicted].iter().for_each(|count| count.store(0, Ordering::Relaxed));
    }
}

impl LaneLocks {
    /// How many keys this member holds, including those of incoming slots and stale data of migrated slots.
    pub fn key_count(&self) -> u64 {
        self.each_unless_busy().map(|lane| lane.len() as u64).sum()
    }

    /// An order-independent digest of every (database, key, value, expiry) of a slot: equal slots have equal digests on
    /// all members. Blocks until the slot's lane is free, so do not call it on threads that serve clients.
    pub fn slot_digest(&self, slot: Slot) -> u64 {
        self.lock(lane_of(slot)).map_or(0, |lane| lane.digest(slot))
    }
}

impl Engine {
    /// How many keys a database has in the slots that the shard owns. Keys that have expired but were not deleted yet
    /// count, too (as in DBSIZE).
    pub fn dbsize(&self, db: Database) -> u64 {
        let by_lane = || self.counts_by_lane(db).map(|(_, counts)| u64::from(counts.keys)).sum();
        self.published_total(db).map_or_else(by_lane, |total| total.keys)
    }

    /// The [`dbsize`](Self::dbsize) of each database that a client in `db` can select. Locks no lane twice.
    pub fn sibling_sizes(&self, db: Database) -> Vec<(Database, u64)> {
        if let Some(sizes) = db.siblings().map(|db| Some((db, self.published_total(db)?.keys))).collect() {
            return sizes;
        }
        let mut sizes: Vec<_> = db.siblings().map(|db| (db, 0)).collect();
        for number in lanes_of(db) {
            let mut locked = None;
            for (db, keys) in &mut sizes {
                let counts = self.published_counts(number, *db).map(|(counts, _)| counts).or_else(|| {
                    let lane = locked.get_or_insert_with(|| self.lanes.lock_unless_busy(number)).as_ref().ok()?;
                    Some(lane.counts_of_db(*db, self.slots.own_in(number)))
                });
                *keys += counts.map_or(0, |counts| u64::from(counts.keys));
            }
        }
        sizes
    }

    /// How many keys with an expiry are in the slots that the shard owns.
    pub fn volatile_key_count(&self) -> u64 {
        self.lanes.each_unless_busy().map(|lane| lane.volatile(self.slots.own_in(lane.number)) as u64).sum()
    }

    /// How many keys of a database have an expiry in the slots that the shard owns.
    pub fn volatile_count_in(&self, db: Database) -> u64 {
        let by_lane = || self.counts_by_lane(db).map(|(_, counts)| u64::from(counts.volatile)).sum();
        self.published_total(db).map_or_else(by_lane, |total| total.volatile)
    }

    /// An estimate of the mean TTL of a database's keys that have an expiry. 0 if the sample has no such key.
    pub fn mean_ttl_ms(&self, db: Database, now: UnixMs) -> u64 {
        let mut sum_ms = 0u128;
        let mut count = 0;
        for (number, _) in self.counts_by_lane(db).filter(|(_, counts)| counts.volatile > 0) {
            let Ok(lane) = self.lanes.lock_unless_busy(number) else { continue };
            for at in lane.some_expiries(db, self.slots.own_in(number), SAMPLES_PER_LANE).filter(|at| *at > now) {
                (sum_ms, count) = (sum_ms + u128::from(at.0 - now.0), count + 1);
            }
            if count >= TTL_SAMPLES_MAX {
                break;
            }
        }
        sum_ms.checked_div(count).and_then(|mean_ms| u64::try_from(mean_ms).ok()).unwrap_or(0)
    }

    /// How many keys a database has in a slot; none if another shard owns it.
    pub fn count_keys_in_slot(&self, db: Database, slot: Slot) -> Result<u64, LaneBusy> {
        let lane = self.lanes.lock_unless_busy(lane_of(slot))?;
        Ok(lane.counts_of_db(db, self.slot_if_owned(slot)).keys.into())
    }

    /// The first `count` keys of a database in a slot, in hash order.
    pub fn keys_in_slot(&self, db: Database, slot: Slot, count: usize) -> Result<Vec<Vec<u8>>, LaneBusy> {
        let lane = self.lanes.lock_unless_busy(lane_of(slot))?;
        let entries = lane.entries_with(db, self.slot_if_owned(slot)).filter(|entry| entry.db() == db);
        Ok(entries.take(count).map(|entry| entry.key().to_vec()).collect())
    }

    /// An estimate of the memory that the data, its indexes and the scripts take, in bytes.
    pub fn used_bytes(&self) -> u64 {
        let others = [self.script_caches.bytes(), self.libraries.bytes(), self.compression.dictionary_bytes()];
        others.into_iter().fold(self.lanes.used_bytes() + self.indexes.bytes(), u64::saturating_add)
    }

    fn slot_if_owned(&self, slot: Slot) -> LaneSlots {
        let number = lane_of(slot);
        LaneSlots::of_ranges(number, &[SlotRange { first: slot, last: slot }]).and(self.slots.own_in(number))
    }

    /// A database's keys in the owned slots of a lane, if they can be counted without its lock.
    #[inline]
    fn published_counts(&self, number: usize, db: Database) -> Option<(KeyCounts, Seq)> {
        self.lanes.published_counts().get(number, db, self.slots.own_in(number))
    }

    /// Like [`Self::published_counts`], for all lanes.
    fn published_total(&self, db: Database) -> Option<Total> {
        let counts = self.lanes.published_counts();
        let mut total = Total::default();
        if !counts.was_never_used(db) {
            let add = |_, KeyCounts { keys, volatile }| {
                total.keys += u64::from(keys);
                total.volatile += u64::from(volatile);
            };
            total.seq = counts.for_each_lane(db, |number| self.slots.own_in(number), add)?;
        }
        Some(total)
    }

    /// A database's keys in the owned slots of each lane. Skips a lane whose lock is needed, but busy.
    fn counts_by_lane(&self, db: Database) -> impl Iterator<Item = (usize, KeyCounts)> {
        lanes_of(db).filter_map(move |number| {
            let count = || Some(self.lanes.lock_unless_busy(number).ok()?.counts_of_db(db, self.slots.own_in(number)));
            Some((number, self.published_counts(number, db).map(|(counts, _)| counts).or_else(count)?))
        })
    }
}

impl Txn<'_> {
    /// How many keys the selected database has in the owned slots of each lane.
    pub(crate) fn keys_by_lane(&mut self) -> Result<[u32; LANE_COUNT], CommandError> {
        let engine = self.engine;
        let db = self.db;
        let reads_published = self.may_read_published();
        let mut counts = [0; LANE_COUNT];
        let store = |number, of_lane: KeyCounts| counts.get_mut(number).into_iter().for_each(|it| *it = of_lane.keys);
        let read_all = || engine.lanes.published_counts().for_each_lane(db, |lane| engine.slots.own_in(lane), store);
        if let Some(seq) = reads_published.then(read_all).flatten() {
            self.visited_seq = self.visited_seq.max(seq);
            return self.check_visit().map(|()| counts);
        }
        for (number, count) in counts.iter_mut().enumerate().filter(|(number, _)| lanes_of(db).contains(number)) {
            *count = match engine.published_counts(number, db).filter(|_| reads_published) {
                Some((counts, seq)) => {
                    self.visited_seq = self.visited_seq.max(seq);
                    counts.keys
                }
                None => self.visit_lane(number, |lane| lane.counts_of_db(db, engine.slots.own_in(number)))?.keys,
            };
        }
        if reads_published { self.check_visit().map(|()| counts) } else { Ok(counts) }
    }

    /// How many keys the selected database has in the owned slots.
    pub(crate) fn key_count(&mut self) -> Result<usize, CommandError> {
        if let Some(Total { keys, seq, .. }) =
            self.may_read_published().then(|| self.engine.published_total(self.db)).flatten()
        {
            self.visited_seq = self.visited_seq.max(seq);
            return self.check_visit().map(|()| keys as usize);
        }
        Ok(self.keys_by_lane()?.into_iter().map(|count| count as usize).sum())
    }

    /// The slots in which the selected database may have keys.
    pub(crate) fn candidate_slots(&mut self) -> Result<CandidateSlots, CommandError> {
        if !self.may_read_published() {
            return Ok(CandidateSlots::ALL);
        }
        let (slots, seq) = self.engine.lanes.published_counts().slots_with_keys();
        self.visited_seq = self.visited_seq.max(seq);
        self.check_visit().map(|()| slots)
    }

    /// Published counts lack buckets, and the changes of a transaction or script, whether this one or a suspended one.
    fn may_read_published(&self) -> bool {
        !is_bucket(self.db) && !self.holds_lanes() && !self.engine.lanes.is_any_suspended()
    }
}
