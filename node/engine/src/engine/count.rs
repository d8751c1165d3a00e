//! Key counts and memory statistics, read directly instead of through a command.

use std::sync::atomic::{AtomicU64, Ordering};

use ringmaster_ring::{Database, Slot, SlotRange};

use super::{Engine, LaneBusy, LaneLocks};
use crate::keyspace::{Lane, lane_of};
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// How many entries of each lane are sampled to estimate the mean TTL.
const SAMPLES_PER_LANE: usize = 4;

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
        self.sum_over_lanes(|lane, own| lane.len_of_db(db, own))
    }

    /// The [`dbsize`](Self::dbsize) of each database that a client in `db` can select. Locks each lane only once.
    pub fn sibling_sizes(&self, db: Database) -> Vec<(Database, u64)> {
        let mut sizes: Vec<_> = db.siblings().map(|db| (db, 0)).collect();
        for lane in self.lanes.each_unless_busy() {
            let own = self.slots.own_in(lane.number);
            for (db, keys) in sizes.iter_mut().filter(|(db, _)| lane.may_have_keys_of(*db)) {
                *keys += lane.len_of_db(*db, own) as u64;
            }
        }
        sizes
    }

    /// How many keys with an expiry are in the slots that the shard owns.
    pub fn volatile_key_count(&self) -> u64 {
        self.sum_over_lanes(Lane::volatile)
    }

    /// How many keys of a database have an expiry in the slots that the shard owns.
    pub fn volatile_count_in(&self, db: Database) -> u64 {
        self.sum_over_lanes(|lane, own| lane.volatile_of_db(db, own))
    }

    /// An estimate of the mean TTL of a database's keys that have an expiry. 0 if the sample has no such key.
    pub fn mean_ttl_ms(&self, db: Database, now: UnixMs) -> u64 {
        let (mut sum_ms, mut count) = (0u128, 0);
        for lane in self.lanes.each_unless_busy() {
            for at in lane.some_expiries(db, self.slots.own_in(lane.number), SAMPLES_PER_LANE).filter(|at| *at > now) {
                (sum_ms, count) = (sum_ms + u128::from(at.0 - now.0), count + 1);
            }
        }
        sum_ms.checked_div(count).and_then(|mean_ms| u64::try_from(mean_ms).ok()).unwrap_or(0)
    }

    /// How many keys a database has in a slot; none if another shard owns it.
    pub fn count_keys_in_slot(&self, db: Database, slot: Slot) -> Result<u64, LaneBusy> {
        let lane = self.lanes.lock_unless_busy(lane_of(slot))?;
        Ok(lane.len_of_db(db, self.slot_if_owned(slot)) as u64)
    }

    /// The first `count` keys of a database in a slot, in hash order.
    pub fn keys_in_slot(&self, db: Database, slot: Slot, count: usize) -> Result<Vec<Vec<u8>>, LaneBusy> {
        let lane = self.lanes.lock_unless_busy(lane_of(slot))?;
        let entries = lane.entries_with(db, self.slot_if_owned(slot)).filter(|entry| entry.db() == db);
        Ok(entries.take(count).map(|entry| entry.key().to_vec()).collect())
    }

    /// An estimate of the memory that the data and the scripts take, in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.lanes.used_bytes().saturating_add(self.script_caches.bytes()).saturating_add(self.libraries.bytes())
    }

    fn slot_if_owned(&self, slot: Slot) -> LaneSlots {
        let number = lane_of(slot);
        LaneSlots::of_ranges(number, &[SlotRange { first: slot, last: slot }]).and(self.slots.own_in(number))
    }

    /// Sums `count` over all lanes. It is called with each lane and the slots in it that the shard owns.
    fn sum_over_lanes(&self, count: impl Fn(&Lane, LaneSlots) -> usize) -> u64 {
        self.lanes.each_unless_busy().map(|lane| count(&lane, self.slots.own_in(lane.number)) as u64).sum()
    }
}
