//! A lane's key counts for databases 0 to 15, and the copy of them that other threads read without locking the lane.

use std::ops::{Add, Sub};
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

use ringmaster_ring::{DATABASES, Database, Seq};

use super::layout::{SLOT_WORDS, word_and_bit};
use super::{CandidateSlots, LANE_COUNT, Lane, SLOTS_PER_LANE, SlotTable, is_bucket};
use crate::slots::LaneSlots;

type ByDatabase<T> = [T; DATABASES as usize];

/// How many keys there are, and how many of them have an expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyCounts {
    pub(crate) keys: u32,
    pub(crate) volatile: u32,
}

impl KeyCounts {
    pub(super) fn one(is_volatile: bool) -> Self {
        Self { keys: 1, volatile: is_volatile.into() }
    }

    fn unpack(packed: u64) -> Self {
        Self { keys: packed as u32, volatile: (packed >> u32::BITS) as u32 }
    }

    pub(super) fn of_table(table: &SlotTable) -> Self {
        Self { keys: table.entries.len() as u32, volatile: table.entries.tally }
    }
}

impl Add for KeyCounts {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, volatile: self.volatile + other.volatile }
    }
}

impl Sub for KeyCounts {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self { keys: self.keys - other.keys, volatile: self.volatile - other.volatile }
    }
}

/// The key counts of the tables that databases 0 to 15 share.
#[derive(Debug)]
pub(super) struct SharedCounts {
    totals: ByDatabase<KeyCounts>,
    /// The counts of databases 1 to 15 in each slot. The rest of the slot's table belongs to database 0. Empty until
    /// one of them has a key.
    by_slot: Vec<ByDatabase<KeyCounts>>,
    /// The slots whose table is not empty.
    pub(super) occupied: LaneSlots,
    /// One bit for each database whose published counts are out of date.
    unpublished: u16,
}

impl SharedCounts {
    pub(super) fn new() -> Self {
        Self { totals: ByDatabase::default(), by_slot: Vec::new(), occupied: LaneSlots::NONE, unpublished: 0 }
    }

    pub(super) fn total(&self, db: Database) -> KeyCounts {
        self.totals.get(index_of(db)).copied().unwrap_or_default()
    }

    /// The counts of a database in one slot, whose table is `table`.
    pub(super) fn in_slot(&self, db: Database, slot_index: usize, table: &SlotTable) -> KeyCounts {
        let others = self.by_slot.get(slot_index).map_or(&[][..], |counts| counts);
        match db {
            Database::ZERO => others.iter().copied().fold(KeyCounts::of_table(table), KeyCounts::sub),
            _ => others.get(index_of(db)).copied().unwrap_or_default(),
        }
    }

    /// Replaces `before` by `after` in the counts of a database in one slot.
    #[inline]
    pub(super) fn change(&mut self, db: Database, slot_index: usize, before: KeyCounts, after: KeyCounts) {
        let replace = |counts: &mut KeyCounts| *counts = *counts + after - before;
        self.totals.get_mut(index_of(db)).into_iter().for_each(replace);
        self.mark_unpublished(db);
        if db != Database::ZERO && before != after {
            self.by_slot.resize(SLOTS_PER_LANE, ByDatabase::default());
            let in_slot = self.by_slot.get_mut(slot_index).and_then(|counts| counts.get_mut(index_of(db)));
            in_slot.into_iter().for_each(replace);
        }
    }

    /// Subtracts a slot's table, which was removed whole.
    pub(super) fn remove_table(&mut self, slot_index: usize, table: &SlotTable) {
        let databases = if self.by_slot.is_empty() { 1 } else { DATABASES };
        // Database 0 comes first, because its counts are derived from those of the others.
        for db in (0..databases).map(Database::from_byte) {
            self.change(db, slot_index, self.in_slot(db, slot_index, table), KeyCounts::default());
        }
        self.occupied = self.occupied.without(slot_index);
    }

    #[inline]
    pub(super) fn mark_unpublished(&mut self, db: Database) {
        self.unpublished |= 1 << db.number();
    }
}

/// The counts of all lanes, each as of the last time that the lane was unlocked.
#[derive(Debug)]
pub(crate) struct PublishedCounts {
    lanes: Box<[LaneCounts; LANE_COUNT]>,
    /// The slots whose shared table is not empty, one bit each in slot order.
    slots: Box<[AtomicU64; SLOT_WORDS]>,
    /// One bit for each database whose counts have ever been published.
    used: AtomicU16,
}

#[derive(Debug, Default)]
#[repr(C, align(64))]
struct LaneCounts {
    /// The last record that changed these counts, or a later one.
    seq: AtomicU64,
    occupied: AtomicU64,
    /// The keys in the low half, and those with an expiry in the high half.
    by_db: ByDatabase<AtomicU64>,
}

impl PublishedCounts {
    pub(crate) fn new() -> Self {
        let lanes = Box::new(std::array::from_fn(|_| LaneCounts::default()));
        Self { lanes, slots: Box::new([const { AtomicU64::new(0) }; SLOT_WORDS]), used: AtomicU16::new(0) }
    }

    /// Whether one of the databases 0 to 15 is certain to be empty.
    pub(crate) fn was_never_used(&self, db: Database) -> bool {
        !is_bucket(db) && self.used.load(Ordering::Acquire) & 1 << db.number() == 0
    }

    /// The counts of a database in the slots `among` of a lane, and the record that must be committed before a client
    /// sees them. `None` for a bucket, or if other slots have keys too: the caller must then lock the lane and count.
    #[inline]
    pub(crate) fn get(&self, number: usize, db: Database, among: LaneSlots) -> Option<(KeyCounts, Seq)> {
        let lane = self.lanes.get(number)?;
        let has_only_own = || among.covers(LaneSlots::from_bits(lane.occupied.load(Ordering::Acquire)));
        // Other slots may be emptied just after the counts were loaded, or filled just before.
        let had_only_own = has_only_own();
        let counts = KeyCounts::unpack(lane.by_db.get(index_of(db))?.load(Ordering::Acquire));
        (had_only_own && has_only_own()).then(|| (counts, Seq(lane.seq.load(Ordering::Relaxed))))
    }

    /// Calls `visit` with what [`get`](Self::get) gives for each lane, and returns the latest of its records. If the
    /// result is `None`, the visited counts are void.
    #[inline]
    pub(crate) fn for_each_lane(
        &self,
        db: Database,
        among: impl Fn(usize) -> LaneSlots,
        mut visit: impl FnMut(usize, KeyCounts),
    ) -> Option<Seq> {
        let mut seq = 0;
        let mut foreign = 0;
        for (number, lane) in self.lanes.iter().enumerate() {
            let occupied = lane.occupied.load(Ordering::Acquire);
            visit(number, KeyCounts::unpack(lane.by_db.get(index_of(db))?.load(Ordering::Acquire)));
            foreign |= (occupied | lane.occupied.load(Ordering::Acquire)) & !among(number).bits();
            seq = seq.max(lane.seq.load(Ordering::Relaxed));
        }
        (foreign == 0).then_some(Seq(seq))
    }

    /// The slots that may have keys of the databases 0 to 15, and the record that must be committed before a client
    /// learns that the others have none.
    pub(crate) fn slots_with_keys(&self) -> (CandidateSlots, Seq) {
        let slots = CandidateSlots(self.slots.each_ref().map(|word| word.load(Ordering::Acquire)));
        let seq = self.lanes.iter().map(|lane| lane.seq.load(Ordering::Relaxed)).max();
        (slots, Seq(seq.unwrap_or(0)))
    }

    /// Copies the changed counts of the lane with this number.
    pub(crate) fn publish(&self, number: usize, lane: &mut Lane) {
        let Some(published) = self.lanes.get(number) else { return };
        published.seq.store(lane.last_seq.0, Ordering::Relaxed);
        // A reader must not take the keys of a foreign slot for its own. So a slot is published as occupied before its
        // keys are counted, and as empty only afterwards.
        let before = published.occupied.load(Ordering::Relaxed);
        let after = lane.counts.occupied.bits();
        published.occupied.store(before | after, Ordering::Relaxed);
        let mut unpublished = std::mem::take(&mut lane.counts.unpublished);
        if unpublished & !self.used.load(Ordering::Relaxed) != 0 {
            self.used.fetch_or(unpublished, Ordering::Release);
        }
        while let Some(packed) = published.by_db.get(unpublished.trailing_zeros() as usize) {
            let db = Database::from_byte(unpublished.trailing_zeros() as u8);
            let KeyCounts { keys, volatile } = lane.visible_counts(db);
            packed.store(u64::from(volatile) << u32::BITS | u64::from(keys), Ordering::Release);
            unpublished &= unpublished - 1;
        }
        published.occupied.store(after, Ordering::Release);
        for (word, bit) in LaneSlots::from_bits(before ^ after).slots(number).map(word_and_bit) {
            self.slots.get(word).map(|word| word.fetch_xor(bit, Ordering::Release));
        }
    }
}

impl Lane {
    #[inline]
    pub(crate) fn has_unpublished_counts(&self) -> bool {
        self.counts.unpublished != 0
    }

    /// Sets the lane's last record after its data was replaced without records.
    pub(crate) fn reset_seq(&mut self, seq: Seq) {
        self.last_seq = seq;
        self.counts.mark_unpublished(Database::ZERO);
    }
}

/// A database's index in [`ByDatabase`]. That of a bucket is out of range.
#[inline]
fn index_of(db: Database) -> usize {
    db.account().into()
}
