//! Exchanges usage hints with the other copies of a shard, so that each of them knows which keys are hot (ADR 0036).
//!
//! Hints are outside the log. They change no data, and may be lost.

use bytes::Bytes;

use super::Engine;
use crate::keyspace::{HintCursor, Key, Lane, UsageHint, lane_of};
use crate::record::{self, Effect};
use crate::time::UnixMs;

impl Engine {
    /// The next batch of usage hints for another copy of the shard. The engine collects hints only while this is called
    /// regularly.
    pub fn next_hints(&self, cursor: &mut HintCursor, now: UnixMs) -> Option<Bytes> {
        self.shared.hints.next(cursor, now)
    }

    /// At a replica: adopts the usage data that keys have at the primary.
    pub fn apply_primary_hints(&self, hints: &[u8], now: UnixMs) {
        self.apply_hints(hints, |lane, key, hint| lane.adopt_usage(key, hint, now));
    }

    /// At the primary: counts a replica's reads as uses, which in turn generates hints for the other replicas.
    pub fn apply_replica_hints(&self, hints: &[u8], now: UnixMs) {
        self.apply_hints(hints, |lane, key, hint| lane.add_remote_use(key, hint, now));
    }

    /// Skips keys in busy lanes, and hints that cannot be decoded.
    fn apply_hints(&self, hints: &[u8], apply: impl Fn(&mut Lane, &Key<'_>, UsageHint)) {
        for effect in record::effects(hints) {
            if let Ok(Effect::Usage { db, key, hint }) = effect {
                let key = Key::new(self.seed, db, key);
                if let Some(mut lane) = self.lanes.try_lock(lane_of(key.slot)) {
                    apply(&mut lane, &key, hint);
                }
            }
        }
    }
}
