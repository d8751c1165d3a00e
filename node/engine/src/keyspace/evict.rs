//! Ranks keys for eviction, and finds a chosen key again. `engine::victims` compares the keys of all lanes.

use super::queues::queue_rank;
use super::usage::Usage;
use super::{Entry, Eviction, Hand, Lane};
use crate::time::UnixMs;

/// The eviction rank of a key that has expired, or that a tag flush has invalidated. Such keys are evicted first.
pub(crate) const DEAD_RANK: u64 = u64::MAX;

impl Eviction {
    /// Whether only keys with an expiry may be evicted.
    pub(crate) fn is_volatile(self) -> bool {
        matches!(self, Self::VolatileLru | Self::VolatileLfu | Self::VolatileRandom | Self::VolatileTtl)
    }

    /// Whether this policy, if it evicts at all, may evict the entry.
    pub(super) fn covers(self, entry: &Entry) -> bool {
        !self.is_volatile() || entry.has_expiry()
    }

    /// Keys of a higher rank are evicted first. `bytes` is called only if the policy needs the key's size.
    #[inline]
    pub(crate) fn rank(
        self,
        usage: Usage,
        expires_at: Option<UnixMs>,
        now: UnixMs,
        bytes: impl FnOnce() -> usize,
    ) -> u64 {
        match (self, expires_at) {
            (_, Some(at)) if at <= now => DEAD_RANK,
            (Self::VolatileTtl, at) => at.map_or(0, |at| DEAD_RANK - at.0),
            (Self::AllKeysRandom | Self::VolatileRandom, _) => 0,
            (Self::AllKeysS3Fifo, _) => queue_rank(usage, now),
            _ => usage.coldness(self.usage_kind(), now, bytes),
        }
    }
}

impl Lane {
    #[inline]
    pub(crate) fn rank(&self, policy: Eviction, entry: &Entry, now: UnixMs) -> u64 {
        if self.is_flushed(entry) {
            return DEAD_RANK;
        }
        policy.rank(entry.usage(), entry.expires_at(), now, || entry.data_bytes())
    }

    /// Finds an entry at a sampled position that the policy may evict and that `is_victim` accepts.
    pub(crate) fn find_victim(&self, policy: Eviction, at: Hand, is_victim: impl Fn(&Entry) -> bool) -> Option<&Entry> {
        let table = self.table_at(at.db, at.slot_index.into())?;
        table.entries.get(at.hash, |entry| policy.covers(entry) && is_victim(entry))
    }
}
