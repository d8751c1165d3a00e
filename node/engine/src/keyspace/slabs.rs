//! Memory for entries and elements. Short ones whose size lies between two classes of the allocator get a cell of a slab; all others come from
//! the allocator.
//!
//! The allocator's classes are 16 bytes apart, which would waste 8 bytes on every other short entry. A slab is one allocation of cells of one
//! size. It goes back to the allocator with its last cell, unless no other slab of that size has room.
//!
//! Defragmentation closes the slabs that it empties, so that they give out no more cells, and opens those that are left at the end of its pass.
//!
//! This is one of the modules with `unsafe` code. Its invariants:
//! 1. A slab is an allocation of [`SLAB`]: it begins with its `Head`, at the address of any of its cells rounded down to its size.
//! 2. Heads and free cells are read and written only under the lock of their size's `Shelf`.
//! 3. A cell before `fresh` is either given out, and counted in `used`, or in the list `free`. No other cell was ever given out.
//! 4. A closed slab is in its shelf's list `closed`. Any other is in the list `first` exactly while it has a cell to give.

#![allow(
    unsafe_code,
    reason = "cells are parts of one allocation that have owners of their own; the invariants stand above"
)]

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::ptr::{NonNull, null_mut};
use std::sync::{Mutex, PoisonError};

use super::sparse_pages::Page;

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

/// The slabs of one size that have a cell to give, and those that are closed.
struct Shelf {
    first: *mut Head,
    closed: *mut Head,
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
    used: u16,
    is_closed: bool,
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

/// If this is a cell, its slab gives out no more until [`reopen_all`].
///
/// # Safety
/// [`take`] gave this address for this layout, and it has not been given back.
pub(super) unsafe fn close_slab_of(at: *mut u8, layout: Layout) {
    if let Some((shelf, cell)) = shelf_of(layout) {
        // SAFETY: the same layout has led `take` to this shelf, and the cell keeps its slab there (3).
        unsafe { shelf.lock().unwrap_or_else(PoisonError::into_inner).set_closed(slab_of(at), cell, true) };
    }
}

pub(super) fn reopen_all() {
    for (shelf, cell) in shelves() {
        shelf.lock().unwrap_or_else(PoisonError::into_inner).reopen(cell);
    }
}

/// The slabs that have a cell to give, by address. The allocator keeps several slabs in one of its pages, so it is best if neighbours are emptied.
pub(super) fn with_room() -> Vec<Page> {
    let mut slabs = Vec::new();
    for (shelf, cell_bytes) in shelves() {
        let shelf = shelf.lock().unwrap_or_else(PoisonError::into_inner);
        let mut slab = shelf.first;
        while !slab.is_null() {
            // SAFETY: slabs in the list are there (4), and the lock is held (2).
            let Head { next, used, .. } = unsafe { slab.read() };
            let (addresses, cells) =
                (slab.addr()..slab.addr() + SLAB_BYTES, (SLAB_BYTES - size_of::<Head>()) / cell_bytes);
            slabs.push(Page { addresses, cell_bytes, cells, used_cells: used.into() });
            slab = next;
        }
    }
    slabs.sort_unstable_by_key(|slab| slab.addresses.start);
    slabs
}

/// Each with the size of its cells.
fn shelves() -> impl Iterator<Item = (&'static Mutex<Shelf>, usize)> {
    SHELVES.iter().map(|shelf| &shelf.0).zip((CELL_BYTES_MIN..).step_by(2 * WORD_BYTES))
}

fn slab_of(cell: *mut u8) -> *mut Head {
    cell.map_addr(|address| address & !(SLAB_BYTES - 1)).cast()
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

    fn is_listed(&self, cell: usize) -> bool {
        self.is_closed || !self.is_full(cell)
    }
}

impl Shelf {
    const EMPTY: Self = Self { first: null_mut(), closed: null_mut() };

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
        let slab = slab_of(at);
        // SAFETY: the cell is counted, so its slab is there (1, 3). It is aligned and long enough for an address.
        unsafe {
            if !(*slab).is_listed(cell) {
                self.list(slab);
            }
            at.cast::<*mut u8>().write((*slab).free);
            (*slab).free = at;
            (*slab).used -= 1;
            // One key that comes and goes is not to cost a slab each time.
            let is_only = (*slab).previous.is_null() && (*slab).next.is_null() && !(*slab).is_closed;
            if (*slab).used == 0 && !is_only {
                self.unlist(slab);
                dealloc(slab.cast(), SLAB);
            }
        }
    }

    /// # Safety
    /// The slab is of this shelf.
    unsafe fn set_closed(&mut self, slab: *mut Head, cell: usize, is_closed: bool) {
        // SAFETY: the caller says so. The slab leaves the list that it is in, and enters the one that it belongs in (4).
        unsafe {
            if (*slab).is_closed == is_closed {
                return;
            }
            if (*slab).is_listed(cell) {
                self.unlist(slab);
            }
            (*slab).is_closed = is_closed;
            if (*slab).is_listed(cell) {
                self.list(slab);
            }
        }
    }

    fn reopen(&mut self, cell: usize) {
        while !self.closed.is_null() {
            // SAFETY: slabs in the list are of this shelf (4).
            unsafe { self.set_closed(self.closed, cell, false) };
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
                slab.write(Head {
                    previous: null_mut(),
                    next: null_mut(),
                    free: null_mut(),
                    fresh,
                    used: 0,
                    is_closed: false,
                });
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
            let next = std::mem::replace(self.start_of_list((*slab).is_closed), slab);
            ((*slab).previous, (*slab).next) = (null_mut(), next);
            if !next.is_null() {
                (*next).previous = slab;
            }
        }
    }

    fn start_of_list(&mut self, is_closed: bool) -> &mut *mut Head {
        if is_closed { &mut self.closed } else { &mut self.first }
    }

    /// # Safety
    /// The slab is in this shelf's list.
    unsafe fn unlist(&mut self, slab: *mut Head) {
        // SAFETY: it and its neighbours are in the list, so they are there (4).
        unsafe {
            let Head { previous, next, is_closed, .. } = *slab;
            if previous.is_null() {
                *self.start_of_list(is_closed) = next;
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
    fn a_closed_slab_gives_no_cell_until_it_is_reopened_and_goes_with_its_last_cell() {
        let (mut shelf, cell) = (Shelf::EMPTY, CELL_BYTES_MAX);
        let in_a_slab = (SLAB_BYTES - size_of::<Head>()) / cell;
        let mut held: Vec<_> = (0..in_a_slab).map(|_| shelf.take(cell)).collect();
        let full = slab_of(held[0]);
        // SAFETY: all cells and slabs are this shelf's, and each cell is given back once.
        unsafe {
            shelf.set_closed(full, cell, true);
            shelf.give_back(held.pop().unwrap(), cell);
            let elsewhere = shelf.take(cell);
            assert_ne!(slab_of(elsewhere), full);
            shelf.reopen(cell);
            held.push(shelf.take(cell));
            assert!(held.iter().all(|at| slab_of(*at) == full));
            shelf.set_closed(full, cell, true);
            shelf.set_closed(slab_of(elsewhere), cell, true);
            held.into_iter().chain([elsewhere]).for_each(|at| shelf.give_back(at, cell));
        }
        assert!(shelf.first.is_null() && shelf.closed.is_null());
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
