//! The field names and values of an entry, in two encodings.
//!
//! In a record they are *text*: alternating names and values, each prefixed with its length. In a block each is a
//! *word*, and the names are left out if they are the block's shared names. Only a value can be an integer.

use crate::keyspace::value::Item;
use crate::record::{take_bytes, take_varint, write_bytes, write_varint};

/// The lowest integer that fits in a word's varint.
const INTEGER_MIN: i64 = -(1 << 62);

/// Like [`Item::of`], for the integers that fit in a word.
pub(super) fn word_of(text: &[u8]) -> Item<'_> {
    match Item::of(text) {
        Item::Int(..INTEGER_MIN) => Item::Bytes(text),
        item => item,
    }
}

pub(super) fn word_bytes(word: Item<'_>) -> usize {
    let (head, bytes) = encode_word(word);
    varint_bytes(head) + bytes.len()
}

pub(super) fn write_word(word: Item<'_>, out: &mut Vec<u8>) {
    let (head, bytes) = encode_word(word);
    write_varint(head, out);
    out.extend_from_slice(bytes);
}

#[inline]
pub(super) fn take_word<'a>(rest: &mut &'a [u8]) -> Option<Item<'a>> {
    let head = take_varint(rest)?;
    Some(match head & 0b11 {
        0b00 => Item::Bytes(rest.split_off(..(head >> 2) as usize)?),
        0b10 => Item::Int(!(head >> 2).cast_signed()),
        _ => Item::Int((head >> 1).cast_signed()),
    })
}

/// A word is stored as a varint, whose low bits tell what the others are: `1` for a non-negative integer, `10` for the
/// complement of a negative one, and `00` for the length of the bytes that follow.
fn encode_word(word: Item<'_>) -> (u64, &[u8]) {
    match word {
        Item::Bytes(bytes) => ((bytes.len() as u64) << 2, bytes),
        Item::Int(int @ 0..) => (int.cast_unsigned() << 1 | 0b1, &[]),
        Item::Int(int) => ((!int).cast_unsigned() << 2 | 0b10, &[]),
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

    pub(super) fn values(&self) -> impl Iterator<Item = Item<'a>> {
        let mut words = self.words;
        let has_names = self.names.is_empty();
        std::iter::from_fn(move || {
            if has_names {
                take_word(&mut words)?;
            }
            take_word(&mut words)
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
    type Item = Item<'a>;

    #[inline]
    fn next(&mut self) -> Option<Item<'a>> {
        let is_shared = self.is_at_name && !self.names.is_empty();
        self.is_at_name = !self.is_at_name;
        if is_shared { take_word(&mut self.names) } else { take_word(&mut self.words) }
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

#[inline]
pub(super) fn varint_bytes(number: u64) -> usize {
    if number < 0x80 { 1 } else { number.ilog2() as usize / 7 + 1 }
}

/// The size of `len` bytes and their length prefix.
pub(super) fn prefixed_bytes(len: usize) -> usize {
    varint_bytes(len as u64) + len
}
