//! Writes a value in the plainest encoding of its type, at once or in pieces.

mod stream;

pub(crate) use stream::depends_on_padding;

use super::{NO_EXPIRY, RdbVersion, kind};
use crate::keyspace::{HashRef, Seed, ValueRef};

/// The latest field expiry that Redis accepts, in the year 4199.
const REDIS_FIELD_EXPIRY_MS_MAX: u64 = (1 << 46) - 1;

/// Where in a value a piece starts: an index, an element's hash or a stream ID. The first piece starts at 0.
pub(crate) type Offset = u128;

/// Writes a value with its type, for DUMP.
pub(crate) fn value(value: ValueRef<'_>, out: &mut Vec<u8>) {
    out.push(kind_of(value, RdbVersion::Valkey80));
    Piece::whole(RdbVersion::Valkey80).write(value, out);
}

pub(crate) fn kind_of(value: ValueRef<'_>, version: RdbVersion) -> u8 {
    match (value, version) {
        (ValueRef::String(_) | ValueRef::Cold(_), _) => kind::STRING,
        (ValueRef::List(_), _) => kind::LIST,
        (ValueRef::Set(_), _) => kind::SET,
        (ValueRef::Hash(hash), RdbVersion::Valkey80) if hash.is_expiring() => kind::HASH_2,
        (ValueRef::Hash(hash), RdbVersion::Redis12) if hash.is_expiring() => kind::HASH_METADATA,
        (ValueRef::Hash(_), _) => kind::HASH,
        (ValueRef::SortedSet(_), _) => kind::ZSET_2,
        (ValueRef::Stream(_), RdbVersion::Redis10) => kind::STREAM_LISTPACKS_2,
        (ValueRef::Stream(_), _) => kind::STREAM_LISTPACKS_3,
    }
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
    /// All of a value, without its type. Small hashes and sets keep their order.
    pub(crate) fn whole(version: RdbVersion) -> Self {
        Self { version, pads_lengths: true, seed: None, from: 0, full_at: usize::MAX }
    }

    /// Returns where the next piece starts, if there is one.
    pub(crate) fn write(self, value: ValueRef<'_>, out: &mut Vec<u8>) -> Option<Offset> {
        let (from, index) = (self.from as u64, self.from as usize);
        match value {
            ValueRef::String(bytes) => {
                self.count(bytes.len(), out);
                let end = index.saturating_add(self.full_at.saturating_sub(out.len()).max(1)).min(bytes.len());
                out.extend_from_slice(bytes.get(index..end)?);
                (end < bytes.len()).then_some(end as Offset)
            }
            ValueRef::List(list) => self.elements(list.len(), (from..).zip(list.range(index, usize::MAX)), string, out),
            ValueRef::Set(set) => match self.seed {
                Some(seed) => self.elements(set.len(), set.iter_from(seed, from), string, out),
                None => self.elements(set.len(), (0..).zip(set.iter()), string, out),
            },
            ValueRef::Hash(hash) => self.hash(hash, out),
            ValueRef::SortedSet(set) => {
                let write = |(member, score): (&[u8], f64), out: &mut Vec<u8>| {
                    string(member, out);
                    out.extend_from_slice(&score.to_le_bytes());
                };
                // Highest first, because a skip list inserts fastest at its head.
                self.elements(set.len(), (from..).zip(set.range(0, set.len() - index, true)), write, out)
            }
            ValueRef::Stream(stream) => stream::write(stream, self, out),
            ValueRef::Cold(_) => {
                debug_assert!(false, "a value in the disk tier must be read first");
                None
            }
        }
    }

    fn hash(self, hash: HashRef<'_>, out: &mut Vec<u8>) -> Option<Offset> {
        let kind = kind_of(ValueRef::Hash(hash), self.version);
        // Redis stores field expiries relative to the earliest one, plus 1, and 0 for none.
        let earliest = hash.expiries().next().map_or(0, |(_, at)| at.0.min(REDIS_FIELD_EXPIRY_MS_MAX));
        if kind == kind::HASH_METADATA && self.from == 0 {
            out.extend_from_slice(&earliest.to_le_bytes());
        }
        let write = |(field, value): (&[u8], &[u8]), out: &mut Vec<u8>| {
            if kind == kind::HASH_METADATA {
                length(hash.expiry(field).map_or(0, |at| at.0.min(REDIS_FIELD_EXPIRY_MS_MAX) - earliest + 1), out);
            }
            string(field, out);
            string(value, out);
            if kind == kind::HASH_2 {
                let at = hash.expiry(field).and_then(|at| i64::try_from(at.0).ok());
                out.extend_from_slice(&at.unwrap_or(NO_EXPIRY).to_le_bytes());
            }
        };
        match self.seed {
            Some(seed) => self.elements(hash.len(), hash.iter_from(seed, self.from as u64), write, out),
            None => self.elements(hash.len(), (0..).zip(hash.iter()), write, out),
        }
    }

    fn elements<T>(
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

    fn count(self, count: usize, out: &mut Vec<u8>) {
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
