//! Estimates the hit ratio with less and with more memory, for each bucket and for the keys outside buckets.
//!
//! Keys are sampled by their hash, and the sampling rate falls until they fit a fixed budget (SHARDS: Waldspurger et
//! al., FAST 2015). Four miniature caches replay the lookups and writes of these keys (the same authors, ATC 2017). An
//! estimate is the measured miss ratio plus the difference between two miniatures, so that errors which they have in
//! common cancel out.
//!
//! A *pool* is one bucket, or all keys outside buckets.

mod miniature;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ringmaster_ring::{BUCKET_DATABASES, Database, HitCurve};

use self::miniature::{Miniature, ReplayParams};
use super::Engine;
use crate::keyspace::{Entry, Eviction, Key};
use crate::resp::Lookups;
use crate::time::UnixMs;

/// How many keys the simulated caches of one pool hold together. Buckets share a budget, within these bounds.
const KEYS_MAX: usize = 8_192;
const KEYS_MIN: usize = 512;
const KEYS_OF_ALL_BUCKETS: usize = 4 * KEYS_MAX;
/// How many lookups and writes the simulated caches replay between two updates of the estimates. This bounds their CPU
/// time.
const EVENTS_MAX: usize = 5_000;
/// The sampling rate doubles after this many seconds with few sampled keys and events.
const SPARSE_S: f64 = 60.0;
/// The time constant with which the counts decay exponentially.
const WINDOW_S: f64 = 600.0;
/// An estimate needs this many recent lookups in total, and this many of sampled keys.
const LOOKUPS_MIN: f64 = 1_000.0;
const SAMPLED_LOOKUPS_MIN: f64 = 200.0;
/// The largest simulated cache counts as still warming up while it has recently gained this fraction of its data.
const WARMING_SHARE: f64 = 0.25;

/// The estimators by bucket number, with 0 for the keys outside buckets.
#[derive(Debug)]
pub struct HitCurves {
    /// A key is sampled if the low half of its hash is below its pool's threshold.
    thresholds: [AtomicU32; 256],
    estimators: [Mutex<Option<Box<Estimator>>>; 256],
}

#[derive(Debug)]
struct Estimator {
    threshold: u32,
    pool: PoolState,
    /// One simulated cache for the current memory size, and one for each of [`HitCurve::MEMORY_FACTORS`].
    miniatures: [Miniature; 4],
    updated_at: UnixMs,
    /// The member's counters at the last update.
    totals: Lookups,
    /// The lookups and writes replayed since the last update.
    events: usize,
    since_update: ReplayCounts,
    /// The seconds with lookups since the sampling rate last rose.
    active_s: f64,
    /// For how many seconds there have been few sampled keys and events.
    sparse_s: f64,
    window: Window,
}

/// The results of replaying lookups in the simulated caches.
#[derive(Clone, Copy, Debug, Default)]
struct ReplayCounts {
    lookups: f64,
    /// How many more misses each other size had than the current size, scaled to all keys.
    extra_misses: [f64; 3],
}

/// Recent counts, which decay exponentially.
#[derive(Debug, Default)]
struct Window {
    seconds: f64,
    lookups: f64,
    hits: f64,
    /// The real lookups during the time that `replayed` covers.
    covered_lookups: f64,
    replayed: ReplayCounts,
    /// The size of the largest simulated cache, scaled to all keys, and its recent growth.
    largest_bytes: f64,
    growth_bytes: f64,
}

impl Default for HitCurves {
    fn default() -> Self {
        Self { thresholds: [const { AtomicU32::new(0) }; 256], estimators: [const { Mutex::new(None) }; 256] }
    }
}

impl Engine {
    /// Updates the estimates. Call it about once a second. `totals` returns the member's counters for a bucket, or for
    /// the keys outside buckets.
    pub fn update_hit_curves(&self, now: UnixMs, totals: impl Fn(Option<u8>) -> Lookups) {
        let buckets = self.buckets.all().filter(|db| self.bucket_bytes_max(*db) > 0).count();
        let keys_max = (KEYS_OF_ALL_BUCKETS / buckets.max(1)).clamp(KEYS_MIN, KEYS_MAX);
        let mut in_buckets = 0_u64;
        for db in self.buckets.all() {
            let used_bytes = self.shared.tallies.bytes(db);
            in_buckets = in_buckets.saturating_add(used_bytes);
            let policy = self.bucket_eviction(db);
            let pool = PoolState { capacity_bytes: self.bucket_bytes_max(db) as u64, used_bytes, policy, keys_max };
            self.hit_curves.update(db, pool, now, || totals(db.bucket()));
        }
        let tier_bytes = self.tier.get().map_or(0, |tier| tier.config.size_bytes);
        let capacity_bytes = match self.limits.maxmemory_bytes() {
            0 => u64::MAX,
            limit => limit.saturating_add(tier_bytes).saturating_sub(in_buckets).max(1),
        };
        let used_bytes = self.data_bytes().saturating_sub(in_buckets);
        let pool = PoolState { capacity_bytes, used_bytes, policy: self.limits.eviction(), keys_max: KEYS_MAX };
        self.hit_curves.update(Database::ZERO, pool, now, || totals(None));
    }
}

#[derive(Clone, Copy, Debug)]
struct PoolState {
    /// 0 for a bucket that does not exist.
    capacity_bytes: u64,
    used_bytes: u64,
    policy: Eviction,
    keys_max: usize,
}

impl HitCurves {
    /// The estimated hit ratios at other memory sizes, for one bucket or for the keys outside buckets. `None` if this
    /// member had no recent lookups there.
    pub fn curve(&self, bucket: Option<u8>) -> Option<HitCurve> {
        self.lock(Database::from_byte(bucket.unwrap_or(0)))?.as_ref()?.window.curve()
    }

    /// Replays a lookup that counts as a hit or a miss.
    #[inline]
    pub(super) fn record_lookup(&self, key: &Key<'_>, found: Option<&Entry>, now: UnixMs) {
        if self.is_sampled(key) {
            self.replay(key, &mut |estimator| estimator.look_up(key, found, now));
        }
    }

    /// Replays a change of a key other than an eviction. `entry` returns the key's state after the change.
    #[inline]
    pub(super) fn record_write<'e>(&self, key: &Key<'_>, entry: impl Fn() -> Option<&'e Entry>, now: UnixMs) {
        if self.is_sampled(key) {
            self.replay(key, &mut |estimator| {
                let entry = entry();
                estimator.with_params(now).for_each(|(miniature, params)| miniature.write(key, entry, params));
            });
        }
    }

    /// Replays the flush of a database, or of all.
    pub(super) fn record_flush(&self, db: Option<Database>) {
        let flushed = pools().filter(|pool| db.is_none_or(|db| index_of(db) == index_of(*pool)));
        for mut estimator in flushed.filter_map(|pool| self.lock(pool)) {
            for miniature in estimator.iter_mut().flat_map(|estimator| &mut estimator.miniatures) {
                miniature.retain(|key| db.is_some_and(|db| db != key.db));
            }
        }
    }

    /// Discards a pool's sampled keys and counts.
    pub(super) fn reset(&self, db: Database) {
        if let Some(mut estimator) = self.lock(db) {
            *estimator = None;
            self.publish(db, 0);
        }
    }

    pub(super) fn reset_all(&self) {
        pools().for_each(|pool| self.reset(pool));
    }

    #[inline]
    fn is_sampled(&self, key: &Key<'_>) -> bool {
        self.thresholds.get(index_of(key.db)).is_some_and(|below| (key.hash as u32) < below.load(Ordering::Relaxed))
    }

    #[cold]
    fn replay(&self, key: &Key<'_>, event: &mut dyn FnMut(&mut Estimator)) {
        let Some(mut estimator) = self.lock(key.db) else { return };
        // Another thread may have lowered the threshold meanwhile.
        let Some(estimator) = estimator.as_mut().filter(|estimator| (key.hash as u32) < estimator.threshold) else {
            return;
        };
        event(estimator);
        estimator.events += 1;
        if estimator.events > EVENTS_MAX || estimator.keys() > estimator.pool.keys_max {
            estimator.shrink();
            self.publish(key.db, estimator.threshold);
        }
    }

    fn update(&self, db: Database, pool: PoolState, now: UnixMs, totals: impl FnOnce() -> Lookups) {
        if pool.capacity_bytes == 0 {
            return self.reset(db);
        }
        let Some(mut estimator) = self.lock(db) else { return };
        let totals = totals();
        let estimator = estimator.get_or_insert_with(|| Box::new(Estimator::new(pool, now, totals)));
        estimator.update(pool, now, totals);
        self.publish(db, estimator.threshold);
    }

    fn publish(&self, db: Database, threshold: u32) {
        if let Some(published) = self.thresholds.get(index_of(db)) {
            published.store(threshold, Ordering::Relaxed);
        }
    }

    /// Locks a pool's estimator. The caller must take no other lock while it holds this one.
    fn lock(&self, db: Database) -> Option<MutexGuard<'_, Option<Box<Estimator>>>> {
        Some(self.estimators.get(index_of(db))?.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Yields one database for each possible bucket, and one for the keys outside buckets.
fn pools() -> impl Iterator<Item = Database> {
    BUCKET_DATABASES.chain([0]).map(Database::from_byte)
}

fn index_of(db: Database) -> usize {
    db.bucket().unwrap_or(0).into()
}

impl Estimator {
    fn new(pool: PoolState, now: UnixMs, totals: Lookups) -> Self {
        Self {
            threshold: u32::MAX,
            pool,
            miniatures: Default::default(),
            updated_at: now,
            totals,
            events: 0,
            since_update: ReplayCounts::default(),
            active_s: 0.0,
            sparse_s: 0.0,
            window: Window::default(),
        }
    }

    fn rate(&self) -> f64 {
        f64::from(self.threshold) / f64::from(u32::MAX)
    }

    fn keys(&self) -> usize {
        self.miniatures.iter().map(Miniature::len).sum()
    }

    fn with_params(&mut self, now: UnixMs) -> impl Iterator<Item = (&mut Miniature, ReplayParams)> {
        let bytes = self.pool.capacity_bytes as f64 * self.rate();
        let policy = self.pool.policy;
        let factors = std::iter::once(1.0).chain(HitCurve::MEMORY_FACTORS);
        self.miniatures.iter_mut().zip(factors.map(move |factor| ReplayParams::new(bytes, factor, policy, now)))
    }

    fn look_up(&mut self, key: &Key<'_>, found: Option<&Entry>, now: UnixMs) {
        let mut hits = [0.0; 4];
        let weight = 1.0 / self.rate();
        for ((miniature, params), hit) in self.with_params(now).zip(&mut hits) {
            *hit = if miniature.look_up(key, found, params) { weight } else { 0.0 };
        }
        let [present, others @ ..] = hits;
        self.since_update.lookups += 1.0;
        self.since_update.extra_misses.iter_mut().zip(others).for_each(|(extra, other)| *extra += present - other);
    }

    /// Drops expired keys, and halves the sampling rate if that is not enough.
    fn shrink(&mut self) {
        let now = self.updated_at;
        self.miniatures.iter_mut().for_each(|miniature| miniature.retain(|key| !key.is_expired(now)));
        if self.events > EVENTS_MAX || self.keys() > self.pool.keys_max * 3 / 4 {
            let threshold = self.threshold.div_ceil(2);
            self.miniatures.iter_mut().for_each(|miniature| miniature.retain(|key| (key.hash as u32) < threshold));
            (self.threshold, self.events, self.sparse_s) = (threshold, 0, 0.0);
        }
    }

    fn update(&mut self, pool: PoolState, now: UnixMs, totals: Lookups) {
        self.pool = pool;
        let seconds = now.0.saturating_sub(std::mem::replace(&mut self.updated_at, now).0) as f64 / 1_000.0;
        let mut before = std::mem::replace(&mut self.totals, totals);
        if totals.hits < before.hits || totals.misses < before.misses {
            // `CONFIG RESETSTAT` starts a new measurement, but the simulated caches keep their keys.
            (before, self.since_update) = Default::default();
            self.window = Window { largest_bytes: self.window.largest_bytes, ..Window::default() };
        }
        let hits = (totals.hits - before.hits) as f64;
        let lookups = hits + (totals.misses - before.misses) as f64;
        self.active_s += if lookups > 0.0 { seconds } else { 0.0 };
        // A new member has keys that the simulated caches have not seen. Keys that no client requests soon do not
        // matter.
        let [present, .., largest] = self.miniatures.each_ref().map(|it| it.bytes() as f64 / self.rate());
        let covers_data = present >= pool.used_bytes as f64 / 2.0;
        let replayed = (covers_data || self.active_s >= WINDOW_S).then_some(std::mem::take(&mut self.since_update));
        self.window.add(seconds, (lookups, hits), replayed, largest);

        let is_sparse = std::mem::take(&mut self.events) < EVENTS_MAX / 4 && self.keys() < self.pool.keys_max / 4;
        self.sparse_s = if is_sparse && self.threshold < u32::MAX { self.sparse_s + seconds } else { 0.0 };
        if self.sparse_s >= SPARSE_S {
            (self.threshold, self.active_s, self.sparse_s) = (self.threshold.saturating_mul(2), 0.0, 0.0);
        }
    }
}

impl Window {
    fn add(&mut self, seconds: f64, (lookups, hits): (f64, f64), replayed: Option<ReplayCounts>, largest_bytes: f64) {
        let weight = (-seconds / WINDOW_S).exp();
        let add = |sum: &mut f64, new: f64| *sum = *sum * weight + new;
        add(&mut self.lookups, lookups);
        // A promoted replica must not average over the time in which it served no clients.
        self.seconds = if self.is_empty() { 0.0 } else { self.seconds * weight + seconds };
        add(&mut self.growth_bytes, largest_bytes - std::mem::replace(&mut self.largest_bytes, largest_bytes));
        add(&mut self.hits, hits);
        add(&mut self.covered_lookups, replayed.map_or(0.0, |_| lookups));
        let ReplayCounts { lookups, extra_misses } = replayed.unwrap_or_default();
        add(&mut self.replayed.lookups, lookups);
        self.replayed.extra_misses.iter_mut().zip(extra_misses).for_each(|(sum, new)| add(sum, new));
    }

    fn is_empty(&self) -> bool {
        self.lookups < 0.5
    }

    fn curve(&self) -> Option<HitCurve> {
        if self.is_empty() {
            return None;
        }
        let hit_ratio = self.hits / self.lookups;
        let is_known = self.covered_lookups >= LOOKUPS_MIN && self.replayed.lookups >= SAMPLED_LOOKUPS_MIN;
        let estimates = is_known.then(|| {
            let [half, double, fourfold] =
                self.replayed.extra_misses.map(|extra| (hit_ratio - extra / self.covered_lookups).clamp(0.0, 1.0));
            // Sampling noise must not suggest that more memory lowers the hit ratio.
            [half.min(hit_ratio), double.max(hit_ratio), fourfold.max(double).max(hit_ratio)]
        });
        let is_warming = self.growth_bytes > self.largest_bytes * WARMING_SHARE;
        Some(HitCurve { lookups_per_second: self.lookups / self.seconds.max(1.0), hit_ratio, estimates, is_warming })
    }
}
