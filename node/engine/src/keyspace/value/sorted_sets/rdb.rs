//! Reads and writes sorted sets in the RDB format.

use super::SortedSetRef;
use crate::rdb::compact::{Form, Item, Items};
use crate::rdb::input::Input;
use crate::rdb::read::{Buffers, Visit};
use crate::rdb::write::{Offset, Piece, item};
use crate::rdb::{RdbType, RdbVersion};
use crate::record::Change;
use crate::resp::parse_double;

/// The type bytes.
mod kind {
    pub(super) const ZSET: u8 = 3;
    pub(super) const ZSET_2: u8 = 5;
    pub(super) const ZSET_ZIPLIST: u8 = 12;
    pub(super) const ZSET_LISTPACK: u8 = 17;
}

impl RdbType for SortedSetRef<'_> {
    const RDB_KINDS: &'static [u8] = &[kind::ZSET, kind::ZSET_2, kind::ZSET_ZIPLIST, kind::ZSET_LISTPACK];

    fn read_rdb(kind: u8, input: &mut Input<'_>, buffers: &mut Buffers, visit: Visit<'_>) -> Option<()> {
        let [buffer, _] = buffers;
        match kind {
            kind::ZSET | kind::ZSET_2 => sorted_set(kind, input, buffers, visit),
            kind::ZSET_ZIPLIST => sorted_set_items(Form::Ziplist.open(input.string(buffer)?)?, visit),
            kind::ZSET_LISTPACK => sorted_set_items(Form::Listpack.open(input.string(buffer)?)?, visit),
            _ => None,
        }
    }

    fn rdb_kind(self, _: RdbVersion) -> u8 {
        kind::ZSET_2
    }

    fn write_rdb(self, piece: Piece, out: &mut Vec<u8>) -> Option<Offset> {
        let write = |(member, score): (Item<'_>, f64), out: &mut Vec<u8>| {
            item(member, out);
            out.extend_from_slice(&score.to_le_bytes());
        };
        // Highest first, because a skip list inserts fastest at its head.
        let members = self.range(0, self.len() - piece.from as usize, true);
        piece.elements(self.len(), (piece.from as u64..).zip(members), write, out)
    }
}

fn sorted_set(kind: u8, input: &mut Input<'_>, [member, text]: &mut Buffers, visit: Visit<'_>) -> Option<()> {
    for _ in 0..input.length()? {
        let member = input.string(member)?;
        let score = if kind == kind::ZSET { text_score(input, text)? } else { f64::from_le_bytes(input.array()?) };
        set_score(member, score, visit)?;
    }
    Some(())
}

fn sorted_set_items(mut items: Items<'_>, visit: Visit<'_>) -> Option<()> {
    while !items.is_empty() {
        let member = items.take()?;
        let score = match items.take()? {
            Item::Int(int) => int as f64,
            Item::Bytes(text) => parse_double(text)?,
        };
        member.with_text(|member| set_score(member, score, visit))?;
    }
    Some(())
}

fn set_score(member: &[u8], score: f64, visit: Visit<'_>) -> Option<()> {
    (!score.is_nan()).then(|| visit(Change::ZSet { member, score }))
}

/// Reads a score stored as a length byte and text. Three special lengths stand for NaN and the infinities.
fn text_score(input: &mut Input<'_>, text: &mut Vec<u8>) -> Option<f64> {
    match input.byte()? {
        253 => None,
        254 => Some(f64::INFINITY),
        255 => Some(f64::NEG_INFINITY),
        len => input.bytes(len.into(), text).and_then(|()| parse_double(text)),
    }
}
