//! Samples a lane's keys for eviction and for the disk tier.
//!
//! A [`Hand`] moves over the keys in hash order, like the hand of the CLOCK algorithm. That order is independent of
//! their usage. Unlike random draws, the hand visits every key once per revolution, and it reads adjacent memory.

use ringmaster_ring::{Database, Slot};

use super::buckets::is_bucket;
use super::{Entry, Lane, SlotTable};
use crate::slots::LaneSlots;

/// Keys that compete for the same memory: those of one bucket, or all outside buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pool {
    /// Any database of the pool.
    pub(crate) db: Database,
    /// Whether only keys with an expiry count.
    pub(crate) is_volatile: bool,
}

/// A sampling position among a lane's keys. The position of a sampled key also serves to find that key again: only a
/// few entries share its hash bits.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Hand {
    /// The table's database, which is 0 outside buckets, and its slot's index in the lane.
    pub(super) db: Database,
    pub(super) slot_index: u8,
    /// The first bits of a hash.
    pub(super) hash: u64,
}

impl Hand {
    pub(crate) fn slot(self, lane: usize) -> Option<Slot> {
        super::slot_at(lane, self.slot_index.into())
    }
}

impl Lane {
    /// The number of a pool's keys in the slots of `among`.
    pub(crate) fn pool_len(&self, pool: Pool, among: LaneSlots) -> usize {
        let in_lane = if pool.is_volatile { self.volatile } else { self.len() };
        if in_lane == 0 || !is_bucket(pool.db) && among.is_all() && self.buckets.by_db.is_empty() {
            return in_lane;
        }
        let tables = self.pool_tables(pool, among, Hand::default());
        tables.map(|(_, table)| table.pool_len(pool)).sum()
    }

    /// Visits the next `count` keys of a pool in the slots of `among`, or a few more, and advances the cursor `hand`
    /// past them.
    pub(crate) fn sample_pool(
        &self,
        pool: Pool,
        among: LaneSlots,
        hand: &mut Hand,
        mut count: usize,
        mut visit: impl FnMut(Hand, &Entry),
    ) {
        let is_in_pool = |entry: &Entry| !pool.is_volatile || entry.has_expiry();
        for start in [*hand, Hand::default()] {
            for (at, table) in self.pool_tables(pool, among, start).filter(|(_, table)| table.pool_len(pool) > 0) {
                let from = if (at.db, at.slot_index) == (start.db, start.slot_index) { start.hash } else { 0 };
                let visit = |hash, entry: &Entry| visit(Hand { hash, ..at }, entry);
                *hand = match table.entries.visit_from(from, &mut count, is_in_pool, visit) {
                    Some(hash) => Hand { hash, ..at },
                    None => Hand { slot_index: at.slot_index + 1, ..at },
                };
                if count == 0 {
                    return;
                }
            }
        }
    }

    /// A pool's tables, starting with the one that `from` points into, each with the position of its start.
    fn pool_tables(&self, pool: Pool, among: LaneSlots, from: Hand) -> impl Iterator<Item = (Hand, &SlotTable)> {
        let at = |db, slot_index: usize| Hand { db, slot_index: slot_index as u8, hash: 0 };
        let slots_of = move |db| if db == from.db { among.starting_at(from.slot_index.into()) } else { among };
        let shared = if is_bucket(pool.db) { LaneSlots::NONE } else { slots_of(Database::ZERO) };
        let shared = shared
            .indexes()
            .filter_map(move |slot_index| Some((at(Database::ZERO, slot_index), self.slots.get(slot_index)?)));
        let bucket_tables = self.buckets.by_db.range(pool.db.sibling_range()).filter(move |(db, _)| **db >= from.db);
        shared.chain(bucket_tables.flat_map(move |(db, db_tables)| {
            db_tables.indexed_among(slots_of(*db)).map(move |(slot_index, table)| (at(*db, slot_index), table))
        }))
    }
}

impl SlotTable {
    fn pool_len(&self, pool: Pool) -> usize {
        if pool.is_volatile { self.entries.tally as usize } else { self.entries.len() }
    }
}
