//! Beside older members, data counts at the size that it has there (ADR 0040).

use proptest::prelude::*;
use ringmaster_engine::{Engine, EngineConfig, Eviction, TierConfig};
use ringmaster_ring::FeatureLevel;

use crate::common::tier::{Disk, make_all_cold};
use crate::common::{NOW, always, run, run_in, writes};

const BUCKET: u8 = 16;

fn beside_older_members(config: EngineConfig) -> Engine {
    let engine = Engine::new(config);
    engine.set_feature_level(FeatureLevel(13));
    engine.catch_up();
    engine
}

/// Adds sets of 400 integers until memory is full. Returns how many there are.
fn fill(engine: &Engine) -> u64 {
    let members = (0..400).map(|n| n.to_string()).collect::<Vec<_>>().join(" ");
    while engine.used_bytes() <= engine.limits.maxmemory_bytes() {
        assert_eq!(run(engine, &format!("SADD k{} {members}", engine.lanes.key_count())), "400");
    }
    engine.lanes.key_count()
}

#[test]
fn a_full_cache_fits_an_older_member_and_has_room_again_after_the_upgrade() {
    let (maxmemory_bytes, eviction) = (1 << 20, Eviction::AllKeysLru);
    let engine = beside_older_members(EngineConfig { maxmemory_bytes, eviction, ..EngineConfig::default() });
    let sets = fill(&engine);
    // Version 0.2.0 counts 28 bytes for each of these integers.
    assert!((80..=(1 << 20) / (400 * 28) + 1).contains(&sets), "{sets}");
    engine.set_feature_level(FeatureLevel::SUPPORTED);
    assert_eq!(engine.evict_cycle(NOW, 100, &always), 0);
    engine.catch_up();
    assert!(fill(&engine) > 5 * sets);
    assert!(engine.evict_cycle(NOW, 100, &always) > 0);
}

#[test]
fn a_growing_string_doubles_its_room_only_beside_older_members() {
    let growth_of = |engine: Engine| {
        run(&engine, &format!("SET k {}", "x".repeat(50_000)));
        let before = engine.used_bytes();
        assert_eq!(run(&engine, "APPEND k y"), "50001");
        engine.used_bytes() - before
    };
    assert_eq!(growth_of(beside_older_members(EngineConfig::default())), 50_000);
    assert_eq!(growth_of(Engine::new(EngineConfig::default())), (56 << 10) - 50_000);
}

#[test]
fn the_disk_tier_takes_and_counts_values_by_their_older_size() {
    let engine = beside_older_members(EngineConfig::default());
    // The set takes less than 4 KiB here, and more on an older member.
    engine.tier.attach(TierConfig { size_bytes: u64::MAX, value_bytes_min: 4 << 10 }, Box::new(Disk::default()));
    let members = (0..400).map(|n| n.to_string()).collect::<Vec<_>>().join(" ");
    assert_eq!(run(&engine, &format!("SADD k {members}")), "400");
    let data_bytes = engine.data_bytes();
    make_all_cold(&engine);
    assert_eq!((engine.tier_counts().map(|counts| counts.values), engine.data_bytes()), (Some(1), data_bytes));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32 / crate::SEARCH_DIVISOR))]

    #[test]
    fn counting_again_gives_what_counting_each_write_gave(
        lines in prop::collection::vec((any::<bool>(), writes::command()), 0..120),
    ) {
        let counted = beside_older_members(EngineConfig::default());
        let recounted = Engine::new(EngineConfig::default());
        // Without a call of `catch_up`, this engine keeps the compact sizes.
        recounted.set_feature_level(FeatureLevel(13));
        for engine in [&counted, &recounted] {
            for (is_in_bucket, line) in &lines {
                run_in(engine, if *is_in_bucket { BUCKET } else { 0 }, line, NOW);
            }
            make_all_cold(engine);
        }
        let sizes = |engine: &Engine| (engine.used_bytes(), engine.bucket_use(BUCKET).bytes);
        let compact_sizes = sizes(&recounted);
        recounted.catch_up();
        prop_assert_eq!(sizes(&counted), sizes(&recounted));
        prop_assert_eq!(counted.check_invariants(), Ok(()));
        counted.set_feature_level(FeatureLevel::SUPPORTED);
        counted.catch_up();
        prop_assert_eq!(sizes(&counted), compact_sizes);
    }
}
