//! Rounds sizes up to the allocator's size classes, so that memory accounting matches what the process really uses.

use super::slabs::cell_bytes;

/// Both mimalloc and jemalloc have four size classes per doubling, at least this many bytes apart.
const STEP_BYTES_MIN: usize = 16;

pub(super) fn allocated(bytes: usize) -> usize {
    cell_bytes(bytes).unwrap_or_else(|| bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(STEP_BYTES_MIN)))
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
