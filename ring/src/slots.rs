//! Slot ranges, and set operations on lists of them.
//!
//! A set is a list of ranges. [`SlotRange::union`] and [`SlotRange::difference`] return sorted ranges that neither
//! overlap nor touch, so equal sets are equal lists.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{SLOT_COUNT, Slot};

/// An inclusive range of slots. It is empty if `last` is less than `first`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SlotRange {
    pub first: Slot,
    pub last: Slot,
}

impl SlotRange {
    /// Every slot.
    pub const ALL: Self = Self { first: Slot::FIRST, last: Slot::LAST };

    /// Returns `None` if either number is not a valid slot, or if `last` is less than `first`.
    #[must_use]
    pub fn new(first: u16, last: u16) -> Option<Self> {
        let range = Self { first: Slot::new(first)?, last: Slot::new(last)? };
        (!range.is_empty()).then_some(range)
    }

    #[must_use]
    pub fn contains(&self, slot: Slot) -> bool {
        self.first <= slot && slot <= self.last
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.first > self.last
    }

    /// The number of slots in the range.
    #[must_use]
    pub fn count(&self) -> usize {
        if self.is_empty() { 0 } else { usize::from(self.last.number() - self.first.number()) + 1 }
    }

    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.first.max(other.first) <= self.last.min(other.last)
    }

    /// Splits all slots evenly over `shards`. If there is a remainder, the first ranges get one more slot.
    #[must_use]
    pub fn split(shards: u16) -> Vec<Self> {
        let shards = shards.max(1);
        let base = SLOT_COUNT / shards;
        let longer = SLOT_COUNT % shards;
        let lengths = (0..shards).map(|shard| base + u16::from(shard < longer));
        let ranges = lengths.scan(0, |first, length| {
            let range = Self::new(*first, *first + length - 1);
            *first += length;
            Some(range)
        });
        ranges.flatten().collect()
    }

    /// The slots of either set.
    #[must_use]
    pub fn union(set: &[Self], other: &[Self]) -> Vec<Self> {
        let mut ranges: Vec<Self> = set.iter().chain(other).copied().filter(|range| !range.is_empty()).collect();
        ranges.sort_unstable();
        let mut joined: Vec<Self> = Vec::new();
        for range in ranges {
            match joined.last_mut() {
                Some(before) if range.first.number() <= before.last.number() + 1 => {
                    before.last = before.last.max(range.last);
                }
                _ => joined.push(range),
            }
        }
        joined
    }

    /// The slots of the first set that are not in the second.
    #[must_use]
    pub fn difference(set: &[Self], removed: &[Self]) -> Vec<Self> {
        let mut left = Self::union(set, &[]);
        for removed in removed.iter().filter(|range| !range.is_empty()) {
            left = left.into_iter().flat_map(|range| range.without(*removed)).collect();
        }
        left
    }

    /// The slots that are in both sets.
    #[must_use]
    pub fn intersection(set: &[Self], other: &[Self]) -> Vec<Self> {
        Self::difference(set, &Self::difference(set, other))
    }

    /// The parts of this range before and after `removed`.
    fn without(self, removed: Self) -> impl Iterator<Item = Self> {
        let first = self.first.number();
        let last = self.last.number();
        let before = removed.first.number().checked_sub(1).and_then(|end| Self::new(first, last.min(end)));
        let after = Self::new(first.max(removed.last.number() + 1), last);
        before.into_iter().chain(after)
    }
}

/// As Redis Cluster writes it: `0-5460`, or `7` for a single slot.
impl fmt::Display for SlotRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => write!(f, "{}", self.first),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(ends: &[(u16, u16)]) -> Vec<SlotRange> {
        ends.iter().map(|(first, last)| SlotRange::new(*first, *last).unwrap()).collect()
    }

    #[test]
    fn split_covers_every_slot_once() {
        for shards in [1, 2, 3, 5, 7, 100] {
            let ranges = SlotRange::split(shards);
            assert_eq!(ranges.len(), usize::from(shards));
            for slot in Slot::all() {
                assert_eq!(ranges.iter().filter(|r| r.contains(slot)).count(), 1);
            }
        }
    }

    #[test]
    fn removing_slots_and_adding_them_back_restores_the_set() {
        let all = ranges(&[(0, 9), (20, 16_383)]);
        for (taken, left) in [
            ((0, 9), vec![(20, 16_383)]),
            ((3, 3), vec![(0, 2), (4, 9), (20, 16_383)]),
            ((5, 25), vec![(0, 4), (26, 16_383)]),
            ((16_383, 16_383), vec![(0, 9), (20, 16_382)]),
            ((10, 19), vec![(0, 9), (20, 16_383)]),
        ] {
            let taken = ranges(&[taken]);
            let rest = SlotRange::difference(&all, &taken);
            assert_eq!(rest, ranges(&left));
            let common = SlotRange::difference(&all, &rest);
            assert_eq!(SlotRange::union(&rest, &common), all);
        }
    }

    #[test]
    fn a_range_that_ends_before_it_begins_holds_no_slot() {
        let backwards = SlotRange { first: Slot::new(9).unwrap(), last: Slot::new(3).unwrap() };
        assert!(backwards.is_empty() && !backwards.overlaps(&ranges(&[(0, 20)])[0]));
        assert_eq!(SlotRange::union(&[backwards], &[]), []);
        assert_eq!(SlotRange::difference(&ranges(&[(0, 20)]), &[backwards]), ranges(&[(0, 20)]));
    }
}
