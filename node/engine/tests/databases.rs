//! Numbered databases in cluster mode and in buckets, and buckets on one shard.

use proptest::prelude::*;
use ringmaster_engine::{
    BucketLimits, Ctx, Cursor, Engine, EngineConfig, Eviction, Import, PieceBuilder, ReplyBuf, TxnCommand, UnixMs,
    lookup,
};
use ringmaster_ring::BucketPlacement::{OneShard, Spread};
use ringmaster_ring::{Database, RingEpoch, Seq, ShardId, SlotRange};

use crate::common::*;

const SHOP: Database = Database::of_bucket(16, Spread);
const JOBS: Database = Database::of_bucket(17, OneShard);
const USED: [Database; 6] =
    [Database::ZERO, Database::ZERO.with_number(1), SHOP, SHOP.with_number(1), JOBS, JOBS.with_number(1)];

fn quota(bytes_max: u64) -> BucketLimits {
    BucketLimits { bytes_max, ..BucketLimits::default() }
}

fn set_limits(engine: &Engine, limits: BucketLimits) {
    engine.set_buckets(&[(16, limits), (17, BucketLimits { placement: OneShard, ..limits })].into());
}

fn shard() -> Engine {
    let engine = Engine::new(EngineConfig { cluster_mode: true, ..EngineConfig::default() });
    set_limits(&engine, quota(1 << 30));
    engine
}

fn run_on(engine: &Engine, db: Database, line: &str) -> String {
    run_in_database(engine, db, line, NOW)
}

fn fill(engine: &Engine, db: Database, keys: usize) {
    (0..keys).for_each(|n| assert_eq!(run_on(engine, db, &format!("SET k{n} {n:0100}")), "OK"));
}

fn restore(source: &Engine, slots: Vec<SlotRange>, buckets: &[(u8, u8)], target: &Engine) {
    let mut builder = PieceBuilder::new(slots, buckets.iter().copied().collect());
    let mut seq = Seq(0);
    while let Some(batch) = source.log().read_after(seq, 1_000).unwrap() {
        builder.add_records(&batch).unwrap();
        seq = batch.last;
    }
    target.restore(&builder.take_piece(), &always).unwrap().unwrap();
}

/// Migrates all slots, and calls `meanwhile` after each chunk with data. Returns the length of the longest chunk.
fn migrate(source: &Engine, target: &Engine, mut meanwhile: impl FnMut()) -> usize {
    let [slots] = ALL_SLOTS;
    let ring = RingEpoch(1);
    let import =
        Import { slots, started_in: ring, from: ShardId(0), position: source.log().end(), slots_done: 0, ring };
    let mut cursor = Cursor::start();
    let mut sent = import.position.seq;
    let mut longest = 0;
    target.begin_import(&import, &always).unwrap();
    while !cursor.is_end() {
        let mut chunk = Vec::new();
        let scanned = source.scan_slots(&slots, &cursor, sent, 1_000, &mut chunk).unwrap();
        while let Some(batch) = source.log().read_through(sent, scanned.at.seq, 1_000).unwrap() {
            target.import_log(&import, &source.filter_slots(&slots, &batch, &mut cursor).unwrap(), &always).unwrap();
            sent = batch.last;
        }
        target.import_chunk(&import, &chunk, &always).unwrap();
        (cursor, longest) = (scanned.next, longest.max(chunk.len()));
        if scanned.entries > 0 && !cursor.is_end() {
            meanwhile();
        }
    }
    longest
}

fn line() -> impl Strategy<Value = String> {
    prop_oneof![
        // The members that SPOP picks differ between engines.
        30 => writes::command().prop_filter("", |line| !line.starts_with("SPOP")),
        4 => (writes::key(), 0..2).prop_map(|(key, db)| format!("MOVE {key} {db}")),
        4 => (writes::key(), 0..2).prop_map(|(key, db)| format!("COPY {key} {key} DB {db} REPLACE")),
        2 => prop::sample::select(vec!["FLUSHDB", "FLUSHALL", "DBSIZE"]).prop_map(str::to_owned),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16 / crate::SEARCH_DIVISOR))]

    #[test]
    fn each_bucket_replies_like_a_separate_server(steps in prop::collection::vec((2..6_usize, line()), 0..150)) {
        let shared = shard();
        let servers = [engine(), engine()];
        for (at, line) in &steps {
            let expected = run_in(&servers[at / 2 - 1], USED[*at].number(), line, NOW);
            prop_assert_eq!(run_on(&shared, USED[*at], line), expected, "{}", line);
        }
        prop_assert_eq!([16, 17].map(|bucket| shared.bucket_use(bucket).keys), servers.map(|it| it.lanes.key_count()));
        [16, 17].into_iter().for_each(|bucket| shared.empty_bucket(bucket, NOW, &always));
        prop_assert_eq!((shared.lanes.key_count(), shared.used_bytes()), (0, 0));
    }

    #[test]
    fn all_databases_survive_replication_a_full_sync_a_migration_and_a_restore(
        steps in prop::collection::vec((0..6_usize, line()), 50..150),
    ) {
        let source = shard();
        let copies = engines_seeded([2, 3, 4, 5]);
        let mut steps = steps.iter().map(|(at, line)| run_on(&source, USED[*at], line));
        steps.by_ref().take(50).for_each(drop);
        migrate(&source, &copies[0], || steps.by_ref().take(3).for_each(drop));
        replicate(&source, &copies[1]);
        full_sync_into(&source, &copies[2]);
        restore(&source, ALL_SLOTS.to_vec(), &[(16, 16), (17, 17)], &copies[3]);
        let state = |engine: &Engine| {
            let slots = ["t", "k0", "k1", "k2"].map(|key| [SHOP, JOBS].map(|db| db.slot_of(key.as_bytes())));
            (slots.map(|slots| slots.map(|slot| engine.lanes.slot_digest(slot))), USED.map(|db| engine.dbsize(db)))
        };
        prop_assert_eq!(copies.each_ref().map(|copy| state(copy)), [state(&source); 4]);
    }
}

#[test]
fn a_bucket_on_one_shard_scans_sorts_and_migrates_in_one_slot() {
    let target = engine();
    let engine = shard();
    fill(&engine, JOBS, 1_000);
    assert_eq!(engine.count_keys_in_slot(JOBS, JOBS.slot().unwrap()), Ok(1_000));
    let mut cursor = "0".to_owned();
    let mut found = 0;
    while found == 0 || cursor != "0" {
        let reply = run_on(&engine, JOBS, &format!("SCAN {cursor} COUNT 300"));
        assert!((1..400).contains(&reply.matches('k').count()), "{reply}");
        (cursor, found) = (reply.split('"').nth(1).unwrap().to_owned(), found + reply.matches('k').count());
    }
    assert_eq!(found, 1_000);
    assert!(run_on(&engine, JOBS, "RANDOMKEY").starts_with("\"k"));
    run_on(&engine, JOBS, "RPUSH ids 7 3 5");
    assert_eq!(run_on(&engine, JOBS, "SORT ids BY k*"), r#"["3" "5" "7"]"#);
    assert!(migrate(&engine, &target, || {}) < 1_200);
    assert_eq!(target.dbsize(JOBS), 1_001);
}

#[test]
fn a_restored_bucket_moves_to_the_slot_of_its_new_number_and_no_other_snapshot_flushes_it() {
    let source = shard();
    let other = shard();
    let target = shard();
    let renumbered = JOBS.with_bucket(18).with_number(1);
    run_on(&source, JOBS.with_number(1), "SET flushed 1");
    run_on(&source, Database::ZERO, "FLUSHALL");
    run_on(&source, JOBS.with_number(1), "SET kept 1");
    restore(&source, Vec::new(), &[(17, 18)], &target);
    ["SET a 1", "FLUSHALL"].iter().for_each(|line| drop(run(&other, line)));
    restore(&other, ALL_SLOTS.to_vec(), &[], &target);
    assert_eq!(target.keys_in_slot(renumbered, renumbered.slot().unwrap(), 9), Ok(vec![b"kept".to_vec()]));
    assert_eq!(target.lanes.key_count(), 1);
}

#[test]
fn the_databases_of_a_bucket_share_its_quota() {
    for (db, policy) in [(SHOP, Eviction::NoEviction), (JOBS, Eviction::NoEviction), (JOBS, Eviction::AllKeysS3Fifo)] {
        let engine = shard();
        engine.set_maxmemory(0, policy);
        set_limits(&engine, quota(50_000));
        // A smaller quota takes effect with the next eviction cycle.
        engine.evict_in_buckets(NOW, 0, &always);
        fill(&engine, db.with_number(3), 500);
        let before = engine.dbsize(db.with_number(3));
        fill(&engine, db.with_number(4), 500);
        assert!(engine.dbsize(db.with_number(3)) < before);
        assert!((49_000..51_000).contains(&engine.bucket_use(db.account()).bytes));
        set_limits(&engine, quota(10_000));
        engine.evict_in_buckets(NOW, usize::MAX, &always);
        assert!((9_000..=10_000).contains(&engine.bucket_use(db.account()).bytes));
    }
}

#[test]
fn a_bucket_that_rejects_writes_loses_no_key() {
    let engine = shard();
    fill(&engine, JOBS, 100);
    set_limits(&engine, BucketLimits { rejects_when_full: true, ..quota(10_000) });
    assert_eq!(engine.evict_in_buckets(NOW, usize::MAX, &always), 0);
    assert_eq!(run_on(&engine, JOBS, "RPUSH queue job"), "(error) OOM the bucket is full");
    (0..100).for_each(|n| assert_eq!(run_on(&engine, JOBS, &format!("DEL k{n}")), "1"));
    assert_eq!(run_on(&engine, JOBS, "RPUSH queue job"), "1");
}

#[test]
fn large_writes_and_transactions_do_not_overfill_a_rejecting_bucket() {
    let engine = shard();
    let value = "v".repeat(60_000);
    set_limits(&engine, BucketLimits { rejects_when_full: true, ..quota(100_000) });
    // A lowered quota takes effect only in the background eviction cycle.
    engine.evict_in_buckets(NOW, 0, &always);
    (0..2).for_each(|_| assert_eq!(run_on(&engine, JOBS, &format!("SET k {value}")), "OK"));
    for line in [format!("SET other {value}"), format!("RPUSH other {value}"), "COPY k other".into()] {
        assert_eq!(run_on(&engine, JOBS, &line), "(error) OOM the bucket is full");
    }
    let push = TxnCommand { spec: lookup(b"rpush").unwrap(), args: &[b"rpush", b"other", &[0; 1_000]] };
    let ctx = Ctx::new(NOW, JOBS, &always);
    for count in [60, 20] {
        engine.execute_transaction(&vec![push; count], &[], &ctx, &mut |_, _| None, &mut ReplyBuf::default());
    }
    assert_eq!(run_on(&engine, JOBS, "LLEN other"), "20");
}

#[test]
fn a_bucket_on_another_shard_shrinks_no_quota_here() {
    let engine = shard();
    engine.limits.set_memory_limit(100_000);
    let elsewhere = BucketLimits { placement: OneShard, is_on_other_shard: true, ..quota(80_000) };
    engine.set_buckets(&[(16, quota(80_000)), (17, elsewhere)].into());
    assert_eq!([SHOP, JOBS].map(|db| engine.bucket_bytes_max(db)), [80_000; 2]);
}

#[test]
fn steady_expiry_in_one_database_does_not_starve_the_next() {
    let engine = shard();
    for n in 0..1_000 {
        run_on(&engine, JOBS, &format!("SET k{n} v PX {}", n + 1));
        run_on(&engine, JOBS.with_number(1), &format!("SET k{n} v PX 1"));
    }
    (1..30).for_each(|ms| _ = engine.expire_cycle(UnixMs(NOW.0 + ms), 100, &always));
    assert_eq!(engine.dbsize(JOBS.with_number(1)), 0);
}

#[test]
fn counting_all_databases_at_once_agrees_with_dbsize() {
    let engine = shard();
    for (step, db) in (0..400_usize).zip(USED.into_iter().cycle()) {
        let line = if step % 5 == 0 { format!("DEL k{}", step % 31) } else { format!("SET k{} v", step % 31) };
        run_on(&engine, db, &line);
        let one_by_one: Vec<_> = db.siblings().map(|db| (db, engine.dbsize(db))).collect();
        assert_eq!(engine.sibling_sizes(db), one_by_one);
    }
    assert!(USED.iter().all(|db| engine.dbsize(*db) > 0));
}

#[test]
fn a_full_member_accepts_writes_right_after_a_flush_beside_another_database() {
    let maxmemory_bytes = 1 << 20;
    let eviction = Eviction::NoEviction;
    let engine = Engine::new(EngineConfig { maxmemory_bytes, eviction, ..EngineConfig::default() });
    assert_eq!(run_in(&engine, 1, "SET {a}kept v", NOW), "OK");
    let value = "v".repeat(1_000);
    (0..2_000).for_each(|n| drop(run(&engine, &format!("SET {{a}}{n} {value}"))));
    // This key is in another lane than the flushed keys.
    assert!(run(&engine, "SET b v").starts_with("(error) OOM"));
    assert_eq!(["FLUSHDB", "SET b v"].map(|line| run(&engine, line)), ["OK", "OK"]);
}

#[test]
fn a_scan_of_a_small_database_takes_few_calls_beside_a_large_one() {
    let engine = engine();
    (0..20_000).for_each(|number| drop(run_in(&engine, 0, &format!("SET page:{number} 1"), NOW)));
    for (keys, calls_max) in [(0, 1), (2, 1), (300, 60)] {
        (0..keys).for_each(|number| drop(run_in(&engine, 1, &format!("SET own:{number} 1"), NOW)));
        let mut cursor = "0".to_owned();
        let mut found = 0;
        let is_finished = (0..calls_max).any(|_| {
            let reply = run_in(&engine, 1, &format!("SCAN {cursor}"), NOW);
            cursor = reply.split('"').nth(1).unwrap().to_owned();
            found += reply.matches("own:").count();
            cursor == "0"
        });
        assert_eq!((is_finished, found), (true, keys));
    }
}
