//! Buckets, without connections: each is a separate keyspace with its own memory quota and TTL limits.
use crate::common::writes::command;
use crate::common::{ALL_SLOTS, NOW, always, engine, engine_seeded, engines_seeded, full_sync_into, replicate, run_in};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use ringmaster_engine::{BucketLimits, Ctx, Engine, Eviction, Protocol, ReplyBuf, TxnCommand, UnixMs, lookup};
use ringmaster_ring::{BucketPlacement, BucketUse, Database, RingEpoch, Slot, SlotRange};

const SHOP: u8 = 16;
const BLOG: u8 = 215;
pub const LARGE_QUOTA: BucketLimits = BucketLimits {
    bytes_max: 1 << 30,
    ttl_default_ms: None,
    ttl_max_ms: None,
    placement: BucketPlacement::Spread,
    is_on_other_shard: false,
    rejects_when_full: false,
};

fn with_buckets(shop: BucketLimits) -> Engine {
    let engine = engine();
    engine.set_buckets(&[(SHOP, shop), (BLOG, LARGE_QUOTA)].into());
    engine
}

fn fill(engine: &Engine, db: u8, keys: std::ops::Range<usize>) {
    keys.for_each(|n| assert_eq!(run_in(engine, db, &format!("SET k{n} {}", "x".repeat(100)), NOW), "OK"));
}

/// Digests of the slots whose keys the `command` strategy uses.
fn digests(engine: &Engine) -> [u64; 4] {
    ["t", "k0", "k1", "k2"].map(|key| engine.lanes.slot_digest(Slot::of_key(key.as_bytes())))
}

#[test]
fn each_database_answers_as_if_it_were_alone_and_reaches_replicas() {
    let others = prop::sample::select(vec!["FLUSHDB", "DBSIZE", "expire"]).prop_map(str::to_owned);
    // The members that SPOP picks differ between engines.
    let line = prop_oneof![10 => command().prop_filter("", |line| !line.starts_with("SPOP")), 1 => others];
    let config = Config { cases: 25 / crate::SEARCH_DIVISOR, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let checked = runner.run(&prop::collection::vec((0..3usize, line), 0..120), |steps| {
        let shared = with_buckets(LARGE_QUOTA);
        let alone = engines_seeded([2, 3, 4]);
        let mut now = NOW;
        for (number, line) in &steps {
            if line == "expire" {
                now.0 += 2_000;
                let expected: usize = alone.iter().map(|engine| engine.expire_cycle(now, usize::MAX, &always)).sum();
                assert_eq!(shared.expire_cycle(now, usize::MAX, &always), expected);
                continue;
            }
            assert_eq!(
                run_in(&shared, [0, SHOP, BLOG][*number], line, now),
                run_in(&alone[*number], 0, line, now),
                "{line}"
            );
        }
        let by_log = engine_seeded(5);
        let by_scan = engine_seeded(6);
        replicate(&shared, &by_log);
        full_sync_into(&shared, &by_scan);
        for engine in [&by_log, &by_scan, &shared] {
            assert_eq!(digests(engine), digests(&shared));
            assert_eq!([SHOP, BLOG].map(|db| engine.bucket_use(db).keys), [1, 2].map(|at| alone[at].lanes.key_count()));
            run_in(engine, 0, "FLUSHALL", now);
            assert_eq!((engine.used_bytes(), engine.lanes.key_count(), engine.volatile_key_count()), (0, 0, 0));
            assert_eq!([SHOP, BLOG].map(|db| engine.bucket_use(db)), [BucketUse::default(); 2]);
        }
        Ok(())
    });
    checked.unwrap();
}

#[test]
fn scans_and_counts_exclude_other_buckets() {
    let crowded = with_buckets(LARGE_QUOTA);
    let alone = with_buckets(LARGE_QUOTA);
    [0, BLOG].into_iter().for_each(|db| fill(&crowded, db, 0..500));
    for line in [
        "SET k1 v",
        "SET k2 v",
        "SCAN 0 COUNT 1",
        "KEYS *",
        "DBSIZE",
        "DEL k2",
        "RANDOMKEY",
        "COPY k1 k1 DB 0",
        "FLUSHDB",
    ] {
        assert_eq!(run_in(&crowded, SHOP, line, NOW), run_in(&alone, SHOP, line, NOW), "{line}");
    }
    assert_eq!([0, BLOG].map(|db| crowded.dbsize(Database::from_byte(db))), [500; 2]);
    assert_eq!(crowded.count_keys_in_slot(Database::ZERO, Slot::of_key(b"k1")), Ok(1));
}

#[test]
fn a_full_bucket_evicts_its_own_keys_under_every_policy() {
    for policy in [Eviction::NoEviction, Eviction::VolatileLfu, Eviction::AllKeysS3Fifo] {
        let engine = with_buckets(BucketLimits { bytes_max: 50_000, ..LARGE_QUOTA });
        engine.set_maxmemory(0, policy);
        [0, BLOG].into_iter().for_each(|db| fill(&engine, db, 0..200));
        fill(&engine, SHOP, 0..1_000);
        let BucketUse { keys, bytes } = engine.bucket_use(SHOP);
        assert!(
            (49_000..51_000).contains(&bytes) && keys == engine.dbsize(Database::from_byte(SHOP)),
            "{keys} keys, {bytes} bytes"
        );
        assert_eq!([0, BLOG].map(|db| engine.dbsize(Database::from_byte(db))), [200; 2]);
        engine.set_buckets(&[(SHOP, BucketLimits { bytes_max: 10_000, ..LARGE_QUOTA }), (BLOG, LARGE_QUOTA)].into());
        engine.evict_in_buckets(NOW, 1_000, &always);
        assert!((9_000..=10_000).contains(&engine.bucket_use(SHOP).bytes));
    }
}

#[test]
fn a_full_member_evicts_no_key_from_a_bucket() {
    let engine = with_buckets(LARGE_QUOTA);
    fill(&engine, SHOP, 0..200);
    engine.set_maxmemory(2 * engine.used_bytes(), Eviction::AllKeysLru);
    fill(&engine, 0, 0..2_000);
    engine.evict_cycle(NOW, 1_000, &always);
    assert!(engine.dbsize(Database::ZERO) < 1_000);
    assert_eq!(engine.dbsize(Database::from_byte(SHOP)), 200);
}

#[test]
fn buckets_that_outgrow_the_member_evict_and_keep_accepting_writes() {
    let engine = with_buckets(LARGE_QUOTA);
    engine.set_maxmemory(400_000, Eviction::NoEviction);
    [SHOP, BLOG].into_iter().for_each(|db| fill(&engine, db, 0..4_000));
    assert!([SHOP, BLOG].iter().all(|db| (170_000..190_000).contains(&engine.bucket_use(*db).bytes)));
}

#[test]
fn a_bucket_evicts_only_as_much_as_a_full_container_needs() {
    let engine = with_buckets(BucketLimits { bytes_max: 400_000, ..LARGE_QUOTA });
    fill(&engine, SHOP, 0..4_000);
    engine.limits.lower_memory_limit(2 << 30, 380_000);
    fill(&engine, SHOP, 4_000..5_000);
    assert!((330_000..350_000).contains(&engine.bucket_use(SHOP).bytes), "{:?}", engine.bucket_use(SHOP));
}

#[test]
fn no_request_grows_a_bucket_far_beyond_its_memory() {
    let engine = with_buckets(BucketLimits { bytes_max: 10_000, ..LARGE_QUOTA });
    let refusal = run_in(&engine, SHOP, &format!("SET k {}", "x".repeat(10_001)), NOW);
    assert_eq!(refusal, "(error) OOM the request is larger than the bucket's memory in this shard");
    for line in ["SETRANGE k 20000 x", "SETBIT k 200000 1", "BF.RESERVE k 0.01 1000000"] {
        assert!(run_in(&engine, SHOP, line, NOW).starts_with("(error)"), "{line}");
    }
    let keys: Vec<String> = (0..50).map(|n| format!("k{n}")).collect();
    let args: Vec<[&[u8]; 4]> = keys.iter().map(|key| [b"SETRANGE", key.as_bytes(), b"9000", b"x"]).collect();
    let queued: Vec<TxnCommand<'_>> =
        args.iter().map(|args| TxnCommand { spec: lookup(args[0]).unwrap(), args }).collect();
    let ctx = Ctx::new(NOW, Database::from_byte(SHOP), &always);
    engine.execute_transaction(&queued, &[], &ctx, &mut |_, _| None, &mut ReplyBuf::new(Protocol::Resp2));
    assert!((10_000..=30_000).contains(&engine.bucket_use(SHOP).bytes), "{:?}", engine.bucket_use(SHOP));
}

const TOO_LARGE: &str = "(error) OOM the request is larger than the bucket's memory in this shard";

#[test]
fn a_short_request_stores_no_result_that_is_larger_than_the_bucket() {
    let engine = with_buckets(BucketLimits { bytes_max: 10_000, ..LARGE_QUOTA });
    run_in(&engine, SHOP, &format!("SET {{a}}v {}", "x".repeat(3_000)), NOW);
    run_in(&engine, SHOP, &format!("RPUSH {{a}}l {}", "v ".repeat(400)), NOW);
    // A stream's dump stores repeated field names only once.
    (0..100).for_each(|_| _ = run_in(&engine, BLOG, &format!("XADD s * {} v", "f".repeat(500)), NOW));
    let dump = run_in(&engine, BLOG, "DUMP s", NOW).replace("\\'", "'");
    assert_eq!(run_in(&engine, BLOG, &format!("RESTORE t 0 {dump}"), NOW), "OK");
    let before = engine.bucket_use(SHOP);
    for line in [
        "SORT {a}l BY nosort LIMIT 0 10 GET {a}* STORE {a}x",
        "SORT {a}l BY {a}* ALPHA",
        &format!("RESTORE t 0 {dump}"),
        &format!("RPUSH l {}", "\"\" ".repeat(10_000)),
    ] {
        assert_eq!(run_in(&engine, SHOP, line, NOW), TOO_LARGE, "{line:.40}");
    }
    assert_eq!(engine.bucket_use(SHOP), before);
    assert_eq!(run_in(&engine, SHOP, "SORT {a}l BY nosort LIMIT 0 1 GET {a}* STORE {a}x", NOW), "1");
}

#[test]
fn a_long_group_name_cannot_make_a_record_much_larger_than_the_bucket() {
    let engine = with_buckets(BucketLimits { bytes_max: 200_000, ..LARGE_QUOTA });
    let run = |line: &str| run_in(&engine, SHOP, &line.replace('%', &"g".repeat(20_000)), NOW);
    (1..=100).for_each(|id| _ = run(&format!("XADD {{a}}s {id} f v")));
    assert_eq!(run("XGROUP CREATE {a}s % 0"), "OK");
    assert_eq!(run("XREADGROUP GROUP % c STREAMS {a}s >"), TOO_LARGE);
    (0..4).for_each(|_| assert!(run("XREADGROUP GROUP % c COUNT 25 STREAMS {a}s >").starts_with('[')));
    let ids = (1..=100).map(|id| format!("{id} ")).collect::<String>();
    for line in [
        "XREADGROUP GROUP % c COUNT 30 STREAMS {a}s {a}s 0 0",
        "XAUTOCLAIM {a}s % d 0 0",
        &format!("XCLAIM {{a}}s % d 0 {ids}"),
        &format!("XACK {{a}}s % {ids}"),
        // Between two slots, the record contains the whole value.
        "COPY {a}s {b}t",
    ] {
        assert_eq!(run(line), TOO_LARGE, "{line:.40}");
    }
    let before = engine.log().appended_bytes();
    assert_eq!(run("COPY {a}s {a}t"), "1");
    assert!(engine.log().appended_bytes() - before < 100);
}

#[test]
fn stale_data_of_migrated_slots_causes_no_eviction_of_live_keys() {
    let engine = with_buckets(LARGE_QUOTA);
    fill(&engine, SHOP, 0..1_000);
    let set_quota = |bytes_max| engine.set_buckets(&[(SHOP, BucketLimits { bytes_max, ..LARGE_QUOTA })].into());
    let bytes = engine.bucket_use(SHOP).bytes;
    let migrated = [SlotRange::new(4_000, 16_383).unwrap()];
    let remaining = SlotRange::difference(&ALL_SLOTS, &migrated);
    let write = || {
        engine.evict_in_buckets(NOW, 1_000, &always);
        assert_eq!(run_in(&engine, SHOP, "SET b v", NOW), "OK");
    };
    engine.slots().set(RingEpoch(1), &remaining, &migrated);
    set_quota(bytes / 3);
    write();
    engine.slots().set(RingEpoch(2), &remaining, &[]);
    write();
    assert_eq!(engine.bucket_use(SHOP).keys, 1_001);
    engine.empty_slots(&migrated, RingEpoch(2), &always);
    set_quota(bytes / 10);
    write();
    assert!(engine.bucket_use(SHOP).bytes <= bytes / 9, "then the smaller share holds");
}

fn token(engine: &Engine, db: u8, key: &str) -> String {
    run_in(engine, db, &format!("GETEX {key} FILL 0"), NOW).split('"').nth(1).unwrap().into()
}

#[test]
fn a_bucket_with_many_tokens_evicts_only_its_own() {
    const KEYS_MAX: u64 = 2_048;
    let engine = with_buckets(LARGE_QUOTA);
    engine.limits.set_memory_limit(KEYS_MAX * 160 * 64);
    let take_tokens = |db, keys: std::ops::Range<usize>| -> Vec<_> {
        keys.map(|n| format!("{{a}}{n}")).map(|key| (db, token(&engine, db, &key), key)).collect()
    };
    let early = [take_tokens(0, 0..10), take_tokens(BLOG, 0..10)].concat();
    (0..3_000).for_each(|n| _ = token(&engine, SHOP, &format!("{{b}}{n}")));
    take_tokens(SHOP, 0..3_000);
    let late = take_tokens(BLOG, 10..11);
    assert!(engine.refills.counts().keys <= KEYS_MAX);
    for (db, token, key) in early.iter().chain(&late) {
        assert_eq!(run_in(&engine, *db, &format!("SET {key} v IFTOKEN {token}"), NOW), "OK", "{key} in {db}");
    }
}

#[test]
fn tokens_and_cas_values_do_not_reveal_activity_in_other_buckets() {
    let crowded = with_buckets(LARGE_QUOTA);
    let alone = with_buckets(LARGE_QUOTA);
    for _ in 0..3 {
        fill(&crowded, BLOG, 0..5);
        let [with, without] = [&crowded, &alone].map(|engine| run_in(engine, SHOP, "MC.SET k1 \"ms k1 1 c\" v", NOW));
        assert!(with.contains("HD c") && with == without, "{with} is not {without}");
    }
    let number = |_| u64::from_str_radix(&token(&crowded, SHOP, "k")[17..], 16).unwrap();
    let [first, second] = [0, 1].map(number);
    assert!(first.abs_diff(second) > 1 << 32, "{first:x} and {second:x}");
}

#[test]
fn keys_get_the_default_ttl_and_never_exceed_the_maximum() {
    let engine = with_buckets(BucketLimits { ttl_default_ms: Some(100_000), ttl_max_ms: Some(500_000), ..LARGE_QUOTA });
    let ttl_after = |line: &str, now: UnixMs| {
        run_in(&engine, SHOP, line, now);
        run_in(&engine, SHOP, &format!("TTL {}", line.split(' ').nth(1).unwrap()), now).parse::<u64>().unwrap()
    };
    let new =
        ["SET a v", "SET t v TAGS 1 t", "INCR n", "HSET h f v", "RPUSH l x", "XADD x * f v", "APPEND p v", "SADD s m"];
    let defaults = new.map(|line| ttl_after(line, NOW));
    assert!(defaults.iter().all(|ttl| (90..=100).contains(ttl)) && defaults != [defaults[0]; 8], "{defaults:?}");
    let later = UnixMs(NOW.0 + 50_000);
    assert_eq!(["INCR n", "HSET h g v"].map(|line| ttl_after(line, later) + 50), defaults[2..4]);
    let explicit = ["SET a v EX 7", "SET a v EX 900", "EXPIRE h 300", "PERSIST h", "EXPIRE l 900", "GETEX t PERSIST"];
    assert_eq!(explicit.map(|line| ttl_after(line, NOW)), [7, 500, 300, 500, 500, 500]);
    assert_eq!([run_in(&engine, BLOG, "SET a v", NOW), run_in(&engine, BLOG, "TTL a", NOW)], ["OK", "-1"]);
    engine.expire_cycle(UnixMs(NOW.0 + 500_000), usize::MAX, &always);
    assert_eq!(engine.bucket_use(SHOP), BucketUse::default());
}

#[test]
fn a_deleted_bucket_rejects_writes_and_is_emptied_by_one_record() {
    let engine = with_buckets(LARGE_QUOTA);
    let replica = engine_seeded(2);
    [SHOP, BLOG].into_iter().for_each(|db| fill(&engine, db, 0..500));
    engine.set_buckets(&[(BLOG, LARGE_QUOTA)].into());
    assert_eq!(run_in(&engine, SHOP, "SET k v", NOW), "(error) ERR the bucket was deleted");
    let before = engine.log().end().seq;
    (0..2).for_each(|_| engine.empty_bucket(SHOP, NOW, &always));
    assert_eq!(engine.log().end().seq, before.next());
    assert!(engine.lanes.take_garbage().bytes() > 50_000, "another thread frees the keys");
    replicate(&engine, &replica);
    assert!([&engine, &replica].iter().all(|engine| engine.bucket_uses().into_keys().eq([BLOG])));
}

#[test]
fn a_bucket_with_few_keys_evicts_the_oldest_whatever_their_lanes() {
    for eviction in [Eviction::AllKeysLru, Eviction::AllKeysLfu, Eviction::AllKeysS3Fifo] {
        let engine = with_buckets(BucketLimits { bytes_max: 100_000, ..LARGE_QUOTA });
        engine.set_maxmemory(0, eviction);
        for n in 0..20 {
            let now = UnixMs(NOW.0 + n * 1_000);
            assert_eq!(run_in(&engine, SHOP, &format!("SET k{n} {}", "x".repeat(60_000)), now), "OK");
            engine.evict_in_buckets(now, 100, &always);
            assert_eq!(run_in(&engine, SHOP, "KEYS *", now), format!("[\"k{n}\"]"), "{eviction}");
        }
    }
}

#[test]
fn copy_to_database_0_stays_in_the_bucket() {
    let engine = with_buckets(LARGE_QUOTA);
    let replies = ["SET a v", "COPY a {a}b DB 0", "GET {a}b", "COPY a {a}c DB 16"];
    let expected = ["OK", "1", "\"v\"", "(error) ERR DB index is out of range"];
    assert_eq!(replies.map(|line| run_in(&engine, SHOP, line, NOW)), expected);
    assert_eq!(run_in(&engine, 0, "DBSIZE", NOW), "0");
}

/// The docs recommend `LT` instead of `NX`, because `NX` treats the default TTL as an existing expiry.
#[test]
fn expire_lt_replaces_the_default_time_to_live_once() {
    let engine = with_buckets(BucketLimits { ttl_default_ms: Some(3_600_000), ..LARGE_QUOTA });
    let count = |now| ["INCR r", "EXPIRE r 60 LT", "TTL r"].map(|line| run_in(&engine, SHOP, line, now));
    assert_eq!([count(NOW), count(UnixMs(NOW.0 + 10_000))], [["1", "1", "60"], ["2", "0", "50"]]);
}
