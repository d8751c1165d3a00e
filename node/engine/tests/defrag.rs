//! A defragmentation pass changes only addresses, whatever commands run between its steps.

use proptest::prelude::*;
use ringmaster_engine::{BucketLimits, DefragPass, Engine, Page, SparsePages};

use crate::common::tier::make_all_cold;
use crate::common::writes::command;
use crate::common::{NOW, digests, engine, run, run_in};

/// A defragmentation pass that treats every page as sparse.
fn pass_over_everything() -> DefragPass {
    let page = |addresses| Page { addresses, cell_bytes: 8, cells: 2, used_cells: 1 };
    let mut pages = SparsePages::default();
    pages.choose_among(vec![page(0..0), page(0..1 << 38)]);
    DefragPass::new(&pages)
}

/// Runs `pass` to its end, and returns how many allocations moved in each step.
fn complete(engine: &Engine, mut pass: DefragPass) -> Vec<u64> {
    let mut steps = Vec::new();
    while !engine.lanes.defragment(&mut pass, 256).unwrap() {
        steps.push(pass.take_moved());
    }
    steps
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24 / crate::SEARCH_DIVISOR))]

    #[test]
    fn commands_between_the_steps_of_a_pass_give_the_same_replies_and_data(
        lines in prop::collection::vec(command(), 1..60),
    ) {
        let plain = engine();
        let moved = engine();
        let mut pass = pass_over_everything();
        for line in &lines {
            prop_assert_eq!(run(&moved, line), run(&plain, line), "{}", line);
            for _ in 0..100 {
                if moved.lanes.defragment(&mut pass, 64).unwrap() {
                    pass = pass_over_everything();
                }
            }
        }
        prop_assert_eq!((moved.used_bytes(), moved.log().end()), (plain.used_bytes(), plain.log().end()));
        prop_assert_eq!(digests(&moved), digests(&plain));
    }
}

#[test]
fn every_element_of_a_large_collection_moves_in_small_steps_even_in_a_bucket() {
    const COUNT: u64 = 5_000;
    let long = "v".repeat(1_500);
    let fills = [
        ("HSET k f# v", "HLEN k"),
        ("HSETEX k EX 1000 FIELDS 1 f# v", "HTTL k FIELDS 1 f77"),
        ("SADD k m#", "SISMEMBER k m77"),
        ("ZADD k # m#", "ZRANK k m77"),
        (&format!("RPUSH k {long}#"), "LINDEX k 77"),
        (&format!("XADD k #-1 f {long} g {long}"), "XRANGE k 77 78"),
        ("SET {k}# v", "GET {k}77"),
    ];
    for ((fill, read), db) in fills.into_iter().zip([0, 3, 16].into_iter().cycle()) {
        let engine = engine();
        engine.set_buckets(&[(16, BucketLimits { bytes_max: 1 << 30, ..BucketLimits::default() })].into());
        for number in 0..COUNT {
            assert!(
                !run_in(&engine, db, &fill.replace('#', &number.to_string()), NOW).starts_with("(error)"),
                "{fill}"
            );
        }
        let state = || (digests(&engine), engine.used_bytes(), run_in(&engine, db, read, NOW));
        let before = state();
        let steps = complete(&engine, pass_over_everything());
        assert!(steps.iter().sum::<u64>() >= COUNT && steps.iter().all(|moved| *moved < 300), "{fill}: {steps:?}");
        assert!(state() == before, "{fill}");
    }
}

#[test]
fn pending_entries_and_cold_values_survive_and_nothing_moves_without_sparse_pages() {
    let engine = engine();
    run(&engine, &format!("SET cold {}", "v".repeat(2_000)));
    let _segment = make_all_cold(&engine);
    // Each entry fills a block. An array holds 64 blocks, or 64 pending entries of one group.
    (1..500).for_each(|number| drop(run(&engine, &format!("XADD s {number}-1 f {}", "v".repeat(3_000)))));
    for group in ["a", "b"] {
        run(&engine, &format!("XGROUP CREATE s {group} 0"));
        run(&engine, &format!("XREADGROUP GROUP {group} c STREAMS s >"));
    }
    let before = (digests(&engine), engine.tier_counts());
    assert_eq!(complete(&engine, DefragPass::new(&SparsePages::default())).iter().sum::<u64>(), 0);
    assert!(complete(&engine, pass_over_everything()).iter().sum::<u64>() > 499 + 3 * 8);
    assert!((digests(&engine), engine.tier_counts()) == before);
    assert_eq!(run(&engine, "STRLEN cold"), "2000");
}
