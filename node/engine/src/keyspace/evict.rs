//! Choosing keys to evict: a few are sampled and the worst of them goes, as in Redis; for S3-FIFO see `queues`.

use std::cmp::Reverse;

use ringmaster_ring::Database;

use super::buckets::is_bucket;
use super::entry::Entry;
use super::usage::{Noted, QueueState, Usage};
use super::{Key, Lane};
use crate::engine::Eviction;
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// How many entries are compared for one that goes. Redis's default.
const SAMPLES: usize = 5;
/// How many draws that may take where few keys may go: only those with an expiry, or none that is cold.
pub(super) const DRAWS_MAX: usize = 64;

/// The entries that are not to be evicted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spared<'a, 'k> {
    pub(crate) key: Option<&'a Key<'k>>,
    /// Those whose values lie in the disk tier.
    pub(crate) cold: bool,
}

impl Spared<'_, '_> {
    pub(super) fn has(self, entry: &Entry) -> bool {
        self.key.is_some_and(|key| entry.is(key.db, key.bytes)) || self.cold && entry.cold().is_some()
    }
}

impl Eviction {
    fn only_volatile(self) -> bool {
        matches!(self, Self::VolatileLru | Self::VolatileLfu | Self::VolatileRandom | Self::VolatileTtl)
    }

    /// Whether a policy that evicts may take this entry.
    pub(super) fn covers(self, entry: &Entry) -> bool {
        !self.only_volatile() || entry.expires_at().is_some()
    }
}

impl Lane {
    /// Gives a key the usage that it had at another shard. Its place in a queue means nothing here.
    pub(crate) fn adopt_usage(&mut self, key: &Key<'_>, mut usage: Usage) {
        if self.eviction.notes() == Noted::Queue {
            let Some(entered) = self.entry(key).map(|entry| entry.usage().place().entered) else { return };
            usage = Usage::queued(QueueState { entered, ..usage.place() });
        }
        self.set_usage(key, usage);
    }

    /// How little the least used of a bucket's first few keys here is used, in a measure that all lanes share. The lane
    /// with the greatest result should evict. Between equals that is the one which was written to longest ago.
    pub(crate) fn idleness(&self, db: Database, now: UnixMs, among: LaneSlots) -> Option<impl Ord + use<>> {
        let idleness = |entry: &Entry| match self.eviction.notes() {
            Noted::Time => entry.usage().idle_s(now).cast_signed().max(0),
            Noted::Frequency => -i32::from(entry.usage().frequency(now)),
            Noted::Queue => -i32::from(entry.usage().place().uses),
        };
        let idlest = self.pool_entries(db, among).take(SAMPLES).map(idleness).max()?;
        Some((idlest, Reverse(self.last_seq)))
    }

    /// The key that is best evicted, out of a few that are drawn from some of the slots, other than `spared`; `None` if the policy allows
    /// none there. It is of the bucket that `db` names, or else of no bucket.
    pub(crate) fn find_victim(
        &mut self,
        db: Database,
        now: UnixMs,
        among: LaneSlots,
        spared: Spared<'_, '_>,
    ) -> Option<(Database, Box<[u8]>)> {
        let policy = if is_bucket(db) { self.eviction.in_buckets() } else { self.eviction };
        let has_volatile = || self.eviction_pool(db, among).any(|table| table.entries.tally > 0);
        if policy == Eviction::NoEviction
            || (policy.only_volatile() && !has_volatile())
            || self.pool_len(db, among) == 0
        {
            return None;
        }
        if policy.notes() == Noted::Queue {
            return self.find_unused(db, among, spared);
        }
        let mut rng = self.rng.clone();
        let may_go = |entry: &&Entry| policy.covers(entry) && !spared.has(entry);
        let drawn = (0..DRAWS_MAX).filter_map(|_| self.sample_pool(db, among, &mut rng)).filter(may_go).take(SAMPLES);
        // Least first: the one that was idle longest, used least, or expires soonest.
        let victim = drawn.min_by_key(|entry| match policy {
            Eviction::AllKeysLru | Eviction::VolatileLru => Reverse(u64::from(entry.usage().idle_s(now))),
            Eviction::AllKeysLfu | Eviction::VolatileLfu => Reverse(u64::from(u8::MAX - entry.usage().frequency(now))),
            Eviction::VolatileTtl => Reverse(entry.expires_at().map_or(0, |at| u64::MAX - at.0)),
            _ => Reverse(0),
        });
        // A lane may have cold values alone.
        let looks_max = if spared.cold { DRAWS_MAX } else { usize::MAX };
        // Where keys with an expiry are too rare to be drawn, the first that is met will do.
        let victim = victim.or_else(|| self.pool_entries(db, among).take(looks_max).find(may_go));
        let victim = victim.map(|entry| (entry.db(), entry.key().into()));
        self.rng = rng;
        victim
    }
}
