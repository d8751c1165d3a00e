//! Finding and counting the tables of a lane: those that databases 0 to 15 share, and those of buckets.

use std::ops::Add;

use ringmaster_ring::{Database, Slot};

use super::buckets::is_bucket;
use super::hash::Rng;
use super::{Entry, HashTable, KeyCounts, Lane, SlotTable, index_in_lane};
use crate::slots::LaneSlots;
use crate::time::UnixMs;

impl Lane {
    /// The table that holds a database's keys in a slot.
    #[inline]
    pub(crate) fn entries(&self, db: Database, slot: Slot) -> Option<&HashTable<Entry>> {
        self.table_at(db, index_in_lane(slot)).map(|table| &table.entries)
    }

    #[inline]
    pub(super) fn table_at(&self, db: Database, slot_index: usize) -> Option<&SlotTable> {
        if is_bucket(db) { self.buckets.table(db, slot_index) } else { self.slots.get(slot_index) }
    }

    /// The key count and size of all tables of a slot, including values in the disk tier.
    pub(crate) fn keys_and_bytes(&self, slot: Slot) -> (u64, u64) {
        let tables = self.tables(LaneSlots::NONE.with(index_in_lane(slot)));
        tables.fold((0, self.cold.saved_bytes(index_in_lane(slot))), |(keys, bytes), table| {
            (keys + table.entries.len() as u64, bytes + table.used_bytes as u64)
        })
    }

    /// All entries in the tables that `db` uses, in the slots of `among`, except those with a flushed tag. A shared
    /// table also yields the entries of other databases.
    pub(crate) fn entries_with(&self, db: Database, among: LaneSlots) -> impl Iterator<Item = &Entry> {
        let entries = self.tables_with(db, among).flat_map(|table| table.entries.iter());
        entries.filter(|entry| !self.flushed_tags.is_flushed(entry))
    }

    /// Whether an entry is visible to commands: neither expired nor flushed by a tag.
    pub(crate) fn is_live(&self, entry: &Entry, now: UnixMs) -> bool {
        !entry.is_expired(now) && !self.is_flushed(entry)
    }

    #[inline]
    pub(crate) fn is_flushed(&self, entry: &Entry) -> bool {
        self.flushed_tags.is_flushed(entry)
    }

    /// The entries of all tables of a slot, in hash order, starting at the hash `from`.
    pub(crate) fn in_hash_order(&self, slot: Slot, from: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let tables = self.tables(LaneSlots::NONE.with(index_in_lane(slot))).filter(|table| !table.entries.is_empty());
        let mut heads: Vec<_> = tables.map(|table| table.entries.iter_from(self.seed, from).peekable()).collect();
        std::iter::from_fn(move || {
            let heads = heads.iter_mut().filter_map(|head| Some((head.peek()?.0, head)));
            heads.min_by_key(|(hash, _)| *hash)?.1.next()
        })
    }

    /// The number of keys in the slots of `among`.
    pub(crate) fn len_among(&self, among: LaneSlots) -> usize {
        if among.is_all() { self.len() } else { self.tables(among).map(|table| table.entries.len()).sum() }
    }

    /// The slots of `among` that have a key in any database, or the search index of a single-shard bucket.
    pub(crate) fn slots_with_keys(&self, among: LaneSlots) -> LaneSlots {
        let has_keys = |slot_index: &usize| self.len_among(LaneSlots::NONE.with(*slot_index)) > 0;
        let homes = self.all_indexes().filter_map(|index| index.db.slot()).filter(|slot| among.contains(*slot));
        among.indexes().filter(has_keys).chain(homes.map(index_in_lane)).fold(LaneSlots::NONE, LaneSlots::with)
    }

    /// The number of keys with an expiry in the slots of `among`.
    pub(crate) fn volatile(&self, among: LaneSlots) -> usize {
        if among.is_all() {
            return self.volatile;
        }
        self.tables(among).map(|table| table.entries.tally as usize).sum()
    }

    /// The keys of `db` in the slots of `among`.
    pub(crate) fn counts_of_db(&self, db: Database, among: LaneSlots) -> KeyCounts {
        if is_bucket(db) {
            return self.tables_with(db, among).map(KeyCounts::of_table).fold(KeyCounts::default(), KeyCounts::add);
        }
        if among.covers(self.counts.occupied) {
            return self.counts.total(db);
        }
        let in_slot = |slot_index| Some(self.counts.in_slot(db, slot_index, self.slots.get(slot_index)?));
        among.and(self.counts.occupied).indexes().filter_map(in_slot).fold(KeyCounts::default(), KeyCounts::add)
    }

    /// A sample of a database's expiry times, from the first `count` entries of its tables. Hash order makes the sample
    /// unbiased.
    pub(crate) fn some_expiries(&self, db: Database, among: LaneSlots, count: usize) -> impl Iterator<Item = UnixMs> {
        let tables = self.tables_with(db, among).filter(|table| table.entries.tally > 0);
        let entries = tables.flat_map(|table| table.entries.iter()).take(count);
        entries.filter(move |entry| entry.db() == db).filter_map(Entry::expires_at)
    }

    /// The number of keys in the tables that `db` uses, in the slots of `among`.
    pub(super) fn len_with(&self, db: Database, among: LaneSlots) -> usize {
        if !is_bucket(db) && self.buckets.by_db.is_empty() {
            return self.len_among(among);
        }
        self.tables_with(db, among).map(|table| table.entries.len()).sum()
    }

    /// A roughly uniform random entry from the tables that `db` uses, in the slots of `among`.
    pub(crate) fn sample(&self, db: Database, among: LaneSlots, rng: &mut Rng) -> Option<&Entry> {
        let mut rank = rng.below(self.len_with(db, among));
        for table in self.tables_with(db, among) {
            if rank < table.entries.len() {
                return table.entries.sample(rng);
            }
            rank -= table.entries.len();
        }
        None
    }

    pub(super) fn tables_with(&self, db: Database, among: LaneSlots) -> impl Iterator<Item = &SlotTable> {
        let shared = if is_bucket(db) { LaneSlots::NONE } else { among.and(self.counts.occupied) };
        let db_tables = self.buckets.by_db.get(&db).into_iter().flat_map(move |db_tables| db_tables.among(among));
        shared.indexes().filter_map(|slot_index| self.slots.get(slot_index)).chain(db_tables)
    }

    fn tables(&self, among: LaneSlots) -> impl Iterator<Item = &SlotTable> {
        self.tables_with(Database::ZERO, among).chain(self.buckets.among(among))
    }

    /// A lower bound on the expiry times in this lane, recomputed from its tables.
    pub(super) fn earliest_expiry(&self) -> UnixMs {
        let of_buckets = self.buckets.by_db.values().map(|db_tables| db_tables.next_expiry);
        self.slots.iter().map(|table| table.next_expiry).chain(of_buckets).min().unwrap_or(UnixMs(u64::MAX))
    }
}
