//! Which slots this member serves. There is one answer a slot, and it is asked for while the slot's lane is held.
//!
//! In: what the member's core decided ([`SlotStates::set`]), which takes no lane. Out: the state of one slot for a request
//! ([`SlotStates::of`]), and those slots of a lane in which keys are seen, expire and are evicted.
//!
//! To stop a slot, the core sets it as parked and then takes and releases every lane once ([`Engine::barrier`](crate::Engine::barrier)). After
//! that nothing runs there that was permitted before.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use ringmaster_ring::{RingEpoch, SLOT_COUNT, Slot, SlotRange};

use crate::keyspace::{SLOTS_PER_LANE, lane_of};

/// Whether this member executes commands on a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotState {
    /// Another shard serves the slot. What this member holds of it is an import, or is left over.
    Elsewhere,
    Served,
    /// The slot is about to change its shard: requests wait until it is known who serves it.
    Parked,
}

/// The states of all slots. At first all are served, so that an engine without a ring executes everything.
pub struct SlotStates {
    /// Two bits a slot: see `bits`.
    words: [AtomicU64; WORDS],
    has_parked: AtomicBool,
    /// The ring by which the states were set.
    known_ring: AtomicU64,
    /// The newest ring that a record names by which slots were emptied or imported.
    named_ring: AtomicU64,
    /// Held while states are set, so that those of one call are not mixed with those of another.
    setting: Mutex<()>,
    /// Served slots into which clients do not write for a moment.
    write_paused: Mutex<Vec<SlotRange>>,
    has_write_paused: AtomicBool,
}

/// A parked slot keeps the bit that says whose it is: the shard that gives it away still owns it, and the one that takes it does not yet.
mod bits {
    pub(super) const SERVED: u64 = 0;
    pub(super) const PARKED: u64 = 1;
    pub(super) const NOT_OWN: u64 = 2;
    pub(super) const MASK: u64 = 3;
}

const SLOTS_PER_WORD: usize = 32;
const WORDS: usize = SLOT_COUNT as usize / SLOTS_PER_WORD;
const WORDS_PER_LANE: usize = SLOTS_PER_LANE / SLOTS_PER_WORD;

impl Default for SlotStates {
    fn default() -> Self {
        Self {
            words: [const { AtomicU64::new(0) }; WORDS],
            has_parked: AtomicBool::new(false),
            known_ring: AtomicU64::new(0),
            named_ring: AtomicU64::new(0),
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
            .field("named_ring", &self.named_ring)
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

    /// Whether any slot is parked. Commands that concern all keys wait meanwhile.
    #[must_use]
    pub fn has_parked(&self) -> bool {
        self.has_parked.load(Ordering::Relaxed)
    }

    /// Whether the states come from a ring that is at least as new as the one that emptied or imported any data here. If not, a replica does
    /// not know yet whose slots it holds, and must not answer reads. Ask this before [`of`](Self::of).
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.known_ring.load(Ordering::Acquire) >= self.named_ring.load(Ordering::Acquire)
    }

    /// Sets the state of every slot: those in neither list are served elsewhere. Returns whether any state changed.
    pub fn set(&self, ring: RingEpoch, served: &[SlotRange], parked: &[SlotRange]) -> bool {
        let _setting = self.setting.lock().unwrap_or_else(PoisonError::into_inner);
        let mut states = [u64::MAX / bits::MASK * bits::NOT_OWN; WORDS];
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
        for (word, state) in self.words.iter().zip(states) {
            changed |= word.swap(state, Ordering::Relaxed) != state;
        }
        if parked.is_empty() {
            self.has_parked.store(false, Ordering::Relaxed);
        }
        self.known_ring.store(ring.0, Ordering::Release);
        changed
    }

    /// Pauses clients' writes into a range, or ends the pause: nothing else that happens there waits. Whoever pauses them ends that within
    /// milliseconds.
    pub fn pause_writes(&self, slots: SlotRange, is_paused: bool) {
        let mut paused = self.write_paused.lock().unwrap_or_else(PoisonError::into_inner);
        paused.retain(|other| *other != slots);
        paused.extend(is_paused.then_some(slots));
        self.has_write_paused.store(!paused.is_empty(), Ordering::Relaxed);
    }

    /// Whether clients' writes into a slot are paused. Costs a load where none are.
    #[must_use]
    pub fn pauses_writes(&self, slot: Slot) -> bool {
        self.has_write_paused.load(Ordering::Relaxed)
            && self.write_paused.lock().unwrap_or_else(PoisonError::into_inner).iter().any(|range| range.contains(slot))
    }

    /// The ring by which the states were set.
    #[must_use]
    pub fn ring(&self) -> RingEpoch {
        RingEpoch(self.known_ring.load(Ordering::Acquire))
    }

    /// Notes which ring the writer of a record knew. The caller holds the lanes of the slots that the record empties or fills.
    pub(crate) fn note_ring(&self, ring: RingEpoch) {
        self.named_ring.fetch_max(ring.0, Ordering::Release);
    }

    /// The newest ring that a record named.
    #[must_use]
    pub fn named_ring(&self) -> RingEpoch {
        RingEpoch(self.named_ring.load(Ordering::Acquire))
    }

    /// Forgets which ring records named, since the data is discarded.
    pub(crate) fn forget_named_ring(&self) {
        self.named_ring.store(0, Ordering::Release);
    }

    /// Whether the shard owns any slot.
    pub(crate) fn owns_any(&self) -> bool {
        Slot::all().any(|slot| self.is_own(slot))
    }

    /// Whether the shard owns a slot, parked or not.
    pub(crate) fn is_own(&self, slot: Slot) -> bool {
        self.bits(slot) & bits::NOT_OWN == 0
    }

    /// Those slots of a lane whose keys clients see: what the shard owns, parked or not.
    pub(crate) fn own_in(&self, lane: usize) -> LaneSlots {
        self.select(lane, |state| state & bits::NOT_OWN == 0)
    }

    /// Those slots of a lane in which keys may be changed.
    pub(crate) fn served_in(&self, lane: usize) -> LaneSlots {
        self.select(lane, |state| state == bits::SERVED)
    }

    fn select(&self, lane: usize, is_wanted: impl Fn(u64) -> bool) -> LaneSlots {
        let words = self.words.iter().skip(lane * WORDS_PER_LANE).take(WORDS_PER_LANE);
        let words = words.map(|word| word.load(Ordering::Relaxed));
        let mut selected = 0;
        for (place, word) in words.enumerate() {
            // Nearly every lane has one state.
            let part = match word {
                0 if is_wanted(bits::SERVED) => u64::from(u32::MAX),
                word => (0..SLOTS_PER_WORD)
                    .fold(0, |part, slot| part | u64::from(is_wanted(word >> (2 * slot) & bits::MASK)) << slot),
            };
            selected |= part << (place * SLOTS_PER_WORD);
        }
        LaneSlots(selected)
    }

    #[inline]
    fn bits(&self, slot: Slot) -> u64 {
        let (word, shift) = place_of(slot);
        self.words.get(word).map_or(bits::SERVED, |word| word.load(Ordering::Relaxed) >> shift & bits::MASK)
    }
}

/// The slots that were seen served, and have not been seen elsewhere since. At first there are none.
#[derive(Debug)]
pub struct ServedSlots(Box<[u64; WORDS]>);

impl Default for ServedSlots {
    fn default() -> Self {
        Self(Box::new([0; WORDS]))
    }
}

impl ServedSlots {
    /// Looks at the states, a word at a time: every member does so with each new ring. Returns whether any of these slots has left.
    pub fn follow(&mut self, states: &SlotStates) -> bool {
        // The lower of each slot's two bits stands for the slot.
        const SLOTS: u64 = u64::MAX / bits::MASK;
        let mut left = 0;
        for (served, word) in self.0.iter_mut().zip(&states.words) {
            let word = word.load(Ordering::Relaxed);
            let (parked, not_own) = ((word / bits::PARKED) & SLOTS, (word / bits::NOT_OWN) & SLOTS);
            left |= *served & not_own & !parked;
            *served = (*served & parked) | (SLOTS & !parked & !not_own);
        }
        left != 0
    }
}

#[inline]
fn place_of(slot: Slot) -> (usize, usize) {
    let number = usize::from(slot.number());
    (number / SLOTS_PER_WORD, 2 * (number % SLOTS_PER_WORD))
}

fn put(words: &mut [u64; WORDS], slot: Slot, state: u64) {
    let (word, shift) = place_of(slot);
    if let Some(word) = words.get_mut(word) {
        *word = *word & !(bits::MASK << shift) | state << shift;
    }
}

/// Marks a range as served, a word at a time: each new ring sets all slots.
fn serve(words: &mut [u64; WORDS], range: &SlotRange) {
    let ((first, from), (last, to)) = (place_of(range.first), place_of(range.last));
    for (place, word) in words.iter_mut().enumerate().take(last + 1).skip(first) {
        let begun = if place == first { u64::MAX << from } else { u64::MAX };
        let unended = if place == last { u64::MAX >> (u64::BITS as usize - 2 - to) } else { u64::MAX };
        // The bits of a served slot are zeros.
        *word &= !(begun & unended);
    }
}

/// Some slots of one lane, as a bit each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LaneSlots(u64);

const _: () = assert!(SLOTS_PER_LANE == u64::BITS as usize);

impl LaneSlots {
    pub(crate) const ALL: Self = Self(u64::MAX);
    pub(crate) const NONE: Self = Self(0);

    /// The slots of these ranges that are in a lane.
    pub(crate) fn of_ranges(lane: usize, ranges: &[SlotRange]) -> Self {
        let first = lane * SLOTS_PER_LANE;
        let is_in = |number: usize| {
            let slot = u16::try_from(number).ok().and_then(Slot::new);
            slot.is_some_and(|slot| ranges.iter().any(|range| range.contains(slot)))
        };
        Self((0..SLOTS_PER_LANE).fold(0, |slots, place| slots | u64::from(is_in(first + place)) << place))
    }

    pub(crate) fn is_all(self) -> bool {
        self == Self::ALL
    }

    /// Whether the slot at a place of the lane, from 0, is one of them.
    pub(crate) fn has(self, place: usize) -> bool {
        self.0 >> (place % SLOTS_PER_LANE) & 1 == 1
    }

    pub(crate) fn with(self, place: usize) -> Self {
        Self(self.0 | 1 << (place % SLOTS_PER_LANE))
    }

    pub(crate) fn without(self, place: usize) -> Self {
        Self(self.0 & !(1 << (place % SLOTS_PER_LANE)))
    }

    pub(crate) fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// How many of them have a lower place.
    pub(crate) fn count_before(self, place: usize) -> usize {
        (self.0 & ((1 << (place % SLOTS_PER_LANE)) - 1)).count_ones() as usize
    }

    /// Their places, in order.
    pub(crate) fn places(self) -> impl DoubleEndedIterator<Item = usize> {
        let (first, end) = (self.0.trailing_zeros(), u64::BITS - self.0.leading_zeros());
        (first as usize..end as usize).filter(move |place| self.has(*place))
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(crate) fn contains(self, slot: Slot) -> bool {
        self.has(usize::from(slot.number()))
    }

    /// The same as ranges, in order.
    pub(crate) fn ranges(self, lane: usize) -> Vec<SlotRange> {
        let mut ranges: Vec<SlotRange> = Vec::new();
        for place in (0..SLOTS_PER_LANE).filter(|place| self.has(*place)) {
            let Some(slot) = u16::try_from(lane * SLOTS_PER_LANE + place).ok().and_then(Slot::new) else { break };
            extend(&mut ranges, SlotRange { first: slot, last: slot });
        }
        ranges
    }
}

/// Adds a range behind others, as a part of the last one if it follows on that.
pub(crate) fn extend(ranges: &mut Vec<SlotRange>, range: SlotRange) {
    match ranges.last_mut() {
        Some(last) if last.last.number() + 1 == range.first.number() => last.last = range.last,
        _ => ranges.push(range),
    }
}

pub(crate) fn slots_of(range: &SlotRange) -> impl Iterator<Item = Slot> + use<> {
    (range.first.number()..=range.last.number()).filter_map(Slot::new)
}

/// The numbers of the lanes that a range reaches into.
pub(crate) fn lanes_of(range: &SlotRange) -> std::ops::RangeInclusive<usize> {
    lane_of(range.first)..=lane_of(range.last)
}

/// What two ranges have in common.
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
            let (states, mut followed) = (SlotStates::default(), ServedSlots::default());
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
        fn slots_of_a_lane_are_the_same_as_ranges(ranges in ranges(), lane in 0usize..256) {
            let slots = LaneSlots::of_ranges(lane, &ranges);
            prop_assert_eq!(LaneSlots::of_ranges(lane, &slots.ranges(lane)), slots);
        }
    }

    #[test]
    fn a_replica_does_not_answer_by_a_ring_that_is_older_than_its_data() {
        let (states, slot) = (SlotStates::default(), Slot::of_key(b"a"));
        assert!(states.is_current() && states.of(slot) == SlotState::Served);
        states.note_ring(RingEpoch(7));
        assert!(!states.is_current());
        states.set(RingEpoch(6), &[range(0, 16_383)], &[]);
        assert!(!states.is_current());
        states.set(RingEpoch(7), &[], &[]);
        assert!(states.is_current() && states.of(slot) == SlotState::Elsewhere);
    }
}
