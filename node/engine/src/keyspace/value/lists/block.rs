//! A run of a list's elements in one allocation.
//!
//! ```text
//! block = gap item*
//! ```
//! An element inserted at the front grows into the gap, and one removed from the front widens it, so both ends of a
//! list are cheap to modify. Every operation takes time proportional to the block's size, so blocks stay small: see
//! [`BLOCK_BYTES_MAX`]. Only an oversized element gets a larger block, which it has to itself.

use std::ops::Range;

use crate::invariant::OrBug;
#[cfg(debug_assertions)]
use crate::invariant::{Checked, require};
use crate::keyspace::packed::PackedRef;
use crate::keyspace::prefetch::prefetch;
use crate::keyspace::relocator::Relocator;
use crate::keyspace::size_class::{heap_allocated, resize_range, shrink};
use crate::keyspace::value::item::{Item, copy_parts, with_encoded};

/// The size beyond which a block does not grow.
const BLOCK_BYTES_MAX: usize = 2 << 10;
/// Finding an element walks those before it, so a block of short elements is limited by their count.
const BLOCK_LEN_MAX: usize = 256;

#[derive(Clone, Debug, Default)]
pub(crate) struct Block {
    bytes: Vec<u8>,
    /// The length of the gap, in bytes.
    gap: u32,
    len: u16,
}

impl Block {
    pub(super) fn prefetch(&self) {
        prefetch(self.bytes.as_ptr().wrapping_add(self.gap as usize));
    }

    /// The number of elements.
    pub(super) fn len(&self) -> usize {
        self.len.into()
    }

    #[inline]
    pub(super) fn view(&self) -> PackedRef<'_, 1> {
        PackedRef::new(self.elements(), self.len())
    }

    pub(super) fn heap_bytes(&self) -> usize {
        heap_allocated(self.bytes.capacity())
    }

    pub(super) fn defragment(&mut self, relocator: &mut Relocator) {
        relocator.vec(&mut self.bytes);
    }

    /// Whether `value` fits within the limits. An empty block accepts any value.
    pub(super) fn has_room_for(&self, value: Item<'_>) -> bool {
        self.len == 0 || self.len() < BLOCK_LEN_MAX && self.elements().len() + value.encoded_len() <= BLOCK_BYTES_MAX
    }

    pub(super) fn is_oversized(&self) -> bool {
        self.elements().len() > BLOCK_BYTES_MAX
    }

    pub(super) fn is_half_empty(&self) -> bool {
        is_half_empty(self.len(), self.elements().len())
    }

    /// Appends an element if it fits the limits and the allocation, and returns whether it did. Most elements of a list
    /// come this way, and need none of the searching and counting of [`splice`](Self::splice).
    #[inline]
    pub(super) fn push_in_place(&mut self, value: Item<'_>) -> bool {
        with_encoded(Some([value]), |parts, size| {
            let end = self.bytes.len() + size;
            let fits = end <= self.bytes.capacity().min(BLOCK_BYTES_MAX) && self.len() < BLOCK_LEN_MAX;
            if fits {
                parts.iter().for_each(|part| self.bytes.extend_from_slice(part));
                self.len += 1;
            }
            fits
        })
    }

    /// Replaces a range of elements with one element, or with none.
    pub(super) fn splice(&mut self, range: Range<usize>, value: Option<Item<'_>>) {
        if value.is_none() && range.len() == self.len() {
            *self = Self::default();
            return;
        }
        let Some(span) = self.view().span(range) else { return };
        self.len = self.len + u16::from(value.is_some()) - span.count as u16;
        with_encoded(value.map(|value| [value]), |parts, size| copy_parts(parts, self.resize(span.bytes(), size)));
        if span.count > 0 && self.bytes.capacity() / 2 > capacity_for(self.elements().len()) {
            self.shrink();
        }
    }

    /// Keeps the first `index` elements, and returns the others.
    pub(super) fn split_off(&mut self, index: usize) -> Self {
        let Some(span) = self.view().span(index..self.len()) else { return Self::default() };
        let bytes = self.bytes.split_off(self.gap as usize + span.offset);
        self.len = index as u16;
        self.shrink();
        Self { bytes, gap: 0, len: span.count as u16 }
    }

    /// Moves all elements of the following block into this one, if the result stays well below the limits.
    pub(super) fn absorb(&mut self, right: &mut Self) -> bool {
        let end = self.elements().len();
        let more = right.elements();
        let fits = is_half_empty(self.len() + right.len(), end + more.len());
        if fits {
            self.resize(end..end, more.len()).copy_from_slice(more);
            self.len += right.len;
            *right = Self::default();
        }
        fits
    }

    /// Resizes a range of the elements' bytes to `len`, and returns it for writing.
    fn resize(&mut self, range: Range<usize>, len: usize) -> &mut [u8] {
        if range.start == 0 && range.end < self.elements().len() {
            if self.gap as usize + range.end < len {
                self.widen_gap(len - range.end);
            }
            let start = self.gap as usize + range.end - len;
            self.gap = start as u32;
            return self.bytes.get_mut(start..start + len).or_bug();
        }
        let more = len.saturating_sub(range.len());
        if self.bytes.len() + more > self.bytes.capacity() {
            self.close_gap();
            if self.bytes.len() + more > self.bytes.capacity() {
                self.bytes.reserve_exact(capacity_for(self.bytes.len() + more) - self.bytes.len());
            }
        }
        let gap = self.gap as usize;
        resize_range(&mut self.bytes, gap + range.start..gap + range.end, len)
    }

    fn shrink(&mut self) {
        self.close_gap();
        let capacity = capacity_for(self.bytes.len());
        shrink(&mut self.bytes, capacity);
    }

    fn elements(&self) -> &[u8] {
        self.bytes.get(self.gap as usize..).or_bug()
    }

    /// Widens the gap to at least `min_len` bytes, plus the usual headroom for growth.
    fn widen_gap(&mut self, min_len: usize) {
        let len = self.elements().len();
        let gap = capacity_for(len + min_len) - len;
        let mut bytes = Vec::with_capacity(gap + len);
        bytes.resize(gap, 0);
        bytes.extend_from_slice(self.elements());
        (self.bytes, self.gap) = (bytes, gap as u32);
    }

    fn close_gap(&mut self) {
        self.bytes.drain(..self.gap as usize);
        self.gap = 0;
    }
}

/// The capacity to allocate for `bytes` bytes. Without headroom, a queue would move its elements at every push.
fn capacity_for(bytes: usize) -> usize {
    heap_allocated(bytes + bytes / 8).min(bytes.max(BLOCK_BYTES_MAX))
}

fn is_half_empty(len: usize, bytes: usize) -> bool {
    len <= BLOCK_LEN_MAX / 2 && bytes <= BLOCK_BYTES_MAX / 2
}

#[cfg(debug_assertions)]
impl Block {
    pub(super) fn check(&self) -> Checked {
        self.view().check()?;
        let is_within_limits = self.len() <= BLOCK_LEN_MAX && (self.len() == 1 || !self.is_oversized());
        require(is_within_limits, "a list's block is within its limits")
    }
}
