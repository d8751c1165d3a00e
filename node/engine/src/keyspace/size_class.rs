//! What an entry or an element takes, so that accounts are true of the process: allocators deal in size classes.

use super::slabs::cell_bytes;

/// The classes of mimalloc and of jemalloc alike: four to each doubling, and at least so many bytes apart.
const STEP_BYTES_MIN: usize = 16;

pub(super) fn allocated(bytes: usize) -> usize {
    cell_bytes(bytes).unwrap_or_else(|| bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(STEP_BYTES_MIN)))
}

/// Gives a vector so much capacity, in a new allocation. `shrink_to` would free nothing: mimalloc leaves an allocation as it is while half of it is
/// still asked for.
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
