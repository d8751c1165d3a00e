//! Blocking commands, without connections: which waiter is served, with which data, and in which record.
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::{NOW, digests, engine, replicate, run, show, words};
use ringmaster_engine::{
    BlockingOutcome, Ctx, Engine, EngineConfig, ExecOutcome, Protocol, ReplyBuf, TxnCommand, Waiter, lookup,
};
use ringmaster_ring::{Database, RingEpoch, Seq, SlotRange};

struct BlockedCall {
    waiter: Arc<Waiter>,
    timeout: Option<Duration>,
    woken: Arc<AtomicUsize>,
}

impl BlockedCall {
    /// The reply, if the call has been served.
    fn reply(&self) -> Option<String> {
        self.waiter.take().map(|served| show(&served.reply))
    }
}

fn attempt(engine: &Engine, line: &str, protocol: Protocol) -> Result<BlockedCall, String> {
    let owned = words(line);
    let args: Vec<&[u8]> = owned.iter().map(Vec::as_slice).collect();
    let spec = lookup(args[0]).unwrap();
    let mut reply = ReplyBuf::new(protocol);
    let mut created = None;
    let woken = Arc::new(AtomicUsize::new(0));
    let ctx = Ctx::new(NOW, Database::ZERO, &|_| true);
    let attempt = engine.execute_or_wait(spec, &args, &ctx, &mut reply, |args| {
        let woken = Arc::clone(&woken);
        let wake = move || {
            woken.fetch_add(1, Ordering::Relaxed);
        };
        created.insert(Waiter::new(spec, args, Database::ZERO, protocol, wake)).clone()
    });
    match attempt {
        BlockingOutcome::Waiting { timeout } => {
            assert!(reply.is_empty());
            Ok(BlockedCall { waiter: created.unwrap(), timeout, woken })
        }
        BlockingOutcome::Done(_) => Err(show(reply.as_bytes())),
    }
}

fn wait(engine: &Engine, line: &str) -> BlockedCall {
    attempt(engine, line, Protocol::Resp2).unwrap_or_else(|reply| panic!("{line} did not wait: {reply}"))
}

fn immediate_reply(engine: &Engine, line: &str) -> String {
    match attempt(engine, line, Protocol::Resp2) {
        Ok(_) => panic!("{line} waits"),
        Err(reply) => reply,
    }
}

#[test]
fn available_data_is_popped_without_blocking() {
    let engine = engine();
    run(&engine, "RPUSH {k}b 1 2 3");
    assert_eq!(immediate_reply(&engine, "BLPOP {k}a {k}b 0"), "[\"{k}b\" \"1\"]");
    assert_eq!(immediate_reply(&engine, "BRPOP {k}a {k}b 0"), "[\"{k}b\" \"3\"]");
    assert_eq!(immediate_reply(&engine, "BLMOVE {k}b {k}c LEFT RIGHT 0"), "\"2\"");
    assert_eq!(run(&engine, "EXISTS {k}b"), "0");
    run(&engine, "ZADD {k}z 1 one 2 two");
    assert_eq!(immediate_reply(&engine, "BZPOPMAX {k}z 0"), "[\"{k}z\" \"two\" \"2\"]");
    assert_eq!(immediate_reply(&engine, "BZMPOP 0 2 {k}y {k}z MIN COUNT 5"), "[\"{k}z\" [[\"one\" \"1\"]]]");
    run(&engine, "RPUSH {k}b 1 2 3");
    assert_eq!(immediate_reply(&engine, "BLMPOP 0 2 {k}a {k}b RIGHT COUNT 2"), "[\"{k}b\" [\"3\" \"2\"]]");
    assert_eq!(run(&engine, "LMPOP 2 {k}a {k}b LEFT"), "[\"{k}b\" [\"1\"]]");
    assert_eq!(run(&engine, "LMPOP 2 {k}a {k}b LEFT"), "(nil)");
}

#[test]
fn a_waiter_that_could_not_be_served_is_served_once_writes_are_permitted() {
    let engine = engine();
    let waiting = wait(&engine, "BLPOP {k} 0");
    // The lease expires while the push is executed.
    let gate_checks = AtomicUsize::new(0);
    let permit = |_| gate_checks.fetch_add(1, Ordering::Relaxed) == 0;
    let ctx = Ctx::new(NOW, Database::ZERO, &permit);
    engine.execute(lookup(b"RPUSH").unwrap(), &[b"RPUSH", b"{k}", b"1"], &ctx, &mut ReplyBuf::new(Protocol::Resp2));
    engine.retry_waiters(NOW, &|_| false);
    assert_eq!(waiting.reply(), None);
    // Then the key's slot is paused for a migration to another shard.
    let all = SlotRange::split(1);
    engine.slots().set(RingEpoch(1), &[], &all);
    engine.retry_waiters(NOW, &|_| true);
    assert_eq!(waiting.reply(), None);
    engine.slots().set(RingEpoch(2), &all, &[]);
    engine.retry_waiters(NOW, &|_| true);
    assert_eq!(waiting.reply().as_deref(), Some("[\"{k}\" \"1\"]"));
}

#[test]
fn the_push_itself_serves_waiters_in_arrival_order() {
    let engine = engine();
    let one = wait(&engine, "BLPOP q 0");
    let two = wait(&engine, "BRPOP q 1.5");
    assert_eq!((one.timeout, two.timeout), (None, Some(Duration::from_millis(1500))));
    assert_eq!(run(&engine, "RPUSH q a"), "1");
    assert_eq!(one.reply().unwrap(), "[\"q\" \"a\"]");
    assert_eq!((one.woken.load(Ordering::Relaxed), two.woken.load(Ordering::Relaxed)), (1, 0));
    assert_eq!(two.reply(), None);
    assert_eq!(run(&engine, "EXISTS q"), "0");
    assert_eq!(run(&engine, "RPUSH q b c"), "2");
    assert_eq!(two.reply().unwrap(), "[\"q\" \"c\"]");
    assert_eq!(run(&engine, "LRANGE q 0 -1"), "[\"b\"]");
    assert_eq!(engine.lanes.waiter_count(), 0);
}

#[test]
fn each_pop_is_logged_after_the_push_and_copies_agree() {
    let primary = engine();
    let copy = engine();
    let waiting = wait(&primary, "BLPOP q 0");
    run(&primary, "RPUSH q a b");
    let served = waiting.waiter.take().unwrap();
    assert_eq!((served.after, served.wrote), (Seq(2), true));
    replicate(&primary, &copy);
    assert_eq!(digests(&primary), digests(&copy));
    assert_eq!(run(&copy, "LRANGE q 0 -1"), "[\"b\"]");
}

#[test]
fn a_transaction_serves_waiters_only_after_it_ends() {
    let engine = engine();
    let waiting = wait(&engine, "BLPOP {k}a {k}b 0");
    let lines = ["RPUSH {k}b 1", "RPUSH {k}a 2", "LLEN {k}b", "BLPOP {k}none 0"].map(words);
    let args: Vec<Vec<&[u8]>> = lines.iter().map(|line| line.iter().map(Vec::as_slice).collect()).collect();
    let queued: Vec<TxnCommand<'_>> =
        args.iter().map(|args| TxnCommand { spec: lookup(args[0]).unwrap(), args }).collect();
    let mut reply = ReplyBuf::default();
    let ctx = Ctx::new(NOW, Database::ZERO, &|_| true);
    let executed = engine.execute_transaction(&queued, &[], &ctx, &mut |_, _| None, &mut reply);
    assert_eq!(executed, ExecOutcome::Replied { after: Seq(1), wrote: true });
    assert_eq!(show(reply.as_bytes()), "[1 1 1 (nil)]", "it never waits");
    assert_eq!(waiting.reply().unwrap(), "[\"{k}a\" \"2\"]", "its own order of keys counts");
    assert_eq!(run(&engine, "LLEN {k}b"), "1");
}

#[test]
fn data_of_another_type_skips_a_waiter_and_serves_the_next() {
    let engine = engine();
    let list = wait(&engine, "BLPOP k 0");
    let set = wait(&engine, "BZPOPMIN k 0");
    run(&engine, "ZADD k 1.5 m 2 n");
    assert_eq!(list.reply(), None);
    assert_eq!(set.reply().unwrap(), "[\"k\" \"m\" \"1.5\"]");
    run(&engine, "DEL k");
    run(&engine, "RPUSH k x");
    assert_eq!(list.reply().unwrap(), "[\"k\" \"x\"]");
}

#[test]
fn a_wrong_destination_type_is_reported_once_there_is_an_element_to_move() {
    let engine = engine();
    run(&engine, "SET {k}to string");
    let waiting = wait(&engine, "BLMOVE {k}from {k}to LEFT LEFT 0");
    run(&engine, "RPUSH {k}from x");
    assert_eq!(waiting.reply().unwrap(), "(error) WRONGTYPE Operation against a key holding the wrong kind of value");
    assert_eq!(run(&engine, "LRANGE {k}from 0 -1"), "[\"x\"]");
}

#[test]
fn a_chain_of_moves_is_served_to_its_end() {
    let engine = engine();
    let first = wait(&engine, "BLMOVE {k}a {k}b LEFT LEFT 0");
    let second = wait(&engine, "BRPOPLPUSH {k}b {k}c 0");
    let third = wait(&engine, "BLPOP {k}c 0");
    run(&engine, "RPUSH {k}a x");
    assert_eq!(first.reply().unwrap(), "\"x\"");
    assert_eq!(second.reply().unwrap(), "\"x\"");
    assert_eq!(third.reply().unwrap(), "[\"{k}c\" \"x\"]");
    assert_eq!(engine.lanes.key_count(), 0);
}

#[test]
fn xread_waits_for_entries_added_after_it_blocked() {
    let engine = engine();
    run(&engine, "XADD {k}a 1-1 f old");
    assert_eq!(immediate_reply(&engine, "XREAD STREAMS {k}a $"), "(nil)", "without BLOCK");
    assert_eq!(immediate_reply(&engine, "XREAD BLOCK 0 STREAMS {k}a 0"), "[[\"{k}a\" [[\"1-1\" [\"f\" \"old\"]]]]]");
    let all = [0, 1].map(|_| wait(&engine, "XREAD BLOCK 1500 COUNT 2 STREAMS {k}none {k}a $ $"));
    assert_eq!((all[0].timeout, engine.lanes.waiter_count()), (Some(Duration::from_millis(1500)), 4));
    run(&engine, "XADD {k}a 2-1 f new");
    for waiting in all {
        assert_eq!(waiting.reply().unwrap(), "[[\"{k}a\" [[\"2-1\" [\"f\" \"new\"]]]]]");
    }
    assert_eq!(engine.lanes.waiter_count(), 0);
}

#[test]
fn one_consumer_of_a_group_gets_a_new_entry_and_the_delivery_is_replicated() {
    let primary = engine();
    let copy = engine();
    run(&primary, "XGROUP CREATE s g $ MKSTREAM");
    let one = wait(&primary, "XREADGROUP GROUP g one BLOCK 0 STREAMS s >");
    let two = wait(&primary, "XREADGROUP GROUP g two BLOCK 0 STREAMS s >");
    run(&primary, "XADD s 1-1 f v");
    assert_eq!(one.reply().unwrap(), "[[\"s\" [[\"1-1\" [\"f\" \"v\"]]]]]");
    assert_eq!(two.reply(), None);
    replicate(&primary, &copy);
    assert_eq!(digests(&primary), digests(&copy));
    run(&primary, "XGROUP DESTROY s g");
    assert!(two.reply().unwrap().starts_with("(error) NOGROUP"));
}

#[test]
fn a_consumer_learns_that_its_stream_has_expired() {
    let engine = engine();
    run(&engine, "XGROUP CREATE s g $ MKSTREAM");
    run(&engine, "PEXPIRE s 5");
    let consumer = wait(&engine, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
    let later = ringmaster_engine::UnixMs(NOW.0 + 10);
    assert_eq!(engine.expire_cycle(later, 1_000, &|_| true), 1);
    assert!(engine.has_maintenance_by(later));
    engine.retry_waiters(later, &|_| true);
    assert!(consumer.reply().unwrap().starts_with("(error) NOGROUP"));
}

#[test]
fn a_noack_consumer_is_seen_but_not_active() {
    let engine = engine();
    run(&engine, "XADD s 1-1 f v");
    run(&engine, "XGROUP CREATE s g 0");
    assert_ne!(run(&engine, "XREADGROUP GROUP g c NOACK STREAMS s >"), "(nil)");
    assert!(
        run(&engine, "XINFO CONSUMERS s g").ends_with("\"inactive\" -1]]"),
        "{}",
        run(&engine, "XINFO CONSUMERS s g")
    );
}

#[test]
fn keys_in_other_lanes_are_served_too_with_cluster_mode_off() {
    let engine = Engine::new(EngineConfig { cluster_mode: false, ..EngineConfig::default() });
    let moves = wait(&engine, "BLMOVE from to LEFT LEFT 0");
    let pops = wait(&engine, "BRPOP low from high 0");
    let on_destination = wait(&engine, "BLPOP to 0");
    run(&engine, "RPUSH from 1 2");
    assert_eq!(moves.reply().unwrap(), "\"1\"");
    assert_eq!(pops.reply().unwrap(), "[\"from\" \"2\"]");
    assert_eq!(on_destination.reply().unwrap(), "[\"to\" \"1\"]");
    assert_eq!((engine.lanes.key_count(), engine.lanes.waiter_count()), (0, 0));
}

#[test]
fn a_withdrawn_waiter_is_not_served() {
    let engine = engine();
    let one = wait(&engine, "BLPOP q r{q} 0");
    let two = wait(&engine, "BLPOP q 0");
    assert_eq!(engine.lanes.cancel_wait(&one.waiter), None);
    run(&engine, "RPUSH q x");
    assert_eq!(one.reply(), None);
    assert_eq!(
        engine.lanes.cancel_wait(&two.waiter).map(|served| show(&served.reply)).unwrap(),
        "[\"q\" \"x\"]",
        "it came first"
    );
    assert_eq!(engine.lanes.waiter_count(), 0);
}

#[test]
fn no_waiter_is_served_without_a_permit_to_write() {
    let engine = engine();
    let waiting = wait(&engine, "BLPOP q 0");
    let primary = crate::common::engine();
    run(&primary, "RPUSH q x");
    replicate(&primary, &engine);
    assert_eq!(run(&engine, "LLEN q"), "1");
    assert_eq!(waiting.reply(), None, "a copy serves nobody");
}

#[test]
fn every_push_reaches_a_waiter_across_threads() {
    const POPS_PER_THREAD: usize = 2_000;
    let engine = Arc::new(engine());
    let popped = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                for _ in 0..POPS_PER_THREAD {
                    match attempt(&engine, "BLPOP q 0", Protocol::Resp3) {
                        Err(_) => {}
                        Ok(waiting) => {
                            while waiting.reply().is_none() {
                                std::thread::yield_now();
                            }
                        }
                    }
                    popped.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        scope.spawn(|| (0..2 * POPS_PER_THREAD).for_each(|_| drop(run(&engine, "RPUSH q x"))));
    });
    assert_eq!(
        (popped.into_inner(), engine.lanes.key_count(), engine.lanes.waiter_count()),
        (2 * POPS_PER_THREAD, 0, 0)
    );
}

#[test]
fn wrong_arguments_are_refused_at_once() {
    let engine = engine();
    assert_eq!(immediate_reply(&engine, "BLPOP q x"), "(error) ERR timeout is not a float or out of range");
    assert_eq!(immediate_reply(&engine, "BLPOP q -1"), "(error) ERR timeout is negative");
    assert_eq!(immediate_reply(&engine, "BLMOVE a{q} b{q} UP LEFT 0"), "(error) ERR syntax error");
    assert_eq!(immediate_reply(&engine, "BLMPOP 0 0 q LEFT"), "(error) ERR numkeys should be greater than 0");
    run(&engine, "SET q x");
    assert_eq!(
        immediate_reply(&engine, "BZPOPMIN q 0"),
        "(error) WRONGTYPE Operation against a key holding the wrong kind of value"
    );
    assert_eq!(run(&engine, "BLPOP none 0"), "(nil)", "executed as in a transaction");
}

#[test]
fn a_group_with_the_name_of_a_key_does_not_hide_that_key() {
    let engine = engine();
    for line in ["XADD ev 1-1 f v", "XGROUP CREATE ev jobs 0", "XREADGROUP GROUP jobs c STREAMS ev >"] {
        run(&engine, line);
    }
    let stream = wait(&engine, "XREADGROUP GROUP jobs c BLOCK 0 STREAMS ev >");
    let list = wait(&engine, "BLPOP jobs 0");
    let lines = ["XACK ev jobs 1-1", "RPUSH jobs x"].map(words);
    let args: Vec<Vec<&[u8]>> = lines.iter().map(|line| line.iter().map(Vec::as_slice).collect()).collect();
    let queued: Vec<TxnCommand<'_>> =
        args.iter().map(|args| TxnCommand { spec: lookup(args[0]).unwrap(), args }).collect();
    let ctx = Ctx::new(NOW, Database::ZERO, &|_| true);
    engine.execute_transaction(&queued, &[], &ctx, &mut |_, _| None, &mut ReplyBuf::default());
    assert_eq!((stream.reply(), list.reply().as_deref()), (None, Some("[\"jobs\" \"x\"]")));
}

#[test]
fn a_blocked_consumer_is_replicated() {
    let primary = engine();
    let copy = engine();
    run(&primary, "XGROUP CREATE s g $ MKSTREAM");
    let waiting = wait(&primary, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
    for _ in 0..3 {
        run(&primary, "XGROUP DELCONSUMER s g c");
        run(&primary, "XGROUP SETID s g $");
    }
    replicate(&primary, &copy);
    assert_eq!(digests(&primary), digests(&copy));
    assert_eq!(waiting.reply(), None);
}

#[test]
fn a_blocked_consumer_gets_an_error_when_its_stream_is_removed() {
    for (end, error) in [("DEL s", "NOGROUP"), ("FLUSHALL", "NOGROUP"), ("SET s x", "WRONGTYPE")] {
        let engine = engine();
        let list = wait(&engine, "BLPOP s 0");
        run(&engine, "XGROUP CREATE s g $ MKSTREAM");
        let group = wait(&engine, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
        run(&engine, end);
        let reply = group.reply().unwrap_or_default();
        assert!(reply.contains(error), "{end}: {reply:?}");
        assert_eq!(list.reply(), None);
    }
}

#[test]
fn a_blocked_claim_gets_an_entry_once_it_is_idle_or_released() {
    const READ: &str = "XREADGROUP GROUP g b BLOCK 0 CLAIM 5000 STREAMS s >";
    let engine = engine();
    for line in ["XADD s 1 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g a STREAMS s >"] {
        run(&engine, line);
    }
    let waiting = wait(&engine, READ);
    for (ms, expected) in [(1_000, None), (4_999, None), (5_000, Some(r#"[["s" [["1-0" ["f" "v"] 5000 1]]]]"#))] {
        engine.retry_waiters(ringmaster_engine::UnixMs(NOW.0 + ms), &|_| true);
        assert_eq!(waiting.reply().as_deref(), expected, "after {ms} ms");
    }
    let waiting = wait(&engine, READ);
    assert_eq!(run(&engine, "XNACK s g FAIL IDS 1 1"), "1");
    assert_eq!(waiting.reply(), Some(format!(r#"[["s" [["1-0" ["f" "v"] {} 2]]]]"#, NOW.0)));
}
