//! Replicating from a Redis or Valkey source: each piece (a batch of changes from the bridge) is applied exactly once,
//! and every copy has the same position.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use ringmaster_engine::{
    Cursor, Engine, EngineConfig, FollowError, FollowPiece, FollowSteps, PieceBuilder, SourcePosition, SourceState,
    UnixMs,
};
use ringmaster_ring::{Database, Seq, SlotRange};

use crate::common::*;

fn position_at(offset: u64) -> SourcePosition {
    SourcePosition { slots: ALL_SLOTS.into(), state: SourceState::Following, offset, ..SourcePosition::default() }
}

/// Builds a batch of changes as the bridge sends it. Batch 0 starts a new copy of the source. Every other batch
/// continues the previous one.
fn piece(number: u64, lines: &[&str]) -> bytes::Bytes {
    let mut steps = FollowSteps::default();
    for line in lines {
        steps.push_command(Database::ZERO, &words(line).iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
    steps.into_piece(number.checked_sub(1).map(position_at).as_ref(), &position_at(number))
}

fn follow(engine: &Engine, piece: &[u8]) -> Result<Option<Seq>, FollowError> {
    engine.follow(&FollowPiece::decode(piece).unwrap(), NOW, &always)
}

fn positions(engine: &Engine) -> Vec<SourcePosition> {
    engine.source_progress(&[]).0.positions
}

fn draw<S: Strategy>(runner: &mut TestRunner, strategy: S) -> S::Value {
    strategy.new_tree(runner).unwrap().current()
}

/// Creates a replica by a full sync. `meanwhile` can write between the chunks.
fn full_sync(primary: &Engine, mut meanwhile: impl FnMut()) -> Engine {
    let copy = engine();
    let mut cursor = Cursor::start();
    let mut sent = primary.log().end();
    copy.log().reset(sent);
    while !cursor.is_end() {
        meanwhile();
        let mut chunk = Vec::new();
        let scanned = primary.scan_chunk(&cursor, sent.seq, 300, &mut chunk).unwrap();
        while let Some(batch) = primary.log().read_through(sent.seq, scanned.at.seq, 1_000).unwrap() {
            copy.apply(&primary.filter(&batch, &mut cursor).unwrap()).unwrap();
            sent = batch.end();
        }
        copy.apply_chunk(&chunk).unwrap();
        cursor = scanned.next;
    }
    copy.finish_scan(sent);
    copy
}

#[test]
fn repeated_late_and_lost_pieces_apply_once_through_full_syncs_and_failovers() {
    let runner = &mut TestRunner::deterministic();
    let source = engine();
    let mut pieces = vec![piece(0, &[])];
    // Redis and Valkey rewrite these commands before they replicate them.
    let is_rewritten =
        |line: &str| ["PX ", "PEXPIRE", "SPOP", "XREADGROUP", "XAUTOCLAIM"].iter().any(|word| line.contains(word));
    for number in 1..200 {
        let lines = draw(runner, prop::collection::vec(writes::command(), 0..6));
        let lines = lines.iter().map(String::as_str).chain(["INCR count"]);
        let executed: Vec<&str> =
            lines.filter(|line| !is_rewritten(line) && !run(&source, line).starts_with("(error)")).collect();
        pieces.push(piece(number, &executed));
    }
    let mut primary = engine();
    follow(&primary, &pieces[0]).unwrap();
    let send_next = |primary: &Engine, runner: &mut TestRunner| {
        let next = (positions(primary)[0].offset as usize + 1).min(199);
        let stray = draw(runner, 1..200_usize);
        assert_eq!(follow(primary, &pieces[next]).unwrap(), follow(primary, &pieces[next]).unwrap());
        if !(next..=next + 1).contains(&stray) {
            assert_eq!(follow(primary, &pieces[stray]), Err(FollowError::PositionMismatch));
        }
    };
    while positions(&primary) != [position_at(199)] {
        let percent = draw(runner, prop::sample::select(vec![0_u8, 5]));
        let replica = full_sync(&primary, || {
            if draw(runner, 0..100_u8) < percent {
                send_next(&primary, runner)
            }
        });
        assert_eq!(positions(&replica), positions(&primary));
        // The failover loses this batch of changes.
        send_next(&primary, runner);
        primary = replica;
        tier::make_all_cold(&primary);
    }
    assert_eq!(run(&primary, "GET count"), "\"199\"");
    assert!(digests(&primary) == digests(&source));
}

#[test]
fn nothing_expires_or_is_evicted_and_streams_keep_their_times() {
    let target = Engine::new(EngineConfig { maxmemory_bytes: 1, cluster_mode: false, ..EngineConfig::default() });
    let claim = format!("XCLAIM s g c 0 1-0 TIME {} RETRYCOUNT 3 FORCE JUSTID", NOW.0 - 70);
    let lines = "SET n 5 PXAT 9;INCR n;RENAME n m;HSETEX h PXAT 9 FIELDS 1 f 1;HINCRBY h f 1;HPERSIST h FIELDS 1 f;\
                 SWAPDB 0 1;SWAPDB 0 1;XADD s 1-0 f v;XGROUP CREATE s g 0";
    follow(&target, &piece(0, &lines.split(';').chain([&claim[..]]).collect::<Vec<_>>())).unwrap();
    assert_eq!(run_at(&target, "GET m", UnixMs(8)), "\"6\"");
    let replies = ["GET m", "HGET h f", "XPENDING s g - + 1"].map(|line| run(&target, line));
    assert_eq!(replies, ["(nil)", "\"2\"", "[[\"1-0\" \"c\" 70 3]]"]);
}

#[test]
fn after_a_failed_command_every_copy_rejects_that_piece_and_the_next() {
    for failing in ["LPUSH n x", "NOSUCH n", "SET n"] {
        let primary = engine();
        let replica = engine();
        let broken = piece(1, &["INCR n", failing, "INCR n"]);
        follow(&primary, &piece(0, &[])).unwrap();
        assert!(matches!(follow(&primary, &broken), Err(FollowError::Command { is_temporary: false, .. })));
        replicate(&primary, &replica);
        for copy in [primary, replica] {
            assert_eq!(follow(&copy, &broken), Err(FollowError::PositionMismatch));
            assert_eq!(follow(&copy, &piece(2, &["INCR n"])), Err(FollowError::PositionMismatch));
            assert_eq!(run(&copy, "GET n"), "\"1\"");
        }
    }
}

#[test]
fn a_position_covers_only_its_slots_and_is_discarded_with_its_data() {
    let target = engine();
    let restored = engine();
    let halves = SlotRange::split(2);
    let first = piece(0, &["SET a 1", "SET b 1"]);
    assert_eq!(target.follow(&FollowPiece::decode(&first).unwrap(), NOW, &|_| false), Ok(None));
    follow(&target, &first).unwrap();
    let mut steps = FollowSteps::default();
    let moved = position_at(7).narrowed(&halves[..1]).unwrap();
    steps.push_flush(None, &moved.slots);
    follow(&target, &steps.into_piece(None, &moved)).unwrap();
    assert_eq!(positions(&target), [position_at(0).narrowed(&halves[1..]).unwrap(), moved]);

    let mut backup = PieceBuilder::new(ALL_SLOTS.into(), BTreeMap::new());
    backup.add_records(&target.log().read_after(Seq(0), 1_000).unwrap().unwrap()).unwrap();
    restored.restore(&backup.take_piece(), &always).unwrap();
    assert_eq!((run(&restored, "KEYS *"), positions(&restored)), ("[\"a\"]".into(), vec![]));

    target.begin_restore(&always).unwrap();
    assert!(positions(&target).iter().all(|position| position.state == SourceState::Invalid));
    drop(target.clear());
    assert_eq!(positions(&target), []);
}

#[test]
fn a_position_has_a_stable_encoding_in_a_record() {
    let target = engine();
    let [history, server, empty_server] = ["h", "s", "e"].map(String::from);
    let to = SourcePosition { written: 4, db: 5, filter: 6, history, server, empty_server, ..position_at(300) };
    follow(&target, &FollowSteps::default().into_piece(None, &to)).unwrap();
    let record = target.log().read_after(Seq(0), 100).unwrap().unwrap().bytes;
    assert_eq!(&record[..], b"\x13\x01\x55\x10\x01\0\xff\x7f\x02\xac\x02\x04\x05\x06\x01h\x01s\x01e");
}

#[test]
fn a_damaged_piece_leaves_the_primary_equal_to_its_replica() {
    let runner = &mut TestRunner::deterministic();
    let primary = engine();
    let replica = engine();
    for offset in 0..1_000 {
        let mut steps = FollowSteps::default();
        steps.push_command(Database::ZERO, &[b"RPUSH", b"l", b"x"]);
        steps.push_effects(b"\x01\x01\0\x01k\x01v\x0b\0\x01j\x01m");
        let mut bytes = steps.into_piece(None, &position_at(offset)).to_vec();
        let index = draw(runner, 0..bytes.len());
        bytes[index] ^= 1_u8 << draw(runner, 0..8_u8);
        drop(FollowPiece::decode(&bytes).map(|piece| primary.follow(&piece, NOW, &always)));
        replicate(&primary, &replica);
        assert_eq!((positions(&primary), primary.lanes.key_count()), (positions(&replica), replica.lanes.key_count()));
    }
    assert!(digests(&primary) == digests(&replica));
}
