//! Reads and writes lists in the RDB format.

use super::ListRef;
use crate::rdb::compact::{Form, Items};
use crate::rdb::input::Input;
use crate::rdb::read::{Buffers, Visit};
use crate::rdb::write::{Offset, Piece, item};
use crate::rdb::{RdbType, RdbVersion};
use crate::record::Change;

/// The type bytes.
mod kind {
    pub(super) const LIST: u8 = 1;
    pub(super) const LIST_ZIPLIST: u8 = 10;
    pub(super) const LIST_QUICKLIST: u8 = 14;
    pub(super) const LIST_QUICKLIST_2: u8 = 18;
}

impl RdbType for ListRef<'_> {
    const RDB_KINDS: &'static [u8] = &[kind::LIST, kind::LIST_ZIPLIST, kind::LIST_QUICKLIST, kind::LIST_QUICKLIST_2];

    fn read_rdb(kind: u8, input: &mut Input<'_>, [buffer, _]: &mut Buffers, visit: Visit<'_>) -> Option<()> {
        match kind {
            kind::LIST | kind::LIST_QUICKLIST | kind::LIST_QUICKLIST_2 => list(kind, input, buffer, visit),
            kind::LIST_ZIPLIST => list_items(Form::Ziplist.open(input.string(buffer)?)?, &mut 0, visit),
            _ => None,
        }
    }

    fn rdb_kind(self, _: RdbVersion) -> u8 {
        kind::LIST
    }

    fn write_rdb(self, piece: Piece, out: &mut Vec<u8>) -> Option<Offset> {
        let elements = (piece.from as u64..).zip(self.range(piece.from as usize, usize::MAX));
        piece.elements(self.len(), elements, item, out)
    }
}

fn list(kind: u8, input: &mut Input<'_>, buffer: &mut Vec<u8>, visit: Visit<'_>) -> Option<()> {
    /// A node of a quicklist that is one large element.
    const PLAIN: u64 = 1;
    let mut index = 0;
    for _ in 0..input.length()? {
        let form = match kind {
            kind::LIST => None,
            kind::LIST_QUICKLIST => Some(Form::Ziplist),
            _ => (input.length()? != PLAIN).then_some(Form::Listpack),
        };
        let node = input.string(buffer)?;
        if let Some(form) = form {
            list_items(form.open(node)?, &mut index, visit)?;
        } else {
            visit(Change::ListInsert { index, value: node });
            index += 1;
        }
    }
    Some(())
}

fn list_items(mut items: Items<'_>, index: &mut u64, visit: Visit<'_>) -> Option<()> {
    while !items.is_empty() {
        items.take()?.with_text(|value| visit(Change::ListInsert { index: *index, value }));
        *index += 1;
    }
    Some(())
}
