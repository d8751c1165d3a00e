//! The sizes of slots and keys. They are tracked on every write, so reading them does not touch a collection's
//! elements.

use ringmaster_ring::{Database, Slot};

use super::{Engine, LaneBusy, LaneLocks};
use crate::keyspace::{DataType, Entry, Kind, lane_of, with_value};
use crate::time::UnixMs;

/// The size of a slot over all databases and buckets. Values in the disk tier count as if they were in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotSize {
    pub keys: u64,
    pub bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySize<'a> {
    pub db: Database,
    pub name: &'a [u8],
    /// The reply of `TYPE`.
    pub kind: &'static str,
    pub bytes: u64,
    /// `None` for a string, and for a value in the disk tier.
    pub elements: Option<u64>,
    pub has_ttl: bool,
}

impl Engine {
    /// `None` if another shard owns the slot.
    pub fn slot_size(&self, slot: Slot) -> Result<Option<SlotSize>, LaneBusy> {
        if !self.slots.is_own(slot) {
            return Ok(None);
        }
        let (keys, bytes) = self.lanes.lock_unless_busy(lane_of(slot))?.keys_and_bytes(slot);
        Ok(Some(SlotSize { keys, bytes }))
    }
}

impl LaneLocks {
    /// Visits the live keys among the next `count` keys of a slot, starting at the hash `from`, without counting a use.
    /// Returns the hash at which to continue.
    pub fn key_sizes(
        &self,
        (slot, from): (Slot, u64),
        count: usize,
        now: UnixMs,
        visit: impl FnMut(KeySize<'_>),
    ) -> Result<Option<u64>, LaneBusy> {
        let lane = self.lock_unless_busy(lane_of(slot))?;
        let mut entries = lane.in_hash_order(slot, from);
        let visited = entries.by_ref().take(count).map(|(_, entry)| entry);
        visited.filter(|entry| lane.is_live(entry, now)).map(size_of_key).for_each(visit);
        Ok(entries.next().map(|(hash, _)| hash))
    }
}

fn size_of_key(entry: &Entry) -> KeySize<'_> {
    let value = entry.value();
    let elements =
        with_value!(value, value => Some(value.length()), _ => None).filter(|_| value.kind() != Kind::String);
    KeySize {
        db: entry.db(),
        name: entry.key(),
        kind: value.kind().name(),
        bytes: (entry.bytes() + entry.cold().map_or(0, |cold| cold.saved_bytes())) as u64,
        elements: elements.map(|elements| elements as u64),
        has_ttl: entry.expires_at().is_some(),
    }
}
