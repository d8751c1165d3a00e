//! The size at which a lane counts its entries (docs/internals/adr/0040).

use super::buckets::TABLE_BYTES;
use super::{Entry, Lane, SlotTable};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sizing {
    /// The memory that an entry takes here.
    Compact,
    /// The memory that it would take at a member of feature level 13.
    Older,
}

impl Sizing {
    #[inline]
    pub(super) fn bytes(self, entry: &Entry) -> usize {
        match self {
            Self::Compact => entry.bytes(),
            Self::Older => entry.bytes_at_level_13(),
        }
    }
}

impl Lane {
    /// Counts all entries again, unless the lane already uses this sizing. Returns whether it did.
    pub(crate) fn set_sizing(&mut self, sizing: Sizing) -> bool {
        if std::mem::replace(&mut self.sizing, sizing) == sizing {
            return false;
        }
        let mut recount = |table: &mut SlotTable, table_bytes: usize| {
            let after = table_bytes + table.entries.iter().map(|entry| sizing.bytes(entry)).sum::<usize>();
            let before = std::mem::replace(&mut table.used_bytes, after);
            self.used_bytes = self.used_bytes + after - before;
            (before, after)
        };
        self.slots.iter_mut().for_each(|table| _ = recount(table, 0));
        for (db, db_tables) in &mut self.buckets.by_db {
            for (_, table) in db_tables.iter_mut() {
                let (before, after) = recount(table, TABLE_BYTES);
                self.buckets.tallies.change(*db, (0, before), (0, after));
            }
        }
        true
    }
}
