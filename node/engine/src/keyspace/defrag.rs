//! A defragmentation pass: it visits every allocation of the keyspace, in small steps, and moves those that lie in
//! sparsely used memory pages.
//!
//! Clients may change anything between two steps. Allocations that they add meanwhile may be missed, and are left to
//! the next pass.

use ringmaster_ring::Database;

use super::buckets::is_bucket;
use super::lane::table_of;
use super::relocator::{DefragCursor, Relocator};
use super::sparse_pages::SparsePages;
use super::{Entry, Key, LANE_COUNT, Lane, SLOTS_PER_LANE, slabs};

/// A larger value is defragmented in separate steps.
const AT_ONCE_BYTES_MAX: usize = 16 << 10;

/// A pass over all data of an engine: see [`LaneLocks::defragment`](crate::LaneLocks::defragment).
#[derive(Debug)]
pub struct DefragPass {
    relocator: Relocator,
    lane: usize,
    /// The current table: its database (0 for the shared tables) and its slot's index in the lane. `None` after the
    /// lane's last table.
    table: Option<(Database, usize)>,
    hash: u64,
    /// The keys of large values that were found in the last hash table segment and await defragmentation. `resume` is
    /// the progress within the last key's value.
    large: Vec<(Database, Box<[u8]>)>,
    resume: DefragCursor,
}

impl DefragPass {
    /// Creates a pass that moves all allocations out of these memory pages.
    #[must_use]
    pub fn new(pages: &SparsePages) -> Self {
        let relocator = Relocator::new(pages);
        Self {
            relocator,
            lane: 0,
            table: Some((Database::ZERO, 0)),
            hash: 0,
            large: Vec::new(),
            resume: DefragCursor::default(),
        }
    }

    /// How many allocations it has moved since the last call.
    pub fn take_moved(&mut self) -> u64 {
        std::mem::take(&mut self.relocator.moved)
    }

    /// The lane of the next step. None once the pass is complete.
    pub(crate) fn lane(&self) -> Option<usize> {
        (self.lane < LANE_COUNT).then_some(self.lane)
    }

    /// Continues in the next lane.
    pub fn skip_lane(&mut self) {
        (self.lane, self.table, self.hash, self.resume) =
            (self.lane + 1, Some((Database::ZERO, 0)), 0, DefragCursor::default());
        self.large.clear();
    }
}

impl Drop for DefragPass {
    fn drop(&mut self) {
        slabs::reopen_all();
    }
}

impl Lane {
    /// Checks about `budget` allocations of this lane, which must be the pass's current lane.
    pub(crate) fn defragment(&mut self, pass: &mut DefragPass, budget: usize) {
        pass.relocator.work = 0;
        while pass.relocator.work < budget {
            pass.relocator.work += 1;
            if !pass.large.is_empty() {
                self.defragment_large(pass);
            } else if let Some(table) = pass.table {
                self.defragment_segment(pass, table);
            } else {
                return pass.skip_lane();
            }
        }
    }

    fn defragment_segment(&mut self, pass: &mut DefragPass, (db, slot_index): (Database, usize)) {
        let DefragPass { relocator, large, .. } = pass;
        if is_bucket(db) && (slot_index, pass.hash) == (0, 0) {
            self.buckets.defragment(db, relocator);
        }
        let table = if is_bucket(db) { self.buckets.table_mut(db, slot_index) } else { self.slots.get_mut(slot_index) };
        let next = table.and_then(|table| {
            table.entries.defragment(pass.hash, relocator, |entry, relocator| {
                entry.defragment(relocator);
                let Some(value) = entry.value_mut() else { return };
                if value.heap_bytes() > AT_ONCE_BYTES_MAX {
                    return large.push((entry.db(), entry.key().into()));
                }
                let mut next = Some(DefragCursor::default());
                while let Some(from) = next {
                    next = value.defragment(from, relocator);
                }
            })
        });
        pass.hash = next.unwrap_or(0);
        if next.is_none() {
            let next_bucket = || self.buckets.by_db.keys().find(|other| **other > db).map(|db| (*db, 0));
            pass.table = (slot_index + 1 < SLOTS_PER_LANE).then_some((db, slot_index + 1)).or_else(next_bucket);
        }
    }

    fn defragment_large(&mut self, pass: &mut DefragPass) {
        let Some((db, name)) = pass.large.last() else { return };
        let key = Key::new(self.seed, *db, name);
        let table = table_of(&mut self.slots, &mut self.buckets, &key);
        let entry = table.and_then(|table| table.entries.get_mut(key.hash, |entry| entry.has_key(key.db, key.bytes)));
        let value = entry.and_then(Entry::value_mut);
        let next = value.and_then(|value| value.defragment(pass.resume, &mut pass.relocator));
        pass.resume = next.unwrap_or_default();
        if next.is_none() {
            pass.large.pop();
        }
    }
}
