//! The hash tables of buckets (tenants) in a lane.
//!
//! Databases 0 to 15 share one table per slot. Each database of a bucket has its own tables, one for each slot in which
//! it has keys. It can therefore be scanned, sampled for eviction and flushed without touching any other key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringmaster_ring::{BUCKET_DATABASES, Database};

use super::SlotTable;
use super::relocator::Relocator;
use crate::invariant::OrBug;
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// The memory accounted for an empty table: the table itself and the storage for its first entries.
pub(super) const TABLE_BYTES: usize = 2 * size_of::<SlotTable>();

/// The estimated overhead of an element that has not been stored yet.
pub(crate) const ELEMENT_BYTES: usize = 16;

#[inline]
pub(crate) fn is_bucket(db: Database) -> bool {
    db.account() >= *BUCKET_DATABASES.start()
}

/// Each bucket's key count and memory use, summed over all lanes and all its databases.
#[derive(Debug)]
pub(crate) struct BucketTallies([Tally; 256]);

#[derive(Debug, Default)]
#[repr(align(64))]
struct Tally {
    keys: AtomicU64,
    bytes: AtomicU64,
    index_bytes: AtomicU64,
}

impl Default for BucketTallies {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Tally::default()))
    }
}

impl BucketTallies {
    pub(crate) fn keys(&self, db: Database) -> u64 {
        self.0.get(usize::from(db.account())).map_or(0, |tally| tally.keys.load(Ordering::Relaxed))
    }

    /// The memory of a bucket's keys and search indexes.
    pub(crate) fn bytes(&self, db: Database) -> u64 {
        let of_indexes = self.0.get(usize::from(db.account())).map_or(0, |it| it.index_bytes.load(Ordering::Relaxed));
        self.key_bytes(db) + of_indexes
    }

    pub(super) fn key_bytes(&self, db: Database) -> u64 {
        self.0.get(usize::from(db.account())).map_or(0, |tally| tally.bytes.load(Ordering::Relaxed))
    }

    /// The sum wraps around, so `difference` may stand for a negative number.
    pub(super) fn add_index_bytes(&self, db: Database, difference: u64) {
        if let Some(tally) = self.0.get(usize::from(db.account())) {
            tally.index_bytes.fetch_add(difference, Ordering::Relaxed);
        }
    }

    /// Adjusts a bucket's totals by the difference between two `(keys, bytes)` pairs.
    pub(super) fn change(&self, db: Database, before: (usize, usize), after: (usize, usize)) {
        let Some(Tally { keys, bytes, index_bytes: _ }) = self.0.get(usize::from(db.account())) else { return };
        for (sum, before, after) in [(keys, before.0, after.0), (bytes, before.1, after.1)] {
            if before != after {
                sum.fetch_add((after as u64).wrapping_sub(before as u64), Ordering::Relaxed);
            }
        }
    }
}

/// The tables of all buckets in one lane. None of them is empty.
#[derive(Debug)]
pub(super) struct BucketTables {
    pub(super) by_db: BTreeMap<Database, Tables>,
    /// The database in which the last search for expired keys ended.
    pub(super) last_swept: Database,
    pub(super) tallies: Arc<BucketTallies>,
}

/// The tables of one database of a bucket.
#[derive(Debug)]
pub(super) struct Tables {
    present: LaneSlots,
    /// One table per slot in `present`, in slot order.
    tables: Vec<SlotTable>,
    /// A lower bound on the expiry times in these tables.
    pub(super) next_expiry: UnixMs,
}

impl Tables {
    pub(super) fn among(&self, among: LaneSlots) -> impl Iterator<Item = &SlotTable> {
        self.indexed_among(among).map(|(_, table)| table)
    }

    /// The tables in the slots of `among`, each with its slot's index in the lane.
    pub(super) fn indexed_among(&self, among: LaneSlots) -> impl Iterator<Item = (usize, &SlotTable)> {
        let indexes = self.present.and(among).indexes();
        indexes.filter_map(|slot_index| Some((slot_index, self.tables.get(self.present.count_before(slot_index))?)))
    }

    /// All tables, each with its slot's index in the lane.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (usize, &mut SlotTable)> {
        self.present.indexes().zip(&mut self.tables)
    }

    fn index_of(&self, slot_index: usize) -> Option<usize> {
        self.present.has(slot_index).then(|| self.present.count_before(slot_index))
    }
}

impl BucketTables {
    pub(super) fn new(tallies: Arc<BucketTallies>) -> Self {
        Self { by_db: BTreeMap::new(), last_swept: Database::ZERO, tallies }
    }

    #[inline(never)]
    pub(super) fn table(&self, db: Database, slot_index: usize) -> Option<&SlotTable> {
        let db_tables = self.by_db.get(&db)?;
        db_tables.tables.get(db_tables.index_of(slot_index)?)
    }

    #[inline(never)]
    pub(super) fn table_mut(&mut self, db: Database, slot_index: usize) -> Option<&mut SlotTable> {
        let db_tables = self.by_db.get_mut(&db)?;
        let index = db_tables.index_of(slot_index)?;
        db_tables.tables.get_mut(index)
    }

    /// Reallocates a bucket's list of tables if the list lies in a memory page that defragmentation is emptying.
    pub(super) fn defragment(&mut self, db: Database, relocator: &mut Relocator) {
        if let Some(db_tables) = self.by_db.get_mut(&db) {
            relocator.vec(&mut db_tables.tables);
        }
    }

    /// The tables of all buckets in the slots of `among`.
    pub(super) fn among(&self, among: LaneSlots) -> impl Iterator<Item = &SlotTable> {
        self.by_db.values().flat_map(move |db_tables| db_tables.among(among))
    }

    /// Creates the table if it is missing. The caller must add a key to it immediately. Returns the memory added, in
    /// bytes.
    #[inline(never)]
    pub(super) fn ensure_table(&mut self, db: Database, slot_index: usize) -> usize {
        let none = || Tables { present: LaneSlots::NONE, tables: Vec::new(), next_expiry: UnixMs(u64::MAX) };
        let db_tables = self.by_db.entry(db).or_insert_with(none);
        if db_tables.present.has(slot_index) {
            return 0;
        }
        db_tables.tables.reserve_exact(1);
        db_tables.tables.insert(
            db_tables.present.count_before(slot_index),
            SlotTable { used_bytes: TABLE_BYTES, ..SlotTable::default() },
        );
        db_tables.present = db_tables.present.with(slot_index);
        self.tallies.change(db, (0, 0), (0, TABLE_BYTES));
        TABLE_BYTES
    }

    /// Removes the tables of `db` in the slots of `among`. Returns the slots that had a table, and the tables in slot
    /// order.
    pub(super) fn take(&mut self, db: Database, among: LaneSlots) -> (LaneSlots, Vec<SlotTable>) {
        let Some(db_tables) = self.by_db.get_mut(&db) else { return (LaneSlots::NONE, Vec::new()) };
        let slots = db_tables.present.and(among);
        // A flush of the whole bucket returns the existing vector: faulting in pages for a new one would take
        // milliseconds.
        let taken = if slots == db_tables.present {
            self.by_db.remove(&db).map(|db_tables| db_tables.tables).or_bug()
        } else {
            let mut indexes = db_tables.present.indexes();
            let taken = db_tables
                .tables
                .extract_if(.., |_| indexes.next().is_some_and(|slot_index| slots.has(slot_index)))
                .collect();
            db_tables.tables.shrink_to_fit();
            db_tables.present = slots.indexes().fold(db_tables.present, LaneSlots::without);
            taken
        };
        let sum = |of: fn(&SlotTable) -> usize| taken.iter().map(of).sum();
        self.tallies.change(db, (sum(|table| table.entries.len()), sum(|table| table.used_bytes)), (0, 0));
        (slots, taken)
    }
}
