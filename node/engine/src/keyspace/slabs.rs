//! Memory for entries and elements. Short ones whose size lies between two classes of the allocator get a cell of a slab; all others come from
//! the allocator.
//!
//! The allocator's classes are 16 bytes apart, which would waste 8 bytes on every other short entry. A slab is one allocation of cells of one
//! size. It goes back to the allocator with its last cell, unless no other slab of that size has room.
//!
//! This is one of the modules with `unsafe` code. Its invariants:
//! 1. A slab is an allocation of [`SLAB`]: it begins with its `Head`, at the address of any of its cells rounded down to its size.
//! 2. Heads and free cells are read and written only under the lock of their size's `Shelf`.
//! 3. A cell before `fresh` is either given out, and counted in `used`, or in the list `free`. No other cell was ever given out.
//! 4. A slab is in its shelf's list exactly while it has a cell to give.

#![allow(
    unsafe_code,
    reason = "cells are parts of one allocation that have owners of their own; the invariants stand above"
)]

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::ptr::{NonNull, null_mut};
use std::sync::{Mutex, PoisonError};

/// Cells are aligned to this many bytes, and their sizes are odd multiples of it, from the least to the greatest.
const WORD_BYTES: usize = 8;
const CELL_BYTES_MIN: usize = 24;
const CELL_BYTES_MAX: usize = 120;
/// The most that mimalloc aligns to its own size without waste.
const SLAB_BYTES: usize = 64 << 10;
// SAFETY: it is a power of two, and small.
const SLAB: Layout = unsafe { Layout::from_size_align_unchecked(SLAB_BYTES, SLAB_BYTES) };

const SHELF_COUNT: usize = (CELL_BYTES_MAX - CELL_BYTES_MIN) / (2 * WORD_BYTES) + 1;
static SHELVES: [Apart; SHELF_COUNT] = [const { Apart(Mutex::new(Shelf::EMPTY)) }; SHELF_COUNT];

/// Checkers of memory see no border between two cells, so `ci/asan`, `ci/valgrind` and Miri do without slabs.
const HAS_SLABS: bool = !cfg!(miri) && option_env!("RINGMASTER_NO_SLABS").is_none();

/// A lock in a line of the cache of its own, so that threads which take different sizes do not slow each other.
#[repr(align(64))]
struct Apart(Mutex<Shelf>);

/// The slabs of one size that have a cell to give.
struct Shelf {
    first: *mut Head,
}

// SAFETY: a shelf alone uses what it points to (2).
unsafe impl Send for Shelf {}

struct Head {
    previous: *mut Head,
    next: *mut Head,
    /// The cell that was given back last. Each begins with the address of the one before.
    free: *mut u8,
    /// The offset of the first cell that was never given out. The system gives no memory for what was never written.
    fresh: u32,
    used: u32,
}

/// The size of the cell for so many bytes, if they get one.
#[inline]
pub(super) fn cell_bytes(bytes: usize) -> Option<usize> {
    let cell = bytes.next_multiple_of(WORD_BYTES);
    ((CELL_BYTES_MIN..=CELL_BYTES_MAX).contains(&cell) && !cell.is_multiple_of(2 * WORD_BYTES)).then_some(cell)
}

/// Memory of this layout, which is not written yet.
///
/// # Safety
/// The layout is not empty.
#[inline]
pub(super) unsafe fn take(layout: Layout) -> NonNull<u8> {
    let at = match shelf_of(layout) {
        Some((shelf, cell)) => shelf.lock().unwrap_or_else(PoisonError::into_inner).take(cell),
        // SAFETY: the caller says so.
        None => unsafe { alloc(layout) },
    };
    NonNull::new(at).unwrap_or_else(|| handle_alloc_error(layout))
}

/// # Safety
/// [`take`] gave this address for this layout, and the memory is not used any more.
#[inline]
pub(super) unsafe fn give_back(at: *mut u8, layout: Layout) {
    match shelf_of(layout) {
        // SAFETY: the same layout has led `take` to this shelf.
        Some((shelf, cell)) => unsafe { shelf.lock().unwrap_or_else(PoisonError::into_inner).give_back(at, cell) },
        // SAFETY: the same layout has led `take` to the allocator.
        None => unsafe { dealloc(at, layout) },
    }
}

#[inline]
fn shelf_of(layout: Layout) -> Option<(&'static Mutex<Shelf>, usize)> {
    let cell = cell_bytes(layout.size()).filter(|_| HAS_SLABS && layout.align() <= WORD_BYTES)?;
    Some((&SHELVES.get((cell - CELL_BYTES_MIN) / (2 * WORD_BYTES))?.0, cell))
}

impl Head {
    fn is_full(&self, cell: usize) -> bool {
        self.free.is_null() && self.fresh as usize + cell > SLAB_BYTES
    }
}

impl Shelf {
    const EMPTY: Self = Self { first: null_mut() };

    /// Null if there is no memory. `cell` is the same in every call.
    fn take(&mut self, cell: usize) -> *mut u8 {
        if self.first.is_null() && !self.add_slab() {
            return null_mut();
        }
        let slab = self.first;
        // SAFETY: a slab in the list is there and has a cell to give (4): a free one, which names the next (3), or else a fresh one.
        unsafe {
            let mut at = (*slab).free;
            if at.is_null() {
                at = slab.cast::<u8>().add((*slab).fresh as usize);
                (*slab).fresh += cell as u32;
            } else {
                (*slab).free = at.cast::<*mut u8>().read();
            }
            (*slab).used += 1;
            if (*slab).is_full(cell) {
                self.unlist(slab);
            }
            at
        }
    }

    /// # Safety
    /// This shelf gave the cell out, and it is not used any more.
    unsafe fn give_back(&mut self, at: *mut u8, cell: usize) {
        let slab = at.map_addr(|address| address & !(SLAB_BYTES - 1)).cast::<Head>();
        // SAFETY: the cell is counted, so its slab is there (1, 3). It is aligned and long enough for an address.
        unsafe {
            if (*slab).is_full(cell) {
                self.list(slab);
            }
            at.cast::<*mut u8>().write((*slab).free);
            (*slab).free = at;
            (*slab).used -= 1;
            // One key that comes and goes is not to cost a slab each time.
            let is_only = (*slab).previous.is_null() && (*slab).next.is_null();
            if (*slab).used == 0 && !is_only {
                self.unlist(slab);
                dealloc(slab.cast(), SLAB);
            }
        }
    }

    /// Says whether there was memory.
    #[cold]
    fn add_slab(&mut self) -> bool {
        // SAFETY: the layout is not empty.
        let slab = unsafe { alloc(SLAB) }.cast::<Head>();
        if !slab.is_null() {
            let fresh = size_of::<Head>() as u32;
            // SAFETY: it was just allocated, and is in no list.
            unsafe {
                slab.write(Head { previous: null_mut(), next: null_mut(), free: null_mut(), fresh, used: 0 });
                self.list(slab);
            }
        }
        !slab.is_null()
    }

    /// # Safety
    /// The slab is of this shelf, and not in its list.
    unsafe fn list(&mut self, slab: *mut Head) {
        // SAFETY: the caller says so of this slab, and those in the list are there (4).
        unsafe {
            ((*slab).previous, (*slab).next) = (null_mut(), self.first);
            if !self.first.is_null() {
                (*self.first).previous = slab;
            }
        }
        self.first = slab;
    }

    /// # Safety
    /// The slab is in this shelf's list.
    unsafe fn unlist(&mut self, slab: *mut Head) {
        // SAFETY: it and its neighbours are in the list, so they are there (4).
        unsafe {
            let Head { previous, next, .. } = *slab;
            if previous.is_null() {
                self.first = next;
            } else {
                (*previous).next = next;
            }
            if !next.is_null() {
                (*next).previous = previous;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::keyspace::Rng;

    fn listed(shelf: &Shelf) -> usize {
        // SAFETY: slabs in the list are there.
        std::iter::successors(NonNull::new(shelf.first), |slab| NonNull::new(unsafe { slab.as_ref().next })).count()
    }

    #[test]
    fn cells_keep_what_is_written_and_slabs_go_back_with_their_last_cell() {
        for cell in [CELL_BYTES_MIN, 88, CELL_BYTES_MAX] {
            let (mut shelf, mut rng, mut held) = (Shelf::EMPTY, Rng::new(7), Vec::new());
            let in_a_slab = (SLAB_BYTES - size_of::<Head>()) / cell;
            for count in [5 * in_a_slab, 3, 5 * in_a_slab, in_a_slab, 5 * in_a_slab, 0] {
                while held.len() < count {
                    let (at, byte) = (shelf.take(cell), rng.next() as u8);
                    assert!(!at.is_null() && at.addr().is_multiple_of(WORD_BYTES));
                    // SAFETY: the cell is this test's.
                    unsafe { at.write_bytes(byte, cell) };
                    held.push((at, byte));
                }
                let slabs: BTreeSet<usize> = held.iter().map(|(at, _)| at.addr() / SLAB_BYTES).collect();
                assert!(slabs.len() <= 5, "free cells are used before new slabs");
                while held.len() > count {
                    let (at, byte) = held.swap_remove(rng.below(held.len()));
                    // SAFETY: the cell is this test's until it is given back.
                    unsafe {
                        assert!(std::slice::from_raw_parts(at, cell).iter().all(|found| *found == byte));
                        shelf.give_back(at, cell);
                    }
                }
            }
            assert_eq!(listed(&shelf), 1);
            // SAFETY: none of its cells is given out, and the shelf is not used any more.
            unsafe { dealloc(shelf.first.cast(), SLAB) };
        }
    }

    #[test]
    fn each_size_between_two_classes_has_a_shelf_of_its_own() {
        let cells: BTreeSet<_> = (1..1_000)
            .filter_map(|bytes| shelf_of(Layout::from_size_align(bytes, 8).unwrap()))
            .map(|(shelf, cell)| (std::ptr::from_ref(shelf), cell))
            .collect();
        assert!(cells.iter().map(|(_, cell)| *cell).eq([24, 40, 56, 72, 88, 104, 120]));
        assert_eq!(cells.iter().map(|(shelf, _)| *shelf).collect::<BTreeSet<_>>().len(), SHELF_COUNT);
        assert!(shelf_of(Layout::from_size_align(88, 16).unwrap()).is_none());
    }
}
