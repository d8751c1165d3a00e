//! The items of a probe, and their encoding. Members of different versions exchange them.
//!
//! ```text
//! probe = (tag:u8 fields digest:u64)*       numbers are varints, and names are length-prefixed
//! ```

use ringmaster_ring::{Database, Slot};

use crate::keyspace::{self, EntryId, Part};
use crate::record::{take_bytes, take_u8, take_varint, write_bytes, write_varint};

const KEY_COUNT: u8 = 0;
const WHOLE_KEY: u8 = 1;
const KEY_HEADER: u8 = 2;
const RANGE: u8 = 3;
const ELEMENT: u8 = 4;
const STREAM_ENTRY: u8 = 5;
const GROUP: u8 = 6;
const CONSUMER: u8 = 7;
const PENDING: u8 = 8;

#[derive(Clone, Copy, Debug)]
pub(super) enum Item<'a> {
    KeyCount(Slot),
    WholeKey(Database, &'a [u8]),
    /// The type, length, expiry and other attributes of a large key.
    KeyHeader(Database, &'a [u8]),
    /// A part of the key in the preceding `KeyHeader`.
    Part(Part<'a>),
}

impl<'a> Item<'a> {
    pub(super) fn write(self, out: &mut Vec<u8>) {
        match self {
            Self::KeyCount(slot) => write(KEY_COUNT, &[slot.number().into()], &[], out),
            Self::WholeKey(db, key) => write(WHOLE_KEY, &[u16::from(db).into()], &[key], out),
            Self::KeyHeader(db, key) => write(KEY_HEADER, &[u16::from(db).into()], &[key], out),
            Self::Part(part) => part.write(out),
        }
    }

    pub(super) fn take(rest: &mut &'a [u8]) -> Option<Self> {
        if *rest.first()? > KEY_HEADER {
            return Part::take(rest).map(Self::Part);
        }
        let tag = take_u8(rest)?;
        let number = take_number::<u16>(rest)?;
        Some(match tag {
            KEY_COUNT => Self::KeyCount(Slot::new(number)?),
            WHOLE_KEY => Self::WholeKey(number.try_into().ok()?, take_bytes(rest)?),
            _ => Self::KeyHeader(number.try_into().ok()?, take_bytes(rest)?),
        })
    }
}

impl<'a> Part<'a> {
    pub(super) fn write(self, out: &mut Vec<u8>) {
        match self {
            Self::Range { start, end } => write(RANGE, &[start as u64, end as u64], &[], out),
            Self::Element(name) => write(ELEMENT, &[], &[&name.text()], out),
            Self::StreamEntry(id) => write(STREAM_ENTRY, &[id.ms, id.seq], &[], out),
            Self::Group(group) => write(GROUP, &[], &[group], out),
            Self::Consumer { group, name } => write(CONSUMER, &[], &[group, name], out),
            Self::Pending { group, id } => write(PENDING, &[id.ms, id.seq], &[group], out),
        }
    }

    pub(super) fn take(rest: &mut &'a [u8]) -> Option<Self> {
        Some(match take_u8(rest)? {
            RANGE => Self::Range { start: take_number(rest)?, end: take_number(rest)? },
            ELEMENT => Self::Element(keyspace::Item::Bytes(take_bytes(rest)?)),
            STREAM_ENTRY => Self::StreamEntry(take_id(rest)?),
            GROUP => Self::Group(take_bytes(rest)?),
            CONSUMER => Self::Consumer { group: take_bytes(rest)?, name: take_bytes(rest)? },
            PENDING => Self::Pending { id: take_id(rest)?, group: take_bytes(rest)? },
            _ => return None,
        })
    }
}

fn write(tag: u8, numbers: &[u64], names: &[&[u8]], out: &mut Vec<u8>) {
    out.push(tag);
    numbers.iter().for_each(|number| write_varint(*number, out));
    names.iter().for_each(|name| write_bytes(name, out));
}

fn take_number<T: TryFrom<u64>>(rest: &mut &[u8]) -> Option<T> {
    take_varint(rest)?.try_into().ok()
}

fn take_id(rest: &mut &[u8]) -> Option<EntryId> {
    Some(EntryId { ms: take_varint(rest)?, seq: take_varint(rest)? })
}
