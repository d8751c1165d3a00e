//! Writes a value in RDB format, whole or in pieces. Also has the length and string encoders that all data types use.

use super::{RdbType, RdbVersion, kind};
use crate::keyspace::{Item, Seed, ValueRef, with_value};

/// Where in a value a piece starts: an index, an element's hash or a stream ID. The first piece starts at 0.
pub(crate) type Offset = u128;

pub(crate) fn kind_of(value: ValueRef<'_>, version: RdbVersion) -> u8 {
    with_value!(value, value => value.rdb_kind(version), _ => kind::STRING)
}

/// A part of a value. The value must not change between its pieces.
#[derive(Clone, Copy)]
pub(crate) struct Piece {
    pub(crate) version: RdbVersion,
    /// See [`ExportRequest::pads_lengths`](crate::export::ExportRequest::pads_lengths).
    pub(crate) pads_lengths: bool,
    /// If set, hashes and sets are written in hash order, so that a later piece can resume.
    pub(crate) seed: Option<Seed>,
    pub(crate) from: Offset,
    /// The piece ends once the output is this long, but not before its first element.
    pub(crate) full_at: usize,
}

impl Piece {
    /// A piece that covers the whole value, without its type byte. Small hashes and sets keep their order.
    pub(crate) fn whole(version: RdbVersion) -> Self {
        Self { version, pads_lengths: true, seed: None, from: 0, full_at: usize::MAX }
    }

    /// Writes this piece of `value`. Returns the offset of the next piece, if there is one.
    pub(crate) fn write(self, value: ValueRef<'_>, out: &mut Vec<u8>) -> Option<Offset> {
        with_value!(value, value => value.write_rdb(self, out), _ => {
            debug_assert!(false, "a value in the disk tier must be read first");
            None
        })
    }

    pub(crate) fn elements<T>(
        self,
        count: usize,
        elements: impl Iterator<Item = (u64, T)>,
        write: impl Fn(T, &mut Vec<u8>),
        out: &mut Vec<u8>,
    ) -> Option<Offset> {
        self.count(count, out);
        let mut last = None;
        for (offset, element) in elements {
            // Elements with the same hash stay in one piece.
            if last.replace(offset).is_some_and(|last| last != offset) && out.len() >= self.full_at {
                return Some(offset.into());
            }
            write(element, out);
        }
        None
    }

    pub(crate) fn count(self, count: usize, out: &mut Vec<u8>) {
        if self.from == 0 {
            length(count as u64, out);
        }
    }
}

pub(crate) fn length(length: u64, out: &mut Vec<u8>) {
    match length {
        0..0x40 => out.push(length as u8),
        0x40..0x4000 => out.extend_from_slice(&[0x40 | (length >> 8) as u8, length as u8]),
        0x4000..=0xffff_ffff => {
            out.push(0x80);
            out.extend_from_slice(&(length as u32).to_be_bytes());
        }
        _ => {
            out.push(0x81);
            out.extend_from_slice(&length.to_be_bytes());
        }
    }
}

pub(crate) fn string(bytes: &[u8], out: &mut Vec<u8>) {
    length(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

pub(crate) fn item(item: Item<'_>, out: &mut Vec<u8>) {
    match item {
        // The format's own encodings of integers are quicker to write than their digits.
        Item::Int(int) if let Ok(int) = i16::try_from(int) => encoded_int(0xc1, int.to_le_bytes(), out),
        Item::Int(int) if let Ok(int) = i32::try_from(int) => encoded_int(0xc2, int.to_le_bytes(), out),
        _ => string(&item.text(), out),
    }
}

fn encoded_int<const N: usize>(encoding: u8, bytes: [u8; N], out: &mut Vec<u8>) {
    out.push(encoding);
    out.extend_from_slice(&bytes);
}
