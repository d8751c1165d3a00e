//! A small set of integers: an ascending array in which every integer has the width of the widest.

use crate::invariant::OrBug;
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount, require};
use crate::keyspace::relocator::Relocator;
use crate::keyspace::size_class::{heap_allocated, resize_range};
use crate::keyspace::value::item::{copy_parts, first_word, signed_bits};

/// Valkey's default for `set-max-intset-entries`.
const LEN_MAX: usize = 512;

#[derive(Clone, Debug, Default)]
pub(crate) struct IntSet {
    /// Little-endian, in two's complement.
    bytes: Vec<u8>,
    /// The bytes of each integer: 1 to 8, or 0 before the first one is added.
    width: usize,
    len: usize,
}

impl IntSet {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn heap_bytes(&self) -> usize {
        heap_allocated(self.bytes.capacity())
    }

    pub(in crate::keyspace::value) fn as_ptr(&self) -> *const u8 {
        self.bytes.as_ptr()
    }

    pub(super) fn get(&self, index: usize) -> Option<i64> {
        (index < self.len()).then(|| self.at(index))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = i64> {
        (0..self.len()).map(|index| self.at(index))
    }

    pub(super) fn contains(&self, int: i64) -> bool {
        self.search(int).is_ok()
    }

    /// Returns false, and changes nothing, if the integer is new and the set is full.
    pub(super) fn add(&mut self, int: i64) -> bool {
        let Err(index) = self.search(int) else { return true };
        if self.len() >= LEN_MAX {
            return false;
        }
        let width = signed_bits(int).div_ceil(8);
        if width > self.width {
            let mut wider = Vec::with_capacity(heap_allocated((self.len() + 1) * width));
            wider.extend(self.iter().flat_map(|int| int.to_le_bytes().into_iter().take(width)));
            (self.bytes, self.width) = (wider, width);
        }
        let offset = index * self.width;
        let word = int.to_le_bytes();
        let target = resize_range(&mut self.bytes, offset..offset, self.width);
        copy_parts(&[word.get(..self.width).or_bug()], target);
        self.len += 1;
        true
    }

    /// Returns whether the integer was a member.
    pub(super) fn remove(&mut self, int: i64) -> bool {
        let Ok(index) = self.search(int) else { return false };
        resize_range(&mut self.bytes, index * self.width..(index + 1) * self.width, 0);
        self.len -= 1;
        true
    }

    pub(super) fn defragment(&mut self, relocator: &mut Relocator) {
        relocator.vec(&mut self.bytes);
    }

    /// `index` must be in range.
    #[inline]
    fn at(&self, index: usize) -> i64 {
        let unused_bits = 64 - 8 * self.width;
        (first_word(self.bytes.get(index * self.width..).or_bug()) << unused_bits).cast_signed() >> unused_bits
    }

    /// Like [`slice::binary_search`].
    fn search(&self, int: i64) -> Result<usize, usize> {
        let mut low = 0;
        let mut count = self.len();
        while count > 1 {
            let half = count / 2;
            low = std::hint::select_unpredictable(self.at(low + half) <= int, low + half, low);
            count -= half;
        }
        match self.get(low) {
            Some(found) if found == int => Ok(low),
            found => Err(low + usize::from(found.is_some_and(|found| found < int))),
        }
    }
}

#[cfg(debug_assertions)]
impl IntSet {
    pub(super) fn check(&self) -> Checked {
        recount("the bytes of a set of integers", self.len() * self.width, self.bytes.len())?;
        require(self.len() <= LEN_MAX && self.iter().is_sorted_by(|a, b| a < b), "a set's integers are few and ascend")
    }
}
