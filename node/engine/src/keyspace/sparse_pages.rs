//! Choosing the pages of memory that a defragmentation pass empties.
//!
//! An allocator groups cells of one size into pages, and can release a page only when all its cells are free. It fills
//! pages that have room in a fixed order. The pages at the end of that order are therefore emptied into the free cells
//! of those at its start. That needs no new page, and moves fewer bytes than it frees.

use std::collections::BTreeSet;
use std::ops::Range;

/// Pages of the allocator and slabs consist of whole chunks of `1 << CHUNK_SHIFT` bytes.
const CHUNK_SHIFT: u32 = 16;
/// The filter distinguishes this many consecutive chunks, which is 256 GiB. Beyond that it has false positives, whose
/// cells are moved needlessly.
const FILTER_BITS: usize = 1 << 22;

/// A page of the allocator, or a slab.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    pub addresses: Range<usize>,
    pub cell_bytes: usize,
    pub cells: usize,
    pub used_cells: usize,
}

impl Page {
    fn bytes(&self) -> u64 {
        (self.cells * self.cell_bytes) as u64
    }

    fn free_cells(&self) -> usize {
        self.cells.saturating_sub(self.used_cells)
    }
}

/// Pages whose cells fit into the free cells of other pages.
#[derive(Clone, Debug, Default)]
pub struct SparsePages {
    pages: Vec<Page>,
}

impl SparsePages {
    /// Chooses among the pages of one heap. Pages of the same cell size must be in the order in which the allocator
    /// fills them.
    pub fn choose_among(&mut self, mut pages: Vec<Page>) {
        pages.retain(|page| page.free_cells() > 0);
        pages.sort_by_key(|page| page.cell_bytes);
        for pages in pages.chunk_by(|a, b| a.cell_bytes == b.cell_bytes) {
            let mut free_cells: usize = pages.iter().map(Page::free_cells).sum();
            for page in pages.iter().rev() {
                // Emptying the page removes its free cells from the total, and its used cells fill as many elsewhere.
                let Some(left) = free_cells.checked_sub(page.cells) else { break };
                free_cells = left;
                self.pages.push(page.clone());
            }
        }
    }

    /// Also chooses slabs to empty. Slabs are shared by all threads.
    pub fn choose_among_slabs(&mut self) {
        self.choose_among(super::slabs::with_room());
    }

    /// How much memory is free once these pages are empty.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.pages.iter().map(Page::bytes).sum()
    }

    /// How many of those bytes are in pages that `before` had also chosen.
    #[must_use]
    pub fn bytes_also_in(&self, before: &Self) -> u64 {
        let name = |page: &Page| (page.addresses.start, page.cell_bytes);
        let before: BTreeSet<_> = before.pages.iter().map(name).collect();
        self.pages.iter().filter(|page| before.contains(&name(page))).map(Page::bytes).sum()
    }
}

/// A bitmap that quickly tests whether an address lies in one of the chosen pages.
#[derive(Debug)]
pub(super) struct PageFilter(Vec<u64>);

impl PageFilter {
    pub(super) fn of(pages: &SparsePages) -> Self {
        let mut words = vec![0; FILTER_BITS / 64];
        for Page { addresses: Range { start, end }, .. } in &pages.pages {
            for chunk in (start >> CHUNK_SHIFT..end.div_ceil(1 << CHUNK_SHIFT)).take(FILTER_BITS) {
                if let Some(word) = words.get_mut(chunk % FILTER_BITS / 64) {
                    *word |= 1 << (chunk % 64);
                }
            }
        }
        Self(words)
    }

    #[inline]
    pub(super) fn has(&self, address: usize) -> bool {
        let chunk = address >> CHUNK_SHIFT;
        self.0.get(chunk % FILTER_BITS / 64).is_some_and(|word| word & 1 << (chunk % 64) != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(number: usize, cell_bytes: usize, used_cells: usize) -> Page {
        let addresses = (number << CHUNK_SHIFT) + 48..(number + 1) << CHUNK_SHIFT;
        Page { addresses, cell_bytes, cells: 10, used_cells }
    }

    #[test]
    fn the_last_pages_of_each_size_are_chosen_while_their_cells_fit_into_the_others() {
        let mut chosen = SparsePages::default();
        let small = |number, used| page(number, 16, used);
        let large = |number, used| page(number, 32, used);
        chosen.choose_among(vec![small(1, 3), large(2, 1), small(3, 4), small(4, 2), small(5, 1), small(6, 10)]);
        let filter = PageFilter::of(&chosen);
        let numbers: Vec<usize> = (0..8).filter(|number| filter.has((number << CHUNK_SHIFT) + 100)).collect();
        assert_eq!((numbers, chosen.bytes()), (vec![3, 4, 5], 3 * 10 * 16));
        let mut later = SparsePages::default();
        later.choose_among(vec![small(1, 3), small(7, 1), small(5, 1), large(2, 1), large(4, 1)]);
        assert_eq!((later.bytes(), later.bytes_also_in(&chosen)), (10 * (16 + 16 + 32), 10 * 16));
    }

    #[test]
    fn nothing_is_chosen_where_no_page_can_be_saved() {
        let mut chosen = SparsePages::default();
        chosen.choose_among(vec![page(1, 16, 6), page(2, 16, 5), page(3, 32, 1)]);
        assert_eq!(chosen.bytes(), 0);
    }
}
