//! A hash table that keeps its items in hash order and grows without long pauses, using extendible hashing.
//!
//! A segment holds up to [`SEGMENT_ITEMS_MAX`] items in hash order. When full, it splits in two, which moves only its
//! own items. Two halves that have become sparse merge again. A directory, indexed by the top bits of the hash, maps
//! hashes to segments, and is as deep as the deepest of them. Doubling it copies four bytes per segment. The order does
//! not depend on the table's size, so a cursor (of SCAN, or of a keyspace scan) stays valid as the table grows and
//! shrinks.
//!
//! Cache misses dominate the cost of a lookup, so the table avoids them. The first segment is stored inline, and each
//! item carries 16 bits of its hash (its tag). Since hashes are evenly spread, an item's index in its segment can be
//! predicted from the hash to within a few positions. The full hash is recomputed from the item when needed, which
//! lookups never require.
//!
//! Source: Fagin et al., "Extendible Hashing", 1979; the ordered segments as in Dash (Lu et al., 2020), without its
//! stash.

mod segment;

use self::segment::{SEGMENT_ITEMS_MAX, Segment};
use super::hash::{Rng, Seed};
use super::prefetch::prefetch;
use super::relocator::{Relocator, reboxed};
use super::size_class::shrink_if_sparse;
use crate::invariant::OrBug;
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount, require};

/// The memory accounted for an item that is a pointer: the pointer, plus a share of the segment's slack. Segments are
/// two thirds full on average.
pub(super) const POINTER_BYTES: usize = 8 + 4;
/// Segments are stored in pages, so that adding one never moves the others.
const PAGE_SEGMENTS: usize = 64;
/// The typical maximum distance between an item's predicted and actual index.
const GUESS_ERROR: usize = 4;
/// How many steps [`HashTable::prefetch`] takes at most.
pub(crate) const PREFETCH_STEPS: u8 = 4;

#[derive(Clone, Debug)]
pub(crate) struct HashTable<T> {
    /// Segment 0, which begins at hash 0 however often it splits.
    first: Segment<T>,
    /// None while there is one segment.
    more: Option<Box<MoreSegments<T>>>,
    /// 32 bits suffice: more items would take tens of gigabytes.
    len: u32,
    /// A counter that the table's owner maintains. It is stored here because it fits in the padding.
    pub(super) tally: u32,
}

/// The additional state of a table with several segments.
#[derive(Clone, Debug)]
struct MoreSegments<T> {
    /// How many top bits of a hash index the directory.
    depth: u8,
    /// How many segments have that depth.
    deepest: u32,
    /// Segment numbers, 2^depth of them.
    directory: Vec<u32>,
    /// Segments from number 1 on.
    pages: Vec<Vec<Segment<T>>>,
}

/// An item of a [`HashTable`].
pub(crate) trait Element {
    /// The item's hash, which determines its order.
    fn hash(&self, seed: Seed) -> u64;
    /// The 16 bits of its hash that the table stored with [`set_tag`](Self::set_tag).
    fn tag(&self) -> u16;
    fn set_tag(&mut self, tag: u16);
    /// Prefetches the memory that [`hash`](Self::hash) reads, if it is behind a pointer.
    fn prefetch_hashed(&self) {}
}

/// How many items ahead an iterator prefetches. Hashing or copying that many takes about as long as a memory access.
const ITEMS_AHEAD: usize = 8;

impl<T> Default for HashTable<T> {
    fn default() -> Self {
        Self { first: Segment::whole(), more: None, len: 0, tally: 0 }
    }
}

impl<T: Element> HashTable<T> {
    pub(crate) fn len(&self) -> usize {
        self.len as usize
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The memory that [`POINTER_BYTES`] per item does not cover. It is 0 unless the items crowd into a small range of
    /// hashes, as when a scan has removed all others. Their segments then keep the directory deep.
    pub(super) fn excess_bytes(&self) -> usize {
        self.more.as_ref().map_or(0, |more| more.directory.len().saturating_sub(self.len()) * size_of::<u32>())
    }

    pub(crate) fn get(&self, hash: u64, is_match: impl Fn(&T) -> bool) -> Option<&T> {
        let segment = self.segment(self.number_of(hash))?;
        segment.items.get(segment.find(hash, is_match)?)
    }

    pub(crate) fn get_mut(&mut self, hash: u64, is_match: impl Fn(&T) -> bool) -> Option<&mut T> {
        let number = self.number_of(hash);
        let segment = self.segment_mut(number)?;
        let at = segment.find(hash, is_match)?;
        segment.items.get_mut(at)
    }

    /// Prefetches the next piece of memory that a lookup of this hash needs. Steps count from 0, and each reads only
    /// memory that earlier steps have prefetched. Returns whether another step follows.
    #[inline]
    pub(crate) fn prefetch(&self, hash: u64, step: u8) -> bool {
        match (self.more.as_deref(), step) {
            (Some(more), 0) => prefetch(more),
            (Some(more), 1) => {
                prefetch(more.directory.as_ptr().wrapping_add(more.index_of(hash)));
                prefetch(more.pages.as_ptr());
            }
            (Some(_), 2) => self.segment(self.number_of(hash)).into_iter().for_each(|segment| prefetch(segment)),
            _ => {
                if let Some(segment) = self.segment(self.number_of(hash)) {
                    let guessed = segment.items.as_ptr().wrapping_add(segment.guess(hash));
                    prefetch(guessed.wrapping_sub(GUESS_ERROR));
                    prefetch(guessed.wrapping_add(GUESS_ERROR));
                }
                return false;
            }
        }
        true
    }

    /// Adds an item. No equal item may be present.
    pub(crate) fn insert(&mut self, seed: Seed, hash: u64, item: T) {
        let mut number = self.number_of(hash);
        while self.segment(number).is_some_and(Segment::must_split) {
            self.split(seed, number);
            number = self.number_of(hash);
        }
        if let Some(segment) = self.segment_mut(number) {
            segment.insert(seed, hash, item, false);
            self.len += 1;
        }
    }

    /// Adds the item that `create` returns, unless one matches. Returns whether it did. This is fast for items that
    /// arrive in hash order, as those of another table do.
    pub(crate) fn insert_if_absent(
        &mut self,
        seed: Seed,
        hash: u64,
        is_match: impl Fn(&T) -> bool,
        create: impl FnOnce() -> T,
    ) -> bool {
        let Some(segment) = self.segment_mut(self.number_of(hash)) else { return false };
        let is_last = segment.ends_before(hash);
        if !is_last && segment.find(hash, is_match).is_some() {
            return false;
        }
        if segment.must_split() {
            self.insert(seed, hash, create());
        } else {
            segment.insert(seed, hash, create(), is_last);
            self.len += 1;
        }
        true
    }

    pub(crate) fn remove(&mut self, seed: Seed, hash: u64, is_match: impl Fn(&T) -> bool) -> Option<T> {
        let mut number = self.number_of(hash);
        let segment = self.segment_mut(number)?;
        let at = segment.find(hash, is_match)?;
        let item = segment.remove(at);
        self.len -= 1;
        if self.len == 0 {
            *self = Self { tally: self.tally, ..Self::default() };
        }
        while let Some(merged) = self.merge(seed, number) {
            number = merged;
        }
        Some(item)
    }

    /// Removes up to a few dozen arbitrary items, or returns `None` if none are left. Only for a table that is being
    /// dropped: lookups of the remaining items no longer work.
    pub(crate) fn take_some(&mut self) -> Option<Vec<T>> {
        let items = loop {
            let Some(more) = &mut self.more else { break std::mem::take(&mut self.first.items) };
            match more.pages.last_mut().map(Vec::pop) {
                Some(Some(segment)) if segment.items.is_empty() => {}
                Some(Some(segment)) => break segment.items,
                Some(None) => drop(more.pages.pop()),
                None => self.more = None,
            }
        };
        self.len = self.len.saturating_sub(items.len() as u32);
        (!items.is_empty()).then_some(items)
    }

    /// Moves the segment that contains the hash `from` out of sparsely used memory pages, and calls `visit` to do the
    /// same for each item. Items keep their stored hash bits. Returns the first hash of the next segment, if there is
    /// one.
    pub(super) fn defragment(
        &mut self,
        from: u64,
        relocator: &mut Relocator,
        mut visit: impl FnMut(&mut T, &mut Relocator),
    ) -> Option<u64> {
        let number = self.number_of(from);
        if self.more.as_deref().is_some_and(|more| relocator.must_move(more, size_of::<MoreSegments<T>>)) {
            self.more = self.more.take().map(reboxed);
        }
        if let Some(more) = &mut self.more {
            relocator.vec(&mut more.directory);
            relocator.vec(&mut more.pages);
            if let Some(page) = more.pages.get_mut(number.saturating_sub(1) / PAGE_SEGMENTS) {
                relocator.vec(page);
            }
        }
        let segment = self.segment_mut(number)?;
        relocator.vec(&mut segment.items);
        segment.items.iter().for_each(T::prefetch_hashed);
        segment.items.iter_mut().for_each(|item| visit(item, relocator));
        segment.end()
    }

    /// Calls `update` with each item. It may change the bits of the item's hash that follow its tag.
    pub(super) fn update_all(&mut self, seed: Seed, mut update: impl FnMut(&mut T)) {
        let others = self.more.iter_mut().flat_map(|more| more.pages.iter_mut().flatten());
        for Segment { items, .. } in std::iter::once(&mut self.first).chain(others) {
            items.iter().for_each(T::prefetch_hashed);
            items.iter_mut().for_each(&mut update);
            for same_tag in items.chunk_by_mut(|one, next| one.tag() == next.tag()) {
                same_tag.sort_unstable_by_key(|item| item.hash(seed));
            }
        }
    }

    /// Items in hash order, starting at `hash`.
    pub(crate) fn iter_from(&self, seed: Seed, hash: u64) -> impl Iterator<Item = (u64, &T)> {
        self.items_from(hash).map(move |item| (item.hash(seed), item)).skip_while(move |(at, _)| *at < hash)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.items_from(0)
    }

    /// The items of the segments from the one that contains `hash` on. They lie scattered in memory, so each is
    /// prefetched.
    fn items_from(&self, hash: u64) -> impl Iterator<Item = &T> {
        self.segments_from(hash).flat_map(|Segment { items, .. }| {
            items.iter().take(ITEMS_AHEAD).for_each(T::prefetch_hashed);
            items.iter().enumerate().map(|(index, item)| {
                items.get(index + ITEMS_AHEAD).into_iter().for_each(T::prefetch_hashed);
                item
            })
        })
    }

    /// Segments in hash order, starting with the one that contains `hash`.
    fn segments_from(&self, hash: u64) -> impl Iterator<Item = &Segment<T>> {
        let mut next = Some(hash);
        std::iter::from_fn(move || {
            let segment = self.segment(self.number_of(next?))?;
            next = segment.end();
            Some(segment)
        })
    }

    /// Visits at least `count` items from the hash `from`, if there are that many. Items whose hashes share the top 39
    /// bits are always visited in the same call. Returns the hash at which to resume.
    ///
    /// With 39 hash bits and 14 slot bits, a cursor fits the 53 bits of a JavaScript number.
    pub(crate) fn scan<'a>(&'a self, seed: Seed, from: u64, count: usize, mut visit: impl FnMut(&'a T)) -> Option<u64> {
        let mut run_end = None;
        for (visited, (hash, item)) in self.iter_from(seed, from).enumerate() {
            let run = hash >> SCAN_SHIFT;
            if visited >= count && run_end != Some(run) {
                return Some(run << SCAN_SHIFT);
            }
            run_end = Some(run);
            visit(item);
        }
        None
    }

    /// Starting at the hash `from`, visits the items that `is_wanted` accepts until `count` reaches 0. It hashes
    /// nothing: each item comes with the first bits of its hash, which are enough for [`get`](Self::get). Items with
    /// equal bits are visited together. Returns the hash at which to resume, or `None` at the end of the table.
    pub(crate) fn visit_from(
        &self,
        from: u64,
        count: &mut usize,
        is_wanted: impl Fn(&T) -> bool,
        mut visit: impl FnMut(u64, &T),
    ) -> Option<u64> {
        let mut last = None;
        for segment in self.segments_from(from) {
            let first = if from > segment.prefix() { segment.lower_bound(from, |_| false) } else { 0 };
            let items = segment.items.get(first..).or_bug();
            items.iter().filter(|item| is_wanted(item)).take(*count).for_each(T::prefetch_hashed);
            for item in items {
                let hash = segment.known_hash(item);
                if *count == 0 && last != Some(hash) {
                    return Some(hash);
                }
                if is_wanted(item) {
                    visit(hash, item);
                    (*count, last) = (count.saturating_sub(1), Some(hash));
                }
            }
        }
        None
    }

    /// A uniformly random item.
    pub(crate) fn sample(&self, rng: &mut Rng) -> Option<&T> {
        if self.len == 0 {
            return None;
        }
        let Some(more) = &self.more else { return self.first.items.get(rng.below(self.len())) };
        loop {
            // Retry if the drawn index is unoccupied. Otherwise items of sparse segments would be picked more often.
            let items = &self.segment(rng.below(1 + more.segments()))?.items;
            if let item @ Some(_) = items.get(rng.below(SEGMENT_ITEMS_MAX.max(items.len()))) {
                return item;
            }
        }
    }

    fn number_of(&self, hash: u64) -> usize {
        let Some(more) = &self.more else { return 0 };
        more.directory.get(more.index_of(hash)).copied().or_bug() as usize
    }

    fn segment(&self, number: usize) -> Option<&Segment<T>> {
        let Some(number) = number.checked_sub(1) else { return Some(&self.first) };
        self.more.as_ref()?.pages.get(number / PAGE_SEGMENTS)?.get(number % PAGE_SEGMENTS)
    }

    fn segment_mut(&mut self, number: usize) -> Option<&mut Segment<T>> {
        let Some(number) = number.checked_sub(1) else { return Some(&mut self.first) };
        self.more.as_mut()?.pages.get_mut(number / PAGE_SEGMENTS)?.get_mut(number % PAGE_SEGMENTS)
    }

    /// Divides a segment by one more bit of the hash, doubling the directory first if that bit is not in it.
    fn split(&mut self, seed: Seed, number: usize) {
        let Some(low) = self.segment_mut(number) else { return };
        let high = low.split(seed);
        let prefix = high.prefix();
        let depth = high.depth();
        let more = self.more.get_or_insert_with(|| {
            Box::new(MoreSegments { depth: 0, deepest: 1, directory: vec![0], pages: Vec::with_capacity(1) })
        });
        if depth > more.depth {
            more.directory = more.directory.iter().flat_map(|&number| [number, number]).collect();
            (more.depth, more.deepest) = (depth, 0);
        }
        more.deepest += 2 * u32::from(depth == more.depth);
        let high_number = more.push_segment(high);
        more.assign(prefix, depth, high_number);
    }

    /// Joins a sparse segment with its other half if both fit easily into one. Returns the number of the result.
    fn merge(&mut self, seed: Seed, number: usize) -> Option<usize> {
        let segment = self.segment(number)?;
        let depth = segment.depth();
        let prefix = segment.prefix();
        if depth == 0 || segment.items.len() > SEGMENT_ITEMS_MAX / 4 {
            return None;
        }
        let half = 1u64 << (64 - u32::from(depth));
        let low = self.number_of(prefix & !half);
        let high = self.number_of(prefix | half);
        let a = self.segment(low)?;
        let b = self.segment(high)?;
        if a.depth() != b.depth() || a.items.len() + b.items.len() > SEGMENT_ITEMS_MAX / 2 {
            return None;
        }
        let removed = self.more.as_mut()?.take_segment(high)?;
        // Removing `high` may have given the low segment another number.
        let low = self.number_of(prefix & !half);
        self.segment_mut(low)?.absorb(seed, removed);
        let more = self.more.as_mut()?;
        more.assign(prefix & !half, depth - 1, low);
        more.deepest -= 2 * u32::from(depth == more.depth);
        if more.deepest == 0 {
            self.halve_directory();
        }
        Some(low)
    }

    /// Drops the directory's last bit, which no segment needs any more.
    fn halve_directory(&mut self) {
        self.more.take_if(|more| more.depth == 1);
        let Some(more) = &mut self.more else { return };
        more.depth -= 1;
        more.directory = more.directory.iter().copied().step_by(2).collect();
        let segments = more.pages.iter().flatten().chain([&self.first]);
        more.deepest = segments.filter(|segment| segment.depth() == more.depth).count() as u32;
    }
}

impl<T> MoreSegments<T> {
    /// The directory index of a hash.
    fn index_of(&self, hash: u64) -> usize {
        hash.checked_shr(64 - u32::from(self.depth)).unwrap_or(0) as usize
    }

    fn push_segment(&mut self, segment: Segment<T>) -> usize {
        match self.pages.last_mut() {
            Some(page) if page.len() < PAGE_SEGMENTS => page.push(segment),
            _ => self.pages.push(vec![segment]),
        }
        self.segments()
    }

    /// How many segments are in pages, which is also the last one's number.
    fn segments(&self) -> usize {
        let full = self.pages.len().saturating_sub(1) * PAGE_SEGMENTS;
        full + self.pages.last().map_or(0, Vec::len)
    }

    /// Points all directory entries for a prefix at segment `number`.
    fn assign(&mut self, prefix: u64, depth: u8, number: usize) {
        let first = self.index_of(prefix);
        let count = 1usize << (self.depth - depth);
        let Ok(number) = u32::try_from(number) else { return };
        for entry in self.directory.iter_mut().skip(first).take(count) {
            *entry = number;
        }
    }

    /// Removes a segment other than the first; the last one takes its number.
    fn take_segment(&mut self, number: usize) -> Option<Segment<T>> {
        let last_number = self.segments();
        let page = self.pages.last_mut()?;
        let last = page.pop()?;
        shrink_if_sparse(page);
        if page.is_empty() {
            self.pages.pop();
            shrink_if_sparse(&mut self.pages);
        }
        if number == last_number {
            return Some(last);
        }
        self.assign(last.prefix(), last.depth(), number);
        let at = number.checked_sub(1)?;
        let target = self.pages.get_mut(at / PAGE_SEGMENTS)?.get_mut(at % PAGE_SEGMENTS)?;
        Some(std::mem::replace(target, last))
    }
}

/// How many low bits of a hash a SCAN cursor leaves out.
pub(crate) const SCAN_SHIFT: u32 = 25;

/// Iterates over the elements of a packed collection in the same order as a table would, starting at the hash `from`.
pub(crate) fn in_hash_order<T>(from: u64, elements: impl Iterator<Item = (u64, T)>) -> impl Iterator<Item = (u64, T)> {
    let mut elements: Vec<(u64, T)> = elements.filter(|(hash, _)| *hash >= from).collect();
    elements.sort_by_key(|(hash, _)| *hash);
    elements.into_iter()
}

#[cfg(debug_assertions)]
impl<T: Element> HashTable<T> {
    pub(super) fn check(&self, seed: Seed) -> Checked {
        let others = self.more.iter().flat_map(|more| more.pages.iter().flatten());
        let segments: Vec<&Segment<T>> = std::iter::once(&self.first).chain(others).collect();
        segments.iter().try_for_each(|segment| segment.check(seed))?;
        recount("a table's items", self.len(), segments.iter().map(|segment| segment.items.len()).sum())?;
        let Some(more) = &self.more else { return require(self.first.depth() == 0, "a sole segment has all hashes") };
        let depth = segments.iter().map(|segment| segment.depth()).max();
        recount("a directory's depth and length", (Some(more.depth), more.directory.len()), (depth, 1 << more.depth))?;
        let deepest = segments.iter().filter(|segment| segment.depth() == more.depth).count();
        recount("a table's deepest segments", more.deepest as usize, deepest)?;
        let mut entries = 0;
        for (number, segment) in segments.iter().enumerate() {
            let first = more.index_of(segment.prefix());
            let count = 1 << (more.depth - segment.depth());
            let own = more.directory.iter().skip(first).take(count).filter(|entry| **entry as usize == number);
            recount("a segment's directory entries", count, own.count())?;
            entries += count;
            let half = 1u64.rotate_right(segment.depth().into());
            let other = self.segment(self.number_of(segment.prefix() ^ half));
            let is_sparse = |other: &Segment<T>| {
                other.depth() == segment.depth() && other.items.len() + segment.items.len() <= SEGMENT_ITEMS_MAX / 4
            };
            require(!other.is_some_and(is_sparse), "sparse halves of a segment are merged")?;
        }
        recount("a directory's entries", more.directory.len(), entries)
    }
}

#[cfg(test)]
mod tests;
