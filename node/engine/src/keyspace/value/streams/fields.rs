//! The field names and values of an entry, in two encodings.
//!
//! In a record they are *text*: alternating names and values, each prefixed with its length. In a block each is a
//! [`Word`], and the names are left out if they are the block's shared names.

use crate::record::{take_bytes, take_varint, write_bytes, write_varint};
use crate::resp::{parse_int, write_int};

/// The lowest integer that fits in a word's varint.
const INTEGER_MIN: i64 = -(1 << 62);

/// A field name or a value. Only a value can be an integer.
///
/// A word is stored as a varint, whose low bits tell what the others are: `1` for a non-negative integer, `10` for the
/// complement of a negative one, and `00` for the length of the bytes that follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Word<'a> {
    Bytes(&'a [u8]),
    Integer(i64),
}

impl<'a> Word<'a> {
    /// Only the canonical decimal form becomes an integer, so the text can be restored exactly.
    pub(super) fn of(text: &'a [u8]) -> Self {
        parse_int(text).filter(|integer| *integer >= INTEGER_MIN).map_or(Self::Bytes(text), Self::Integer)
    }

    #[inline]
    pub(crate) fn with_text<R>(self, read: impl FnOnce(&[u8]) -> R) -> R {
        match self {
            Self::Bytes(bytes) => read(bytes),
            Self::Integer(integer) => read(write_int(integer, &mut [0; 20])),
        }
    }

    pub(crate) fn text_len(self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Integer(integer) => {
                usize::from(integer < 0) + integer.unsigned_abs().checked_ilog10().unwrap_or(0) as usize + 1
            }
        }
    }

    pub(super) fn stored_bytes(self) -> usize {
        let (head, bytes) = self.parts();
        varint_bytes(head) + bytes.len()
    }

    pub(super) fn write(self, out: &mut Vec<u8>) {
        let (head, bytes) = self.parts();
        write_varint(head, out);
        out.extend_from_slice(bytes);
    }

    fn parts(self) -> (u64, &'a [u8]) {
        match self {
            Self::Bytes(bytes) => ((bytes.len() as u64) << 2, bytes),
            Self::Integer(integer @ 0..) => (integer.cast_unsigned() << 1 | 0b1, &[]),
            Self::Integer(integer) => ((!integer).cast_unsigned() << 2 | 0b10, &[]),
        }
    }

    #[inline]
    pub(super) fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let head = take_number(rest)?;
        Some(match head & 0b11 {
            0b00 => Self::Bytes(rest.split_off(..(head >> 2) as usize)?),
            0b10 => Self::Integer(!(head >> 2).cast_signed()),
            _ => Self::Integer((head >> 1).cast_signed()),
        })
    }
}

/// The field names and values of a stored entry, alternating.
#[derive(Debug, Clone)]
pub(crate) struct Fields<'a> {
    /// The block's shared names. It is empty if `words` includes the names.
    names: &'a [u8],
    words: &'a [u8],
    is_at_name: bool,
}

impl<'a> Fields<'a> {
    pub(super) fn new(names: &'a [u8], words: &'a [u8]) -> Self {
        Self { names, words, is_at_name: true }
    }

    pub(super) fn has_names_of(&self, other: &Self) -> bool {
        !self.names.is_empty() && self.names == other.names || self.clone().step_by(2).eq(other.clone().step_by(2))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = Word<'a>> {
        let (mut words, has_names) = (self.words, self.names.is_empty());
        std::iter::from_fn(move || {
            if has_names {
                Word::take(&mut words)?;
            }
            Word::take(&mut words)
        })
    }

    /// Replaces the contents of `buffer` with the entry's text, and returns it.
    pub(super) fn text(self, buffer: &mut Vec<u8>) -> &[u8] {
        buffer.clear();
        self.for_each(|word| word.with_text(|text| write_bytes(text, buffer)));
        buffer
    }

    pub(super) fn text_bytes(self) -> usize {
        self.map(|word| prefixed_bytes(word.text_len())).sum()
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Word<'a>;

    #[inline]
    fn next(&mut self) -> Option<Word<'a>> {
        let is_shared = self.is_at_name && !self.names.is_empty();
        self.is_at_name = !self.is_at_name;
        if is_shared { Word::take(&mut self.names) } else { Word::take(&mut self.words) }
    }
}

/// The text of an entry that consists of whole pairs of a name and a value.
#[derive(Debug, Clone, Copy)]
pub(super) struct Text<'a>(&'a [u8]);

impl<'a> Text<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        // A length prefix that is longer than necessary also makes the sum differ.
        let pairs = Self(bytes).pairs().map(|(name, value)| prefixed_bytes(name.len()) + prefixed_bytes(value.len()));
        (pairs.sum::<usize>() == bytes.len()).then_some(Self(bytes))
    }

    pub(super) fn len(self) -> usize {
        self.0.len()
    }

    pub(super) fn pairs(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone {
        let mut rest = self.0;
        std::iter::from_fn(move || Some((take_bytes(&mut rest)?, take_bytes(&mut rest)?)))
    }
}

/// Reads a varint, with a fast path for a single byte.
#[inline]
pub(super) fn take_number(rest: &mut &[u8]) -> Option<u64> {
    match **rest {
        [small @ 0..0x80, ref tail @ ..] => {
            *rest = tail;
            Some(small.into())
        }
        _ => take_varint(rest),
    }
}

#[inline]
pub(super) fn varint_bytes(number: u64) -> usize {
    if number < 0x80 { 1 } else { number.ilog2() as usize / 7 + 1 }
}

/// The size of `len` bytes and their length prefix.
pub(super) fn prefixed_bytes(len: usize) -> usize {
    varint_bytes(len as u64) + len
}
