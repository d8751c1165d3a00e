//! One segment of a hash table: the items whose hashes share a prefix, in hash order.

use std::cmp::Ordering;

use super::Element;
#[cfg(debug_assertions)]
use crate::invariant::{Checked, require};
use crate::keyspace::hash::Seed;
use crate::keyspace::size_class::shrink;

pub(super) const SEGMENT_ITEMS_MAX: usize = 64;
/// A segment's capacity grows by this many items up to half its maximum, and then jumps to the maximum. More steps
/// would waste more memory than they save: all segments of a large table grow at about the same time, and the allocator
/// keeps pages for every size that they have passed through.
const SEGMENT_ITEMS_STEP: usize = 8;
/// At this depth a segment grows beyond its usual size instead of splitting, which limits the directory to 2^28
/// entries. With a keyed 64-bit hash, this is never reached.
const DEPTH_MAX: u8 = 28;
/// The 16 hash bits stored with an item (its tag) begin at a bit offset that is a multiple of this, so that most
/// segment splits need not recompute them.
const TAG_STEP: u8 = 8;

#[derive(Clone, Debug)]
pub(super) struct Segment<T> {
    /// The top bits that all hashes in this segment share, with their count in the lowest byte, which [`DEPTH_MAX`]
    /// leaves free.
    bounds: u64,
    /// In ascending order of their hashes.
    pub(super) items: Vec<T>,
}

impl<T> Segment<T> {
    /// An empty segment that covers all hashes.
    pub(super) fn whole() -> Self {
        Self { bounds: 0, items: Vec::new() }
    }

    pub(super) fn depth(&self) -> u8 {
        self.bounds as u8
    }

    pub(super) fn prefix(&self) -> u64 {
        self.bounds & !u64::from(u8::MAX)
    }
}

impl<T: Element> Segment<T> {
    fn base(&self) -> u8 {
        self.depth() / TAG_STEP * TAG_STEP
    }

    /// The bits of an item's hash that are known without hashing: the segment's prefix and the item's tag. The others
    /// are 0.
    pub(super) fn known_hash(&self, item: &T) -> u64 {
        self.prefix() | u64::from(item.tag()) << 48 >> self.base()
    }

    /// The index of the first item that is not before `hash`. `is_before` decides for items whose tag equals that of
    /// `hash`.
    pub(super) fn lower_bound(&self, hash: u64, is_before: impl Fn(&T) -> bool) -> usize {
        let items = self.items.as_slice();
        let tag = tag_of(hash, self.base());
        let is_before = |item: &T| match item.tag().cmp(&tag) {
            Ordering::Less => true,
            Ordering::Equal => is_before(item),
            Ordering::Greater => false,
        };
        let mut at = self.guess(hash);
        while let Some(before) = at.checked_sub(1)
            && items.get(before).is_some_and(|item| !is_before(item))
        {
            at = before;
        }
        while items.get(at).is_some_and(&is_before) {
            at += 1;
        }
        at
    }

    /// Predicts a hash's index, assuming evenly spread hashes: its fraction of the segment's range, times the item
    /// count.
    pub(super) fn guess(&self, hash: u64) -> usize {
        let within = hash << self.depth();
        ((u128::from(within) * self.items.len() as u128) >> 64) as usize
    }

    pub(super) fn find(&self, hash: u64, is_match: impl Fn(&T) -> bool) -> Option<usize> {
        let items = self.items.as_slice();
        let tag = tag_of(hash, self.base());
        let mut at = self.guess(hash);
        while let Some(before) = at.checked_sub(1)
            && items.get(before).is_some_and(|item| item.tag() >= tag)
        {
            at = before;
        }
        loop {
            let item = items.get(at)?;
            match item.tag().cmp(&tag) {
                Ordering::Equal if is_match(item) => return Some(at),
                Ordering::Less | Ordering::Equal => at += 1,
                Ordering::Greater => return None,
            }
        }
    }

    /// Whether the tags alone show that `hash` comes after all items. Items that arrive in hash order crowd at the
    /// start of the segment's range, so a search from [`Segment::guess`] would pass most of them.
    pub(super) fn ends_before(&self, hash: u64) -> bool {
        self.items.last().is_none_or(|last| last.tag() < tag_of(hash, self.base()))
    }

    pub(super) fn must_split(&self) -> bool {
        self.items.len() >= SEGMENT_ITEMS_MAX && self.depth() < DEPTH_MAX
    }

    /// `is_last` says that the item is known to come after all others.
    #[inline]
    pub(super) fn insert(&mut self, seed: Seed, hash: u64, mut item: T, is_last: bool) {
        if self.items.len() == self.items.capacity() {
            self.items.reserve_exact(capacity_for(self.items.len()) - self.items.len());
        }
        let at = if is_last { self.items.len() } else { self.lower_bound(hash, |other| other.hash(seed) < hash) };
        item.set_tag(tag_of(hash, self.base()));
        self.items.insert(at, item);
    }

    pub(super) fn remove(&mut self, at: usize) -> T {
        let item = self.items.remove(at);
        if self.items.capacity() > self.capacity_max() {
            let capacity = capacity_for(self.items.len());
            shrink(&mut self.items, capacity);
        }
        item
    }

    /// A segment with more capacity shrinks. The half step keeps it from moving whenever it gains and loses an item.
    fn capacity_max(&self) -> usize {
        capacity_for(self.items.len() + SEGMENT_ITEMS_STEP / 2)
    }

    /// Takes the upper half of the segment's hash range out.
    pub(super) fn split(&mut self, seed: Seed) -> Self {
        let depth = self.depth() + 1;
        let prefix = self.prefix() | 1 << (64 - u32::from(depth));
        let at = self.lower_bound(prefix, |item| item.hash(seed) < prefix);
        let mut items = Vec::with_capacity(capacity_for(self.items.len() - at));
        items.extend(self.items.drain(at..));
        let mut high = Self { bounds: prefix | u64::from(self.depth()), items };
        shrink(&mut self.items, capacity_for(at));
        self.set_depth(seed, depth);
        high.set_depth(seed, depth);
        high
    }

    /// The inverse of [`split`](Self::split).
    pub(super) fn absorb(&mut self, seed: Seed, high: Self) {
        let len = self.items.len() + high.items.len();
        // A size between the usual ones would take a page of the allocator for itself.
        self.items.reserve_exact(len.next_multiple_of(SEGMENT_ITEMS_STEP) - self.items.len());
        self.items.extend(high.items);
        self.set_depth(seed, self.depth() - 1);
    }

    fn set_depth(&mut self, seed: Seed, depth: u8) {
        let base = self.base();
        self.bounds = self.prefix() | u64::from(depth);
        if self.base() != base {
            let base = self.base();
            self.items.iter_mut().for_each(|item| item.set_tag(tag_of(item.hash(seed), base)));
        }
    }

    /// The first hash after this segment, if there is one.
    pub(super) fn end(&self) -> Option<u64> {
        let width = 1u64.checked_shl(64 - u32::from(self.depth()))?;
        self.prefix().checked_add(width)
    }
}

/// The capacity to allocate so that one more item fits.
fn capacity_for(items: usize) -> usize {
    (items + 1).next_multiple_of(if items < SEGMENT_ITEMS_MAX / 2 { SEGMENT_ITEMS_STEP } else { SEGMENT_ITEMS_MAX })
}

fn tag_of(hash: u64, base: u8) -> u16 {
    (hash << base >> 48) as u16
}

#[cfg(debug_assertions)]
impl<T: Element> Segment<T> {
    pub(super) fn check(&self, seed: Seed) -> Checked {
        let mut previous = None;
        for item in &self.items {
            let hash = item.hash(seed);
            require(previous.replace(hash) < Some(hash), "a segment's items are distinct and in hash order")?;
            require(self.prefix() <= hash && self.end().is_none_or(|end| hash < end), "an item is in its segment")?;
            require(item.tag() == tag_of(hash, self.base()), "an item's tag is part of its hash")?;
        }
        require(self.items.capacity() <= self.capacity_max(), "a segment has little spare capacity")
    }
}
