//! Compares the estimated hit ratios for other memory sizes with replays at those sizes.

use ringmaster_engine::{Eviction, Lookups, UnixMs};
use ringmaster_ring::{BucketPlacement, HitCurve};

use crate::common::{engine_seeded, full_sync_into};
use crate::eviction::{Cache, skewed_keys};

const BYTES: u64 = 300_000;

/// Reads keys, and sets those that are missing. `between` is called before each request with its number and key.
fn replay(cache: &mut Cache, requests: u64, options: &str, between: fn(&mut Cache, usize, u64)) -> HitCurve {
    let mut totals = Lookups::default();
    for (number, key) in skewed_keys(20_000, requests).enumerate() {
        if number % 500 == 0 {
            cache.engine.update_hit_curves(cache.now, |_| totals);
        }
        between(cache, number, key);
        if cache.run(&format!("TOUCH k{key}")) == "1" {
            totals.hits += 1;
        } else {
            totals.misses += 1;
            cache.set(&format!("k{key}"), 200, options);
        }
    }
    cache.engine.hit_curves.curve(cache.db.bucket()).unwrap()
}

/// Checks the estimates against real replays. Returns how much the hit ratio rises with four times the memory.
fn assert_estimates(bucket: Option<BucketPlacement>, options: &str, between: fn(&mut Cache, usize, u64)) -> f64 {
    let curve = |factor: f64| {
        let mut cache = Cache::new(Eviction::AllKeysLru, (BYTES as f64 * factor) as u64, bucket);
        replay(&mut cache, 25_000, options, between)
    };
    let current = curve(1.0);
    let real = HitCurve::MEMORY_FACTORS.map(|factor| curve(factor).hit_ratio);
    let estimates = current.estimates.unwrap();
    assert!(
        estimates.iter().zip(real).all(|(estimate, real)| (estimate - real).abs() < 0.02),
        "{estimates:?}, {real:?}"
    );
    real[2] - current.hit_ratio
}

#[test]
fn the_estimates_match_caches_of_those_sizes() {
    for bucket in [None, Some(BucketPlacement::OneShard)] {
        assert!(assert_estimates(bucket, "", |_, _, _| {}) > 0.08);
    }
}

#[test]
fn more_memory_does_not_help_keys_that_expire() {
    assert!(assert_estimates(None, "PX 3000", |_, _, _| {}) < 0.02);
}

#[test]
fn more_memory_does_not_help_keys_that_are_deleted() {
    // Most of these keys were evicted already, so the deletion finds nothing.
    let delete_rare_keys = |cache: &mut Cache, _, key| _ = (key > 300).then(|| cache.run(&format!("DEL k{key}")));
    let flush = |cache: &mut Cache, number, _| _ = (number % 2_000 == 0).then(|| cache.run("FLUSHDB"));
    assert!(assert_estimates(None, "", delete_rare_keys) < 0.03);
    assert!(assert_estimates(None, "", flush) < 0.02);
}

#[test]
fn little_traffic_gives_no_estimate() {
    let mut cache = Cache::new(Eviction::AllKeysLru, BYTES, None);
    assert_eq!(cache.engine.hit_curves.curve(None), None);
    let curve = replay(&mut cache, 900, "", |_, _, _| {});
    assert!(curve.hit_ratio > 0.0 && curve.estimates.is_none(), "{curve:?}");
}

#[test]
fn a_new_primary_gives_no_estimate_until_it_has_warmed_up() {
    let mut cache = Cache::new(Eviction::AllKeysLru, 10 * BYTES, None);
    (0..10_000).for_each(|key| cache.set(&format!("k{key}"), 200, ""));
    let spare = engine_seeded(2);
    spare.set_maxmemory(10 * BYTES, Eviction::AllKeysLru);
    full_sync_into(&cache.engine, &spare);
    cache.engine = spare;
    assert_eq!(replay(&mut cache, 3_000, "", |_, _, _| {}).estimates, None);
    assert!(replay(&mut cache, 40_000, "", |_, _, _| {}).estimates.is_some());
}

#[test]
fn a_counter_reset_starts_a_new_measurement_with_warm_miniature_caches() {
    let mut cache = Cache::new(Eviction::AllKeysLru, BYTES, None);
    let first = replay(&mut cache, 20_000, "", |_, _, _| {});
    let second = replay(&mut cache, 20_000, "", |_, _, _| {});
    assert!(first.is_warming && !second.is_warming, "{first:?}, {second:?}");
    assert!(second.estimates.unwrap()[2] > first.estimates.unwrap()[2] + 0.05, "{first:?}, {second:?}");
}

#[test]
fn the_rate_of_lookups_leaves_out_the_time_before_the_first_one() {
    let cache = Cache::new(Eviction::AllKeysLru, BYTES, None);
    for second in 0..310_u64 {
        let totals = Lookups { hits: second.saturating_sub(299) * 1_000, misses: 0 };
        cache.engine.update_hit_curves(UnixMs(cache.now.0 + second * 1_000), |_| totals);
    }
    assert_eq!(cache.engine.hit_curves.curve(None).unwrap().lookups_per_second.round(), 1_000.0);
}
