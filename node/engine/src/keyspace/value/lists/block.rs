//! A run of a list's elements in one allocation.
//!
//! ```text
//! block = gap element*        element = varint(length) byte*
//! ```
//! An element inserted at the front grows into the gap, and one removed from the front widens it, so both ends of a
//! list are cheap to modify. Every operation takes time proportional to the block's size, so blocks stay small: see
//! [`BLOCK_BYTES_MAX`]. Only an oversized element gets a larger block, which it has to itself.

use std::ops::Range;

use crate::keyspace::prefetch::prefetch;
use crate::keyspace::relocator::Relocator;
use crate::keyspace::size_class::shrink;

/// The size beyond which a block does not grow.
pub(super) const BLOCK_BYTES_MAX: usize = 2 << 10;
/// Allocations grow by a quarter, rounded up to a multiple of this. Doubling would waste a third of a list's memory.
const STEP_BYTES: usize = 32;
/// The longest varint of a length.
const LENGTH_BYTES_MAX: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Block {
    bytes: Vec<u8>,
    /// The length of the gap, in bytes.
    gap: u32,
    len: u32,
}

impl Block {
    pub(super) fn prefetch(&self) {
        prefetch(self.bytes.as_ptr().wrapping_add(self.gap as usize));
    }

    /// The number of elements.
    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    pub(super) fn defragment(&mut self, relocator: &mut Relocator) {
        relocator.vec(&mut self.bytes);
    }

    /// Whether `value` fits within the size limit. An empty block accepts any value.
    pub(super) fn has_room_for(&self, value: &[u8]) -> bool {
        self.len == 0 || self.elements().len() + value.len() + length_bytes(value.len()) <= BLOCK_BYTES_MAX
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = self.elements();
        std::iter::from_fn(move || take(&mut rest))
    }

    /// Iterates from the last element to the first.
    pub(super) fn iter_rev(&self) -> impl Iterator<Item = &[u8]> {
        self.iter().collect::<Vec<_>>().into_iter().rev()
    }

    pub(super) fn get(&self, index: usize) -> Option<&[u8]> {
        self.iter().nth(index)
    }

    /// Inserts an element before the one at `index`, or at the end.
    pub(super) fn insert(&mut self, index: usize, value: &[u8]) {
        let at = self.offset_of(index);
        self.splice(at..at, Some(value));
        self.len += 1;
    }

    pub(super) fn replace(&mut self, index: usize, value: &[u8]) {
        let bytes = self.offset_of(index)..self.offset_of(index + 1);
        self.splice(bytes, Some(value));
    }

    pub(super) fn remove(&mut self, range: Range<usize>) {
        let count = range.len().min(self.len().saturating_sub(range.start));
        let bytes = self.offset_of(range.start)..self.offset_of(range.end);
        self.splice(bytes, None);
        self.len -= count as u32;
        if self.bytes.capacity() / 2 > self.elements().len() + STEP_BYTES {
            self.close_gap();
            let capacity = capacity_for(self.bytes.len());
            shrink(&mut self.bytes, capacity);
        }
    }

    /// Keeps the first `index` elements, and returns the others.
    pub(super) fn split_off(&mut self, index: usize) -> Self {
        let at = self.offset_of(index);
        let right = Self { bytes: self.bytes.split_off(at), gap: 0, len: self.len.saturating_sub(index as u32) };
        self.len = self.len.min(index as u32);
        shrink(&mut self.bytes, capacity_for(at));
        right
    }

    /// Moves all elements of the following block into this one, if the result stays well below the size limit.
    pub(super) fn absorb(&mut self, right: &mut Self) -> bool {
        let fits = self.elements().len() + right.elements().len() <= BLOCK_BYTES_MAX / 2;
        if fits {
            right.close_gap();
            self.bytes.append(&mut right.bytes);
            self.len += std::mem::take(&mut right.len);
        }
        fits
    }

    /// The byte offset of an element, or the end of the block if `index` is out of range.
    fn offset_of(&self, index: usize) -> usize {
        if index >= self.len() {
            return self.bytes.len();
        }
        let mut rest = self.elements();
        for _ in 0..index {
            let _skipped = take(&mut rest);
        }
        self.bytes.len() - rest.len()
    }

    /// Replaces a range of bytes with one element, or with nothing.
    fn splice(&mut self, range: Range<usize>, value: Option<&[u8]>) {
        let mut buffer = [0; LENGTH_BYTES_MAX];
        let (length, value) = match value {
            Some(value) => (encode_length(value.len(), &mut buffer), value),
            None => (&[][..], &[][..]),
        };
        let added = length.len() + value.len();
        let start = self.resize_range(range, added);
        if let Some((at_length, at_value)) =
            self.bytes.get_mut(start..start + added).and_then(|at| at.split_at_mut_checked(length.len()))
        {
            at_length.copy_from_slice(length);
            at_value.copy_from_slice(value);
        }
    }

    /// Resizes a range of bytes to `new_len`, and returns its new start.
    fn resize_range(&mut self, range: Range<usize>, new_len: usize) -> usize {
        let gap = self.gap as usize;
        let is_first = range.start == gap && range.end < self.bytes.len();
        if is_first {
            if gap + range.len() < new_len {
                self.widen_gap(new_len - range.len());
            }
            let start = self.gap as usize + range.len() - new_len;
            self.gap = start as u32;
            return start;
        }
        let more = new_len.saturating_sub(range.len());
        if self.bytes.len() + more > self.bytes.capacity() {
            self.close_gap();
            let after = self.bytes.len() + more;
            if after > self.bytes.capacity() {
                self.bytes.reserve_exact(capacity_for(after) - self.bytes.len());
            }
        }
        // The gap may just have been closed.
        let start = range.start + self.gap as usize - gap;
        let (end, before) = (start + range.len(), self.bytes.len());
        self.bytes.resize(before + more, 0);
        self.bytes.copy_within(end..before, start + new_len);
        self.bytes.truncate(before + new_len - range.len());
        start
    }

    fn elements(&self) -> &[u8] {
        self.bytes.get(self.gap as usize..).unwrap_or_default()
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

/// The capacity to allocate for `bytes` bytes, including headroom.
fn capacity_for(bytes: usize) -> usize {
    (bytes + bytes / 4).next_multiple_of(STEP_BYTES).min(bytes.max(BLOCK_BYTES_MAX))
}

fn length_bytes(len: usize) -> usize {
    encode_length(len, &mut [0; LENGTH_BYTES_MAX]).len()
}

fn encode_length(len: usize, buffer: &mut [u8; LENGTH_BYTES_MAX]) -> &[u8] {
    let (mut rest, mut used) = (len, 0);
    for byte in buffer.iter_mut() {
        used += 1;
        *byte = (rest & 0x7f) as u8;
        rest >>= 7;
        if rest == 0 {
            break;
        }
        *byte |= 0x80;
    }
    buffer.get(..used).unwrap_or_default()
}

/// Takes one element from the front.
fn take<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (mut len, mut shift) = (0usize, 0);
    loop {
        let (&byte, tail) = rest.split_first()?;
        *rest = tail;
        len |= usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            break;
        }
        shift += 7;
    }
    let (element, tail) = rest.split_at_checked(len)?;
    *rest = tail;
    Some(element)
}
