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
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// The memory accounted for an empty table: the table itself and its first segment.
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

    pub(crate) fn bytes(&self, db: Database) -> u64 {
        self.0.get(usize::from(db.account())).map_or(0, |tally| tally.bytes.load(Ordering::Relaxed))
    }

    /// Adjusts a bucket's totals by the difference between two `(keys, bytes)` pairs.
    pub(super) fn change(&self, db: Database, before: (usize, usize), after: (usize, usize)) {
        let Some(Tally { keys, bytes }) = self.0.get(usize::from(db.account())) else { return };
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
    pub(super) of_db: BTreeMap<Database, Tables>,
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
        self.places_among(among).map(|(_, table)| table)
    }

    /// The tables in the slots of `among`, each with its slot's index in the lane.
    pub(super) fn places_among(&self, among: LaneSlots) -> impl Iterator<Item = (usize, &SlotTable)> {
        let places = self.present.and(among).places();
        places.filter_map(|place| Some((place, self.tables.get(self.present.count_before(place))?)))
    }

    /// All tables, each with its slot's index in the lane.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (usize, &mut SlotTable)> {
        self.present.places().zip(&mut self.tables)
    }

    fn index_of(&self, place: usize) -> Option<usize> {
        self.present.has(place).then(|| self.present.count_before(place))
    }
}

impl BucketTables {
    pub(super) fn new(tallies: Arc<BucketTallies>) -> Self {
        Self { of_db: BTreeMap::new(), last_swept: Database::ZERO, tallies }
    }

    #[inline(never)]
    pub(super) fn table(&self, db: Database, place: usize) -> Option<&SlotTable> {
        let own = self.of_db.get(&db)?;
        own.tables.get(own.index_of(place)?)
    }

    #[inline(never)]
    pub(super) fn table_mut(&mut self, db: Database, place: usize) -> Option<&mut SlotTable> {
        let own = self.of_db.get_mut(&db)?;
        let index = own.index_of(place)?;
        own.tables.get_mut(index)
    }

    /// Moves a bucket's list of tables out of a sparse page.
    pub(super) fn defragment(&mut self, db: Database, relocator: &mut Relocator) {
        if let Some(own) = self.of_db.get_mut(&db) {
            relocator.vec(&mut own.tables);
        }
    }

    /// The tables of all buckets in the slots of `among`.
    pub(super) fn among(&self, among: LaneSlots) -> impl Iterator<Item = &SlotTable> {
        self.of_db.values().flat_map(move |own| own.among(among))
    }

    /// Creates the table if it is missing. The caller must add a key to it immediately. Returns the bytes that this
    /// added.
    #[inline(never)]
    pub(super) fn provide(&mut self, db: Database, place: usize) -> usize {
        let none = || Tables { present: LaneSlots::NONE, tables: Vec::new(), next_expiry: UnixMs(u64::MAX) };
        let own = self.of_db.entry(db).or_insert_with(none);
        if own.present.has(place) {
            return 0;
        }
        own.tables.reserve_exact(1);
        own.tables
            .insert(own.present.count_before(place), SlotTable { used_bytes: TABLE_BYTES, ..SlotTable::default() });
        own.present = own.present.with(place);
        self.tallies.change(db, (0, 0), (0, TABLE_BYTES));
        TABLE_BYTES
    }

    /// Removes the tables of `db` in the slots of `among`. Returns the slots that had a table, and the tables in slot
    /// order.
    pub(super) fn take(&mut self, db: Database, among: LaneSlots) -> (LaneSlots, Vec<SlotTable>) {
        let Some(own) = self.of_db.get_mut(&db) else { return (LaneSlots::NONE, Vec::new()) };
        let slots = own.present.and(among);
        // A flush of the whole bucket returns the existing vector: faulting in pages for a new one would take
        // milliseconds.
        let taken = if slots == own.present {
            self.of_db.remove(&db).map(|own| own.tables).unwrap_or_default()
        } else {
            let mut places = own.present.places();
            let taken = own.tables.extract_if(.., |_| places.next().is_some_and(|place| slots.has(place))).collect();
            own.tables.shrink_to_fit();
            own.present = slots.places().fold(own.present, LaneSlots::without);
            taken
        };
        let sum = |of: fn(&SlotTable) -> usize| taken.iter().map(of).sum();
        self.tallies.change(db, (sum(|table| table.entries.len()), sum(|table| table.used_bytes)), (0, 0));
        (slots, taken)
    }
}
