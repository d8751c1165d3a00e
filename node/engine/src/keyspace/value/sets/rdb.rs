//! Reads and writes sets in the RDB format.

use super::SetRef;
use crate::rdb::compact::{Form, Items};
use crate::rdb::input::Input;
use crate::rdb::read::{Buffers, Visit};
use crate::rdb::write::{Offset, Piece, item};
use crate::rdb::{RdbType, RdbVersion};
use crate::record::Change;

/// The type bytes.
mod kind {
    pub(super) const SET: u8 = 2;
    pub(super) const SET_INTSET: u8 = 11;
    pub(super) const SET_LISTPACK: u8 = 20;
}

impl RdbType for SetRef<'_> {
    const RDB_KINDS: &'static [u8] = &[kind::SET, kind::SET_INTSET, kind::SET_LISTPACK];

    fn read_rdb(kind: u8, input: &mut Input<'_>, [buffer, _]: &mut Buffers, visit: Visit<'_>) -> Option<()> {
        match kind {
            kind::SET => (0..input.length()?)
                .try_for_each(|_| input.string(buffer).map(|member| visit(Change::SetAdd { member }))),
            kind::SET_INTSET => set_items(Form::Intset.open(input.string(buffer)?)?, visit),
            kind::SET_LISTPACK => set_items(Form::Listpack.open(input.string(buffer)?)?, visit),
            _ => None,
        }
    }

    fn rdb_kind(self, _: RdbVersion) -> u8 {
        kind::SET
    }

    fn write_rdb(self, piece: Piece, out: &mut Vec<u8>) -> Option<Offset> {
        match piece.seed {
            Some(seed) => piece.elements(self.len(), self.iter_from(seed, piece.from as u64), item, out),
            None => piece.elements(self.len(), (0..).zip(self.iter()), item, out),
        }
    }
}

fn set_items(mut items: Items<'_>, visit: Visit<'_>) -> Option<()> {
    while !items.is_empty() {
        items.take()?.with_text(|member| visit(Change::SetAdd { member }));
    }
    Some(())
}
