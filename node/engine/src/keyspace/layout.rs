//! The mapping from slots to lanes.
//!
//! Adjacent slots are in different lanes, so a shard with a short range of slots still has a lock for each of them.
//! Each row of 256 slots is rotated by its number, which gives every `OneShard` bucket a different lane: their slots
//! are 64 apart. The layout is private to a process. No file, message or cursor depends on it.

use std::ops::Range;

use ringmaster_ring::{Database, SLOT_COUNT, Slot};

use super::Lane;
use crate::slots::LaneSlots;

pub(crate) const SLOTS_PER_LANE: usize = 64;
pub(crate) const LANE_COUNT: usize = SLOT_COUNT as usize / SLOTS_PER_LANE;
/// How many words have one bit for each slot.
pub(super) const SLOT_WORDS: usize = SLOT_COUNT as usize / u64::BITS as usize;

#[inline]
pub(crate) fn lane_of(slot: Slot) -> usize {
    (usize::from(slot.number()) + index_in_lane(slot)) % LANE_COUNT
}

/// The lanes that can hold keys of a database. A bucket that is placed on a single shard uses only one lane.
pub(crate) fn lanes_of(db: Database) -> Range<usize> {
    db.slot().map(lane_of).map_or(0..LANE_COUNT, |only| only..only + 1)
}

/// The index of a slot within its lane. Higher slots have higher indexes.
#[inline]
pub(crate) fn index_in_lane(slot: Slot) -> usize {
    usize::from(slot.number()) / LANE_COUNT
}

/// The inverse of [`lane_of`] and [`index_in_lane`]. `None` if either argument is out of range.
pub(crate) fn slot_at(lane: usize, slot_index: usize) -> Option<Slot> {
    let number = slot_index * LANE_COUNT + lane.wrapping_sub(slot_index) % LANE_COUNT;
    u16::try_from(number).ok().filter(|_| lane < LANE_COUNT).and_then(Slot::new)
}

/// The index of a slot's word in a set of slots, and its bit there.
pub(super) fn word_and_bit(slot: Slot) -> (usize, u64) {
    let number = u32::from(slot.number());
    ((number / u64::BITS) as usize, 1 << (number % u64::BITS))
}

/// The slots that may have keys, so that a pass in slot order can skip the others without locking their lanes.
pub(crate) struct CandidateSlots(pub(super) [u64; SLOT_WORDS]);

impl CandidateSlots {
    pub(crate) const ALL: Self = Self([u64::MAX; SLOT_WORDS]);

    /// The first candidate whose number is at least `from`.
    pub(crate) fn first_from(&self, from: u16) -> Option<Slot> {
        let (first, bit) = word_and_bit(Slot::new(from)?);
        self.0.iter().enumerate().skip(first).find_map(|(index, word)| {
            let rest = if index == first { word & !(bit - 1) } else { *word };
            (rest != 0).then(|| Slot::new((index as u32 * u64::BITS + rest.trailing_zeros()) as u16))?
        })
    }

    /// Removes the slots of lane `number` that are outside `among`, or whose table for `db` is empty.
    pub(crate) fn record_lane(&mut self, number: usize, lane: &Lane, db: Database, among: LaneSlots) {
        let has_keys = |slot: &Slot| {
            lane.len() > 0
                && among.contains(*slot)
                && lane.entries(db, *slot).is_some_and(|entries| !entries.is_empty())
        };
        for (word, bit) in LaneSlots::ALL.slots(number).filter(|slot| !has_keys(slot)).map(word_and_bit) {
            self.0.get_mut(word).into_iter().for_each(|word| *word &= !bit);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use ringmaster_ring::{BUCKET_DATABASES, BucketPlacement, SlotRange};

    use super::*;
    use crate::slots::slots_of;

    #[test]
    fn lane_and_index_identify_a_slot() {
        assert!(Slot::all().all(|slot| slot_at(lane_of(slot), index_in_lane(slot)) == Some(slot)));
        assert_eq!((slot_at(LANE_COUNT, 0), slot_at(0, SLOTS_PER_LANE)), (None, None));
        assert_eq!(lane_of(Slot::FIRST), 0, "a scan begins in the lane that guards scripts and functions");
    }

    #[test]
    fn every_shard_has_all_lanes_or_one_for_each_slot() {
        for range in [1, 3, 30, 64, 100, 200].into_iter().flat_map(SlotRange::split) {
            let lanes: BTreeSet<usize> = slots_of(&range).map(lane_of).collect();
            assert_eq!(lanes.len(), range.count().min(LANE_COUNT), "{range:?}");
        }
    }

    #[test]
    fn buckets_on_one_shard_share_no_lane() {
        let slots = BUCKET_DATABASES.filter_map(|bucket| Database::of_bucket(bucket, BucketPlacement::OneShard).slot());
        assert_eq!(slots.map(lane_of).collect::<BTreeSet<_>>().len(), BUCKET_DATABASES.count());
    }
}
