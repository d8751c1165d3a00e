//! An item of a collection (a member, a field, a value or a list element), and its encoding in packed collections and
//! list blocks.
//!
//! ```text
//! 0lllllll byte{l}                        up to 126 bytes
//! 01111111 varint(l - 127) byte{l}        more bytes
//! 1wwwnnnn byte{w}                        a signed integer: its low four bits, then w < 7 bytes, little-endian
//! 11110000 byte{8}                        any other 64-bit integer
//! ```

use std::ops::Deref;

use crate::invariant::OrBug;
use crate::record::take_varint;
use crate::resp::{parse_int, write_int};

const LONG: u8 = 0x7f;
const INT: u8 = 0x80;
/// The longest encoding of an integer, or of the length of a string.
const HEAD_BYTES_MAX: usize = 11;
const DIGITS_MAX: usize = 20;

/// Bytes, or an integer that represents its decimal text.
///
/// Items are compared by their representation. That is the same as comparing their texts for equality if both come from
/// one collection, or if each comes from a list, a packed collection or [`Item::of`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Item<'a> {
    Bytes(&'a [u8]),
    Int(i64),
}

/// The bytes that an [`Item`] represents.
pub(crate) enum Text<'a> {
    Borrowed(&'a [u8]),
    Digits { buffer: [u8; DIGITS_MAX], start: u8 },
}

/// An encoded item. Its bytes are not copied.
struct Encoded<'a> {
    head: [u8; HEAD_BYTES_MAX],
    head_len: usize,
    body: &'a [u8],
}

impl<'a> Item<'a> {
    /// Only the canonical text of an integer becomes an integer, so every item returns the text that it was made of.
    #[inline]
    pub(crate) fn of(text: &'a [u8]) -> Self {
        match text {
            [b'0'..=b'9' | b'-', ..] => parse_int(text).map_or(Self::Bytes(text), Self::Int),
            _ => Self::Bytes(text),
        }
    }

    #[inline]
    pub(crate) fn text(self) -> Text<'a> {
        match self {
            Self::Bytes(bytes) => Text::Borrowed(bytes),
            Self::Int(int) => {
                let mut buffer = [0; DIGITS_MAX];
                let start = (DIGITS_MAX - write_int(int, &mut buffer).len()) as u8;
                Text::Digits { buffer, start }
            }
        }
    }

    #[inline]
    pub(crate) fn with_text<R>(self, read: impl FnOnce(&[u8]) -> R) -> R {
        read(&self.text())
    }

    pub(crate) fn text_len(self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Int(int) => int.unsigned_abs().checked_ilog10().unwrap_or(0) as usize + 1 + usize::from(int < 0),
        }
    }

    /// The integer whose canonical text this item is.
    pub(crate) fn to_int(self) -> Option<i64> {
        match self {
            Self::Bytes(bytes) => parse_int(bytes),
            Self::Int(int) => Some(int),
        }
    }

    /// Decodes the item at the start of `rest`, and advances `rest` past it.
    #[inline(always)]
    pub(in crate::keyspace) fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let (&first, mut tail) = rest.split_first()?;
        if first < INT {
            let len = if first < LONG { first.into() } else { take_long_length(&mut tail)? };
            let bytes;
            (bytes, *rest) = tail.split_at_checked(len)?;
            return Some(Self::Bytes(bytes));
        }
        let width = usize::from(first >> 4 & 7);
        if width == 7 {
            let bytes;
            (bytes, *rest) = tail.split_first_chunk()?;
            return Some(Self::Int(i64::from_le_bytes(*bytes)));
        }
        *rest = tail.get(width..)?;
        let unused_bits = 60 - 8 * width;
        Some(Self::Int(((first_word(tail) << 4 | u64::from(first & 0xf)) << unused_bits).cast_signed() >> unused_bits))
    }

    pub(in crate::keyspace) fn encoded_len(self) -> usize {
        let Encoded { head_len, body, .. } = self.encode();
        head_len + body.len()
    }

    #[inline]
    fn encode(self) -> Encoded<'a> {
        let mut head = [0; HEAD_BYTES_MAX];
        let [first, more @ ..] = &mut head;
        let (more_len, body) = match self {
            Self::Bytes(bytes) => {
                *first = bytes.len().min(LONG.into()) as u8;
                (bytes.len().checked_sub(LONG.into()).map_or(0, |excess| write_long_length(excess, more)), bytes)
            }
            Self::Int(int) => {
                let width = signed_bits(int).saturating_sub(4).div_ceil(8);
                let (code, word, len) =
                    if width < 7 { (width << 4 | int as usize & 0xf, int >> 4, width) } else { (0x70, int, 8) };
                *first = INT | code as u8;
                let [word_bytes @ .., _, _] = more;
                *word_bytes = word.to_le_bytes();
                (len, &[][..])
            }
        };
        Encoded { head, head_len: 1 + more_len, body }
    }
}

impl Deref for Text<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Digits { buffer, start } => buffer.get(usize::from(*start)..).or_bug(),
        }
    }
}

/// Calls `write` with the encoding of `items`, in at most `2 * N` parts, and with their total length.
#[inline]
pub(in crate::keyspace) fn with_encoded<const N: usize, R>(
    items: Option<[Item<'_>; N]>,
    write: impl FnOnce(&[&[u8]], usize) -> R,
) -> R {
    let Some(items) = items else { return write(&[], 0) };
    let encoded = items.map(Item::encode);
    let parts = encoded.each_ref().map(|item| [item.head.get(..item.head_len).or_bug(), item.body]);
    write(parts.as_flattened(), encoded.iter().map(|item| item.head_len + item.body.len()).sum())
}

/// Copies `parts` back to back to the start of `target`.
#[inline]
pub(in crate::keyspace) fn copy_parts(parts: &[&[u8]], mut target: &mut [u8]) {
    for part in parts.iter().filter(|part| !part.is_empty()) {
        target.split_off_mut(..part.len()).map(|bytes| bytes.copy_from_slice(part)).or_bug();
    }
}

/// How many bits an integer needs in two's complement.
pub(super) fn signed_bits(int: i64) -> usize {
    (i64::BITS + 1 - (int ^ int >> 63).leading_zeros()) as usize
}

/// The first eight bytes as a little-endian number. Missing bytes count as 0.
#[inline(always)]
pub(super) fn first_word(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(word) => u64::from_le_bytes(*word),
        None => bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    }
}

#[inline]
fn take_long_length(rest: &mut &[u8]) -> Option<usize> {
    usize::try_from(take_varint(rest)?).ok()?.checked_add(LONG.into())
}

/// Writes `excess` as a varint, and returns how many bytes that takes.
fn write_long_length(excess: usize, out: &mut [u8]) -> usize {
    let len = excess.checked_ilog2().unwrap_or(0) as usize / 7 + 1;
    for (index, byte) in out.iter_mut().take(len).enumerate() {
        *byte = (excess >> (7 * index)) as u8 & 0x7f | if index + 1 < len { 0x80 } else { 0 };
    }
    len
}

#[cfg(test)]
pub(in crate::keyspace) mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Short strings, integers of every width, and texts that only resemble integers.
    pub(in crate::keyspace) fn short_text() -> impl Strategy<Value = Vec<u8>> {
        let resembling = ["", "-", "-0", "00", "007", "+1", " 1", "1 ", "1.0", "9223372036854775808"];
        prop_oneof![
            3 => (0usize..65, b'a'..b'd').prop_map(|(len, byte)| vec![byte; len]),
            3 => (-20i64..20).prop_map(|int| int.to_string().into_bytes()),
            3 => (any::<i64>(), 0u32..64).prop_map(|(int, shift)| (int >> shift).to_string().into_bytes()),
            1 => prop::sample::select(resembling.to_vec()).prop_map(|text| text.as_bytes().to_vec()),
        ]
    }

    fn assert_round_trip(text: &[u8]) {
        let item = Item::of(text);
        let encoded = with_encoded(Some([item]), |parts, _| parts.concat());
        assert_eq!((item.text_len(), item.encoded_len()), (text.len(), encoded.len()));
        for following in [&[][..], &[0xff; 9]] {
            let bytes = [&encoded, following].concat();
            let mut rest = bytes.as_slice();
            assert_eq!((Item::take(&mut rest), rest), (Some(item), following));
        }
        assert_eq!(*item.text(), *text);
    }

    #[test]
    fn items_at_the_limits_of_each_encoding_round_trip() {
        for limit in (0..64).map(|shift| i64::MAX >> shift) {
            for int in [limit, limit.wrapping_add(1), !limit, (!limit).wrapping_sub(1)] {
                assert_round_trip(int.to_string().as_bytes());
            }
        }
        for group in 0..10_000 {
            [group, group * 10_001, 100_000_000 - group]
                .iter()
                .for_each(|int| assert_round_trip(int.to_string().as_bytes()));
        }
        for len in [0, 1, 126, 127, 128, 254, 255, 256, 16_510, 16_511, 3_000_000] {
            assert_round_trip(&vec![b'x'; len]);
        }
    }

    proptest! {
        #[test]
        fn an_item_returns_its_text(text in short_text()) {
            assert_round_trip(&text);
        }
    }
}
