//! A run of a list's elements in one allocation.
//!
//! ```text
//! block = gap element*        element = varint(length) byte*
//! ```
//! What is put at the start grows into the gap, and what is taken from there leaves one, so that either end of a list is cheap to work on.
//! Whatever is done to one takes time in proportion to its bytes, so it stays small: see [`BLOCK_BYTES_MAX`]. Only an element that is longer
//! makes a longer one, alone.

use std::ops::Range;

use super::prefetch::prefetch;
use super::relocator::Relocator;
use super::size_class::shrink;

/// A block is not let grow beyond this.
pub(super) const BLOCK_BYTES_MAX: usize = 2 << 10;
/// Allocations grow by a quarter, in steps of so many bytes: a list that doubled would waste a third of its memory.
const STEP_BYTES: usize = 32;
/// The longest varint of a length.
const LENGTH_BYTES_MAX: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Block {
    bytes: Vec<u8>,
    /// How long the gap is.
    gap: u32,
    len: u32,
}

impl Block {
    pub(super) fn prefetch(&self) {
        prefetch(self.bytes.as_ptr().wrapping_add(self.gap as usize));
    }

    /// Elements, not bytes.
    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    pub(super) fn defragment(&mut self, relocator: &mut Relocator) {
        relocator.vec(&mut self.bytes);
    }

    /// Whether one more element leaves it small. The first one always does.
    pub(super) fn has_room_for(&self, value: &[u8]) -> bool {
        self.len == 0 || self.elements().len() + value.len() + length_bytes(value.len()) <= BLOCK_BYTES_MAX
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = self.elements();
        std::iter::from_fn(move || take(&mut rest))
    }

    /// The same, last first.
    pub(super) fn iter_rev(&self) -> impl Iterator<Item = &[u8]> {
        self.iter().collect::<Vec<_>>().into_iter().rev()
    }

    pub(super) fn get(&self, index: usize) -> Option<&[u8]> {
        self.iter().nth(index)
    }

    /// Puts an element before the one that is `index`th now, or at the end.
    pub(super) fn insert(&mut self, index: usize, value: &[u8]) {
        let at = self.offset_of(index);
        self.splice(at..at, Some(value));
        self.len += 1;
    }

    pub(super) fn replace(&mut self, index: usize, value: &[u8]) {
        let place = self.offset_of(index)..self.offset_of(index + 1);
        self.splice(place, Some(value));
    }

    pub(super) fn remove(&mut self, range: Range<usize>) {
        let count = range.len().min(self.len().saturating_sub(range.start));
        let place = self.offset_of(range.start)..self.offset_of(range.end);
        self.splice(place, None);
        self.len -= count as u32;
        if self.bytes.capacity() / 2 > self.elements().len() + STEP_BYTES {
            self.close_gap();
            let capacity = roomy(self.bytes.len());
            shrink(&mut self.bytes, capacity);
        }
    }

    /// Keeps the first `index` elements, and returns the others.
    pub(super) fn split_off(&mut self, index: usize) -> Self {
        let at = self.offset_of(index);
        let right = Self { bytes: self.bytes.split_off(at), gap: 0, len: self.len.saturating_sub(index as u32) };
        self.len = self.len.min(index as u32);
        shrink(&mut self.bytes, roomy(at));
        right
    }

    /// Takes in all elements of a block behind this one, if that leaves it well below its limit.
    pub(super) fn absorb(&mut self, right: &mut Self) -> bool {
        let fits = self.elements().len() + right.elements().len() <= BLOCK_BYTES_MAX / 2;
        if fits {
            right.close_gap();
            self.bytes.append(&mut right.bytes);
            self.len += std::mem::take(&mut right.len);
        }
        fits
    }

    /// Where an element begins; the end, if there is none.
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

    /// Puts one element, or none, in place of some bytes.
    fn splice(&mut self, place: Range<usize>, value: Option<&[u8]>) {
        let mut room = [0; LENGTH_BYTES_MAX];
        let (length, value) = match value {
            Some(value) => (length_of(value.len(), &mut room), value),
            None => (&[][..], &[][..]),
        };
        let added = length.len() + value.len();
        let start = self.make_place(place, added);
        if let Some((at_length, at_value)) =
            self.bytes.get_mut(start..start + added).and_then(|at| at.split_at_mut_checked(length.len()))
        {
            at_length.copy_from_slice(length);
            at_value.copy_from_slice(value);
        }
    }

    /// Has so many bytes be where others were, and returns where they begin now.
    fn make_place(&mut self, place: Range<usize>, wanted: usize) -> usize {
        let gap = self.gap as usize;
        let is_first = place.start == gap && place.end < self.bytes.len();
        if is_first {
            if gap + place.len() < wanted {
                self.widen_gap(wanted - place.len());
            }
            let start = self.gap as usize + place.len() - wanted;
            self.gap = start as u32;
            return start;
        }
        let more = wanted.saturating_sub(place.len());
        if self.bytes.len() + more > self.bytes.capacity() {
            self.close_gap();
            let after = self.bytes.len() + more;
            if after > self.bytes.capacity() {
                self.bytes.reserve_exact(roomy(after) - self.bytes.len());
            }
        }
        // The gap may have gone.
        let start = place.start + self.gap as usize - gap;
        let (end, before) = (start + place.len(), self.bytes.len());
        self.bytes.resize(before + more, 0);
        self.bytes.copy_within(end..before, start + wanted);
        self.bytes.truncate(before + wanted - place.len());
        start
    }

    fn elements(&self) -> &[u8] {
        self.bytes.get(self.gap as usize..).unwrap_or_default()
    }

    /// Makes the gap as wide as a block that grows has room, and at least so wide.
    fn widen_gap(&mut self, wanted: usize) {
        let len = self.elements().len();
        let gap = roomy(len + wanted) - len;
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

/// The capacity for so many bytes.
fn roomy(bytes: usize) -> usize {
    (bytes + bytes / 4).next_multiple_of(STEP_BYTES).min(bytes.max(BLOCK_BYTES_MAX))
}

fn length_bytes(len: usize) -> usize {
    length_of(len, &mut [0; LENGTH_BYTES_MAX]).len()
}

fn length_of(len: usize, room: &mut [u8; LENGTH_BYTES_MAX]) -> &[u8] {
    let (mut rest, mut used) = (len, 0);
    for place in room.iter_mut() {
        used += 1;
        *place = (rest & 0x7f) as u8;
        rest >>= 7;
        if rest == 0 {
            break;
        }
        *place |= 0x80;
    }
    room.get(..used).unwrap_or_default()
}

/// Takes one element from the front.
fn take<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (mut len, mut shift) = (0usize, 0);
    loop {
        let (&byte, behind) = rest.split_first()?;
        *rest = behind;
        len |= usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            break;
        }
        shift += 7;
    }
    let (element, behind) = rest.split_at_checked(len)?;
    *rest = behind;
    Some(element)
}
