//! The disk tier: cold values behave like values in memory, and memory stays within its limit. The tests of commands,
//! replication and slot migration also use cold values.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};

use crate::common::tier::{Disk, make_all_cold, make_cold};
use crate::common::writes::{command, key};
use crate::common::{NOW, always, digests, engine, engine_seeded, replicate, run, run_at, run_in, show, words};
use proptest::prelude::*;
use ringmaster_engine::*;
use ringmaster_ring::{Database, Seq};

const MIB: u64 = 1 << 20;

/// A client whose requests are deferred while they wait for the disk.
struct Client {
    fetches: Fetches,
    wakes: Arc<WakeCounter>,
    now: UnixMs,
}

#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl Client {
    fn new() -> Self {
        let wakes = Arc::<WakeCounter>::default();
        Self { fetches: Fetches::with_waker(Arc::clone(&wakes).into()), wakes, now: NOW }
    }

    fn ctx(&self) -> Ctx<'_> {
        Ctx { fetches: Some(&self.fetches), ..Ctx::new(self.now, Database::ZERO, &always) }
    }

    /// Runs one command, or several as a transaction. Returns `None` if the request was deferred.
    fn attempt(&self, engine: &Engine, lines: &[&str]) -> Option<String> {
        let owned: Vec<Vec<Vec<u8>>> = lines.iter().map(|line| words(line)).collect();
        let args: Vec<Vec<&[u8]>> = owned.iter().map(|words| words.iter().map(Vec::as_slice).collect()).collect();
        let queued: Vec<TxnCommand<'_>> =
            args.iter().map(|args| TxnCommand { spec: lookup(args[0]).unwrap(), args }).collect();
        let mut reply = ReplyBuf::default();
        let end = engine.log().end();
        let executed = match &queued[..] {
            [TxnCommand { spec, args }] => engine.execute(spec, args, &self.ctx(), &mut reply),
            queued => engine.execute_transaction(queued, &[], &self.ctx(), &mut |_, _| None, &mut reply),
        };
        if executed == ExecOutcome::NotPermitted {
            assert_eq!((reply.as_bytes(), engine.log().end()), (&b""[..], end), "{lines:?} did something");
            return None;
        }
        self.fetches.clear();
        Some(show(reply.as_bytes()))
    }

    /// Retries `attempt` until the request executes. Checks that the client is woken before each retry, and makes all
    /// eligible values cold again.
    fn run(&self, engine: &Engine, disk: &Disk, lines: &[&str]) -> String {
        for _ in 0..4 {
            if let Some(reply) = self.attempt(engine, lines) {
                return reply;
            }
            assert!(disk.complete_reads() > 0 && self.was_woken(), "{lines:?}");
            make_all_cold(engine);
        }
        panic!("{lines:?} is deferred forever");
    }

    fn was_woken(&self) -> bool {
        self.wakes.0.swap(0, Ordering::Relaxed) > 0
    }
}

fn with_paused_disk(engine: Engine) -> (Engine, Disk, Client) {
    let disk = Disk::attach(&engine, u64::MAX);
    disk.pause();
    (engine, disk, Client::new())
}

fn non_cluster_engine() -> Engine {
    Engine::new(EngineConfig { cluster_mode: false, ..EngineConfig::default() })
}

fn counts(engine: &Engine) -> TierCounts {
    engine.tier_counts().unwrap()
}

fn text(number: usize) -> String {
    format!("{number:01000}")
}

fn read() -> impl Strategy<Value = String> {
    let lines = [
        "GET #",
        "DUMP #",
        "TYPE #",
        "PTTL #",
        "STRLEN #",
        "HGETALL #",
        "SMEMBERS #",
        "ZRANGE # 0 -1 WITHSCORES",
        "BITCOUNT #",
        "PFCOUNT #",
        "GETDEL #",
        "SET # 1 GET",
        "SET # 2 IFEQ 1",
        "SET # 3 XX KEEPTTL",
        "MC.GET # get",
        "SORT # ALPHA BY {t}* GET {t}* GET {t}*->e1",
        "SADD # 0 1 2 3 4",
        "MOVE # 1",
        "SWAPDB 0 1",
        "MGET # k0 k1",
    ];
    (prop::sample::select(lines.to_vec()), key()).prop_map(|(line, key)| line.replace('#', &key))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60 / crate::SEARCH_DIVISOR))]

    #[test]
    fn an_engine_whose_values_are_all_cold_replies_and_replicates_as_one_without_a_tier(
        steps in prop::collection::vec(
            (prop::collection::vec(prop_oneof![2 => command(), 1 => read()], 1..3), 0u64..200),
            0..80,
        ),
    ) {
        let plain = non_cluster_engine();
        let copy = engine_seeded(99);
        let (tiered, disk, mut client) = with_paused_disk(non_cluster_engine());
        let mut other = Client::new();
        for (lines, ms) in &steps {
            // The members that SPOP picks depend on the set's internal order.
            let lines: Vec<&str> = lines.iter().map(String::as_str).filter(|line| !line.starts_with("SPOP")).collect();
            // In a transaction, these two commands would wait for the disk with their lanes locked.
            let declares_all_keys = |line: &&str| !["SORT", "SWAPDB"].iter().any(|name| line.starts_with(name));
            let lines = if lines.iter().all(declares_all_keys) { &lines[..] } else { &lines[..1] };
            (client.now.0, other.now.0) = (client.now.0 + ms, other.now.0 + ms);
            prop_assert_eq!(Some(client.run(&tiered, &disk, lines)), other.attempt(&plain, lines), "{:?}", lines);
            replicate(&tiered, &copy);
            [&tiered, &copy].into_iter().for_each(|engine| drop(make_all_cold(engine)));
        }
        prop_assert_eq!(counts(&tiered).blocking_reads, 0);
        prop_assert_eq!(digests(&tiered), digests(&plain));
        prop_assert_eq!(digests(&copy), digests(&plain));
        run(&tiered, "FLUSHALL");
        prop_assert_eq!((counts(&tiered).values, tiered.data_bytes()), (0, 0));
    }
}

#[test]
fn commands_that_do_not_need_the_value_do_not_read_the_disk() {
    let (engine, disk, client) = with_paused_disk(engine());
    for (line, expected) in [
        ("EXISTS k", "1"),
        ("TYPE k", "string"),
        ("PEXPIRE k 5000", "1"),
        ("TTL k", "-1"),
        ("SCAN 0 COUNT 20000 TYPE string", r#"["0" ["k"]]"#),
        ("SET k other NX", "(nil)"),
        ("SET k other", "OK"),
        ("DEL k", "1"),
    ] {
        run(&engine, &format!("SET k {}", text(1)));
        make_all_cold(&engine);
        assert_eq!(client.attempt(&engine, &[line]).as_deref(), Some(expected), "{line}");
    }
    assert_eq!(disk.complete_reads(), 0);
}

#[test]
fn a_value_that_changes_while_it_is_written_stays_in_memory() {
    let engine = engine();
    Disk::attach(&engine, u64::MAX);
    ["SET text old", "HSET hash f old", "SET gone old", "SET same old"]
        .iter()
        .for_each(|line| drop(run(&engine, line)));
    let lines = ["SET text new", "HSET hash f new", "DEL gone", "PEXPIRE same 100"];
    let segment = make_cold(&engine, usize::MAX, || lines.iter().for_each(|line| drop(run(&engine, line))));
    assert_eq!((counts(&engine).values, segment.live_bytes()), (1, 3));
    let replies = ["GET text", "HGET hash f", "GET gone", "PTTL same", "GET same"].map(|line| run(&engine, line));
    assert_eq!(replies, ["\"new\"", "\"new\"", "(nil)", "100", "\"old\""]);
}

#[test]
fn every_removal_of_a_cold_key_updates_its_segment_and_the_counters() {
    type Removal = fn(&Engine);
    let removals: [Removal; 6] = [
        |engine| drop(run(engine, "DEL k")),
        |engine| drop(run(engine, "SET k short")),
        |engine| drop(run(engine, "FLUSHALL")),
        |engine| assert_eq!(engine.expire_cycle(UnixMs(NOW.0 + 100), 100, &always), 1),
        |engine| drop(engine.clear()),
        |engine| {
            crate::common::flush_tag(engine, 0, &crate::common::ALL_SLOTS, "t");
            assert_eq!(run(engine, "GET k"), "(nil)");
            crate::common::sweep_tags(engine);
        },
    ];
    for remove in removals {
        let engine = engine();
        run(&engine, &format!("SET k {} PX 100 TAGS 1 t", text(1)));
        let data_bytes = engine.used_bytes();
        let segment = make_all_cold(&engine);
        assert_eq!((segment.live_bytes(), engine.data_bytes()), (1_000, data_bytes));
        assert!(engine.used_bytes() < 150, "{}", engine.used_bytes());
        remove(&engine);
        assert_eq!((counts(&engine).values, counts(&engine).saved_bytes), (0, 0));
        drop(engine.lanes.take_garbage());
        assert_eq!((segment.live_bytes(), Arc::strong_count(&segment)), (0, 1));
    }
}

#[test]
fn a_value_that_cannot_be_read_is_an_error_that_changes_nothing() {
    let (engine, disk, client) = with_paused_disk(engine());
    run(&engine, "SET {t}a cold");
    make_all_cold(&engine);
    for lines in [&["APPEND {t}a more"][..], &["MGET {t}b {t}a"], &["SET {t}b 1", "GET {t}a"]] {
        assert_eq!((client.attempt(&engine, lines), disk.fail_reads()), (None, 1));
        assert!(client.was_woken());
        assert!(client.attempt(&engine, lines).unwrap().contains("IOERR"), "{lines:?}");
    }
    let pending = engine.begin_chunk(
        ringmaster_engine::ScanScope::FullSync,
        &Cursor { slot: ringmaster_ring::Slot::of_key(b"t"), ..Cursor::start() },
        Seq(1),
        100,
    );
    let pending = pending.unwrap();
    let mut chunk = Vec::new();
    assert!(pending.poll(&Context::from_waker(Waker::noop())).is_pending());
    disk.fail_reads();
    assert_eq!((pending.finish(&mut chunk), chunk.len()), (Err(ScanError::Unreadable(UnreadableValue)), 0));
    assert_eq!(client.run(&engine, &disk, &["MGET {t}b {t}a"]), r#"[(nil) "cold"]"#);
}

#[test]
fn a_replica_reads_ahead_and_then_applies_without_the_disk() {
    let primary = engine();
    let (copy, disk, _) = with_paused_disk(engine());
    ["SET text a", "HSET hash f 1", "SET other a"].iter().for_each(|line| drop(run(&primary, line)));
    replicate(&primary, &copy);
    make_all_cold(&copy);
    ["APPEND text b", "HSET hash g 2", "SET other b"].iter().for_each(|line| drop(run(&primary, line)));
    let batch = primary.log().read_after(copy.log().end().seq, 1_000).unwrap().unwrap();
    let ahead = copy.read_ahead(&batch).unwrap();
    assert_eq!(disk.complete_reads(), 2);
    ahead.finish();
    copy.apply(&batch).unwrap();
    assert_eq!((digests(&copy), counts(&copy).blocking_reads), (digests(&primary), 0));
}

#[test]
fn a_batch_of_short_records_reads_at_most_16_mib_ahead() {
    let primary = engine();
    let (copy, disk, _) = with_paused_disk(engine());
    for number in 0..6 {
        run(&primary, &format!("SETRANGE k{number} {} end", 5 * MIB));
        replicate(&primary, &copy);
    }
    make_all_cold(&copy);
    (0..6).for_each(|number| drop(run(&primary, &format!("APPEND k{number} more"))));
    let batch = primary.log().read_after(copy.log().end().seq, 10_000).unwrap().unwrap();
    let _ahead = copy.read_ahead(&batch).unwrap();
    assert_eq!((counts(&copy).values, disk.complete_reads()), (6, 3));
}

#[test]
fn a_script_fetches_declared_keys_first_and_other_keys_with_its_lanes_locked() {
    let engine = engine();
    let client = Client::new();
    run(&engine, "MSET {t}declared a {t}other b");
    make_all_cold(&engine);
    let call = ScriptCall {
        keys: &[b"{t}declared"],
        new_body: None,
        bucket: None,
        access: Access::Write,
        uses_only_declared_keys: false,
        one_slot: false,
    };
    let mut runs = 0;
    let mut reply = ReplyBuf::default();
    let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        runs += 1;
        txn.call(lookup(b"mget").unwrap(), &[b"mget", b"{t}declared", b"{t}other"], reply);
    };
    assert_eq!(engine.execute_script(&call, &client.ctx(), &mut script, &mut reply), ExecOutcome::NotPermitted);
    assert_ne!(engine.execute_script(&call, &client.ctx(), &mut script, &mut reply), ExecOutcome::NotPermitted);
    assert_eq!((show(reply.as_bytes()), runs, counts(&engine).blocking_reads), (r#"["a" "b"]"#.to_owned(), 1, 1));
}

#[test]
fn debug_sees_cold_values() {
    let engine = engine();
    ["SET text a", "HSET hash f 1", "SADD set m", "ZADD zset 1.5 m"].iter().for_each(|line| drop(run(&engine, line)));
    let debug_replies = || {
        let client = Client::new();
        let mut reply = ReplyBuf::default();
        engine.debug_digest(&client.ctx(), &mut reply);
        engine.debug_digest_values(&[b"text", b"zset"], &client.ctx(), &mut reply);
        engine.debug_object(b"hash", false, &client.ctx(), &mut reply);
        engine.debug_reload(&client.ctx(), &mut reply);
        String::from_utf8(reply.take()).unwrap()
    };
    let warm = debug_replies();
    make_all_cold(&engine);
    assert_eq!((debug_replies(), counts(&engine).values), (warm, 4));
}

#[test]
fn buckets_lists_streams_and_fields_that_expire_stay_in_memory() {
    let engine = engine();
    engine.set_buckets(&[(16, BucketLimits { bytes_max: MIB, ..BucketLimits::default() })].into());
    assert_eq!(run_in(&engine, 16, "SET k v", NOW), "OK");
    ["RPUSH list a", "XADD stream 1-1 f v", "HSETEX hash PX 100 FIELDS 1 f v"]
        .iter()
        .for_each(|line| drop(run(&engine, line)));
    make_all_cold(&engine);
    assert_eq!((engine.lanes.key_count(), counts(&engine).values), (4, 0));
}

/// An engine with 1 MiB of memory and a disk tier of 3 MiB.
fn small_engine(eviction: Eviction) -> (Engine, Client) {
    let engine = Engine::new(EngineConfig { maxmemory_bytes: MIB, eviction, ..EngineConfig::default() });
    Disk::attach(&engine, 3 * MIB);
    (engine, Client::new())
}

/// Writes keys until a write is refused, and moves values to disk whenever a write waits for memory. Returns the number
/// of keys written.
fn fill(engine: &Engine, client: &Client, keys: std::ops::Range<usize>, line: impl Fn(usize) -> String) -> usize {
    let write = |number: &usize| loop {
        match client.attempt(engine, &[&line(*number)]) {
            Some(reply) => {
                assert!(engine.used_bytes() < MIB + MIB / 8, "{}", engine.used_bytes());
                return !reply.contains("OOM");
            }
            None => drop(make_cold(engine, engine.memory_use().bytes_to_offload(), || assert!(!client.was_woken()))),
        }
        assert!(client.was_woken());
    };
    keys.take_while(write).count()
}

fn set(number: usize) -> String {
    format!("SET k{number} {}", text(number))
}

#[test]
fn without_eviction_writes_wait_for_the_tier_and_are_refused_once_both_are_full() {
    let (engine, client) = small_engine(Eviction::NoEviction);
    let written = fill(&engine, &client, 0..10_000, set);
    assert!((4 * MIB..4 * MIB + 2_000).contains(&engine.data_bytes()), "{}", engine.data_bytes());
    assert_eq!(engine.lanes.key_count(), written as u64);
    (0..written)
        .for_each(|number| assert_eq!(run(&engine, &format!("GET k{number}")), format!("\"{}\"", text(number))));
    run(&engine, "DEL k0");
    run(&engine, "DEL k1");
    assert_eq!(fill(&engine, &client, 0..1, set), 1);
}

#[test]
fn keys_are_evicted_only_once_the_tier_is_full_too() {
    let (engine, client) = small_engine(Eviction::AllKeysLru);
    assert_eq!((fill(&engine, &client, 0..3_500, set), engine.removals.evicted_keys()), (3_500, 0));
    let write = |number| {
        while engine.memory_use().bytes_to_offload() > 0 {
            make_cold(&engine, engine.memory_use().bytes_to_offload(), || {});
        }
        assert_eq!(run(&engine, &set(number)), "OK");
    };
    (3_500..5_000).for_each(write);
    assert!((4 * MIB - 2_000..4 * MIB + 2_000).contains(&engine.data_bytes()), "{}", engine.data_bytes());
}

#[test]
fn memory_is_the_limit_if_no_value_is_eligible_or_the_tier_is_stopped() {
    let (engine, client) = small_engine(Eviction::NoEviction);
    assert!(fill(&engine, &client, 0..2_000, |number| format!("RPUSH k{number} {0} {0}", text(number))) < 500);
    assert!(counts(&engine).is_exhausted && !engine.is_tier_overloaded());

    let (engine, client) = small_engine(Eviction::AllKeysLru);
    fill(&engine, &client, 0..2_000, set);
    engine.tier.set_stopped(true);
    let cold = counts(&engine).values;
    (2_000..3_000).for_each(|number| assert_eq!(client.attempt(&engine, &[&set(number)]).as_deref(), Some("OK")));
    assert!(
        engine.used_bytes() < MIB + 2_000 && counts(&engine).values > cold * 9 / 10,
        "{:?} of {cold}",
        counts(&engine)
    );
}

#[test]
fn lists_that_fill_the_memory_are_evicted_instead_of_cold_keys() {
    for policy in Eviction::ALL.into_iter().filter(|policy| *policy != Eviction::NoEviction) {
        let (engine, mut client) = small_engine(policy);
        fill(&engine, &client, 0..1_500, |number| format!("{} EX 9000", set(number)));
        make_all_cold(&engine);
        client.now.0 += 60_000;
        let list = |step: usize| match step % 2 {
            0 => format!("RPUSH l{} {}", step / 2, text(step)),
            _ => format!("EXPIRE l{} 9000", step / 2),
        };
        assert_eq!(fill(&engine, &client, 0..4_000, list), 4_000, "{policy:?}");
        let counts = counts(&engine);
        assert!(counts.is_exhausted && counts.values > 1_350, "{policy:?}: {counts:?}");
    }
}

/// The other policies do not evict by age. For the volatile policies, lists without a TTL, which cannot be evicted,
/// take most of the memory.
#[test]
fn if_cold_keys_fill_the_memory_the_oldest_are_evicted_for_new_keys() {
    use Eviction::{AllKeysLru, AllKeysS3Fifo, VolatileLru, VolatileTtl};
    for (eviction, lists) in [(AllKeysLru, 0), (AllKeysS3Fifo, 0), (VolatileLru, 460), (VolatileTtl, 460)] {
        let engine = Engine::new(EngineConfig { maxmemory_bytes: MIB, eviction, ..EngineConfig::default() });
        Disk::attach(&engine, u64::MAX);
        let mut client = Client::new();
        let key = |number: usize| format!("{number:0400}");
        fill(&engine, &client, 0..lists, |number| format!("RPUSH l{number} {}", text(number)));
        for first in (0..3_000).step_by(200) {
            client.now.0 += 1_000;
            fill(&engine, &client, first..first + 200, |number| format!("SET {} {number:0400} EX 9000", key(number)));
            make_cold(&engine, usize::MAX, || {});
        }
        let kept = (2_800..3_000).filter(|number| run(&engine, &format!("EXISTS {}", key(*number))) == "1").count();
        let evicted = engine.removals.evicted_keys();
        assert!(evicted > 500 && kept >= 190, "{eviction:?}: {kept} of the newest 200, {evicted} evicted");
    }
}

#[test]
fn unused_values_with_one_hash_tag_become_cold_before_used_values_of_other_slots() {
    let engine = Engine::new(EngineConfig { maxmemory_bytes: 8 * MIB, ..EngineConfig::default() });
    Disk::attach(&engine, u64::MAX);
    let set = |key: String, now| drop(run_at(&engine, &format!("SET {key} {}", text(0)), now));
    (0..3_500).for_each(|number| set(format!("{{unused}}{number}"), UnixMs(NOW.0 - 60_000)));
    (0..3_500).for_each(|number| set(format!("used{number}"), NOW));
    (0..10).for_each(|_| _ = make_cold(&engine, 100_000, || {}));
    let is_cold = |number: &usize| run(&engine, &format!("MEMORY USAGE used{number}")).parse::<u32>().unwrap() < 200;
    assert_eq!((0..3_500).filter(is_cold).count(), 0);
    assert!(counts(&engine).values > 500);
}

#[test]
fn the_least_used_values_become_cold_and_a_single_read_does_not_promote_them() {
    let (engine, _) = small_engine(Eviction::AllKeysLru);
    let is_cold = |number: usize| run(&engine, &format!("MEMORY USAGE k{number}")).parse::<u32>().unwrap() < 200;
    (0..1_000).for_each(|number| drop(run_at(&engine, &set(number), UnixMs(NOW.0 - 60_000))));
    (0..500).for_each(|number| drop(run(&engine, &format!("GET k{number}"))));
    make_cold(&engine, engine.memory_use().bytes_to_offload(), || {});
    let cold: Vec<usize> = (0..1_000).filter(|number| is_cold(*number)).collect();
    assert!(cold.len() > 50 && cold[0] >= 500, "{cold:?}");
    for (after_ms, stays_cold) in [(0, true), (10_000, true), (11_000, false)] {
        run_at(&engine, &format!("GET k{}", cold[0]), UnixMs(NOW.0 + after_ms));
        assert_eq!(is_cold(cold[0]), stays_cold, "after {after_ms} ms");
    }
}
