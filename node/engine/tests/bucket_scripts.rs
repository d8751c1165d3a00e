//! The engine's support for scripts in buckets: rollback, lanes, quotas and the script cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use ringmaster_engine::{
    Access, BucketId, BucketLimits, CacheChange, CallOutcome, Ctx, Engine, Eviction, QueuedScript, ReplyBuf,
    ScriptCall, ScriptTxn, TransactionHooks, TxnCommand, UnixMs, lookup, script_id,
};
use ringmaster_ring::{BucketPlacement, Database, Slot};

use crate::common::tier::make_all_cold;
use crate::common::writes::{command, key};
use crate::common::{NOW, always, engine, full_sync_into, lane_of, replicate, words};

const SPREAD: Database = Database::of_bucket(16, BucketPlacement::Spread);
const ONE_SHARD: Database = Database::of_bucket(17, BucketPlacement::OneShard);
const CALL: ScriptCall<'_> = ScriptCall {
    keys: &[],
    new_body: None,
    bucket: None,
    access: Access::Write,
    uses_only_declared_keys: false,
    one_slot: false,
};

fn with_buckets(bytes_max: u64) -> Engine {
    let engine = engine();
    let spread = BucketLimits { bytes_max, ..BucketLimits::default() };
    let one_shard = BucketLimits { placement: BucketPlacement::OneShard, ttl_default_ms: Some(60_000), ..spread };
    engine.set_buckets(&[(16, spread), (17, one_shard)].into());
    engine
}

fn ctx(db: Database) -> Ctx<'static> {
    Ctx::new(NOW, db, &always)
}

fn call(txn: &mut ScriptTxn<'_, '_>, line: &str) -> CallOutcome {
    let owned = words(line);
    let args: Vec<&[u8]> = owned.iter().map(Vec::as_slice).collect();
    txn.call(lookup(args[0]).unwrap(), &args, &mut ReplyBuf::default())
}

fn script(engine: &Engine, ctx: &Ctx<'_>, mut body: impl FnMut(&mut ScriptTxn<'_, '_>)) {
    let mut run = |txn: &mut ScriptTxn<'_, '_>, _: &mut ReplyBuf| {
        txn.set_savepoint();
        body(txn);
    };
    engine.execute_script(&CALL, ctx, &mut run, &mut ReplyBuf::default());
}

fn digests(engine: &Engine, db: Database) -> [u64; 4] {
    ["t", "k0", "k1", "k2"].map(|key| engine.lanes.slot_digest(db.slot_of(key.as_bytes())))
}

fn write() -> impl Strategy<Value = String> {
    prop_oneof![
        100 => command(),
        3 => (key(), 1_000..1_100).prop_map(|(key, at)| format!("SETRANGE {key} {at} long")),
        1 => prop::sample::select(vec!["FLUSHDB", "FLUSHALL", "MOVE k0 1"]).prop_map(str::to_owned),
    ]
}

/// Runs the commands and rolls them back, then runs them again and keeps the changes.
fn check_rollback(primary: &Engine, replica: &Engine, ctx: &Ctx<'_>, lines: &[String]) {
    let state = || (digests(primary, ctx.db), primary.log().end(), primary.bucket_use(ctx.db.account()).keys);
    let before = state();
    script(primary, ctx, |txn| {
        lines.iter().for_each(|line| _ = call(txn, line));
        txn.roll_back();
    });
    assert_eq!(state(), before, "{lines:?}");
    script(primary, ctx, |txn| lines.iter().for_each(|line| _ = call(txn, line)));
    replicate(primary, replica);
    assert_eq!(digests(primary, ctx.db), digests(replica, ctx.db), "{lines:?}");
}

#[test]
fn any_series_of_writes_rolls_back() {
    let config = Config {
        cases: 20 / crate::SEARCH_DIVISOR,
        failure_persistence: None,
        max_shrink_iters: 0,
        ..Config::default()
    };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let scripts = prop::collection::vec(prop::collection::vec(write(), 1..15), 30);
    let checked = runner.run(&(prop::sample::select(vec![SPREAD, ONE_SHARD]), scripts), |(db, scripts)| {
        let primary = with_buckets(1 << 30);
        let replica = engine();
        for (lines, step) in scripts.iter().zip(0..) {
            check_rollback(&primary, &replica, &Ctx { now: UnixMs(NOW.0 + 700 * step), ..ctx(db) }, lines);
        }
        script(&primary, &ctx(db), |txn| _ = call(txn, "FLUSHALL"));
        assert_eq!((primary.used_bytes(), primary.bucket_use(db.account()).bytes), (0, 0));
        Ok(())
    });
    assert!(checked.is_ok());
}

#[test]
fn consumer_groups_long_strings_and_emptied_collections_roll_back() {
    let primary = with_buckets(1 << 30);
    let replica = engine();
    let lines = "XADD k0 1 f v, XADD k0 2 f v, XADD k0 3 f v, XADD k0 4 f v, XGROUP CREATE k0 g 0, \
        XREADGROUP GROUP g a STREAMS k0 >, XCLAIM k0 g b 0 2, XACK k0 g 1, XDEL k0 4, XGROUP DELCONSUMER k0 g b, \
        XTRIM k0 MAXLEN 1, XSETID k0 9, XGROUP DESTROY k0 g, SETRANGE k1 2000 abc, APPEND k1 d, SETRANGE k1 2002 xyz, \
        SETRANGE k1 3000 z, RENAME k1 k0, RPUSH k2 a b, LPOP k2 2, ZADD k2 1 a, ZPOPMIN k2, SADD k2 a, SPOP k2, \
        HSETEX k2 PX 99 FIELDS 1 f v, HDEL k2 f";
    for line in lines.split(", ") {
        let before = digests(&primary, ONE_SHARD);
        check_rollback(&primary, &replica, &ctx(ONE_SHARD), &[line.to_owned()]);
        assert_ne!(digests(&primary, ONE_SHARD), before, "{line}");
    }
}

#[test]
fn observers_are_not_notified_of_rolled_back_changes() {
    let engine = with_buckets(1 << 30);
    let notified = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&notified);
    engine.notifier.on_changes(move |changes, _| _ = counter.fetch_add(changes.count(), Ordering::Relaxed));
    engine.set_observing(true);
    script(&engine, &ctx(SPREAD), |txn| {
        ["SET a 1", "RENAME a b", "COPY b c", "FLUSHDB"].iter().for_each(|line| _ = call(txn, line));
        txn.roll_back();
    });
    assert_eq!(notified.load(Ordering::Relaxed), 0);
    script(&engine, &ctx(SPREAD), |txn| _ = call(txn, "SET a 1"));
    assert_ne!(notified.load(Ordering::Relaxed), 0);
}

#[test]
fn the_undo_log_copies_no_large_key() {
    let engine = with_buckets(1 << 30);
    let value = "v".repeat(200);
    script(&engine, &ctx(ONE_SHARD), |txn| {
        for n in 1..2_000 {
            for start in ["RPUSH list ", "ZADD zset 1 ", "XADD stream * f ", "APPEND string "] {
                call(txn, &format!("{start}{n}{value}"));
            }
        }
    });
    script(&engine, &ctx(ONE_SHARD), |txn| {
        let lines = "RPOP list, ZPOPMIN zset, XADD stream MAXLEN 1999 * f v, SETBIT string 9 1, DEL list, SET zset v";
        lines.split(", ").for_each(|line| _ = call(txn, line));
        assert!((1..16 << 10).contains(&txn.added_bytes()), "{}", txn.added_bytes());
    });
}

#[test]
fn the_undo_log_of_a_trim_is_not_much_larger_than_the_stream() {
    let engine = with_buckets(1 << 30);
    let add = format!("XADD k0 * {} 1", "n".repeat(3_000));
    script(&engine, &ctx(ONE_SHARD), |txn| (0..2_000).for_each(|_| _ = call(txn, &add)));
    let before = (digests(&engine, ONE_SHARD), engine.bucket_use(17).bytes);
    script(&engine, &ctx(ONE_SHARD), |txn| {
        call(txn, "XTRIM k0 MAXLEN 1");
        assert!(txn.added_bytes() < 64 << 10, "{}", txn.added_bytes());
        txn.roll_back();
    });
    assert_eq!((digests(&engine, ONE_SHARD), engine.bucket_use(17).bytes), before);
}

#[test]
fn a_script_of_a_bucket_on_one_shard_holds_one_lane() {
    let engine = with_buckets(1 << 30);
    assert_ne!(lane_of(Slot::of_key(b"k")), lane_of(ONE_SHARD.slot_of(b"k")));
    script(&engine, &ctx(ONE_SHARD), |txn| {
        for line in ["MSET a 1 b 2", "KEYS *", "SCAN 0", "RANDOMKEY", "FLUSHDB"] {
            assert_eq!(call(txn, line), CallOutcome::Replied);
        }
        txn.suspend();
        let mut reply = ReplyBuf::default();
        engine.execute(lookup(b"incr").unwrap(), &[b"incr", b"k"], &ctx(SPREAD), &mut reply);
        assert_eq!(reply.as_bytes(), b":1\r\n");
    });
    assert_eq!(engine.bucket_use(17).keys, 0);
}

#[test]
fn scripts_evict_in_their_bucket_and_cannot_outgrow_it() {
    let engine = with_buckets(100_000);
    let value = "v".repeat(10_000);
    for n in 0..50 {
        script(&engine, &ctx(ONE_SHARD), |txn| {
            assert_eq!(call(txn, &format!("SET {n} {value}")), CallOutcome::Replied)
        });
    }
    assert!(engine.bucket_use(17).bytes < 120_000);
    script(&engine, &ctx(ONE_SHARD), |txn| {
        assert!((0..20).any(|n| call(txn, &format!("SET more{n} {value}")) == CallOutcome::OutOfMemory));
    });
}

#[test]
fn above_a_lowered_quota_a_script_may_shrink_a_rejecting_bucket_but_not_grow_it() {
    let engine = with_buckets(1 << 20);
    let value = "v".repeat(1_000);
    script(&engine, &ctx(SPREAD), |txn| (0..100).for_each(|n| _ = call(txn, &format!("SET {n} {value}"))));
    engine.set_buckets(&[(16, BucketLimits { bytes_max: 10_000, rejects_when_full: true, ..<_>::default() })].into());
    // A lowered quota takes effect only in the background eviction cycle.
    engine.evict_in_buckets(NOW, 0, &always);
    script(&engine, &ctx(SPREAD), |txn| {
        assert_eq!(["DEL 0", "SET 0 done"].map(|line| call(txn, line)), [CallOutcome::Replied; 2]);
        assert!(!txn.has_overfilled_bucket());
        call(txn, &format!("SET 0 {value}{value}"));
        assert!(txn.has_overfilled_bucket());
    });
}

#[test]
fn each_bucket_has_its_own_bounded_replicated_script_cache() {
    let primary = engine();
    let by_log = engine();
    let by_scan = engine();
    let [shop, blog] = [b"shop", b"blog"].map(|name| Some(BucketId::of(name)));
    let loaded = vec![b' '; 1_500_000];
    primary.change_script_cache(shop, CacheChange::Insert { body: &loaded, is_pinned: true }, &ctx(SPREAD));
    let has_room = |bucket| primary.check_room_for_script(bucket, &[0; 20], &loaded).is_ok();
    assert_eq!([shop, blog].map(has_room), [false, true]);
    for n in 0..6 {
        let call = ScriptCall { new_body: Some(&vec![n; 500_000]), bucket: shop, ..CALL };
        primary.execute_script(&call, &ctx(SPREAD), &mut |_, _| {}, &mut ReplyBuf::default());
    }
    for other in [blog, None] {
        primary.change_script_cache(other, CacheChange::Flush, &ctx(SPREAD));
    }
    replicate(&primary, &by_log);
    full_sync_into(&primary, &by_scan);
    let id = script_id(&loaded);
    for engine in [&primary, &by_log, &by_scan] {
        assert_eq!(
            [shop, blog, None].map(|bucket| engine.script_caches.body(bucket, &id).is_some()),
            [true, false, false]
        );
        assert_eq!(engine.used_bytes() / 500_000, 3 + 4);
    }
    primary.change_script_cache(shop, CacheChange::Flush, &ctx(SPREAD));
    replicate(&primary, &by_log);
    assert_eq!((by_log.used_bytes(), by_log.script_caches.buckets()), (0, Vec::new()));
}

#[test]
fn values_in_the_disk_tier_roll_back() {
    let engine = engine();
    script(&engine, &ctx(Database::ZERO), |txn| {
        ["t", "k0", "k1", "k2"].iter().for_each(|key| _ = call(txn, &format!("SET {key} v")))
    });
    make_all_cold(&engine);
    let before = digests(&engine, Database::ZERO);
    script(&engine, &ctx(Database::ZERO), |txn| {
        ["DEL t", "MSET k0 x", "EXPIRE k1 9", "APPEND k2 x"].iter().for_each(|line| _ = call(txn, line));
        txn.roll_back();
    });
    assert_eq!((digests(&engine, Database::ZERO), engine.tier_counts().unwrap().values), (before, 3));
}

#[test]
fn a_transaction_with_a_script_evicts_before_its_first_command_and_not_later() {
    let queued = [&[&b"dbsize"[..]][..], &[b"eval", b"body", b"0"], &[b"dbsize"]];
    let queued = queued.map(|args| TxnCommand { spec: lookup(args[0]).unwrap(), args });
    for db in [Database::ZERO, SPREAD] {
        let engine = with_buckets(1 << 20);
        let value = "v".repeat(1_000);
        let mut reply = ReplyBuf::default();
        script(&engine, &ctx(db), |txn| (0..100).for_each(|n| _ = call(txn, &format!("SET {n} {value}"))));
        engine.set_maxmemory(if db == SPREAD { 0 } else { 90_000 }, Eviction::AllKeysLru);
        engine.set_buckets(&[(16, BucketLimits { bytes_max: 90_000, ..<_>::default() })].into());
        // A lowered quota takes effect only in the background eviction cycle.
        engine.evict_in_buckets(NOW, 0, &always);
        assert_eq!(engine.lanes.key_count(), 100);
        let mut run = |script: QueuedScript<'_, '_>, _: &TxnCommand<'_>, reply: &mut ReplyBuf| {
            script.run(&CALL, &mut |_, reply| reply.ok(), reply);
        };
        let mut parts =
            TransactionHooks { session: &mut |_, _| None, script: Some(&mut run), suspend: None, on_reply: None };
        engine.execute_transaction_with(&queued, &[], &ctx(db), &mut parts, &mut reply);
        let keys = engine.lanes.key_count();
        assert!(keys < 100, "{db:?}");
        assert_eq!(String::from_utf8_lossy(reply.as_bytes()), format!("*3\r\n:{keys}\r\n+OK\r\n:{keys}\r\n"));
    }
}
