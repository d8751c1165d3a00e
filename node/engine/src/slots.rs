//! Tracks which slots this member serves. Each slot has one state, which is read while the slot's lane is held.
//!
//! In: the decisions of the member's core ([`SlotStates::set`]), which take no lane lock. Out: the state of one slot
//! for a request ([`SlotStates::of`]), and for each lane the slots in which keys are visible, expire and are evicted.
//!
//! To stop serving a slot, the core marks it as parked and then locks and releases every lane once
//! ([`Engine::barrier`](crate::Engine::barrier)). After that, no command that was admitted earlier is still running in
//! the slot.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use ringmaster_ring::{RingEpoch, SLOT_COUNT, Slot, SlotRange};

use crate::keyspace::{self, LANE_COUNT, SLOTS_PER_LANE, lane_of, slot_at};

/// Whether this member executes commands on a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotState {
    /// Another shard serves the slot. Any data that this member holds for it is being imported, or is stale.
    Elsewhere,
    Served,
    /// The slot is about to move to another shard. Requests wait until its owner is known.
    Parked,
}

/// The states of all slots. At first all are served, so that an engine without a ring executes everything.
pub struct SlotStates {
    /// Two bits per slot: see `bits`.
    words: [AtomicU64; WORDS],
    /// The same states indexed by lane, as [`LaneSlots`] masks.
    own: [AtomicU64; LANE_COUNT],
    served: [AtomicU64; LANE_COUNT],
    has_parked: AtomicBool,
    /// The epoch of the ring from which the states were set.
    known_ring: AtomicU64,
    /// The newest ring epoch in any record that emptied or imported slots.
    required_ring: AtomicU64,
    /// Held while states are set, so that those of one call are not mixed with those of another.
    setting: Mutex<()>,
    /// Served slots in which client writes are briefly paused.
    write_paused: Mutex<Vec<SlotRange>>,
    has_write_paused: AtomicBool,
}

/// A slot that is paused for migration (`Parked`) keeps its ownership bit: the source shard still owns it, and the
/// target shard does not yet.
mod bits {
    pub(super) const SERVED: u64 = 0;
    pub(super) const PARKED: u64 = 1;
    pub(super) const NOT_OWN: u64 = 2;
    pub(super) const MASK: u64 = 3;
}

const SLOTS_PER_WORD: usize = 32;
const WORDS: usize = SLOT_COUNT as usize / SLOTS_PER_WORD;
/// The lower of each slot's two bits.
const LOW_BITS: u64 = u64::MAX / bits::MASK;

impl Default for SlotStates {
    fn default() -> Self {
        Self {
            words: [const { AtomicU64::new(0) }; WORDS],
            own: [const { AtomicU64::new(u64::MAX) }; LANE_COUNT],
            served: [const { AtomicU64::new(u64::MAX) }; LANE_COUNT],
            has_parked: AtomicBool::new(false),
            known_ring: AtomicU64::new(0),
            required_ring: AtomicU64::new(0),
            setting: Mutex::new(()),
            write_paused: Mutex::default(),
            has_write_paused: AtomicBool::new(false),
        }
    }
}

impl fmt::Debug for SlotStates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |state| Slot::all().filter(|slot| self.of(*slot) == state).count();
        f.debug_struct("SlotStates")
            .field("served", &count(SlotState::Served))
            .field("parked", &count(SlotState::Parked))
            .field("known_ring", &self.known_ring)
            .field("named_ring", &self.required_ring)
            .finish_non_exhaustive()
    }
}

impl SlotStates {
    /// The state of a slot. The answer holds for as long as the slot's lane is held.
    #[inline]
    #[must_use]
    pub fn of(&self, slot: Slot) -> SlotState {
        match self.bits(slot) {
            bits::SERVED => SlotState::Served,
            bits::NOT_OWN => SlotState::Elsewhere,
            _ => SlotState::Parked,
        }
    }

    /// Whether any slot is paused for migration. Commands that concern all keys wait meanwhile.
    #[must_use]
    pub fn has_parked(&self) -> bool {
        self.has_parked.load(Ordering::Acquire)
    }

    /// Whether the slot states were set from a ring epoch at least as new as the epoch in every record that emptied or
    /// imported slots. If not, a replica does not yet know which shard owns its slots, and must not answer reads. Call
    /// this before [`of`](Self::of).
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.known_ring.load(Ordering::Acquire) >= self.required_ring.load(Ordering::Acquire)
    }

    /// Sets the state of every slot: those in neither list are served elsewhere. Returns whether any state changed.
    pub fn set(&self, ring: RingEpoch, served: &[SlotRange], parked: &[SlotRange]) -> bool {
        let _setting = self.setting.lock().unwrap_or_else(PoisonError::into_inner);
        let mut states = [LOW_BITS * bits::NOT_OWN; WORDS];
        for range in served {
            serve(&mut states, range);
        }
        for slot in parked.iter().flat_map(slots_of) {
            put(&mut states, slot, bits::PARKED | self.bits(slot) & bits::NOT_OWN);
        }
        if !parked.is_empty() {
            self.has_parked.store(true, Ordering::Relaxed);
        }
        let mut changed = false;
        for (index, (word, state)) in self.words.iter().zip(states).enumerate() {
            if word.load(Ordering::Relaxed) != state {
                self.index_by_lane(index, state);
                word.store(state, Ordering::Release);
                changed = true;
            }
        }
        if parked.is_empty() {
            self.has_parked.store(false, Ordering::Release);
        }
        self.known_ring.store(ring.0, Ordering::Release);
        changed
    }

    /// Pauses or resumes client writes to a range. Nothing else in those slots waits. The caller must end a pause
    /// within milliseconds.
    pub fn pause_writes(&self, slots: SlotRange, is_paused: bool) {
        let mut paused = self.write_paused.lock().unwrap_or_else(PoisonError::into_inner);
        paused.retain(|other| *other != slots);
        paused.extend(is_paused.then_some(slots));
        self.has_write_paused.store(!paused.is_empty(), Ordering::Relaxed);
    }

    /// Whether client writes to a slot are paused. Costs one atomic load if no slot is paused.
    #[must_use]
    pub fn pauses_writes(&self, slot: Slot) -> bool {
        self.has_write_paused.load(Ordering::Relaxed)
            && self.write_paused.lock().unwrap_or_else(PoisonError::into_inner).iter().any(|range| range.contains(slot))
    }

    /// The epoch of the ring from which the states were set.
    #[must_use]
    pub fn ring(&self) -> RingEpoch {
        RingEpoch(self.known_ring.load(Ordering::Acquire))
    }

    /// Stores the ring epoch that the primary had when it wrote a record that empties or imports slots. The caller
    /// holds the lanes of these slots.
    pub(crate) fn require_ring(&self, ring: RingEpoch) {
        self.required_ring.fetch_max(ring.0, Ordering::Release);
    }

    /// The newest ring epoch in any record that emptied or imported slots.
    #[must_use]
    pub fn required_ring(&self) -> RingEpoch {
        RingEpoch(self.required_ring.load(Ordering::Acquire))
    }

    /// Resets the required ring epoch, because the data is being discarded.
    pub(crate) fn reset_required_ring(&self) {
        self.required_ring.store(0, Ordering::Release);
    }

    /// Whether the shard owns any slot.
    pub(crate) fn owns_any(&self) -> bool {
        Slot::all().any(|slot| self.is_own(slot))
    }

    /// Whether the shard owns a slot, even one that is paused for migration.
    pub(crate) fn is_own(&self, slot: Slot) -> bool {
        self.bits(slot) & bits::NOT_OWN == 0
    }

    /// The slots of a lane whose keys are visible to clients: those that the shard owns, even if paused for migration.
    #[inline]
    pub(crate) fn own_in(&self, lane: usize) -> LaneSlots {
        LaneSlots(self.own.get(lane).map_or(0, |own| own.load(Ordering::Relaxed)))
    }

    /// Those slots of a lane in which keys may be changed.
    pub(crate) fn served_in(&self, lane: usize) -> LaneSlots {
        LaneSlots(self.served.get(lane).map_or(0, |served| served.load(Ordering::Relaxed)))
    }

    /// Copies the states of one word to `own` and `served`. The caller holds `setting`.
    fn index_by_lane(&self, index: usize, word: u64) {
        for slot in (0..SLOTS_PER_WORD).filter_map(|offset| slot_in_word(index, offset)) {
            let state = word >> word_and_shift(slot).1 & bits::MASK;
            let bit = 1 << keyspace::index_in_lane(slot);
            for (masks, is_set) in [(&self.own, state & bits::NOT_OWN == 0), (&self.served, state == bits::SERVED)] {
                if let Some(mask) = masks.get(lane_of(slot)) {
                    let others = mask.load(Ordering::Relaxed) & !bit;
                    mask.store(if is_set { others | bit } else { others }, Ordering::Relaxed);
                }
            }
        }
    }

    #[inline]
    fn bits(&self, slot: Slot) -> u64 {
        let (word, shift) = word_and_shift(slot);
        self.words.get(word).map_or(bits::SERVED, |word| word.load(Ordering::Relaxed) >> shift & bits::MASK)
    }
}

/// The slots that this member was last seen to serve, until they are seen to belong to another shard. Initially empty.
#[derive(Debug)]
pub struct ServedSlots(Box<[u64; WORDS]>);

impl Default for ServedSlots {
    fn default() -> Self {
        Self(Box::new([0; WORDS]))
    }
}

impl ServedSlots {
    /// Updates the set from `states`. Works a word at a time, since every member does this for each new ring. Returns
    /// whether any served slot has moved away.
    pub fn follow(&mut self, states: &SlotStates) -> bool {
        let mut left = 0;
        for (served, word) in self.0.iter_mut().zip(&states.words) {
            let word = word.load(Ordering::Relaxed);
            let parked = (word / bits::PARKED) & LOW_BITS;
            let not_own = (word / bits::NOT_OWN) & LOW_BITS;
            left |= *served & not_own & !parked;
            *served = (*served & parked) | (LOW_BITS & !parked & !not_own);
        }
        left != 0
    }
}

#[inline]
fn word_and_shift(slot: Slot) -> (usize, usize) {
    let number = usize::from(slot.number());
    (number / SLOTS_PER_WORD, 2 * (number % SLOTS_PER_WORD))
}

fn slot_in_word(index: usize, offset: usize) -> Option<Slot> {
    u16::try_from(index * SLOTS_PER_WORD + offset).ok().and_then(Slot::new)
}

fn put(words: &mut [u64; WORDS], slot: Slot, state: u64) {
    let (word, shift) = word_and_shift(slot);
    if let Some(word) = words.get_mut(word) {
        *word = *word & !(bits::MASK << shift) | state << shift;
    }
}

/// Marks a range as served. Works a word at a time, since each new ring sets all slots.
fn serve(words: &mut [u64; WORDS], range: &SlotRange) {
    let (first, from) = word_and_shift(range.first);
    let (last, to) = word_and_shift(range.last);
    for (index, word) in words.iter_mut().enumerate().take(last + 1).skip(first) {
        let from_first = if index == first { u64::MAX << from } else { u64::MAX };
        let up_to_last = if index == last { u64::MAX >> (u64::BITS as usize - 2 - to) } else { u64::MAX };
        // The bits of a served slot are zeros.
        *word &= !(from_first & up_to_last);
    }
}

/// A set of slots within one lane, one bit each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LaneSlots(u64);

const _: () = assert!(SLOTS_PER_LANE == u64::BITS as usize);

impl LaneSlots {
    pub(crate) const ALL: Self = Self(u64::MAX);
    pub(crate) const NONE: Self = Self(0);

    /// The slots of these ranges that are in a lane.
    pub(crate) fn of_ranges(lane: usize, ranges: &[SlotRange]) -> Self {
        let of_range = |range: &SlotRange| {
            let first = keyspace::index_in_lane(range.first);
            let last = keyspace::index_in_lane(range.last);
            let spanned = Self(u64::MAX << first & u64::MAX >> (SLOTS_PER_LANE - 1 - last));
            let is_outside = |index: &usize| !slot_at(lane, *index).is_some_and(|slot| range.contains(slot));
            [first, last].into_iter().filter(is_outside).fold(spanned, Self::without)
        };
        Self(ranges.iter().fold(0, |slots, range| slots | of_range(range).0))
    }

    pub(crate) fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    pub(crate) fn bits(self) -> u64 {
        self.0
    }

    /// Whether the set contains all slots of `other`.
    pub(crate) fn covers(self, other: Self) -> bool {
        other.0 & !self.0 == 0
    }

    pub(crate) fn is_all(self) -> bool {
        self == Self::ALL
    }

    /// Whether the set contains the slot with this index in the lane.
    pub(crate) fn has(self, index: usize) -> bool {
        self.0 >> (index % SLOTS_PER_LANE) & 1 == 1
    }

    pub(crate) fn with(self, index: usize) -> Self {
        Self(self.0 | 1 << (index % SLOTS_PER_LANE))
    }

    pub(crate) fn without(self, index: usize) -> Self {
        Self(self.0 & !(1 << (index % SLOTS_PER_LANE)))
    }

    pub(crate) fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// The slots at this index or higher.
    pub(crate) fn starting_at(self, index: u32) -> Self {
        Self(self.0 & u64::MAX.checked_shl(index).unwrap_or(0))
    }

    /// The number of slots with a lower index.
    pub(crate) fn count_before(self, index: usize) -> usize {
        (self.0 & ((1 << (index % SLOTS_PER_LANE)) - 1)).count_ones() as usize
    }

    /// The slots' indexes in the lane, in ascending order.
    pub(crate) fn indexes(self) -> impl Iterator<Item = usize> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let index = (rest != 0).then(|| rest.trailing_zeros() as usize)?;
            rest &= rest - 1;
            Some(index)
        })
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(crate) fn contains(self, slot: Slot) -> bool {
        self.has(keyspace::index_in_lane(slot))
    }

    /// These slots of a lane, in order.
    pub(crate) fn slots(self, lane: usize) -> impl Iterator<Item = Slot> {
        self.indexes().filter_map(move |index| slot_at(lane, index))
    }
}

/// Joins ascending slots into ranges.
pub(crate) fn ranges_of(slots: impl Iterator<Item = Slot>) -> Vec<SlotRange> {
    let mut ranges: Vec<SlotRange> = Vec::new();
    for slot in slots {
        match ranges.last_mut() {
            Some(range) if range.last.number() + 1 == slot.number() => range.last = slot,
            _ => ranges.push(SlotRange { first: slot, last: slot }),
        }
    }
    ranges
}

pub(crate) fn slots_of(range: &SlotRange) -> impl Iterator<Item = Slot> + use<> {
    (range.first.number()..=range.last.number()).filter_map(Slot::new)
}

/// The lanes to lock for a range, each once and in no particular order.
pub(crate) fn lanes_of(range: &SlotRange) -> Vec<usize> {
    if range.count() < LANE_COUNT { slots_of(range).map(lane_of).collect() } else { (0..LANE_COUNT).collect() }
}

/// The intersection of two ranges.
pub(crate) fn overlap(one: &SlotRange, other: &SlotRange) -> Option<SlotRange> {
    let common = SlotRange { first: one.first.max(other.first), last: one.last.min(other.last) };
    (common.first <= common.last).then_some(common)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn range(first: u16, last: u16) -> SlotRange {
        SlotRange { first: Slot::new(first).unwrap(), last: Slot::new(last).unwrap() }
    }

    fn ranges() -> impl Strategy<Value = Vec<SlotRange>> {
        let one = (0..SLOT_COUNT, 0u16..200).prop_map(|(first, more)| range(first, (first + more).min(SLOT_COUNT - 1)));
        prop::collection::vec(one, 0..4)
    }

    proptest! {
        #[test]
        fn states_are_those_that_were_set_last(steps in prop::collection::vec((ranges(), ranges()), 1..4)) {
            let states = SlotStates::default();
            let has = |ranges: &[SlotRange], slot| ranges.iter().any(|range| range.contains(slot));
            let mut own = [true; SLOT_COUNT as usize];
            for (number, (served, parked)) in steps.iter().enumerate() {
                let before: Vec<SlotState> = Slot::all().map(|slot| states.of(slot)).collect();
                let changed = states.set(RingEpoch(number as u64), served, parked);
                let mut differs = false;
                for slot in Slot::all() {
                    let at = usize::from(slot.number());
                    let expected = match (has(parked, slot), has(served, slot)) {
                        (true, _) => SlotState::Parked,
                        (false, true) => SlotState::Served,
                        (false, false) => SlotState::Elsewhere,
                    };
                    own[at] = if expected == SlotState::Parked { own[at] } else { expected == SlotState::Served };
                    prop_assert_eq!(states.of(slot), expected);
                    prop_assert_eq!(states.own_in(lane_of(slot)).contains(slot), own[at]);
                    prop_assert_eq!(states.served_in(lane_of(slot)).contains(slot), expected == SlotState::Served);
                    differs |= before[at] != expected;
                }
                prop_assert!(changed || !differs);
                prop_assert_eq!(states.has_parked(), !parked.is_empty());
            }
        }

        #[test]
        fn a_slot_has_left_when_it_was_served_and_is_elsewhere(
            slots in ranges(),
            steps in prop::collection::vec([0..3, 0..3, 0..3], 1..8),
        ) {
            let states = SlotStates::default();
            let mut followed = ServedSlots::default();
            let mut were_served = [false; SLOT_COUNT as usize];
            for step in steps {
                let with = |state| slots.iter().zip(step).filter(|(_, it)| *it == state).map(|(range, _)| *range).collect::<Vec<_>>();
                states.set(RingEpoch(1), &with(0), &with(1));
                let mut has_any_left = false;
                for (slot, was_served) in Slot::all().zip(&mut were_served) {
                    match states.of(slot) {
                        SlotState::Served => *was_served = true,
                        SlotState::Parked => {}
                        SlotState::Elsewhere => has_any_left |= std::mem::take(was_served),
                    }
                }
                prop_assert_eq!(followed.follow(&states), has_any_left);
            }
        }

        #[test]
        fn a_lane_has_its_part_of_any_range(first in 0..SLOT_COUNT, more in 0u16..900) {
            let range = range(first, (first + more).min(SLOT_COUNT - 1));
            let parts = lanes_of(&range).into_iter().map(|lane| LaneSlots::of_ranges(lane, &[range]).slots(lane));
            let mut slots: Vec<Slot> = parts.flatten().collect();
            slots.sort_unstable();
            prop_assert_eq!(ranges_of(slots.into_iter()), [range]);
        }
    }

    #[test]
    fn a_replica_does_not_answer_by_a_ring_that_is_older_than_its_data() {
        let states = SlotStates::default();
        let slot = Slot::of_key(b"a");
        assert!(states.is_current() && states.of(slot) == SlotState::Served);
        states.require_ring(RingEpoch(7));
        assert!(!states.is_current());
        states.set(RingEpoch(6), &[range(0, 16_383)], &[]);
        assert!(!states.is_current());
        states.set(RingEpoch(7), &[], &[]);
        assert!(states.is_current() && states.of(slot) == SlotState::Elsewhere);
    }
}
