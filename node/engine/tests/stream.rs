//! Replication to a copy: through the log alone, and through a full sync, which interleaves a keyspace scan with the
//! log.

use std::cell::Cell;
use std::sync::mpsc::sync_channel;

use crate::common::writes::command;
use crate::common::{NOW, always, digests, engine, engine_seeded, execute, replicate, run, run_at, words};
use proptest::prelude::*;
use ringmaster_engine::{Batch, Ctx, Cursor, Engine, Protocol, ReplyBuf, ScanError, UnixMs, lookup};
use ringmaster_ring::{Database, Position, Seq, ShardEpoch, Slot};

#[derive(Clone, Debug)]
enum Step {
    Command(String),
    Flush,
    AdvanceClock(u32),
    Expire,
    /// Moves all eligible values to the disk tier.
    MakeCold,
    /// Adds a dictionary, and compresses strings again for this many steps.
    Compress(usize),
    /// Advances the scan by one chunk of about this many bytes.
    Chunk(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => command().prop_map(Step::Command),
        1 => Just(Step::Flush),
        2 => (0u32..3000).prop_map(Step::AdvanceClock),
        2 => Just(Step::Expire),
        2 => Just(Step::MakeCold),
        1 => (0usize..700).prop_map(Step::Compress),
        12 => (0usize..2000).prop_map(Step::Chunk),
    ]
}

/// Commands on the list `l`. Some of them replace it with another type.
fn list_change() -> impl Strategy<Value = String> {
    let element = || (0u8..12).prop_map(|n| format!("e{n}"));
    prop_oneof![
        3 => element().prop_map(|e| format!("LPUSH l {e} more")),
        3 => element().prop_map(|e| format!("RPUSH l {e} more")),
        3 => (1u8..5).prop_map(|count| format!("LPOP l {count}")),
        2 => (1u8..5).prop_map(|count| format!("RPOP l {count}")),
        2 => (element(), element()).prop_map(|(pivot, e)| format!("LINSERT l BEFORE {pivot} {e}")),
        2 => (element(), element()).prop_map(|(pivot, e)| format!("LINSERT l AFTER {pivot} {e}")),
        2 => (-30i8..30, element()).prop_map(|(at, e)| format!("LSET l {at} {e}")),
        2 => (-3i8..3, element()).prop_map(|(count, e)| format!("LREM l {count} {e}")),
        1 => (0u8..20, -9i8..0).prop_map(|(start, end)| format!("LTRIM l {start} {end}")),
        1 => Just("LMOVE l l LEFT RIGHT".into()),
        1 => Just("RPOPLPUSH l l".into()),
        1 => Just("LMOVE l {l}other RIGHT LEFT".into()),
        1 => Just("RENAME {l}other l".into()),
        1 => Just("DEL l".into()),
        1 => Just("SET l text".into()),
        1 => Just("HSET l f1 v f2 v f3 v f4 v f5 v".into()),
        1 => Just("HDEL l f1 f2 f3 f4 f5".into()),
        1 => Just("XADD l 3-* f v".into()),
        1 => Just("PERSIST l".into()),
        1 => Just("FLUSHALL".into()),
    ]
}

/// Commands on the stream `s`. Some of them replace it.
fn stream_change() -> impl Strategy<Value = String> {
    (0u8..4, 0u8..4, 1u8..12).prop_flat_map(|(g, c, id)| {
        let changes = vec![
            "XADD s 0-* f v".into(),
            format!("XDEL s 0-{id}"),
            format!("XTRIM s MINID 0-{c}"),
            format!("XSETID s 0-{id}0 ENTRIESADDED 200"),
            format!("XGROUP CREATE s g{g} 0 MKSTREAM"),
            format!("XGROUP DESTROY s g{g}"),
            format!("XGROUP DELCONSUMER s g{g} c{c}"),
            format!("XREADGROUP GROUP g{g} c{c} COUNT 3 STREAMS s >"),
            format!("XCLAIM s g{g} c{c} 0 0-{id} FORCE"),
            format!("XACK s g{g} 0-{id}"),
            format!("XNACK s g{g} FAIL IDS 1 0-{id}"),
        ];
        let replacements = &["DEL s", "SET s v", "HSET s a 1 b 2", "RPUSH s a b", "COPY {s}2 s REPLACE", "FLUSHALL"];
        prop_oneof![15 => prop::sample::select(changes), 1 => prop::sample::select(replacements).prop_map(String::from)]
    })
}

/// Both sides of a full sync, following the protocol of the engine's keyspace scan.
struct FullSync {
    cursor: Cursor,
    sent: Seq,
}

impl FullSync {
    fn start(primary: &Engine, copy: &Engine) -> Self {
        let end = primary.log().end();
        copy.log().reset(end);
        Self { cursor: Cursor::start(), sent: end.seq }
    }

    fn send_chunk(&mut self, primary: &Engine, copy: &Engine, bytes_max: usize) {
        let mut chunk = Vec::new();
        let scanned = loop {
            match primary.scan_chunk(&self.cursor, self.sent, bytes_max, &mut chunk) {
                Err(ScanError::Busy) => std::thread::yield_now(),
                scanned => break scanned.unwrap(),
            }
        };
        while let Some(batch) = primary.log().read_through(self.sent, scanned.at.seq, 500).unwrap() {
            let filtered = primary.filter(&batch, &mut self.cursor).unwrap();
            assert_eq!((filtered.first, filtered.last), (batch.first, batch.last));
            copy.apply(&filtered).unwrap();
            self.sent = batch.last;
        }
        assert_eq!(self.sent, scanned.at.seq);
        copy.apply_chunk(&chunk).unwrap();
        // A value of another type that replaced the key is sent from its start.
        let key_position = |cursor: &Cursor| (cursor.slot, cursor.position);
        let kind = |cursor: &Cursor| (cursor.in_value.index > 0, cursor.in_value.stream.is_some());
        let is_restarted =
            kind(&scanned.next) != kind(&self.cursor) && key_position(&scanned.next) == key_position(&self.cursor);
        let is_resent = scanned.next.resend != self.cursor.resend;
        assert!(scanned.next > self.cursor || is_restarted || is_resent, "the scan advances");
        self.cursor = scanned.next;
    }

    /// Advances the scan past slots without keys.
    fn skip_empty(&mut self, primary: &Engine, copy: &Engine) {
        while !self.cursor.is_end()
            && self.cursor.position == 0
            && primary.keys_in_slot(Database::ZERO, self.cursor.slot, 1).unwrap().is_empty()
        {
            self.send_chunk(primary, copy, 0);
        }
    }
}

fn perform(primary: &Engine, step: &Step, now: &mut UnixMs) {
    match step {
        Step::Command(line) => drop(execute(primary, &words(line), *now, Protocol::Resp2)),
        Step::Flush => drop(run_at(primary, "FLUSHALL", *now)),
        Step::AdvanceClock(ms) => now.0 += u64::from(*ms),
        Step::Expire => drop(primary.expire_cycle(*now, 1000, &always)),
        Step::MakeCold => drop(crate::common::tier::make_all_cold(primary)),
        Step::Compress(steps) => crate::common::compress_eagerly(primary, *now, *steps, false),
        Step::Chunk(_) => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200 / crate::SEARCH_DIVISOR))]

    #[test]
    fn a_full_sync_with_concurrent_writes_makes_an_identical_copy(
        before in prop::collection::vec(step(), 0..40),
        meanwhile in prop::collection::vec(step(), 0..120),
    ) {
        // The receiver's tables use a different seed, because only the sender's hash order matters.
        let primary = engine();
        let copy = engine_seeded(99);
        let mut now = NOW;
        before.iter().for_each(|step| perform(&primary, step, &mut now));
        let mut stream = FullSync::start(&primary, &copy);
        for step in &meanwhile {
            match step {
                Step::Chunk(bytes_max) if !stream.cursor.is_end() => {
                    stream.send_chunk(&primary, &copy, *bytes_max);
                    stream.skip_empty(&primary, &copy);
                }
                Step::MakeCold => [&primary, &copy].into_iter().for_each(|engine| perform(engine, step, &mut now)),
                step => perform(&primary, step, &mut now),
            }
        }
        while !stream.cursor.is_end() {
            stream.send_chunk(&primary, &copy, 300);
        }
        replicate(&primary, &copy);
        prop_assert_eq!(digests(&copy), digests(&primary));
        prop_assert_eq!(copy.lanes.key_count(), primary.lanes.key_count());
    }

    #[test]
    fn a_list_that_changes_between_its_chunks_arrives_intact(
        len in 1usize..60,
        steps in prop::collection::vec((prop::collection::vec(list_change(), 0..4), 0usize..80), 1..60),
    ) {
        let primary = engine();
        let copy = engine_seeded(99);
        let elements: Vec<String> = (0..len).map(|n| format!("e{}", n % 9)).collect();
        run(&primary, &format!("RPUSH l {}", elements.join(" ")));
        run(&primary, "PEXPIRE l 100000");
        let mut stream = FullSync::start(&primary, &copy);
        stream.skip_empty(&primary, &copy);
        // The cursor is now inside `l`, or past it if it has only one element. Later it may be inside `{l}other`.
        let list_position = stream.cursor.position;
        for (changes, bytes_max) in &steps {
            changes.iter().for_each(|line| drop(run(&primary, line)));
            if !stream.cursor.is_end() {
                stream.send_chunk(&primary, &copy, *bytes_max);
            }
            if let Some(last) = stream.cursor.in_value.index.checked_sub(1)
                && stream.cursor.position == list_position
            {
                let sent_prefix = run(&primary, &format!("LRANGE l 0 {last}"));
                prop_assert_eq!(run(&copy, "LRANGE l 0 -1"), sent_prefix, "after {:?}", changes);
            }
        }
        while !stream.cursor.is_end() {
            stream.send_chunk(&primary, &copy, 30);
        }
        replicate(&primary, &copy);
        prop_assert_eq!(digests(&copy), digests(&primary));
    }

    #[test]
    fn a_stream_that_changes_between_its_chunks_arrives_intact(
        steps in prop::collection::vec((prop::collection::vec(stream_change(), 0..3), 0usize..60), 1..60),
    ) {
        let primary = engine();
        let copy = engine_seeded(99);
        (0..8).for_each(|_| drop(run(&primary, "XADD s 0-* f v")));
        for n in 0..9 {
            run(&primary, &format!("XGROUP CREATE s g{} 0", n / 3));
            run(&primary, &format!("XREADGROUP GROUP g{} c{} COUNT 2 STREAMS s >", n / 3, n % 3));
        }
        run(&primary, "PEXPIRE s 100000");
        run(&primary, "COPY s {s}2");
        let mut stream = FullSync::start(&primary, &copy);
        let slot = Slot::of_key(b"s");
        stream.cursor.slot = slot;
        let mut steps = steps.into_iter();
        while stream.cursor.slot == slot {
            let (changes, bytes_max) = steps.next().unwrap_or_default();
            changes.iter().for_each(|line| drop(run(&primary, line)));
            stream.send_chunk(&primary, &copy, bytes_max);
        }
        prop_assert_eq!(copy.lanes.slot_digest(slot), primary.lanes.slot_digest(slot));
    }

    #[test]
    fn a_copy_that_applies_the_log_is_identical_after_every_record(steps in prop::collection::vec(step(), 0..80)) {
        let primary = engine();
        let copy = engine_seeded(99);
        let mut now = NOW;
        for step in &steps {
            perform(&primary, step, &mut now);
            replicate(&primary, &copy);
        }
        prop_assert_eq!(digests(&copy), digests(&primary));
        prop_assert_eq!(copy.dbsize(Database::ZERO), primary.dbsize(Database::ZERO));
    }
}

#[test]
fn a_large_hash_is_sent_in_chunks() {
    let primary = engine();
    let copy = engine_seeded(5);
    for n in 0..1000 {
        run(&primary, &format!("HSET big field-{n} value-{n}"));
    }
    run(&primary, "PEXPIRE big 100000");
    let mut stream = FullSync::start(&primary, &copy);
    let mut pieces = 0;
    let mut n = 0;
    while !stream.cursor.is_end() {
        stream.send_chunk(&primary, &copy, 1000);
        if stream.cursor.in_value.element > 0 {
            pieces += 1;
            run(&primary, &format!("HSET big field-{n} changed"));
            run(&primary, &format!("HDEL big field-{}", n + 500));
            n += 1;
        }
    }
    assert!(pieces > 10, "{pieces}");
    replicate(&primary, &copy);
    assert_eq!(digests(&copy), digests(&primary));
}

#[test]
fn a_large_stream_is_sent_in_chunks_while_it_is_consumed() {
    let primary = engine();
    let copy = engine_seeded(5);
    for ms in 1..1000 {
        run(&primary, &format!("XADD big {ms}-1 field value-{ms}"));
    }
    run(&primary, "XGROUP CREATE big g 0");
    run(&primary, "XREADGROUP GROUP g c COUNT 300 STREAMS big >");
    run(&primary, "PEXPIRE big 100000");
    let mut stream = FullSync::start(&primary, &copy);
    let mut pieces = 0;
    let mut ms = 1;
    while !stream.cursor.is_end() {
        stream.send_chunk(&primary, &copy, 1000);
        if stream.cursor.in_value.stream.is_some() {
            pieces += 1;
            run(&primary, &format!("XDEL big {ms}-1 {}-1", ms + 500));
            run(&primary, &format!("XACK big g {}-1", ms + 1));
            run(&primary, "XREADGROUP GROUP g other COUNT 1 STREAMS big >");
            run(&primary, &format!("XTRIM big MAXLEN {}", 990 - ms));
            ms += 2;
        }
    }
    assert!(pieces > 10, "{pieces}");
    replicate(&primary, &copy);
    assert_eq!(digests(&copy), digests(&primary));
}

#[test]
fn same_millisecond_entries_groups_consumers_and_pending_entries_are_sent_in_bounded_chunks() {
    let primary = engine();
    let copy = engine_seeded(5);
    for n in 1..500 {
        run(&primary, &format!("XADD big 0-{n} field value"));
        run(&primary, &format!("XGROUP CREATE big g{n} 0"));
        run(&primary, &format!("XREADGROUP GROUP g1 c{n} STREAMS big >"));
    }
    let mut cursor = Cursor::start();
    while !cursor.is_end() {
        let mut chunk = Vec::new();
        cursor = primary.scan_chunk(&cursor, primary.log().end().seq, 1_000, &mut chunk).unwrap().next;
        assert!(chunk.len() < 1_100, "{} bytes before {cursor:?}", chunk.len());
        copy.apply_chunk(&chunk).unwrap();
    }
    assert_eq!(digests(&copy), digests(&primary));
}

#[test]
fn an_empty_stream_that_replaces_a_partly_sent_one_arrives() {
    for (chunks, expiry) in (1..8).flat_map(|chunks| [(chunks, "PERSIST s"), (chunks, "PEXPIRE s 100000")]) {
        let primary = engine();
        let copy = engine_seeded(5);
        for line in ["XADD s 1 f v", "XADD s 2 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >"] {
            run(&primary, line);
        }
        let mut stream = FullSync::start(&primary, &copy);
        let slot = Slot::of_key(b"s");
        stream.cursor.slot = slot;
        (0..chunks).for_each(|_| stream.send_chunk(&primary, &copy, 0));
        for line in ["DEL s", "XGROUP CREATE s z $ MKSTREAM", "XGROUP DESTROY s z", expiry] {
            run(&primary, line);
        }
        stream.send_chunk(&primary, &copy, 1_000);
        assert_eq!(copy.lanes.slot_digest(slot), primary.lanes.slot_digest(slot), "{expiry} after {chunks} chunks");
    }
}

#[test]
fn a_large_list_is_sent_in_chunks_while_its_head_is_popped() {
    let primary = engine();
    let copy = engine_seeded(5);
    for n in 0..1000 {
        run(&primary, &format!("RPUSH big element-{n}"));
    }
    run(&primary, "PEXPIRE big 100000");
    let mut stream = FullSync::start(&primary, &copy);
    let mut pieces = 0;
    while !stream.cursor.is_end() {
        stream.send_chunk(&primary, &copy, 1000);
        if stream.cursor.in_value.index > 0 {
            pieces += 1;
            run(&primary, "LPOP big 3");
            run(&primary, "RPUSH big new");
            run(&primary, "LSET big 0 changed");
            run(&primary, "LREM big 1 element-200");
        }
    }
    assert!(pieces > 10, "{pieces}");
    replicate(&primary, &copy);
    assert_eq!(digests(&copy), digests(&primary));
}

#[test]
fn a_queue_in_use_arrives_intact() {
    let primary = engine();
    let copy = engine_seeded(5);
    for n in 0..20_000 {
        run(&primary, &format!("RPUSH queue job-{n}"));
    }
    std::thread::scope(|scope| {
        // The scan and the writer run concurrently, but the scheduler could pause one until the other has finished. To
        // prevent that, each chunk waits for a round of writes, and the writer stays at most a few rounds ahead.
        let (round_ended, ended_rounds) = sync_channel(16);
        let primary = &primary;
        let writer = scope.spawn(move || {
            // The bound is reached only if the scan never finishes.
            for n in 0..50_000 {
                run(primary, &format!("LPUSH queue urgent-{n} urgent"));
                run(primary, "LPOP queue 3");
                run(primary, &format!("LINSERT queue AFTER job-{} between", 200 + n));
                run(primary, &format!("RPUSH queue job-{}", 20_000 + n));
                if round_ended.send(()).is_err() {
                    return n;
                }
            }
            panic!("the scan did not end");
        });
        let mut stream = FullSync::start(primary, &copy);
        let mut pieces = 0;
        while !stream.cursor.is_end() {
            stream.send_chunk(primary, &copy, 4000);
            if stream.cursor.in_value.index > 0 {
                pieces += 1;
                ended_rounds.recv().unwrap();
                ended_rounds.try_iter().take(16).for_each(drop);
            }
        }
        drop(ended_rounds);
        let rounds = writer.join().unwrap();
        assert!(pieces > 10 && rounds >= pieces, "{pieces} pieces beside {rounds} rounds");
    });
    replicate(&primary, &copy);
    assert_eq!(digests(&copy), digests(&primary));
}

#[test]
fn a_scan_does_not_wait_for_a_running_command() {
    let primary = engine();
    let at_key = Cursor { slot: Slot::of_key(b"a"), ..Cursor::start() };
    let scan = || primary.scan_chunk(&at_key, primary.log().end().seq, 1000, &mut Vec::new());
    let during = Cell::new(None);
    // The engine calls `permit` with the lane locked.
    let permit = |_| {
        during.set(Some(scan()));
        true
    };
    let ctx = Ctx::new(NOW, Database::ZERO, &permit);
    let mut reply = ReplyBuf::new(Protocol::Resp2);
    primary.execute(lookup(b"SET").unwrap(), &[b"SET", b"a", b"1"], &ctx, &mut reply);
    assert_eq!(during.take(), Some(Err(ScanError::Busy)));
    assert_eq!(scan().unwrap().entries, 1);
}

#[test]
fn applying_a_chunk_twice_changes_nothing() {
    let primary = engine();
    let copy = engine();
    for line in [
        "SET s v EX 100",
        "XADD x 1-1 f v",
        "XGROUP CREATE x g 0",
        "RPUSH l a b c",
        "HSET h a 1 b 2",
        "SADD t a b",
        "ZADD z 1 a 2 b",
    ] {
        run(&primary, line);
    }
    let mut cursor = Cursor::start();
    let mut chunks = Vec::new();
    while !cursor.is_end() {
        let mut chunk = Vec::new();
        cursor = primary.scan_chunk(&cursor, Seq(0), 1000, &mut chunk).unwrap().next;
        chunks.push(chunk);
    }
    chunks.iter().for_each(|chunk| copy.apply_chunk(chunk).unwrap());
    // Simulates stale data from an interrupted attempt.
    run(&copy, "HSET h left over");
    chunks.iter().for_each(|chunk| copy.apply_chunk(chunk).unwrap());
    assert_eq!(digests(&copy), digests(&primary));
}

#[test]
fn a_filtered_batch_is_not_replicated_further() {
    let primary = engine();
    let copy = engine();
    run(&primary, "SET a 1");
    let batch = primary.log().read_after(Seq(0), 1000).unwrap().unwrap();
    copy.apply(&primary.filter(&batch, &mut Cursor::start()).unwrap()).unwrap();
    assert_eq!(copy.log().end(), primary.log().end());
    assert!(copy.log().read_after(Seq(0), 1000).is_err());
    assert_eq!(copy.lanes.key_count(), 0);
}

#[test]
fn invalid_records_are_refused_and_leave_the_log_unchanged() {
    let primary = engine();
    let copy = engine();
    run(&primary, "HSET h f v");
    run(&primary, "HDEL h f");
    let batch = primary.log().read_after(Seq(0), 1000).unwrap().unwrap();
    let truncated = Batch { bytes: batch.bytes.slice(..batch.bytes.len() - 1), ..batch.clone() };
    assert!(copy.apply(&truncated).is_err());
    let miscounted = Batch { last: Seq(3), ..batch.clone() };
    assert!(copy.apply(&miscounted).is_err());
    run(&copy, "SET h text");
    copy.log().reset(Position::default());
    assert!(copy.apply(&batch).is_err());
    assert_eq!(copy.log().end(), Position::default());
}

#[test]
fn a_position_carries_the_epoch_in_which_it_was_appended() {
    let engine = engine();
    run(&engine, "SET a 1");
    engine.log().begin_epoch(ShardEpoch(7));
    assert_eq!(engine.log().end(), Position { epoch: ShardEpoch(0), seq: Seq(1) });
    run(&engine, "SET a 2");
    assert_eq!(engine.log().end(), Position { epoch: ShardEpoch(7), seq: Seq(2) });
}

#[test]
fn records_of_large_values_reach_a_copy_and_count_as_appended() {
    let primary = engine();
    let copy = engine();
    for (byte, len) in (b'a'..).zip([20_000, 20_000, 10, 100_000, 100_000, 63_000, 17_000, 1_000_000, 10]) {
        let before = primary.log().appended_bytes();
        let value = vec![byte; len];
        execute(&primary, &[b"SET".to_vec(), vec![byte], value], NOW, Protocol::Resp2);
        // Writers are paced by this count.
        assert!((len as u64..len as u64 + 20).contains(&(primary.log().appended_bytes() - before)), "{len} bytes");
    }
    replicate(&primary, &copy);
    assert_eq!(digests(&copy), digests(&primary));
}
