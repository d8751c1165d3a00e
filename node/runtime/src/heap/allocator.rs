//! The global allocator, mimalloc 2, and bindings to the functions that its crate does not expose.
//!
//! This is one of the modules with `unsafe` code. Its invariants:
//! 1. The functions, [`Area`] and the option number match `mimalloc.h`. The tests below check them against the linked
//!    version.
//! 2. Only the owning thread visits a heap, and it does not allocate during the visit: an allocation could reorder or
//!    free the pages.

#![allow(unsafe_code, reason = "calls into the allocator; see the invariants above")]

use std::ffi::{c_int, c_long, c_void};

use parking_lot::Mutex;
use ringmaster_engine::Page;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay`: the milliseconds after which a free page is returned to the system.
const PURGE_DELAY: c_int = 15;

/// `mi_heap_area_t`: one page.
#[repr(C)]
struct Area {
    blocks: *mut c_void,
    reserved_bytes: usize,
    committed_bytes: usize,
    used_blocks: usize,
    usable_block_bytes: usize,
    block_bytes: usize,
    heap_tag: c_int,
}

type Visitor = unsafe extern "C" fn(*const c_void, *const Area, *mut c_void, usize, *mut c_void) -> bool;

unsafe extern "C" {
    safe fn mi_collect(force: bool);
    safe fn mi_thread_done();
    safe fn mi_option_get(option: c_int) -> c_long;
    safe fn mi_option_set(option: c_int, value: c_long);
    safe fn mi_heap_get_default() -> *mut c_void;
    fn mi_heap_visit_blocks(heap: *const c_void, visits_blocks: bool, visit: Visitor, argument: *mut c_void) -> bool;
}

/// Reclaims the blocks of this thread's heap that other threads have freed.
pub fn collect() {
    mi_collect(false);
}

/// Like [`collect`], and returns all free pages to the system, in time proportional to their number. The main thread
/// also adopts the pages of threads that have exited.
pub fn purge() {
    mi_collect(true);
}

/// Abandons this thread's pages to other threads, as if it had exited. Its next allocation starts a new heap.
pub fn give_up_pages() {
    mi_thread_done();
}

/// Runs `work` with each page returned to the system as soon as it is free. Otherwise all pages freed by a
/// defragmentation pass would be returned together, which stalls the thread. While `work` runs, [`purge`] skips whole
/// segments that were freed earlier.
pub fn with_immediate_purge<T>(work: impl FnOnce() -> T) -> T {
    /// How many threads are inside this function, and the purge delay from before the first one entered.
    static INSIDE: Mutex<(usize, c_long)> = Mutex::new((0, 0));
    {
        let (threads, delay) = &mut *INSIDE.lock();
        if *threads == 0 {
            *delay = mi_option_get(PURGE_DELAY);
            mi_option_set(PURGE_DELAY, (*delay).min(0));
        }
        *threads += 1;
    }
    let result = work();
    let (threads, delay) = &mut *INSIDE.lock();
    *threads -= 1;
    if *threads == 0 {
        mi_option_set(PURGE_DELAY, *delay);
    }
    result
}

/// The pages of this thread's heap that have free cells. Pages of one size class are in the order in which the
/// allocator fills them.
pub fn pages_with_room() -> Vec<Page> {
    /// Ends the visit when the list is full.
    unsafe extern "C" fn record_page(
        _: *const c_void,
        area: *const Area,
        _: *mut c_void,
        _: usize,
        list: *mut c_void,
    ) -> bool {
        // SAFETY: mimalloc passes an area (invariant 1) and the list that it was given below, which is not borrowed
        // elsewhere during the visit.
        let (area, pages) = unsafe { (&*area, &mut *list.cast::<Vec<Page>>()) };
        let cells = area.committed_bytes.checked_div(area.block_bytes).unwrap_or(0);
        let has_space = pages.len() < pages.capacity();
        if has_space && area.used_blocks < cells {
            let addresses = area.blocks.addr()..area.blocks.addr() + area.reserved_bytes;
            pages.push(Page { addresses, cell_bytes: area.block_bytes, cells, used_cells: area.used_blocks });
        }
        has_space
    }
    let mut capacity = 4_096;
    loop {
        let mut pages = Vec::<Page>::with_capacity(capacity);
        // SAFETY: the heap belongs to this thread, and `record_page` does not allocate (invariant 2).
        let is_complete =
            unsafe { mi_heap_visit_blocks(mi_heap_get_default(), false, record_page, (&raw mut pages).cast()) };
        // mimalloc reports the visit of a heap without pages as incomplete.
        if is_complete || pages.len() < pages.capacity() {
            return pages;
        }
        capacity *= 8;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_report_their_free_cells_and_are_filled_in_list_order() {
        const BYTES: usize = 5 << 10;
        let of_size = || pages_with_room().into_iter().filter(|page| page.cell_bytes == BYTES).collect::<Vec<_>>();
        let mut held: Vec<_> = (0..1_200).map(|_| Some(vec![1u8; BYTES])).collect();
        held.iter_mut().step_by(2).for_each(|cell| *cell = None);
        let pages = of_size();
        assert!(pages.len() >= 99, "{} pages", pages.len());
        let page_of = |cell: &Vec<u8>| pages.iter().position(|page| page.addresses.contains(&cell.as_ptr().addr()));
        for (number, page) in pages.iter().enumerate() {
            assert_eq!(held.iter().flatten().filter(|cell| page_of(cell) == Some(number)).count(), page.used_cells);
        }
        let more: Vec<_> = (0..120).map(|_| vec![1u8; BYTES]).collect();
        assert!(more.iter().all(|cell| page_of(cell).is_some_and(|number| number < pages.len() / 3)));
    }

    #[test]
    fn the_purge_delay_is_restored() {
        let usual = mi_option_get(PURGE_DELAY);
        assert_eq!((usual, with_immediate_purge(|| mi_option_get(PURGE_DELAY))), (10, 0));
        assert_eq!(mi_option_get(PURGE_DELAY), usual);
    }
}
