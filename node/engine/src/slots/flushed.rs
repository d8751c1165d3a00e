//! The slots that clients have flushed at this member since the slots came to its shard.
//!
//! A slot's former shard repeats its clients' flushes here, in case they missed the slot. A client that has flushed
//! the slot here did not miss it, and may have written to it since. The repeated flush therefore skips these slots.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use ringmaster_ring::{Database, SlotRange};

/// `None` stands for all databases.
type SlotsByDatabase = BTreeMap<Option<Database>, Vec<SlotRange>>;

#[derive(Debug, Default)]
pub(crate) struct FlushedSlots(Mutex<SlotsByDatabase>);

impl FlushedSlots {
    /// Records a client's flush. The caller holds the lanes of the slots.
    pub(crate) fn insert(&self, db: Option<Database>, slots: &[SlotRange]) {
        let mut by_database = self.lock();
        let flushed = by_database.entry(db).or_default();
        *flushed = SlotRange::union(flushed, slots);
    }

    /// The part of `slots` in which no client has flushed `db`. The caller holds the lanes of the slots.
    pub(crate) fn unflushed(&self, db: Option<Database>, slots: &[SlotRange]) -> Vec<SlotRange> {
        let by_database = self.lock();
        let flushed = |db| by_database.get(&db).map(Vec::as_slice).unwrap_or_default();
        SlotRange::difference(slots, &SlotRange::union(flushed(db), flushed(None)))
    }

    /// Forgets the flushes of all slots outside `slots`, because these slots bring new keys if they migrate back.
    pub(crate) fn retain(&self, slots: &[SlotRange]) {
        let others = SlotRange::difference(&[SlotRange::ALL], slots);
        self.lock().values_mut().for_each(|flushed| *flushed = SlotRange::difference(flushed, &others));
    }

    fn lock(&self) -> MutexGuard<'_, SlotsByDatabase> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
