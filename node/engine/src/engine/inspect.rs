//! Reads keys for a comparison with another server, without expiring them or counting a use.

mod fingerprint;

pub use fingerprint::Fingerprint;
use ringmaster_ring::{Database, Slot};

use super::{Engine, LaneLocks, UnreadableValue};
use crate::keyspace::{Key, lane_of};
use crate::time::UnixMs;

impl Engine {
    /// `None` if the key is absent, or has expired by `now`. It may wait for the disk tier.
    pub fn fingerprint(&self, db: Database, key: &[u8], now: UnixMs) -> Result<Option<Fingerprint>, UnreadableValue> {
        let key = Key::new(self.seed, db, key);
        let lane = self.lanes.lock(lane_of(key.slot));
        let entry = lane.as_ref().and_then(|lane| lane.entry(&key));
        entry.map_or(Ok(None), |entry| self.with_value(entry, |entry| Fingerprint::of_entry(entry, now)))
    }
}

impl LaneLocks {
    /// Passes the keys of a slot to `take`, starting at the hash `from`. Returns the hash of the first key for which
    /// `take` returns `false`.
    pub fn list_keys(&self, slot: Slot, from: u64, mut take: impl FnMut(Database, &[u8]) -> bool) -> Option<u64> {
        let lane = self.lock(lane_of(slot))?;
        lane.in_hash_order(slot, from).find(|(_, entry)| !take(entry.db(), entry.key())).map(|(hash, _)| hash)
    }
}
