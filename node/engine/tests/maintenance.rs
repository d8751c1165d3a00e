//! Expiry, eviction, memory accounting, permits and transactions.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::common::{NOW, always, digests, engine, execute, lane_of, replicate, run, run_at, words};
use proptest::prelude::*;
use ringmaster_engine::{
    Access, CallOutcome, Ctx, Engine, EngineConfig, Eviction, ExecOutcome, HeldThrough, Protocol, ReplyBuf, ScriptCall,
    ScriptTxn, TxnCommand, UnixMs, lookup,
};
use ringmaster_ring::{Database, Seq, Slot};

fn later(ms: u64) -> UnixMs {
    UnixMs(NOW.0 + ms)
}

#[test]
fn expired_keys_are_hidden_at_once_and_deleted_by_a_record() {
    let primary = engine();
    let copy = engine();
    run(&primary, "SET a 1 PX 100");
    run(&primary, "HSET h f v");
    run(&primary, "PEXPIRE h 50");
    replicate(&primary, &copy);
    let after = later(200);
    for side in [&primary, &copy] {
        assert_eq!(run_at(side, "GET a", after), "(nil)");
        assert_eq!(run_at(side, "HGET h f", after), "(nil)");
        assert_eq!(run_at(side, "EXISTS a h", after), "0");
        assert_eq!(side.lanes.key_count(), 2, "reading deletes nothing");
    }
    assert_eq!(primary.log().end().seq, Seq(3));
    assert_eq!(primary.expire_cycle(after, 1000, &always), 2);
    replicate(&primary, &copy);
    assert_eq!((primary.lanes.key_count(), copy.lanes.key_count()), (0, 0));
}

#[test]
fn a_write_treats_an_expired_key_as_absent() {
    let primary = engine();
    let copy = engine();
    run(&primary, "SET a 41 PX 100");
    run(&primary, "HSET h old v");
    run(&primary, "PEXPIRE h 100");
    let after = later(100);
    assert_eq!(run_at(&primary, "INCR a", after), "1");
    assert_eq!(run_at(&primary, "HSET h new v", after), "1");
    assert_eq!(run_at(&primary, "HGETALL h", after), "[\"new\" \"v\"]");
    assert_eq!(run_at(&primary, "TTL h", after), "-1");
    assert_eq!(run_at(&primary, "TTL a", after), "-1");
    replicate(&primary, &copy);
    assert_eq!(digests(&copy), digests(&primary));
}

#[test]
fn expiry_cycles_respect_their_budget_and_remove_every_expired_key() {
    let engine = engine();
    for n in 0..3000 {
        run(&engine, &format!("SET {{one}}{n} v PX {}", 1000 + n));
        run(&engine, &format!("SET {{one}}stays{n} v"));
    }
    let mut removed = 0;
    let mut cycles = 0;
    while removed < 3000 {
        let in_cycle = engine.expire_cycle(later(10_000), 100, &always);
        assert!(in_cycle <= 100);
        removed += in_cycle;
        cycles += 1;
        assert!(cycles < 200, "{removed} after {cycles} cycles");
    }
    assert_eq!(engine.lanes.key_count(), 3000);
    assert_eq!(engine.expire_cycle(later(20_000), 100_000, &always), 0);
}

#[test]
fn without_a_permit_nothing_is_expired_evicted_or_executed() {
    let engine = Engine::new(EngineConfig { eviction: Eviction::AllKeysLru, ..EngineConfig::default() });
    run(&engine, "SET a 1 PX 1");
    engine.set_maxmemory(1, Eviction::AllKeysLru);
    let never = |_: Access| false;
    assert_eq!(engine.expire_cycle(later(100), 100, &never), 0);
    assert_eq!(engine.evict_cycle(later(100), 100, &never), 0);
    let digests_before = digests(&engine);
    let end = engine.log().end();
    for line in ["SET a 2", "GET a", "SCAN 0", "FLUSHALL", "DBSIZE", "KEYS *", "RANDOMKEY", "MSET {a}1 1 {a}2 2"] {
        let args = words(line);
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let mut reply = ReplyBuf::new(Protocol::Resp2);
        let ctx = Ctx::new(NOW, Database::ZERO, &never);
        let executed = engine.execute(lookup(args[0]).unwrap(), &args, &ctx, &mut reply);
        assert_eq!(executed, ExecOutcome::NotPermitted, "{line}");
        assert!(reply.is_empty(), "{line}");
    }
    assert_eq!((digests(&engine), engine.log().end()), (digests_before, end));
}

#[test]
fn the_permit_is_checked_for_the_access_that_the_command_needs() {
    let engine = engine();
    let requested = Cell::new(None);
    let permit = |access| {
        requested.set(Some(access));
        true
    };
    for (line, expected) in [
        ("GET a", Some(Access::Read)),
        ("SET a 1", Some(Access::Write)),
        ("SCAN 0", Some(Access::Read)),
        ("ECHO hi", None),
    ] {
        requested.set(None);
        let args = words(line);
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let ctx = Ctx::new(NOW, Database::ZERO, &permit);
        engine.execute(lookup(args[0]).unwrap(), &args, &ctx, &mut ReplyBuf::new(Protocol::Resp2));
        assert_eq!(requested.get(), expected, "{line}");
    }
}

#[test]
fn a_reply_waits_for_the_last_write_of_its_lane_only() {
    let engine = engine();
    let executed = |line: &str| crate::common::execute(&engine, &words(line), NOW, Protocol::Resp2).0;
    let other = (0..)
        .map(|n| format!("k{n}"))
        .find(|k| lane_of(Slot::of_key(k.as_bytes())) != lane_of(Slot::of_key(b"a")))
        .unwrap();
    assert_eq!(executed("GET a"), ExecOutcome::Replied { after: Seq(0), wrote: false });
    assert_eq!(executed("SET a 1"), ExecOutcome::Replied { after: Seq(1), wrote: true });
    assert_eq!(executed(&format!("SET {other} 1")), ExecOutcome::Replied { after: Seq(2), wrote: true });
    assert_eq!(executed("GET a"), ExecOutcome::Replied { after: Seq(1), wrote: false });
    assert_eq!(executed(&format!("GET {other}")), ExecOutcome::Replied { after: Seq(2), wrote: false });
    assert_eq!(executed("DBSIZE"), ExecOutcome::Replied { after: Seq(2), wrote: false });
    assert_eq!(
        executed("DEL nothing"),
        ExecOutcome::Replied { after: executed_after(&engine, "nothing"), wrote: false }
    );
}

fn executed_after(engine: &Engine, key: &str) -> Seq {
    match crate::common::execute(engine, &words(&format!("GET {key}")), NOW, Protocol::Resp2).0 {
        ExecOutcome::Replied { after, .. } => after,
        ExecOutcome::NotPermitted => panic!(),
    }
}

#[test]
fn appends_wake_the_listener_once_the_lanes_are_free() {
    let engine = Arc::new(engine());
    let woken = Arc::new(AtomicUsize::new(0));
    let weak = Arc::downgrade(&engine);
    let counter = Arc::clone(&woken);
    engine.log().on_append(Box::new(move |_| {
        // This would deadlock if a lane were still locked.
        weak.upgrade().unwrap().barrier().unwrap();
        counter.fetch_add(1, Ordering::Relaxed);
    }));
    run(&engine, "SET a 1 PX 5");
    run(&engine, "GET a");
    run(&engine, "DEL nothing");
    assert_eq!(woken.load(Ordering::Relaxed), 1);
    engine.expire_cycle(later(10), 100, &always);
    assert_eq!(woken.load(Ordering::Relaxed), 2);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]
    #[test]
    fn deleting_all_keys_frees_every_accounted_byte(commands in prop::collection::vec((0u8..12, 0u16..300, 0u16..30, 0usize..200), 0..600)) {
        let engine = engine();
        for (kind, n, key, size) in commands {
            let value = "v".repeat(size);
            run(&engine, &match kind {
                0 => format!("SET s{key} x{value}"),
                1 => format!("APPEND s{key} x{value}"),
                2 => format!("HSET h{} f{n} x{value}", key % 2),
                3 => format!("HDEL h{} f{n}", key % 2),
                4 => format!("ZADD z{} {n} m{n}{value}", key % 2),
                5 => format!("ZREM z{} m{n}", key % 2),
                6 => format!("SADD t{} m{n}{value}", key % 2),
                7 => format!("LPUSH l{key} x{value}"),
                8 => format!("RPOP l{key} 3"),
                9 => format!("PEXPIRE s{key} 10000"),
                10 => format!("RENAME {{r}}{key} {{r}}{n}"),
                _ => format!("SET {{r}}{key} 12345"),
            });
        }
        prop_assert_eq!(engine.used_bytes() > 0, engine.lanes.key_count() > 0);
        while engine.lanes.key_count() > 0 {
            let key = run(&engine, "RANDOMKEY");
            prop_assert_eq!(run(&engine, &format!("DEL {key}")), "1");
        }
        prop_assert_eq!(engine.used_bytes(), 0);
        prop_assert_eq!(engine.volatile_key_count(), 0);
    }
}

#[test]
fn flushing_and_clearing_free_all_memory() {
    let engine = engine();
    for n in 0..100 {
        run(&engine, &format!("HSET h{n} a b"));
    }
    let used_bytes = engine.used_bytes();
    run(&engine, "FLUSHALL ASYNC");
    assert_eq!((engine.used_bytes(), engine.lanes.key_count()), (0, 0));
    let dropped = engine.lanes.take_garbage();
    assert_eq!((dropped.is_empty(), dropped.bytes()), (false, used_bytes));
    assert!(engine.lanes.take_garbage().is_empty());
    run(&engine, "SET a 1");
    assert!(!engine.clear().is_empty());
    assert_eq!((engine.used_bytes(), engine.lanes.key_count(), engine.log().end().seq), (0, 0, Seq(0)));
}

#[test]
fn large_values_are_freed_lazily() {
    let engine = engine();
    let members: Vec<String> = (0..300).map(|n| format!("m{n}")).collect();
    for line in ["DEL large", "SET large 1"] {
        run(&engine, &format!("SADD large {}", members.join(" ")));
        assert!(engine.lanes.take_garbage().is_empty());
        run(&engine, line);
        assert!(!engine.lanes.take_garbage().is_empty(), "{line}");
    }
    run(&engine, "DEL large");
    run(&engine, "SET small 1");
    run(&engine, "DEL small");
    assert!(engine.lanes.take_garbage().is_empty());
    assert_eq!(engine.used_bytes(), 0);
}

/// Freeing in small batches keeps the waits of other threads short.
#[test]
fn dropped_values_are_freed_in_small_batches() {
    const ELEMENTS: usize = 5_000;
    const BATCH: usize = 100;
    /// A table's segment is always freed as a whole.
    const SEGMENT: usize = 64;
    let engine = engine();
    for n in 0..ELEMENTS {
        run(&engine, &format!("SET {n} 1"));
        for line in ["SADD set %", "HSET hash % 1", "HSET expiring % 1", "ZADD board 1 %", "XADD stream * name %"] {
            run(&engine, &line.replace('%', &n.to_string()));
        }
    }
    run(&engine, "HPEXPIRE expiring 100000 FIELDS 2 1 2");
    run(&engine, "FLUSHALL");
    let mut dropped = engine.lanes.take_garbage();
    let mut count = 0;
    loop {
        match dropped.drop_some(BATCH) {
            0 => break,
            freed => {
                assert!(freed < BATCH + SEGMENT, "{freed} at once");
                count += freed;
            }
        }
    }
    assert!(dropped.is_empty());
    assert!(count >= 6 * ELEMENTS, "{count}");
}

#[test]
fn without_eviction_a_full_engine_refuses_writes_that_need_memory() {
    let engine = engine();
    run(&engine, "SET a 1");
    run(&engine, "HSET h f v");
    engine.set_maxmemory(10, Eviction::NoEviction);
    let refused = "(error) OOM command not allowed when used memory > 'maxmemory'.";
    assert_eq!(run(&engine, "SET b 1"), refused);
    assert_eq!(run(&engine, "HSET h g v"), refused);
    assert_eq!(run(&engine, "GET a"), "\"1\"");
    assert_eq!(run(&engine, "HDEL h f"), "1");
    assert_eq!(run(&engine, "DEL a"), "1");
    assert_eq!(run(&engine, "SET b 1"), "OK");
}

#[test]
fn a_short_request_cannot_create_copies_that_exceed_the_memory_limit() {
    const TIMES: usize = 40;
    let engine = engine();
    let long = vec![b'x'; (1 << 20) - 4096];
    let send_args = |args: &[Vec<u8>]| {
        let held = engine.log().end().seq;
        engine.log().set_held(HeldThrough { in_sync: held, all: held });
        execute(&engine, args, NOW, Protocol::Resp2).1
    };
    let set = |args: [&[u8]; 3]| send_args(&args.map(<[u8]>::to_vec));
    let send = |line: &str| send_args(&words(line));
    assert_eq!(set([b"SET", b"{l}article:1", &long]), "OK");
    assert_eq!(send(&format!("RPUSH {{l}}ids{}", " 1".repeat(TIMES))), TIMES.to_string());
    engine.set_maxmemory(4 << 20, Eviction::NoEviction);
    let refused = "(error) OOM command not allowed when used memory > 'maxmemory'.";
    assert_eq!(send("SORT {l}ids GET {l}article:* STORE {l}page"), refused);
    assert_eq!(send("SORT {l}ids BY {l}article:* ALPHA"), refused);
    assert_eq!(send("SORT {l}ids GET {l}article:* LIMIT 0 9 STORE {l}page"), "9");
    assert_eq!(send("EXISTS {l}page"), "1");
    assert_eq!(send("DEL {l}page"), "1");

    engine.set_maxmemory(0, Eviction::NoEviction);
    let names: Vec<String> = (0..TIMES).map(|number| format!("{{l}}set{number}")).collect();
    for (last, name) in (0..).zip(&names) {
        assert_eq!(set([b"SADD", name.as_bytes(), &[&long[1..], &[last]].concat()]), "1");
        assert_eq!(set([b"SADD", name.as_bytes(), b"y"]), "1");
    }
    engine.set_maxmemory(4 << 20, Eviction::NoEviction);
    let names = names.join(" ");
    assert_eq!(send(&format!("SUNION {names}")), refused);
    assert_eq!(send(&format!("SINTERCARD {TIMES} {names}")), "1", "of what is in the smallest set");
    assert!(send(&format!("SUNION{}", " {l}set0".repeat(TIMES))).starts_with("[\"xxx"), "a set counts once");
    // The command succeeds for a client whose reply limit is large enough for the result.
    let args = words(&format!("SUNION {names}"));
    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let mut reply = ReplyBuf::default();
    reply.limit(64 << 20);
    let ctx = Ctx::new(NOW, Database::ZERO, &always);
    engine.execute(lookup(args[0]).unwrap(), &args, &ctx, &mut reply);
    assert!(reply.as_bytes().starts_with(b"*41\r\n$1044480\r\n"));
}

fn fill(eviction: Eviction, keys: u64) -> Engine {
    let limit = 200_000;
    let engine = Engine::new(EngineConfig { maxmemory_bytes: limit, eviction, ..EngineConfig::default() });
    for n in 0..keys {
        let line = if n % 2 == 0 { format!("SET k{n} {n} EX {}", 1000 + n) } else { format!("SET k{n} {n}") };
        let reply = run_at(&engine, &line, UnixMs(NOW.0 + n * 1000));
        assert!(reply == "OK" || reply.contains("OOM"), "{reply}");
        assert!(engine.used_bytes() <= limit + limit / 16 + 1000);
        engine.evict_cycle(UnixMs(NOW.0 + n * 1000), 2, &always);
    }
    engine
}

#[test]
fn every_allkeys_policy_accepts_all_writes() {
    for eviction in Eviction::ALL.into_iter().filter(|eviction| eviction.is_all_keys()) {
        let engine = fill(eviction, 5000);
        assert!(engine.lanes.key_count() > 500, "{eviction}: {}", engine.lanes.key_count());
        assert_eq!(run(&engine, "SET another 1"), "OK");
    }
}

#[test]
fn volatile_policies_leave_keys_without_expiry_alone() {
    for eviction in [Eviction::VolatileLru, Eviction::VolatileLfu, Eviction::VolatileRandom, Eviction::VolatileTtl] {
        let engine = fill(eviction, 800);
        for n in (1..800).step_by(2) {
            assert_eq!(run(&engine, &format!("EXISTS k{n}")), "1", "{eviction} k{n}");
        }
    }
}

#[test]
fn lru_keeps_hot_keys() {
    let engine = Engine::new(EngineConfig {
        maxmemory_bytes: 300_000,
        eviction: Eviction::AllKeysLru,
        ..EngineConfig::default()
    });
    for n in 0..100 {
        run(&engine, &format!("SET hot{n} 1"));
    }
    for n in 0..10_000u64 {
        let now = UnixMs(NOW.0 + n * 1000);
        run_at(&engine, &format!("SET cold{n} 1"), now);
        for hot in 0..4 {
            run_at(&engine, &format!("GET hot{}", (n * 4 + hot) % 100), now);
        }
        engine.evict_cycle(now, 4, &always);
    }
    let kept = (0..100).filter(|n| run(&engine, &format!("EXISTS hot{n}")) == "1").count();
    assert!(kept >= 90, "{kept} of 100 hot keys are left");
}

/// Returns how many of 300 hot keys survive a one-time scan of ten times as many keys as fit in memory.
fn hot_keys_after_a_scan(eviction: Eviction) -> usize {
    let engine = Engine::new(EngineConfig { maxmemory_bytes: 150_000, eviction, ..EngineConfig::default() });
    for _ in 0..3 {
        for n in 0..300 {
            run(&engine, &format!("SET hot{n} 1"));
        }
    }
    for n in 0..300 {
        run(&engine, &format!("GET hot{n}"));
    }
    for n in 0..20_000u64 {
        let now = UnixMs(NOW.0 + n * 10);
        run_at(&engine, &format!("SET scanned{n} 1"), now);
        engine.evict_cycle(now, 4, &always);
    }
    (0..300).filter(|n| run(&engine, &format!("EXISTS hot{n}")) == "1").count()
}

#[test]
fn hot_keys_survive_a_scan_with_s3fifo_but_not_with_lru() {
    let kept = hot_keys_after_a_scan(Eviction::AllKeysS3Fifo);
    let kept_by_lru = hot_keys_after_a_scan(Eviction::AllKeysLru);
    assert!(kept >= 240 && kept_by_lru < 100, "of 300 hot keys S3-FIFO kept {kept}, LRU {kept_by_lru}");
}

#[test]
fn evictions_are_replicated() {
    let primary = engine();
    let copy = engine();
    for n in 0..500 {
        run(&primary, &format!("SET k{n} v"));
    }
    primary.set_maxmemory(primary.used_bytes() / 2, Eviction::AllKeysRandom);
    while primary.evict_cycle(NOW, 10, &always) > 0 {}
    assert!(primary.used_bytes() <= primary.limits.maxmemory_bytes());
    replicate(&primary, &copy);
    assert_eq!(digests(&copy), digests(&primary));
}

fn transact(engine: &Engine, lines: &[&str], watches: &[ringmaster_engine::Watch]) -> (ExecOutcome, String) {
    let args: Vec<Vec<Vec<u8>>> = lines.iter().map(|line| words(line)).collect();
    let args: Vec<Vec<&[u8]>> = args.iter().map(|args| args.iter().map(Vec::as_slice).collect()).collect();
    let queued: Vec<TxnCommand<'_>> =
        args.iter().map(|args| TxnCommand { spec: lookup(args[0]).unwrap(), args }).collect();
    let mut reply = ReplyBuf::new(Protocol::Resp2);
    let ctx = Ctx::new(NOW, Database::ZERO, &|_| true);
    let mut session = |command: &TxnCommand<'_>, reply: &mut ReplyBuf| {
        reply.simple("SESSION");
        (command.spec.name == "select").then_some(Database::from_byte(1))
    };
    let executed = engine.execute_transaction(&queued, watches, &ctx, &mut session, &mut reply);
    (executed, crate::common::show(reply.as_bytes()))
}

#[test]
fn a_transaction_is_one_record_whatever_it_contains() {
    let primary = engine();
    let copy = engine();
    let (executed, reply) = transact(
        &primary,
        &["SET {a}1 5", "INCR {a}1", "LPUSH {a}1 x", "PING", "SELECT 1", "SET {a}1 other", "DBSIZE", "GET {a}1"],
        &[],
    );
    let wrong = "(error) WRONGTYPE Operation against a key holding the wrong kind of value";
    assert_eq!(reply, format!("[OK 6 {wrong} SESSION SESSION OK 1 \"other\"]"));
    assert_eq!(executed, ExecOutcome::Replied { after: Seq(1), wrote: true });
    assert_eq!(run(&primary, "GET {a}1"), "\"6\"");
    replicate(&primary, &copy);
    assert_eq!(digests(&copy), digests(&primary));
}

#[test]
fn a_transaction_may_contain_keyspace_wide_commands() {
    let engine = engine();
    let lines = ["SET a 1", "RANDOMKEY", "KEYS *", "SCAN 0 COUNT 100000", "FLUSHALL", "DBSIZE", "RANDOMKEY"];
    assert_eq!(transact(&engine, &lines, &[]).1, "[OK \"a\" [\"a\"] [\"0\" [\"a\"]] OK 0 (nil)]");
}

#[test]
fn a_transaction_fails_if_it_evicts_a_watched_key() {
    let engine = engine();
    let key = |n: usize| format!("{{a}}{n}");
    for n in 0..1_000 {
        run(&engine, &format!("SET {} some-value", key(n)));
    }
    let watches: Vec<_> = (0..1_000).map(|n| engine.watch(Database::ZERO, key(n).as_bytes(), NOW).unwrap()).collect();
    engine.set_maxmemory(engine.used_bytes() / 2, Eviction::AllKeysLru);
    assert!(!watches.iter().any(|watch| watch.has_changed(NOW)));
    assert_eq!(transact(&engine, &["SET {a}new 1"], &watches).1, "(nil)");
    assert!(engine.removals.evicted_keys() > 0);
    assert_eq!(run(&engine, "EXISTS {a}new"), "0");
}

#[test]
fn a_transaction_fails_if_a_watched_key_changed() {
    let engine = engine();
    for (line, expected) in
        [("SET a 2", "(nil)"), ("DEL a", "(nil)"), ("FLUSHALL", "(nil)"), ("SET b 2", "[OK]"), ("GET a", "[OK]")]
    {
        run(&engine, "SET a 1");
        let watch = engine.watch(Database::ZERO, b"a", NOW).unwrap();
        run(&engine, line);
        assert_eq!(transact(&engine, &["SET c 1"], &[watch]).1, expected, "{line}");
    }
    run(&engine, "PFADD p e");
    let watch = engine.watch(Database::ZERO, b"p", NOW).unwrap();
    run(&engine, "PFMERGE p p");
    assert!(watch.has_changed(NOW), "though nothing was added");
    let watch = engine.watch(Database::from_byte(1), b"a", NOW).unwrap();
    run(&engine, "SET a 3");
    assert!(!watch.has_changed(NOW), "another database's key of the same name");
    let watch = engine.watch(Database::ZERO, b"none", NOW).unwrap();
    run(&engine, "FLUSHALL");
    assert!(!watch.has_changed(NOW), "there was nothing to flush");
}

#[test]
fn a_watched_key_that_expires_has_changed_but_one_that_had_expired_has_not() {
    let engine = engine();
    let later = later(10);
    run(&engine, "SET a 1 PX 5");
    let before = engine.watch(Database::ZERO, b"a", NOW).unwrap();
    let after = engine.watch(Database::ZERO, b"a", later).unwrap();
    assert!(before.has_changed(later) && !after.has_changed(later), "whether it was taken out or not");
    assert_eq!(engine.expire_cycle(later, 10, &always), 1);
    assert!(before.has_changed(later) && !after.has_changed(later), "it was gone already");
    assert_eq!(run_at(&engine, "SET a 2", later), "OK");
    assert!(after.has_changed(later), "now there is one");
    for line in ["SET a 3", "FLUSHALL"] {
        run_at(&engine, "SET a 1 PX 5", NOW);
        let watch = engine.watch(Database::ZERO, b"a", later).unwrap();
        run_at(&engine, line, later);
        assert_eq!(watch.has_changed(later), line != "FLUSHALL", "{line}");
    }
}

/// An engine that holds a string much larger than its log's size limit.
fn with_long_value(mebibytes: usize, maxmemory_bytes: u64) -> Engine {
    let engine = Engine::new(EngineConfig { maxmemory_bytes, log_bytes_max: 8 << 20, ..EngineConfig::default() });
    let args = [b"SET".to_vec(), b"long".to_vec(), vec![b'x'; mebibytes << 20]];
    assert_eq!(crate::common::execute(&engine, &args, NOW, Protocol::Resp2).1, "OK");
    engine
}

#[test]
fn a_long_record_waits_until_replicas_hold_the_one_before_it() {
    let primary = with_long_value(20, 0);
    let replica = engine();
    let rename = || crate::common::execute_raw(&primary, &words("RENAME long other"), NOW, Protocol::Resp2).0;
    assert_eq!(rename(), ExecOutcome::NotPermitted, "the log would drop the first, which no replica has");
    assert_eq!(run(&primary, "EXISTS long other"), "1");
    assert_eq!(run(&primary, "SET short value"), "OK", "short writes do not wait");
    assert!(primary.log().is_awaited() && !primary.log().is_awaited());
    replicate(&primary, &replica);
    let held = replica.log().end().seq;
    primary.log().set_held(HeldThrough { in_sync: held, all: held });
    assert!(matches!(rename(), ExecOutcome::Replied { wrote: true, .. }));
    replicate(&primary, &replica);
    assert_eq!(digests(&replica), digests(&primary));
}

#[test]
fn a_command_whose_record_does_not_fit_in_memory_is_refused_and_changes_nothing() {
    let engine = with_long_value(40, 48 << 20);
    let held = engine.log().end().seq;
    engine.log().set_held(HeldThrough { in_sync: held, all: held });
    let before = digests(&engine);
    let end = engine.log().end();
    for line in ["RENAME long other", "RENAMENX long other", "COPY long other", "BITOP NOT other long"] {
        assert_eq!(run(&engine, line), "(error) OOM command not allowed when used memory > 'maxmemory'.", "{line}");
    }
    assert_eq!((digests(&engine), engine.log().end()), (before, end));
    assert_eq!(run(&engine, "APPEND long x"), ((40 << 20) + 1).to_string(), "that record is short");
}

/// A primary whose log is nearly full, because a syncing spare has not acknowledged any record yet.
fn with_lagging_spare() -> Engine {
    let engine = Engine::new(EngineConfig { log_bytes_max: 8 << 20, ..EngineConfig::default() });
    for number in 0..7 {
        let args = [b"SET".to_vec(), format!("{{a}}{number}").into_bytes(), vec![b'x'; 900 << 10]];
        assert_eq!(crate::common::execute(&engine, &args, NOW, Protocol::Resp2).1, "OK");
    }
    engine
}

#[test]
fn a_started_transaction_completes_however_far_a_spare_lags() {
    let primary = with_lagging_spare();
    let lines = ["SET {a}before 1", "COPY {a}1 {a}8", "RENAME {a}2 {a}9", "COPY {a}3 {a}10"];
    assert_eq!(transact(&primary, &lines, &[]).1, "[OK 1 OK 1]");
}

#[test]
fn a_started_script_completes_however_far_a_spare_lags() {
    let primary = with_lagging_spare();
    let call = ScriptCall {
        keys: &[b"{a}1"],
        new_body: None,
        bucket: None,
        access: Access::Write,
        uses_only_declared_keys: true,
        one_slot: true,
    };
    let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        for number in 0..4 {
            let key = format!("{{a}}written-{number}");
            let value = vec![b'y'; 900 << 10];
            let called = txn.call(lookup(b"set").unwrap(), &[b"set", key.as_bytes(), &value], reply);
            assert_eq!(called, CallOutcome::Replied);
        }
    };
    let mut reply = ReplyBuf::new(Protocol::Resp2);
    let ctx = Ctx::new(NOW, Database::ZERO, &|_| true);
    assert!(matches!(primary.execute_script(&call, &ctx, &mut script, &mut reply), ExecOutcome::Replied { .. }));
    assert_eq!(reply.as_bytes(), b"+OK\r\n".repeat(4));
}
