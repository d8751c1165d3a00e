//! Feeds the server's lookup counters into the engine's hit ratio estimates, and lists the estimates by bucket name.

use std::collections::BTreeMap;

use ringmaster_engine::{Engine, UnixMs};
use ringmaster_ring::{HitCurve, Ring};
use ringmaster_server::Stats;

const UPDATE_INTERVAL_MS: u64 = 1_000;

/// Updates the estimates if an update is due. `updated_at` is the time of the last update.
pub(crate) fn update(engine: &Engine, stats: &Stats, updated_at: &mut UnixMs, now: UnixMs) {
    if now.0.abs_diff(updated_at.0) >= UPDATE_INTERVAL_MS {
        *updated_at = now;
        engine.update_hit_curves(now, |bucket| stats.lookups_of_bucket(bucket.unwrap_or(0)));
    }
}

/// The value of [`MemberStatus::hit_curves`](ringmaster_ring::MemberStatus::hit_curves): the curves by bucket name.
pub(crate) fn by_name(engine: &Engine, ring: Option<&Ring>) -> BTreeMap<String, HitCurve> {
    let buckets = ring.into_iter().flat_map(|ring| &ring.buckets.buckets);
    let pools = buckets.map(|(name, bucket)| (name.as_str(), Some(bucket.db))).chain([("", None)]);
    pools.filter_map(|(name, bucket)| Some((name.to_owned(), engine.hit_curves.curve(bucket)?))).collect()
}
