//! Moves individual allocations out of sparsely used memory pages. Each value type calls this for its own allocations.
//!
//! A move changes only an address. Capacities stay the same, so `used_memory` does too.

use std::collections::{BTreeMap, VecDeque};
use std::ptr::from_ref;

use super::sparse_pages::{PageFilter, SparsePages};

/// A longer allocation has pages of its own, and is never moved.
const SHARED_BYTES_MAX: usize = 64 << 10;
/// A move costs `MOVE_WORK` units of work, plus one per `BYTES_PER_WORK` bytes. Checking an allocation costs one.
const MOVE_WORK: usize = 4;
const BYTES_PER_WORK: usize = 256;
/// This many adjacent entries of a B-tree are removed and reinserted together, which frees the nodes that held them.
const RUN_ENTRIES: usize = 64;

/// Where the defragmentation of a large collection continues. What the numbers mean is up to the collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DefragCursor {
    pub(super) part: usize,
    pub(super) at: (u64, u64),
}

impl DefragCursor {
    pub(super) fn start_of(part: usize) -> Self {
        Self { part, at: (0, 0) }
    }

    pub(super) fn at(self, at: u64) -> Self {
        Self { at: (at, 0), ..self }
    }
}

#[derive(Debug)]
pub(super) struct Relocator {
    sparse: PageFilter,
    /// The work done, roughly in allocations checked. It limits the length of a step.
    pub(super) work: usize,
    pub(super) moved: u64,
}

impl Relocator {
    pub(super) fn new(pages: &SparsePages) -> Self {
        Self { sparse: PageFilter::of(pages), work: 0, moved: 0 }
    }

    /// Whether an allocation lies in a sparse page. If so, it is counted as moved. `bytes` is called only then.
    #[inline]
    pub(super) fn must_move<T>(&mut self, at: *const T, bytes: impl FnOnce() -> usize) -> bool {
        self.work += 1;
        let bytes = if self.sparse.has(at.addr()) { bytes() } else { 0 };
        let moves = (1..=SHARED_BYTES_MAX).contains(&bytes);
        if moves {
            self.work += MOVE_WORK + bytes / BYTES_PER_WORK;
            self.moved += 1;
        }
        moves
    }

    pub(super) fn vec<T>(&mut self, items: &mut Vec<T>) {
        if self.must_move(items.as_ptr(), || items.capacity() * size_of::<T>()) {
            let mut moved = Vec::with_capacity(items.capacity());
            moved.append(items);
            *items = moved;
        }
    }

    pub(super) fn deque<T>(&mut self, items: &mut VecDeque<T>) {
        if items.front().is_some_and(|first| self.must_move(first, || items.capacity() * size_of::<T>())) {
            let mut moved = VecDeque::with_capacity(items.capacity());
            moved.append(items);
            *items = moved;
        }
    }

    pub(super) fn boxed<T: Default>(&mut self, stored: &mut Box<T>) {
        if self.must_move(from_ref(&**stored), size_of::<T>) {
            let moved = Box::new(std::mem::take(&mut **stored));
            *stored = moved;
        }
    }

    /// Visits up to `RUN_ENTRIES` values of a map, starting at `from` or at the first key. Reallocates their B-tree
    /// nodes if any is in a sparsely used page. Returns the next key to visit.
    pub(super) fn map<K: Ord + Clone, V>(
        &mut self,
        map: &mut BTreeMap<K, V>,
        from: Option<K>,
        mut visit: impl FnMut(&mut V, &mut Self),
    ) -> Option<K> {
        let from = from.or_else(|| map.keys().next().cloned())?;
        let mut entries = map.range_mut(&from..);
        let mut must_renew = false;
        for (key, value) in entries.by_ref().take(RUN_ENTRIES) {
            must_renew |= self.must_move(key, size_of::<(K, V)>);
            visit(value, self);
        }
        let next = entries.next().map(|(key, _)| key.clone());
        if must_renew {
            let keys: Vec<K> = map.range(&from..).take(RUN_ENTRIES).map(|(key, _)| key.clone()).collect();
            let run: Vec<(K, V)> =
                keys.into_iter().filter_map(|key| map.remove(&key).map(|stored| (key, stored))).collect();
            if map.is_empty() {
                // An emptied map keeps its root.
                *map = BTreeMap::new();
            }
            map.extend(run);
        }
        next
    }
}

/// The same value in a new allocation.
#[allow(clippy::boxed_local, reason = "the old box is to be freed")]
pub(super) fn reboxed<T>(stored: Box<T>) -> Box<T> {
    Box::new(*stored)
}
