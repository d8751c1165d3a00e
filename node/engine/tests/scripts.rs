//! The engine's support for scripts: the replicated script cache, lanes and memory limits.
use std::sync::mpsc;

use crate::common::{NOW, always, engine, replicate, run};
use ringmaster_engine::{
    Access, CacheChange, CallOutcome, Ctx, Cursor, Engine, EngineConfig, Eviction, ExecOutcome, Handler, Keys,
    QueuedScript, ReplyBuf, ScriptCall, ScriptTxn, TransactionHooks, TxnCommand, commands, lookup, script_id,
};
use ringmaster_ring::{DATABASES, Database, RingEpoch, Seq, SlotRange};

const BODY: &[u8] = b"return 1";

/// A call of a script that may write, and is known to use only its declared keys.
const CALL: ScriptCall<'_> = ScriptCall {
    keys: &[],
    new_body: None,
    bucket: None,
    access: Access::Write,
    uses_only_declared_keys: true,
    one_slot: false,
};

fn ctx() -> Ctx<'static> {
    Ctx::new(NOW, Database::ZERO, &always)
}

#[test]
fn bodies_are_replicated_by_records_and_by_full_syncs() {
    let primary = engine();
    let copy = engine();
    let synced = engine();
    assert_eq!(
        primary.change_script_cache(None, CacheChange::Insert { body: BODY, is_pinned: true }, &ctx()),
        ExecOutcome::Replied { after: Seq(1), wrote: true }
    );
    replicate(&primary, &copy);
    assert_eq!(copy.script_caches.body(None, &script_id(BODY)).as_deref(), Some(BODY));
    let mut cursor = Cursor::start();
    let mut chunk = Vec::new();
    while !cursor.is_end() {
        chunk.clear();
        cursor = primary.scan_chunk(&cursor, Seq(0), 1000, &mut chunk).unwrap().next;
        synced.apply_chunk(&chunk).unwrap();
    }
    assert_eq!(synced.script_caches.body(None, &script_id(BODY)).as_deref(), Some(BODY));
    primary.change_script_cache(None, CacheChange::Flush, &ctx());
    replicate(&primary, &copy);
    assert_eq!((copy.script_caches.body(None, &script_id(BODY)), copy.script_caches.size()), (None, (0, 0)));
}

#[test]
fn a_new_body_is_logged_with_its_first_execution_and_evicts_old_ones() {
    let primary = engine();
    let copy = engine();
    let evaluate = |engine: &Engine, body: &[u8]| {
        let call = ScriptCall { keys: &[b"k"], new_body: Some(body), access: Access::Write, ..CALL };
        let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
            assert_eq!(txn.call(lookup(b"incr").unwrap(), &[b"incr", b"k"], reply), CallOutcome::Replied);
        };
        engine.execute_script(&call, &ctx(), &mut script, &mut ReplyBuf::default())
    };
    primary.change_script_cache(None, CacheChange::Insert { body: BODY, is_pinned: true }, &ctx());
    for number in 0..600 {
        let body = format!("return {number}");
        assert_eq!(evaluate(&primary, body.as_bytes()), ExecOutcome::Replied { after: Seq(number + 2), wrote: true });
    }
    replicate(&primary, &copy);
    assert_eq!(primary.script_caches.size(), copy.script_caches.size());
    assert_eq!(copy.script_caches.size().0, 501, "the 500 newest and the one that was loaded");
    assert!(copy.script_caches.body(None, &script_id(BODY)).is_some());
    assert!(
        copy.script_caches.body(None, &script_id(b"return 0")).is_none()
            && copy.script_caches.body(None, &script_id(b"return 599")).is_some()
    );
}

#[test]
fn bodies_count_as_used_memory_and_eval_bodies_share_a_limit() {
    let engine = engine();
    let empty_bytes = engine.used_bytes();
    for number in 0..40 {
        let body = [format!("return {number} --").as_bytes(), &vec![b'x'; 1 << 20]].concat();
        let call = ScriptCall { keys: &[b"k"], new_body: Some(&body), access: Access::Read, ..CALL };
        engine.execute_script(&call, &ctx(), &mut |_, _| {}, &mut ReplyBuf::default());
    }
    let (count, _) = engine.script_caches.size();
    assert_eq!(count, 15, "as many as fit into 16 MiB");
    assert!((15 << 20..16 << 20).contains(&(engine.used_bytes() - empty_bytes)));
    engine.change_script_cache(None, CacheChange::Flush, &ctx());
    assert_eq!(engine.used_bytes(), empty_bytes);
}

#[test]
fn scripts_in_use_survive_eviction_on_the_primary_and_its_replicas() {
    let primary = engine();
    let copy = engine();
    let evaluate = |number: u64| {
        let body = format!("return {number}").into_bytes();
        let call = ScriptCall { keys: &[b"k"], new_body: Some(&body), access: Access::Write, ..CALL };
        let mut noop = |_: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| reply.ok();
        primary.execute_script(&call, &ctx(), &mut noop, &mut ReplyBuf::default());
    };
    (0..500).for_each(evaluate);
    let used = script_id(b"return 1");
    for number in 500..1_700 {
        primary.script_caches.record_use(None, &used);
        let before = primary.script_caches.generation();
        evaluate(number);
        let evicted = primary.script_caches.removed_since(before).unwrap();
        assert!(evicted.len() == 1 && !evicted.contains(&used), "{number}");
    }
    assert_eq!(primary.script_caches.removed_since(0), None, "too many to be known by name");
    replicate(&primary, &copy);
    for engine in [&primary, &copy] {
        assert_eq!(engine.script_caches.size().0, 500);
        assert!(
            engine.script_caches.body(None, &used).is_some()
                && engine.script_caches.body(None, &script_id(b"return 2")).is_none()
        );
    }
}

#[test]
fn a_script_that_reads_all_keys_holds_all_lanes() {
    let engine = engine();
    let mut called = Vec::new();
    let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        called.push(txn.call(lookup(b"memory").unwrap(), &[b"memory", b"stats"], reply));
    };
    let call = ScriptCall { keys: &[b"k"], new_body: None, access: Access::Write, ..CALL };
    engine.execute_script(&call, &ctx(), &mut script, &mut ReplyBuf::default());
    assert_eq!(called, [CallOutcome::NeedsLanes, CallOutcome::Replied]);
}

#[test]
fn a_script_that_needs_another_lane_restarts_with_all_lanes_before_it_writes() {
    let engine = engine();
    let mut runs = 0;
    let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        runs += 1;
        let _outcome = txn.call(lookup(b"incr").unwrap(), &[b"incr", b"k"], reply);
    };
    let call = ScriptCall { keys: &[], new_body: Some(BODY), access: Access::Write, ..CALL };
    let mut reply = ReplyBuf::default();
    let executed = engine.execute_script(&call, &ctx(), &mut script, &mut reply);
    assert_eq!(executed, ExecOutcome::Replied { after: Seq(1), wrote: true });
    assert_eq!((runs, reply.as_bytes()), (2, &b":1\r\n"[..]));
}

/// Such a script locks all lanes before it writes, because its writes could not be rolled back for a restart.
#[test]
fn a_script_that_may_use_any_key_finds_all_of_them_after_it_has_written() {
    let engine = engine();
    let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        for key in [&b"a"[..], b"b", b"c"] {
            assert_eq!(txn.call(lookup(b"incr").unwrap(), &[b"incr", key], reply), CallOutcome::Replied);
        }
        assert_eq!(txn.call(lookup(b"dbsize").unwrap(), &[b"dbsize"], reply), CallOutcome::Replied);
    };
    let mut reply = ReplyBuf::default();
    engine.execute_script(&ScriptCall { uses_only_declared_keys: false, ..CALL }, &ctx(), &mut script, &mut reply);
    assert_eq!(reply.take(), b":1\r\n:1\r\n:1\r\n:3\r\n");
    let one_slot = ScriptCall { uses_only_declared_keys: false, one_slot: true, ..CALL };
    engine.execute_script(&one_slot, &ctx(), &mut script, &mut reply);
    assert!(reply.as_bytes().starts_with(b":2\r\n-ERR Script attempted to access keys that do not hash"));
}

/// A script cannot lock more lanes after it has written, so such a command must fail before it touches a key.
#[test]
fn a_command_whose_keys_cannot_be_parsed_returns_its_own_error() {
    const WORDS: [&[u8]; 13] =
        [b"k", b"0", b"1", b"2", b"-1", b"nan", b"99", b"STREAMS", b"COUNT", b"GROUP", b"WITHSCORES", b"MIN", b"LIMIT"];
    let engine = engine();
    let mut random = 1_u64;
    let mut draw = |below: usize| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (random >> 33) as usize % below
    };
    let mut called = 0;
    for spec in commands().filter(|spec| matches!(spec.keys, Keys::Counted { .. } | Keys::Streams { .. })) {
        for _ in 0..2_000 {
            let drawn: Vec<&[u8]> = (0..draw(8)).map(|_| WORDS[draw(WORDS.len())]).collect();
            let args = [&[spec.name.as_bytes()], &drawn[..]].concat();
            let has_keys = spec.keys_of(&args).is_ok_and(|mut keys| keys.next().is_some());
            if !matches!(spec.handler, Handler::Data(_)) || !spec.accepts(args.len()) || has_keys {
                continue;
            }
            let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
                let _wrote = txn.call(lookup(b"incr").unwrap(), &[b"incr", b"n"], &mut ReplyBuf::default());
                assert_eq!(txn.call(spec, &args, reply), CallOutcome::Replied, "{args:?}");
            };
            let call = ScriptCall { keys: &[b"n"], new_body: None, access: Access::Write, ..CALL };
            let mut reply = ReplyBuf::default();
            engine.execute_script(&call, &ctx(), &mut script, &mut reply);
            let error = String::from_utf8_lossy(reply.as_bytes());
            assert!(
                error.starts_with('-') && !error.contains("before the first write"),
                "{}: {args:?}: {error}",
                spec.name
            );
            called += 1;
        }
    }
    assert!(called > 10_000, "{called}");
}

#[test]
fn a_script_that_has_written_gets_no_oom_error() {
    let engine = engine();
    run(&engine, "SET {k}a 1");
    run(&engine, "SET {k}b 1");
    engine.set_maxmemory(10, Eviction::NoEviction);
    let call = ScriptCall { keys: &[b"{k}a", b"{k}b"], ..CALL };
    let execute = |lines: &[&str]| {
        let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
            for line in lines {
                let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
                assert_eq!(txn.call(lookup(args[0]).unwrap(), &args, reply), CallOutcome::Replied);
            }
        };
        let mut reply = ReplyBuf::default();
        engine.execute_script(&call, &ctx(), &mut script, &mut reply);
        String::from_utf8_lossy(reply.as_bytes()).into_owned()
    };
    assert!(execute(&["SET {k}a 2"]).starts_with("-OOM "));
    assert_eq!(execute(&["DEL {k}a", "SET {k}a 2"]), ":1\r\n+OK\r\n");
}

fn engine_without_cluster_mode() -> Engine {
    Engine::new(EngineConfig { cluster_mode: false, ..EngineConfig::default() })
}

/// The keys among `a`, `b` and `c`, which are in three lanes, that other clients cannot read while the script runs.
fn locked_keys(engine: &Engine, call: &ScriptCall<'_>, db: Database) -> String {
    let mut locked = String::new();
    let mut script = |txn: &mut ScriptTxn<'_, '_>, _: &mut ReplyBuf| {
        txn.suspend();
        locked.extend(["a", "b", "c"].into_iter().filter(|key| engine.watch(db, key.as_bytes(), NOW).is_err()));
    };
    engine.execute_script(call, &Ctx { db, ..ctx() }, &mut script, &mut ReplyBuf::default());
    locked
}

#[test]
fn without_cluster_mode_a_script_that_uses_only_declared_keys_locks_only_their_lanes() {
    let engine = engine_without_cluster_mode();
    for access in [Access::Read, Access::Write] {
        let call = ScriptCall { keys: &[b"c", b"a"], access, ..CALL };
        let locked = |call| locked_keys(&engine, &call, Database::ZERO);
        assert_eq!(locked(call), "ac");
        assert_eq!(locked(ScriptCall { keys: &[b"b", b"{b}2"], ..call }), "b");
        assert_eq!(locked(ScriptCall { keys: &[], ..call }), "");
        assert_eq!(locked(ScriptCall { uses_only_declared_keys: false, ..call }), "abc");
        assert_eq!(locked(ScriptCall { new_body: Some(BODY), ..call }), "abc");
        assert_eq!(locked_keys(&engine, &call, Database::from_byte(DATABASES)), "abc", "in a bucket");
    }
}

#[test]
fn without_cluster_mode_a_script_finds_its_declared_keys_in_every_database_after_it_has_written() {
    let primary = engine_without_cluster_mode();
    let copy = engine_without_cluster_mode();
    let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        for (db, line) in [(0, "INCR a"), (0, "COPY a b DB 1"), (1, "RENAME b c"), (1, "MOVE c 0"), (0, "EXISTS a b c")]
        {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            txn.select(Database::from_byte(db));
            assert_eq!(txn.call(lookup(args[0]).unwrap(), &args, reply), CallOutcome::Replied);
        }
    };
    let call = ScriptCall { keys: &[b"a", b"b", b"c"], ..CALL };
    let mut reply = ReplyBuf::default();
    let executed = primary.execute_script(&call, &ctx(), &mut script, &mut reply);
    assert_eq!(executed, ExecOutcome::Replied { after: Seq(1), wrote: true });
    assert_eq!(reply.take(), b":1\r\n:1\r\n+OK\r\n:1\r\n:2\r\n");
    replicate(&primary, &copy);
    assert_eq!(run(&copy, "MGET a b c"), run(&primary, "MGET a b c"));
}

#[test]
fn without_cluster_mode_a_script_without_keys_runs_only_if_the_gate_permits_it() {
    let refused = Ctx { permit: &|_| false, ..ctx() };
    let mut script = |_: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| reply.ok();
    let executed = engine_without_cluster_mode().execute_script(&CALL, &refused, &mut script, &mut ReplyBuf::default());
    assert_eq!(executed, ExecOutcome::NotPermitted);
}

#[test]
fn without_cluster_mode_no_script_starts_while_another_is_suspended() {
    let engine = engine_without_cluster_mode();
    let run_other = || {
        let call = ScriptCall { keys: &[b"b"], ..CALL };
        engine.execute_script(&call, &ctx(), &mut |_, reply| reply.ok(), &mut ReplyBuf::default())
    };
    let mut script = |txn: &mut ScriptTxn<'_, '_>, _: &mut ReplyBuf| {
        assert_ne!(run_other(), ExecOutcome::NotPermitted);
        txn.suspend();
        assert_eq!(run_other(), ExecOutcome::NotPermitted);
    };
    engine.execute_script(&ScriptCall { keys: &[b"a"], ..CALL }, &ctx(), &mut script, &mut ReplyBuf::default());
}

/// A call of a script that may write, and computes the names of its keys.
const COMPUTING: ScriptCall<'_> = ScriptCall { uses_only_declared_keys: false, ..CALL };

/// Runs a command of a script, which is suspended as soon as it has to wait.
fn call(txn: &mut ScriptTxn<'_, '_>, line: &str, reply: &mut ReplyBuf) -> CallOutcome {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    txn.call_or_wait(lookup(args[0]).unwrap(), &args, reply, |txn| {
        txn.suspend();
        true
    })
}

fn try_run(engine: &Engine, line: &str, reply: &mut ReplyBuf) -> ExecOutcome {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    engine.execute(lookup(args[0]).unwrap(), &args, &ctx(), reply)
}

/// The keys among `a`, `b` and `c` whose lanes the last record's execution held, since reading them waits for it.
fn keys_locked_for_last_record(engine: &Engine) -> String {
    let last = ExecOutcome::Replied { after: engine.log().end().seq, wrote: false };
    let was_locked = |key: &&str| try_run(engine, &format!("EXISTS {key}"), &mut ReplyBuf::default()) == last;
    ["a", "b", "c"].into_iter().filter(was_locked).collect()
}

#[test]
fn without_cluster_mode_a_script_locks_the_lanes_of_other_keys_when_it_uses_them() {
    // `CALL` stands for a script that the analysis of its keys has misjudged.
    for kind in [COMPUTING, CALL] {
        for (first, lines, locked) in [
            ("a", &["INCR a"][..], "a"),
            ("a", &["INCR a", "INCR b"], "ab"),
            ("b", &["INCR b", "RENAME b a", "INCR a"], "ab"),
            ("c", &["INCR c", "DBSIZE", "INCR a"], "abc"),
            ("c", &["INCR c", "MEMORY STATS"], "abc"),
            ("c", &["INCR c", "FLUSHALL", "INCR b"], "abc"),
        ] {
            let primary = engine_without_cluster_mode();
            let copy = engine_without_cluster_mode();
            let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
                for line in lines {
                    reply.clear();
                    assert_eq!(call(txn, line, reply), CallOutcome::Replied);
                    assert!(!reply.as_bytes().starts_with(b"-"), "{line}");
                }
            };
            let declared = ScriptCall { keys: &[first.as_bytes()], ..kind };
            let executed = primary.execute_script(&declared, &ctx(), &mut script, &mut ReplyBuf::default());
            assert_eq!(executed, ExecOutcome::Replied { after: Seq(1), wrote: true });
            assert_eq!(keys_locked_for_last_record(&primary), locked, "{lines:?}");
            replicate(&primary, &copy);
            assert_eq!(run(&copy, "MGET a b c"), run(&primary, "MGET a b c"));
        }
    }
}

#[test]
fn a_transaction_locks_all_lanes_for_its_scripts_only_if_it_is_long_or_may_bring_a_new_body() {
    for (name, len, locked) in [("evalsha", 2, "ab"), ("evalsha", 63, "ab"), ("evalsha", 64, "abc"), ("eval", 2, "abc")]
    {
        let primary = engine_without_cluster_mode();
        let copy = engine_without_cluster_mode();
        let mut queued = vec![TxnCommand { spec: lookup(b"incr").unwrap(), args: &[b"incr", b"b"] }; len];
        let args = [name.as_bytes(), b"script", b"0"];
        queued[1] = TxnCommand { spec: lookup(args[0]).unwrap(), args: &args };
        let mut script = |queued: QueuedScript<'_, '_>, _: &TxnCommand<'_>, reply: &mut ReplyBuf| {
            queued.run(&COMPUTING, &mut |txn, reply| _ = call(txn, "INCR a", reply), reply);
        };
        let mut hooks =
            TransactionHooks { session: &mut |_, _| None, script: Some(&mut script), suspend: None, on_reply: None };
        let mut reply = ReplyBuf::default();
        let executed = primary.execute_transaction_with(&queued, &[], &ctx(), &mut hooks, &mut reply);
        assert_eq!(executed, ExecOutcome::Replied { after: Seq(1), wrote: true });
        assert!(!reply.as_bytes().contains(&b'-'));
        assert_eq!(keys_locked_for_last_record(&primary), locked);
        replicate(&primary, &copy);
        assert_eq!(run(&copy, "MGET a b"), run(&primary, "MGET a b"));
    }
}

/// Runs `work` while another thread's command holds the lane of `b`. That command ends when `work` calls its argument.
fn while_b_is_locked(engine: &Engine, work: impl FnOnce(&dyn Fn())) {
    let (locked, has_locked) = mpsc::channel();
    let (release, is_released) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let permit = |_| locked.send(()).is_ok() && is_released.recv().is_ok();
            let ctx = Ctx { permit: &permit, ..ctx() };
            engine.execute(lookup(b"incr").unwrap(), &[b"incr", b"b"], &ctx, &mut ReplyBuf::default());
        });
        has_locked.recv().unwrap();
        work(&move || _ = release.send(()));
    });
}

#[test]
fn a_script_that_may_write_waits_for_a_busy_lane_and_the_next_script_starts_with_all_lanes() {
    let engine = engine_without_cluster_mode();
    let mut reply = ReplyBuf::default();
    while_b_is_locked(&engine, |release| {
        let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
            call(txn, "INCR a", reply);
            let incr = lookup(b"incr").unwrap();
            assert_eq!(txn.call_or_wait(incr, &[b"incr", b"b"], reply, |_| false), CallOutcome::LaneBusy);
            txn.call_or_wait(incr, &[b"incr", b"b"], reply, |txn| {
                txn.suspend();
                release();
                true
            });
            assert!(engine.watch(Database::ZERO, b"b", NOW).is_err(), "the new lane counts as suspended");
        };
        engine.execute_script(&COMPUTING, &ctx(), &mut script, &mut reply);
    });
    assert_eq!(reply.take(), b":1\r\n:2\r\n");
    engine.execute_script(&COMPUTING, &ctx(), &mut |txn, reply| _ = call(txn, "INCR a", reply), &mut reply);
    assert_eq!(keys_locked_for_last_record(&engine), "abc");
}

#[test]
fn a_read_only_script_restarts_instead_of_waiting_for_a_busy_lane() {
    let engine = engine_without_cluster_mode();
    let mut reply = ReplyBuf::default();
    let mut called = Vec::new();
    while_b_is_locked(&engine, |release| {
        let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
            call(txn, "EXISTS a", reply);
            called.push(txn.call_or_wait(lookup(b"get").unwrap(), &[b"get", b"b"], reply, |_| panic!("it waits")));
            release();
        };
        engine.execute_script(&ScriptCall { access: Access::Read, ..COMPUTING }, &ctx(), &mut script, &mut reply);
    });
    assert_eq!(called, [CallOutcome::NeedsLanes, CallOutcome::Replied]);
    assert_eq!(reply.take(), b":0\r\n$1\r\n1\r\n");
}

#[test]
fn in_cluster_mode_a_script_locks_on_demand_unless_a_slot_is_paused() {
    let engine = engine();
    let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        ["INCR a", "INCR b"].into_iter().for_each(|line| assert_eq!(call(txn, line, reply), CallOutcome::Replied));
    };
    let mut execute = || engine.execute_script(&COMPUTING, &ctx(), &mut script, &mut ReplyBuf::default());
    assert_eq!(execute(), ExecOutcome::Replied { after: Seq(1), wrote: true });
    assert_eq!(keys_locked_for_last_record(&engine), "ab");
    let served = SlotRange::new(1, 16_383).unwrap();
    let paused = SlotRange::new(0, 0).unwrap();
    engine.slots().set(RingEpoch(1), &[served], &[paused]);
    assert_eq!(execute(), ExecOutcome::NotPermitted);
}

#[test]
fn scripts_that_lock_on_demand_are_atomic_beside_commands_on_other_threads() {
    const ROUNDS: u64 = 150;
    let primary = engine_without_cluster_mode();
    let copy = engine_without_cluster_mode();
    run(&primary, "MSET a 0 b 0 c 0 d 0");
    let transfer = |seed: u64| {
        for round in 0..ROUNDS {
            let [from, to] = [round * seed % 4, round / 4 % 4].map(|at| ["a", "b", "c", "d"][at as usize]);
            let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
                for line in [format!("DECRBY {from} {seed}"), format!("INCRBY {to} {seed}")] {
                    assert_eq!(call(txn, &line, reply), CallOutcome::Replied);
                    std::thread::yield_now();
                }
            };
            let mut reply = ReplyBuf::default();
            while primary.execute_script(&COMPUTING, &ctx(), &mut script, &mut reply) == ExecOutcome::NotPermitted {}
        }
    };
    std::thread::scope(|scope| {
        let scripts = [1, 3].map(|seed| scope.spawn(move || transfer(seed)));
        while !scripts.iter().all(|script| script.is_finished()) {
            let mut reply = ReplyBuf::default();
            try_run(&primary, "MGET a b c d", &mut reply);
            let text = String::from_utf8(reply.take()).unwrap();
            assert_eq!(text.lines().filter_map(|line| line.parse::<i64>().ok()).sum::<i64>(), 0, "{text}");
        }
    });
    replicate(&primary, &copy);
    assert_eq!(run(&copy, "MGET a b c d"), run(&primary, "MGET a b c d"));
}

#[test]
fn a_transaction_waits_for_the_lanes_of_its_watched_keys() {
    let engine = engine_without_cluster_mode();
    let watches = [engine.watch(Database::ZERO, b"a", NOW).unwrap()];
    let queued = [TxnCommand { spec: lookup(b"set").unwrap(), args: &[b"set", b"b", b"1"] }];
    let exec = || engine.execute_transaction(&queued, &watches, &ctx(), &mut |_, _| None, &mut ReplyBuf::default());
    let mut script = |txn: &mut ScriptTxn<'_, '_>, _: &mut ReplyBuf| {
        txn.suspend();
        assert_eq!(exec(), ExecOutcome::NotPermitted, "the script may still change the watched key");
    };
    engine.execute_script(&ScriptCall { keys: &[b"a"], ..CALL }, &ctx(), &mut script, &mut ReplyBuf::default());
    assert_eq!(exec(), ExecOutcome::Replied { after: Seq(1), wrote: true });
}
