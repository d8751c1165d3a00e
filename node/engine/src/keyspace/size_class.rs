//! Rounds sizes up to the allocator's size classes, so that memory accounting matches what the process really uses.

use std::collections::VecDeque;
use std::ops::Range;

use super::slabs::cell_bytes;
use crate::invariant::OrBug;

/// Both mimalloc and jemalloc have four size classes per doubling, at least this many bytes apart.
const STEP_BYTES_MIN: usize = 16;

/// The memory that an entry or an element of this size takes.
pub(super) fn allocated(bytes: usize) -> usize {
    cell_bytes(bytes).unwrap_or_else(|| heap_allocated(bytes))
}

/// The memory that a vector or a box of this size takes. Those never use a slab.
pub(super) fn heap_allocated(bytes: usize) -> usize {
    let step = (bytes.next_power_of_two() / 8).max(STEP_BYTES_MIN);
    (bytes + step - 1) & !(step - 1)
}

/// Resizes a range of `bytes` to `len`, and returns it for writing. The vector grows one size class at a time, because
/// doubling would waste much of what packing saves.
#[inline]
pub(super) fn resize_range(bytes: &mut Vec<u8>, range: Range<usize>, len: usize) -> &mut [u8] {
    let before = bytes.len();
    let after = bytes.len() + len - range.len();
    if after > bytes.capacity() {
        bytes.reserve_exact(heap_allocated(after) - before);
    }
    if after != before {
        bytes.resize(before.max(after), 0);
        bytes.copy_within(range.end..before, range.start + len);
        bytes.truncate(after);
    }
    if after < before && bytes.capacity() > heap_allocated(after + after / 4 + STEP_BYTES_MIN) {
        shrink(bytes, heap_allocated(after));
    }
    bytes.get_mut(range.start..range.start + len).or_bug()
}

/// Shrinks a vector to `capacity` by moving it to a new allocation. `shrink_to` would free nothing: mimalloc
/// reallocates in place as long as half of the allocation is still needed.
pub(super) fn shrink<T>(items: &mut Vec<T>, capacity: usize) {
    if capacity < items.capacity() {
        let mut smaller = Vec::with_capacity(capacity);
        smaller.append(items);
        *items = smaller;
    }
}

/// Frees most spare capacity of a vector that grows by doubling, once it is less than a quarter full.
pub(super) fn shrink_if_sparse<T>(items: &mut Vec<T>) {
    if items.len() < items.capacity() / 4 {
        shrink(items, 2 * items.len());
    }
}

/// Like [`shrink_if_sparse`], for a deque.
pub(super) fn shrink_deque_if_sparse<T>(items: &mut VecDeque<T>) {
    if items.len() < items.capacity() / 4 {
        let mut smaller = VecDeque::with_capacity(2 * items.len());
        smaller.append(items);
        *items = smaller;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_rounded_up_to_their_class() {
        for (bytes, class) in
            [(1, 16), (17, 24), (25, 32), (88, 88), (89, 96), (129, 160), (255, 256), (257, 320), (1_025, 1_280)]
        {
            assert_eq!(allocated(bytes), class);
        }
    }
}
