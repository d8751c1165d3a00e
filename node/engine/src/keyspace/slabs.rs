//! Allocates memory for entries and elements. A small allocation whose size falls between two of the allocator's size
//! classes gets a cell in a slab. All others come from the allocator.
//!
//! The allocator's classes are 16 bytes apart, which would waste 8 bytes on every other short entry. A slab is one
//! allocation that is divided into cells of one size. It is freed together with its last cell, unless no other slab of
//! that size has room.
//!
//! Defragmentation closes the slabs that it is emptying, so that no new cells are allocated from them. It reopens the
//! remaining ones at the end of its pass.
//!
//! This module contains `unsafe` code. Its invariants:
//! 1. A slab is an allocation with the layout [`SLAB`] and begins with its `Head`. Rounding any cell's address down to
//!    the slab size gives that address.
//! 2. Heads and free cells are read and written only under the lock of the `SlabPool` for their cell size.
//! 3. Each cell before `fresh` is either allocated and counted in `used`, or in the `free` list. No later cell has ever
//!    been allocated.
//! 4. A closed slab is in its pool's `closed` list. Any other slab is in the `first` list exactly while it has a cell
//!    available.

#![allow(
    unsafe_code,
    reason = "cells are parts of one allocation that have owners of their own; see the invariants above"
)]

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::ptr::{NonNull, null_mut};
use std::sync::{Mutex, PoisonError};

use super::sparse_pages::Page;

/// Cells are aligned to this many bytes. Their sizes are its odd multiples from `CELL_BYTES_MIN` to `CELL_BYTES_MAX`.
const WORD_BYTES: usize = 8;
const CELL_BYTES_MIN: usize = 24;
const CELL_BYTES_MAX: usize = 120;
/// The largest size for which mimalloc can align an allocation to its own size without wasting memory.
const SLAB_BYTES: usize = 64 << 10;
// SAFETY: `SLAB_BYTES` is a power of two, and far too small to overflow.
const SLAB: Layout = unsafe { Layout::from_size_align_unchecked(SLAB_BYTES, SLAB_BYTES) };

const POOL_COUNT: usize = (CELL_BYTES_MAX - CELL_BYTES_MIN) / (2 * WORD_BYTES) + 1;
static POOLS: [PaddedPool; POOL_COUNT] = [const { PaddedPool(Mutex::new(SlabPool::EMPTY)) }; POOL_COUNT];

/// Memory checkers cannot see the boundaries between cells, so `ci/asan`, `ci/valgrind` and Miri run without slabs.
const HAS_SLABS: bool = !cfg!(miri) && option_env!("RINGMASTER_NO_SLABS").is_none();

/// A lock on its own cache line, so that threads that allocate different sizes do not slow each other down.
#[repr(align(64))]
struct PaddedPool(Mutex<SlabPool>);

/// The slabs of one cell size: a list of those with a cell available, and a list of closed ones.
struct SlabPool {
    first: *mut Head,
    closed: *mut Head,
}

// SAFETY: only the pool accesses the slab heads and free cells that it points to (2).
unsafe impl Send for SlabPool {}

struct Head {
    previous: *mut Head,
    next: *mut Head,
    /// The free list: the most recently freed cell. Each free cell begins with the address of the next.
    free: *mut u8,
    /// The offset of the first cell that has never been allocated. The OS commits no memory for pages that were never
    /// written.
    fresh: u32,
    used: u16,
    is_closed: bool,
}

/// The cell size for an allocation of `bytes` bytes, or `None` if it does not use a slab.
#[inline]
pub(super) fn cell_bytes(bytes: usize) -> Option<usize> {
    let cell = bytes.next_multiple_of(WORD_BYTES);
    ((CELL_BYTES_MIN..=CELL_BYTES_MAX).contains(&cell) && !cell.is_multiple_of(2 * WORD_BYTES)).then_some(cell)
}

/// Allocates uninitialized memory with this layout.
///
/// # Safety
/// The layout's size must not be zero.
#[inline]
pub(super) unsafe fn allocate(layout: Layout) -> NonNull<u8> {
    let at = match pool_of(layout) {
        Some((pool, cell)) => pool.lock().unwrap_or_else(PoisonError::into_inner).allocate(cell),
        // SAFETY: guaranteed by the caller.
        None => unsafe { alloc(layout) },
    };
    NonNull::new(at).unwrap_or_else(|| handle_alloc_error(layout))
}

/// # Safety
/// `at` must come from [`allocate`] with this layout, and the memory must not be used afterwards.
#[inline]
pub(super) unsafe fn deallocate(at: *mut u8, layout: Layout) {
    match pool_of(layout) {
        // SAFETY: for the same layout, `allocate` used this pool.
        Some((pool, cell)) => unsafe { pool.lock().unwrap_or_else(PoisonError::into_inner).deallocate(at, cell) },
        // SAFETY: for the same layout, `allocate` used the global allocator.
        None => unsafe { dealloc(at, layout) },
    }
}

/// If `at` is a slab cell, stops allocating from its slab until [`reopen_all`].
///
/// # Safety
/// `at` must come from [`allocate`] with this layout, and must not have been deallocated.
pub(super) unsafe fn close_slab_of(at: *mut u8, layout: Layout) {
    if let Some((pool, cell)) = pool_of(layout) {
        // SAFETY: for the same layout, `allocate` used this pool, and the live cell keeps its slab allocated (3).
        unsafe { pool.lock().unwrap_or_else(PoisonError::into_inner).set_closed(slab_of(at), cell, true) };
    }
}

pub(super) fn reopen_all() {
    for (pool, cell) in pools() {
        pool.lock().unwrap_or_else(PoisonError::into_inner).reopen(cell);
    }
}

/// The slabs with a cell available, sorted by address. One allocator page holds several slabs, so it is best to empty
/// adjacent ones.
pub(super) fn with_room() -> Vec<Page> {
    let mut slabs = Vec::new();
    for (pool, cell_bytes) in pools() {
        let pool = pool.lock().unwrap_or_else(PoisonError::into_inner);
        let mut slab = pool.first;
        while !slab.is_null() {
            // SAFETY: listed slabs are valid (4), and the lock is held (2).
            let Head { next, used, .. } = unsafe { slab.read() };
            let addresses = slab.addr()..slab.addr() + SLAB_BYTES;
            let cells = (SLAB_BYTES - size_of::<Head>()) / cell_bytes;
            slabs.push(Page { addresses, cell_bytes, cells, used_cells: used.into() });
            slab = next;
        }
    }
    slabs.sort_unstable_by_key(|slab| slab.addresses.start);
    slabs
}

/// All pools, each with its cell size.
fn pools() -> impl Iterator<Item = (&'static Mutex<SlabPool>, usize)> {
    POOLS.iter().map(|pool| &pool.0).zip((CELL_BYTES_MIN..).step_by(2 * WORD_BYTES))
}

fn slab_of(cell: *mut u8) -> *mut Head {
    cell.map_addr(|address| address & !(SLAB_BYTES - 1)).cast()
}

#[inline]
fn pool_of(layout: Layout) -> Option<(&'static Mutex<SlabPool>, usize)> {
    let cell = cell_bytes(layout.size()).filter(|_| HAS_SLABS && layout.align() <= WORD_BYTES)?;
    Some((&POOLS.get((cell - CELL_BYTES_MIN) / (2 * WORD_BYTES))?.0, cell))
}

impl Head {
    fn is_full(&self, cell: usize) -> bool {
        self.free.is_null() && self.fresh as usize + cell > SLAB_BYTES
    }

    fn is_listed(&self, cell: usize) -> bool {
        self.is_closed || !self.is_full(cell)
    }
}

impl SlabPool {
    const EMPTY: Self = Self { first: null_mut(), closed: null_mut() };

    /// Returns null if out of memory. `cell` must be the same in every call.
    fn allocate(&mut self, cell: usize) -> *mut u8 {
        if self.first.is_null() && !self.add_slab() {
            return null_mut();
        }
        let slab = self.first;
        // SAFETY: a listed slab is valid and has a cell available (4): either a free one, which links to the next (3),
        // or a fresh one.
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
    /// The cell must have been allocated from this pool, and must not be used afterwards.
    unsafe fn deallocate(&mut self, at: *mut u8, cell: usize) {
        let slab = slab_of(at);
        // SAFETY: the cell is counted in `used`, so its slab is valid (1, 3). The cell is aligned and large enough for
        // a pointer.
        unsafe {
            if !(*slab).is_listed(cell) {
                self.list(slab);
            }
            at.cast::<*mut u8>().write((*slab).free);
            (*slab).free = at;
            (*slab).used -= 1;
            // Keep an empty slab if no other open slab has room. Otherwise a key that is repeatedly set and deleted
            // would allocate a slab each time.
            let is_only = (*slab).previous.is_null() && (*slab).next.is_null() && !(*slab).is_closed;
            if (*slab).used == 0 && !is_only {
                self.unlist(slab);
                dealloc(slab.cast(), SLAB);
            }
        }
    }

    /// # Safety
    /// The slab must belong to this pool.
    unsafe fn set_closed(&mut self, slab: *mut Head, cell: usize, is_closed: bool) {
        // SAFETY: the caller guarantees that the slab is this pool's. It moves from its current list to the correct one
        // (4).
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
            // SAFETY: listed slabs belong to this pool (4).
            unsafe { self.set_closed(self.closed, cell, false) };
        }
    }

    /// Returns false if out of memory.
    #[cold]
    fn add_slab(&mut self) -> bool {
        // SAFETY: the layout's size is not zero.
        let slab = unsafe { alloc(SLAB) }.cast::<Head>();
        if !slab.is_null() {
            let fresh = size_of::<Head>() as u32;
            // SAFETY: the slab was just allocated, and is in no list.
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
    /// The slab must belong to this pool, and must not be in a list.
    unsafe fn list(&mut self, slab: *mut Head) {
        // SAFETY: the caller guarantees that this slab is valid and unlisted, and listed slabs are valid (4).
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
    /// The slab must be in one of this pool's lists.
    unsafe fn unlist(&mut self, slab: *mut Head) {
        // SAFETY: the slab and its neighbours are listed, so they are valid (4).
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

    fn listed(pool: &SlabPool) -> usize {
        // SAFETY: listed slabs are valid.
        std::iter::successors(NonNull::new(pool.first), |slab| NonNull::new(unsafe { slab.as_ref().next })).count()
    }

    #[test]
    fn cells_keep_their_contents_and_a_slab_is_freed_with_its_last_cell() {
        for cell in [CELL_BYTES_MIN, 88, CELL_BYTES_MAX] {
            let mut pool = SlabPool::EMPTY;
            let mut rng = Rng::new(7);
            let mut held = Vec::new();
            let in_a_slab = (SLAB_BYTES - size_of::<Head>()) / cell;
            for count in [5 * in_a_slab, 3, 5 * in_a_slab, in_a_slab, 5 * in_a_slab, 0] {
                while held.len() < count {
                    let at = pool.allocate(cell);
                    let byte = rng.next() as u8;
                    assert!(!at.is_null() && at.addr().is_multiple_of(WORD_BYTES));
                    // SAFETY: this test owns the cell.
                    unsafe { at.write_bytes(byte, cell) };
                    held.push((at, byte));
                }
                let slabs: BTreeSet<usize> = held.iter().map(|(at, _)| at.addr() / SLAB_BYTES).collect();
                assert!(slabs.len() <= 5, "free cells are used before new slabs");
                while held.len() > count {
                    let (at, byte) = held.swap_remove(rng.below(held.len()));
                    // SAFETY: this test owns the cell until it deallocates it.
                    unsafe {
                        assert!(std::slice::from_raw_parts(at, cell).iter().all(|found| *found == byte));
                        pool.deallocate(at, cell);
                    }
                }
            }
            assert_eq!(listed(&pool), 1);
            // SAFETY: none of the slab's cells is allocated, and the pool is not used again.
            unsafe { dealloc(pool.first.cast(), SLAB) };
        }
    }

    #[test]
    fn a_closed_slab_is_skipped_until_reopened_and_is_freed_with_its_last_cell() {
        let mut pool = SlabPool::EMPTY;
        let cell = CELL_BYTES_MAX;
        let in_a_slab = (SLAB_BYTES - size_of::<Head>()) / cell;
        let mut held: Vec<_> = (0..in_a_slab).map(|_| pool.allocate(cell)).collect();
        let full = slab_of(held[0]);
        // SAFETY: all cells and slabs belong to this pool, and each cell is deallocated once.
        unsafe {
            pool.set_closed(full, cell, true);
            pool.deallocate(held.pop().unwrap(), cell);
            let elsewhere = pool.allocate(cell);
            assert_ne!(slab_of(elsewhere), full);
            pool.reopen(cell);
            held.push(pool.allocate(cell));
            assert!(held.iter().all(|at| slab_of(*at) == full));
            pool.set_closed(full, cell, true);
            pool.set_closed(slab_of(elsewhere), cell, true);
            held.into_iter().chain([elsewhere]).for_each(|at| pool.deallocate(at, cell));
        }
        assert!(pool.first.is_null() && pool.closed.is_null());
    }

    #[test]
    fn each_size_between_two_classes_has_its_own_pool() {
        let cells: BTreeSet<_> = (1..1_000)
            .filter_map(|bytes| pool_of(Layout::from_size_align(bytes, 8).unwrap()))
            .map(|(pool, cell)| (std::ptr::from_ref(pool), cell))
            .collect();
        if !HAS_SLABS {
            return assert!(cells.is_empty());
        }
        assert!(cells.iter().map(|(_, cell)| *cell).eq([24, 40, 56, 72, 88, 104, 120]));
        assert_eq!(cells.iter().map(|(pool, _)| *pool).collect::<BTreeSet<_>>().len(), POOL_COUNT);
        assert!(pool_of(Layout::from_size_align(88, 16).unwrap()).is_none());
    }
}
