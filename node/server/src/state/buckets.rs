//! Applies the ring's buckets to this member's engine and users, and limits their request rates.
//!
//! Computes this shard's share of each bucket's limits, and how long a bucket's request has to wait. The commands that
//! a bucket may use are in `acl::buckets`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringmaster_engine::{BucketLimits, CacheChange, Ctx, Engine, Permit, UnixMs};
use ringmaster_replica::Mono;
use ringmaster_ring::{Bucket, Buckets, Database, Ring};

use super::Shared;
use super::acl::OwnBucket;

pub(crate) const NS_PER_MS: u64 = 1_000_000;
const NS_PER_S: u64 = 1_000 * NS_PER_MS;
/// An idle bucket may send a burst of as many requests as its rate limit allows in this time.
const BURST_NS: u64 = NS_PER_S;

/// Each bucket's rate limiter on this member, indexed by its database.
#[derive(Debug)]
pub(crate) struct BucketRates(pub(crate) [Rate; 256]);

/// A rate limiter using the generic cell rate algorithm (ITU-T I.371): each request takes the next turn, and turns are
/// one interval apart.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(crate) struct Rate {
    /// 0 for no limit.
    interval_ns: AtomicU64,
    next_turn_ns: AtomicU64,
}

/// A request's state in its bucket's rate limiter.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum RateTurn {
    #[default]
    None,
    /// The request was counted, and may run from this time on.
    At(Mono),
}

impl Default for BucketRates {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Rate::default()))
    }
}

impl BucketRates {
    pub(crate) fn is_limited(&self, db: Database) -> bool {
        let rate = db.bucket().and_then(|bucket| self.0.get(usize::from(bucket)));
        rate.is_some_and(|rate| rate.interval_ns.load(Ordering::Relaxed) > 0)
    }
}

impl Rate {
    /// Returns when a request may run, and reserves that time. Reserves nothing if the time is later than `now` and
    /// `waits` is false.
    pub(crate) fn take_turn(&self, Mono(now_ns): Mono, waits: bool) -> Mono {
        let interval_ns = self.interval_ns.load(Ordering::Relaxed);
        if interval_ns == 0 {
            return Mono(now_ns);
        }
        let due = |turn_ns: u64| turn_ns.saturating_add(interval_ns.min(BURST_NS)).saturating_sub(BURST_NS);
        let take =
            |turn_ns: u64| (waits || due(turn_ns) <= now_ns).then(|| turn_ns.max(now_ns).saturating_add(interval_ns));
        let (Ok(turn_ns) | Err(turn_ns)) = self.next_turn_ns.try_update(Ordering::Relaxed, Ordering::Relaxed, take);
        Mono(due(turn_ns))
    }

    fn set(&self, interval_ns: u64) {
        if self.interval_ns.swap(interval_ns, Ordering::Relaxed) != interval_ns {
            self.next_turn_ns.store(0, Ordering::Relaxed);
        }
    }
}

/// Applies a ring's buckets. `former` holds those of the previous ring.
pub(crate) fn apply_ring(shared: &Shared, former: &Arc<Buckets>, ring: &Ring) {
    let compressed = ring.buckets.buckets.values().filter(|bucket| bucket.compresses).map(|bucket| bucket.db);
    shared.engine.compression.configure(ring.settings.compresses, &Vec::from_iter(compressed));
    if former.is_empty() && ring.buckets.is_empty() {
        return;
    }
    // A member without slots runs little besides topology commands, so it gets the full limits.
    let shard = ring.shard_of_member(shared.holder.member).map(|(shard, _)| shard);
    // A single-shard bucket gets its whole quota on every shard, so that no limit changes while its slot migrates.
    let share = |bucket: &Bucket, whole| {
        let shard = shard.filter(|_| bucket.placement.is_spread());
        let by_slots = shard.map(|shard| ring.share_of(shard, whole)).filter(|share| *share > 0);
        // During scaling a shard may have few slots but a large key in them, so it gets at least an equal share.
        by_slots.map_or(whole, |share| share.max(whole.div_ceil(ring.shards.len() as u64)))
    };
    let limits = ring.buckets.buckets.values().map(|bucket| {
        let ttl_default_ms = bucket.ttl_default_ms;
        let ttl_max_ms = bucket.ttl_max_ms;
        let is_here = |slot| shard.is_some_and(|shard| ring.holds_slot(shard, slot));
        let limits = BucketLimits {
            bytes_max: share(bucket, bucket.memory_bytes),
            ttl_default_ms,
            ttl_max_ms,
            placement: bucket.placement,
            is_on_other_shard: !bucket.database().slot().is_none_or(is_here),
            rejects_when_full: bucket.rejects_when_full,
        };
        (bucket.db, limits)
    });
    shared.engine.set_buckets(&limits.collect());
    for bucket in ring.buckets.buckets.values() {
        // In requests per 1,000 seconds, since a share may be less than one per second.
        let requests =
            bucket.requests_per_s.map_or(0, |requests| share(bucket, u64::from(requests).saturating_mul(1_000)));
        if let Some(rate) = shared.bucket_rates.0.get(usize::from(bucket.db)) {
            rate.set((1_000 * NS_PER_S).checked_div(requests).unwrap_or(0));
        }
    }
    if *former == ring.buckets {
        return;
    }
    for bucket in ring.buckets.buckets.values() {
        if !former.buckets.values().any(|former| former.uid == bucket.uid) {
            shared.stats.reset_bucket(bucket.db);
            shared.memory.reset_bucket_peak(bucket.db);
        }
    }
    shared.pubsub.set_buckets(&ring.buckets);
    shared.acl.set_buckets(ring);
    let uid_in = |buckets: &Buckets, name: &str| buckets.buckets.get(name).map(|bucket| bucket.uid.clone());
    let is_gone = |name: &str| uid_in(former, name).is_some_and(|uid| Some(uid) != uid_in(&ring.buckets, name));
    for client in shared.registry.all() {
        if std::str::from_utf8(&client.names.lock().user).is_ok_and(is_gone) {
            client.request_close();
        }
    }
}

/// Evicts up to `budget` keys from each bucket that is over its memory limit, and deletes the keys and scripts of
/// deleted buckets. Call this frequently.
pub fn maintain_buckets(
    engine: &Engine,
    newest_ring: &dyn Fn() -> Option<Arc<Ring>>,
    (now, budget): (UnixMs, usize),
    permit: Permit<'_>,
) {
    engine.evict_in_buckets(now, budget, permit);
    for db in engine.bucket_uses().into_keys().chain(engine.indexes.buckets()) {
        // Read the ring after checking the gate. A replica may get a bucket's keys before it learns of the bucket, but
        // a primary always knows it.
        let is_deleted = || newest_ring().is_some_and(|ring| !ring.buckets.has_database(db));
        engine.empty_bucket(db, now, &|access| permit(access) && is_deleted());
    }
    let orphans = || {
        let mut ids = engine.script_caches.buckets();
        let Some(ring) = newest_ring().filter(|_| !ids.is_empty()) else { return Vec::new() };
        for live in ring.buckets.buckets.iter().map(|(name, bucket)| OwnBucket::new(name, bucket).id) {
            ids.retain(|id| *id != live);
        }
        ids
    };
    for id in orphans() {
        let permit: Permit<'_> = &|access| permit(access) && orphans().contains(&id);
        let ctx = Ctx { touches: false, ..Ctx::new(now, Database::ZERO, permit) };
        engine.change_script_cache(Some(id), CacheChange::Flush, &ctx);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Mono = Mono(100 * NS_PER_S);

    fn ten_a_second() -> Rate {
        let rate = Rate::default();
        rate.set(NS_PER_S / 10);
        rate
    }

    #[test]
    fn the_requests_of_a_second_pass_at_once_and_further_ones_wait_in_line() {
        let rate = ten_a_second();
        let waits: Vec<u64> = (0..13).map(|_| rate.take_turn(START, true).ms_since(START)).collect();
        assert_eq!(waits, [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 100, 200, 300]);
    }

    #[test]
    fn a_request_that_does_not_wait_takes_no_turn() {
        let rate = ten_a_second();
        let waits: Vec<u64> = (0..13).map(|_| rate.take_turn(START, false).ms_since(START)).collect();
        assert_eq!(waits[9..], [0, 100, 100, 100]);
    }

    #[test]
    fn a_share_of_less_than_one_request_a_second_lets_the_first_pass() {
        let rate = Rate::default();
        rate.set(3 * NS_PER_S);
        assert_eq!([0, 1].map(|_| rate.take_turn(START, true).ms_since(START)), [0, 3_000]);
    }
}
