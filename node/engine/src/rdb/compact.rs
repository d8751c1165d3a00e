//! The compact encodings of small collections: listpacks and their predecessors. Each is one byte string that holds a
//! series of items.

pub(crate) use crate::keyspace::Item;

pub(crate) fn take<'a>(rest: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (taken, tail) = rest.split_at_checked(len)?;
    *rest = tail;
    Some(taken)
}

pub(crate) fn take_array<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, tail) = rest.split_first_chunk::<N>()?;
    *rest = tail;
    Some(*taken)
}

/// Reads a little-endian signed integer of `len` bytes.
fn take_int(rest: &mut &[u8], len: usize) -> Option<i64> {
    let bytes = take(rest, len)?;
    let raw = bytes.iter().rev().fold(0u64, |value, byte| value << 8 | u64::from(*byte));
    let shift = 64 - 8 * len as u32;
    Some((raw << shift).cast_signed() >> shift)
}

const END: u8 = 0xff;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Form {
    Listpack,
    Ziplist,
    Zipmap,
    Intset,
}

/// The items that have not been taken yet.
#[derive(Clone, Debug)]
pub(crate) struct Items<'a> {
    form: Form,
    rest: &'a [u8],
    /// The width of an intset's integers.
    int_bytes: usize,
    /// In a zipmap, names and values alternate.
    is_value: bool,
}

impl Form {
    /// Starts reading the items in `bytes`. Returns `None` if the header or the terminator is invalid.
    pub(crate) fn open(self, bytes: &[u8]) -> Option<Items<'_>> {
        let word = |at: usize| Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize);
        let after = |header_bytes: usize| bytes.get(header_bytes..)?.strip_suffix(&[END]);
        let (rest, int_bytes) = match self {
            Self::Listpack => (after(6).filter(|_| word(0) == Some(bytes.len()))?, 0),
            Self::Ziplist => (after(10)?, 0),
            Self::Zipmap => (after(1)?, 0),
            Self::Intset => {
                let width = word(0).filter(|width| matches!(width, 2 | 4 | 8))?;
                let count = word(4)?;
                (bytes.get(8..).filter(|rest| Some(rest.len()) == count.checked_mul(width))?, width)
            }
        };
        Some(Items { form: self, rest, int_bytes, is_value: false })
    }
}

impl<'a> Items<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// `None` if the next item is missing or malformed.
    pub(crate) fn take(&mut self) -> Option<Item<'a>> {
        let rest = &mut self.rest;
        let is_value = self.is_value;
        self.is_value = !is_value;
        match self.form {
            Form::Listpack => listpack_item(rest),
            Form::Ziplist => ziplist_item(rest),
            Form::Zipmap => zipmap_item(rest, is_value),
            Form::Intset => take_int(rest, self.int_bytes).map(Item::Int),
        }
    }

    pub(crate) fn take_int(&mut self) -> Option<i64> {
        self.take()?.to_int()
    }
}

/// Each item is followed by its own length.
fn listpack_item<'a>(rest: &mut &'a [u8]) -> Option<Item<'a>> {
    let before = rest.len();
    let [first] = take_array(rest)?;
    let item = match first {
        0..0x80 => Item::Int(i64::from(first)),
        0x80..0xc0 => Item::Bytes(take(rest, usize::from(first & 0x3f))?),
        0xc0..0xe0 => {
            let [second] = take_array(rest)?;
            let raw = i64::from(first & 0x1f) << 8 | i64::from(second);
            Item::Int(if raw >= 1 << 12 { raw - (1 << 13) } else { raw })
        }
        0xe0..0xf0 => {
            let [second] = take_array(rest)?;
            Item::Bytes(take(rest, usize::from(first & 0x0f) << 8 | usize::from(second))?)
        }
        0xf0 => {
            let len = u32::from_le_bytes(take_array(rest)?) as usize;
            Item::Bytes(take(rest, len)?)
        }
        0xf1 => Item::Int(take_int(rest, 2)?),
        0xf2 => Item::Int(take_int(rest, 3)?),
        0xf3 => Item::Int(take_int(rest, 4)?),
        0xf4 => Item::Int(take_int(rest, 8)?),
        _ => return None,
    };
    take(rest, back_length_bytes(before - rest.len(), rest.first() == Some(&0)))?;
    Some(item)
}

/// Each item begins with the length of the previous one.
fn ziplist_item<'a>(rest: &mut &'a [u8]) -> Option<Item<'a>> {
    zip_length(rest)?;
    let [first] = take_array(rest)?;
    Some(match first {
        0..0x40 => Item::Bytes(take(rest, usize::from(first))?),
        0x40..0x80 => {
            let [second] = take_array(rest)?;
            Item::Bytes(take(rest, usize::from(first & 0x3f) << 8 | usize::from(second))?)
        }
        0x80 => {
            let len = u32::from_be_bytes(take_array(rest)?) as usize;
            Item::Bytes(take(rest, len)?)
        }
        0xc0 => Item::Int(take_int(rest, 2)?),
        0xd0 => Item::Int(take_int(rest, 4)?),
        0xe0 => Item::Int(take_int(rest, 8)?),
        0xf0 => Item::Int(take_int(rest, 3)?),
        0xfe => Item::Int(take_int(rest, 1)?),
        0xf1..=0xfd => Item::Int(i64::from(first & 0x0f) - 1),
        _ => return None,
    })
}

/// A value may be followed by unused bytes.
fn zipmap_item<'a>(rest: &mut &'a [u8], is_value: bool) -> Option<Item<'a>> {
    let len = zip_length(rest)?;
    let [unused] = if is_value { take_array(rest)? } else { [0] };
    let item = Item::Bytes(take(rest, len)?);
    take(rest, unused.into()).map(|_| item)
}

fn zip_length(rest: &mut &[u8]) -> Option<usize> {
    match take_array(rest)? {
        [END] => None,
        [0xfe] => Some(u32::from_le_bytes(take_array(rest)?) as usize),
        [len] => Some(len.into()),
    }
}

/// The size of the length field that follows a listpack item, at 7 bits per byte. Redis 7.0 pads a length of exactly
/// 2^14-1, 2^21-1 or 2^28-1 with a leading zero. Redis 8.8 and Valkey 9.1 do not.
fn back_length_bytes(len: usize, is_padded: bool) -> usize {
    if len <= 127 { 1 } else { (len + usize::from(is_padded)).ilog2() as usize / 7 + 1 }
}

/// Writes a listpack, item by item.
#[derive(Debug)]
pub(crate) struct ListpackWriter {
    bytes: Vec<u8>,
    count: usize,
    /// Whether it writes lengths as Redis 7.0 does: see [`back_length_bytes`].
    pub(crate) pads_lengths: bool,
}

impl ListpackWriter {
    pub(crate) fn new() -> Self {
        Self { bytes: vec![0; 6], count: 0, pads_lengths: true }
    }

    pub(crate) fn push(&mut self, item: &[u8]) {
        if let Some(int) = if item.len() <= 20 { crate::resp::parse_int(item) } else { None } {
            return self.push_int(int);
        }
        let start = self.bytes.len();
        match item.len() {
            len @ 0..64 => self.bytes.push(0x80 | len as u8),
            len @ 64..4096 => self.bytes.extend_from_slice(&[0xe0 | (len >> 8) as u8, len as u8]),
            len => {
                self.bytes.push(0xf0);
                self.bytes.extend_from_slice(&(len as u32).to_le_bytes());
            }
        }
        self.bytes.extend_from_slice(item);
        self.end_item(start);
    }

    pub(crate) fn push_int(&mut self, int: i64) {
        let start = self.bytes.len();
        let wide = |out: &mut Vec<u8>, tag: u8, len: usize| {
            out.push(tag);
            out.extend(int.to_le_bytes().into_iter().take(len));
        };
        match int {
            0..128 => self.bytes.push(int as u8),
            -4096..4096 => self.bytes.extend_from_slice(&[0xc0 | (int >> 8) as u8 & 0x1f, int as u8]),
            -0x8000..0x8000 => wide(&mut self.bytes, 0xf1, 2),
            -0x80_0000..0x80_0000 => wide(&mut self.bytes, 0xf2, 3),
            -0x8000_0000..0x8000_0000 => wide(&mut self.bytes, 0xf3, 4),
            _ => wide(&mut self.bytes, 0xf4, 8),
        }
        self.end_item(start);
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.bytes.push(0xff);
        let total = (self.bytes.len() as u32).to_le_bytes();
        // If the count does not fit in the header, it saturates, and readers count the items themselves.
        let count = u16::try_from(self.count).unwrap_or(u16::MAX).to_le_bytes();
        let header = total.into_iter().chain(count);
        self.bytes.iter_mut().zip(header).for_each(|(byte, value)| *byte = value);
        self.bytes
    }

    /// Appends the item's length, 7 bits per byte, encoded to be read backwards.
    fn end_item(&mut self, start: usize) {
        let len = self.bytes.len() - start;
        let bytes = back_length_bytes(len, self.pads_lengths);
        for at in (0..bytes).rev() {
            let more = if at + 1 == bytes { 0 } else { 0x80 };
            self.bytes.push((len >> (7 * at)) as u8 & 0x7f | more);
        }
        self.count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_item_of_16_383_bytes_is_read_in_the_forms_of_old_and_new_servers() {
        for (pads_lengths, back_length) in [(true, &b"x\0\xff\xff"[..]), (false, b"x\x7f\xff")] {
            let mut writer = ListpackWriter { pads_lengths, ..ListpackWriter::new() };
            writer.push(&[b'x'; 16_378]);
            assert!(writer.bytes.ends_with(back_length));
            writer.push_int(7);
            let bytes = writer.finish();
            let mut items = Form::Listpack.open(&bytes).unwrap();
            assert_eq!((items.take(), items.take_int()), (Some(Item::Bytes(&[b'x'; 16_378])), Some(7)));
        }
    }

    proptest! {
        #[test]
        fn a_listpack_holds_what_was_written(
            ints in prop::collection::vec(
                prop_oneof![any::<i64>(), -5000i64..5000, -40_000i64..40_000, Just(i64::MIN)],
                0..40,
            ),
            lens in prop::collection::vec(
                prop_oneof![0usize..70, Just(130), Just(4095), Just(4096), Just(20_000)],
                0..6,
            ),
        ) {
            let mut writer = ListpackWriter::new();
            ints.iter().for_each(|int| writer.push(int.to_string().as_bytes()));
            let strings: Vec<Vec<u8>> = lens.iter().map(|len| vec![b'x'; *len]).collect();
            strings.iter().for_each(|string| writer.push(string));
            let bytes = writer.finish();
            let mut items = Form::Listpack.open(&bytes).unwrap();
            let expected =
                ints.iter().map(|int| Item::Int(*int)).chain(strings.iter().map(|string| Item::Bytes(string)));
            prop_assert!(std::iter::from_fn(|| items.take()).eq(expected) && items.is_empty());
        }
    }
}
