//! The byte encodings of numbers, strings and frames in records.

use ringmaster_ring::{Database, Slot, SlotRange};

/// The maximum size of the length prefix before a record's content.
pub(super) const FRAME_BYTES_MAX: usize = 10;

#[cfg(test)]
pub(crate) fn write_frame(content: &[u8], out: &mut Vec<u8>) {
    write_bytes(content, out);
}

/// The content of the first record, and the bytes after its frame. `None` at the end, or if the frame is truncated.
pub(crate) fn split_frame(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = bytes;
    let content = take_bytes(&mut rest)?;
    Some((content, rest))
}

pub(crate) fn write_varint(value: u64, out: &mut Vec<u8>) {
    match value {
        small @ 0..0x80 => out.push(small as u8),
        _ => out.extend_from_slice(varint(value, &mut [0; FRAME_BYTES_MAX])),
    }
}

/// Encodes a varint at the start of `buffer`, and returns the bytes written.
pub(super) fn varint(mut value: u64, buffer: &mut [u8; FRAME_BYTES_MAX]) -> &[u8] {
    let mut len = 0;
    for byte in buffer.iter_mut() {
        len += 1;
        *byte = (value & 0x7f) as u8;
        value >>= 7;
        if value == 0 {
            break;
        }
        *byte |= 0x80;
    }
    buffer.get(..len).unwrap_or_default()
}

pub(crate) fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    write_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

pub(crate) fn write_range(SlotRange { first, last }: &SlotRange, out: &mut Vec<u8>) {
    [first, last].iter().for_each(|slot| write_varint(slot.number().into(), out));
}

pub(crate) fn take_range(rest: &mut &[u8]) -> Option<SlotRange> {
    let mut take_slot = || Slot::new(take_varint(rest)?.try_into().ok()?);
    let first = take_slot()?;
    let last = take_slot()?;
    (first <= last).then_some(SlotRange { first, last })
}

#[inline]
pub(super) fn write_operation(op: u8, db: Database, out: &mut Vec<u8>) {
    match db.encode() {
        (first, None) => out.extend_from_slice(&[op, first]),
        (first, Some(second)) => out.extend_from_slice(&[op, first, second]),
    }
}

pub(super) fn write_database(db: Database, out: &mut Vec<u8>) {
    let (first, second) = db.encode();
    out.extend([first].into_iter().chain(second));
}

/// `None` if the bytes end early or are not a valid database.
#[inline]
pub(super) fn take_database(rest: &mut &[u8]) -> Option<Database> {
    let first = take_u8(rest)?;
    let second = if Database::has_second_byte(first) { Some(take_u8(rest)?) } else { None };
    Database::decode(first, second).checked()
}

pub(crate) fn take_u8(rest: &mut &[u8]) -> Option<u8> {
    let (&first, tail) = rest.split_first()?;
    *rest = tail;
    Some(first)
}

pub(crate) fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    let (bytes, tail) = rest.split_first_chunk::<8>()?;
    *rest = tail;
    Some(u64::from_le_bytes(*bytes))
}

#[inline]
pub(crate) fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let [small @ 0..0x80, ref tail @ ..] = **rest else { return take_long_varint(rest) };
    *rest = tail;
    Some(small.into())
}

fn take_long_varint(rest: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = take_u8(rest)?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

pub(crate) fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_varint(rest)?).ok()?;
    let (bytes, tail) = rest.split_at_checked(len)?;
    *rest = tail;
    Some(bytes)
}
