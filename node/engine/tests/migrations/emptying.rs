//! Emptying slots before an import and after a migration: which lanes are locked, and what is written to the log.

use ringmaster_engine::{Access, Cursor, Engine, Import, ScanError};
use ringmaster_ring::{Database, ShardId, Slot};

use super::{FINISHED, STARTED, range, target_with_import};
use crate::common::{always, digests, engine, replicate, run};

/// Counts the lanes that are locked.
fn locked_lanes(engine: &Engine) -> usize {
    let is_locked = |lane: &u16| {
        let first = range(*lane, *lane);
        let scanned =
            engine.scan_slots(&first, &Cursor::after_slots(0, &first), engine.log().end().seq, 1, &mut Vec::new());
        matches!(scanned, Err(ScanError::Busy))
    };
    (0..256).filter(is_locked).count()
}

/// Clients of other lanes are not blocked. Clients of the locked lane wait only until at most 64 tables have been
/// detached.
#[test]
fn slots_are_emptied_lane_by_lane_whatever_is_in_them() {
    let source = engine();
    let replica = engine();
    let slots = range(100, 16_383);
    for number in 0..20_000 {
        run(&source, &format!("SET {number} 1"));
    }
    for number in 0..100 {
        run(&source, &format!("COPY {number} {number} DB 3"));
    }
    replicate(&source, &replica);
    let is_remaining = |key: &u32| !slots.contains(Slot::of_key(key.to_string().as_bytes()));
    let before = source.log().end();
    let remaining = [(0..20_000).filter(is_remaining).count() as u64, (0..100).filter(is_remaining).count() as u64];
    let with_one_lane = |_: Access| {
        assert_eq!(locked_lanes(&source), 1);
        true
    };
    assert_eq!(source.empty_slots(&[slots], FINISHED, &with_one_lane), Some(source.log().end().seq));
    assert_eq!(source.log().end().seq.0 - before.seq.0, 256, "each lane has a record of its own");
    replicate(&source, &replica);
    for engine in [&source, &replica] {
        assert_eq!([engine.dbsize(Database::ZERO), engine.dbsize(Database::from_byte(3))], remaining);
        assert_eq!(engine.lanes.key_count(), remaining[0] + remaining[1]);
    }
    assert_eq!(digests(&replica), digests(&source));

    // An import that must first empty its slots also works lane by lane, whether it starts or resumes.
    let import =
        Import { slots, started_in: STARTED, from: ShardId(0), position: before, slots_done: 0, ring: FINISHED };
    for slots_done in [0, 100] {
        run(&source, "MSET a 1 b 1 c 1 d 1");
        let with_one_lane = |_: Access| {
            assert_eq!(locked_lanes(&source), 1);
            true
        };
        let import = Import { slots_done, ..import };
        assert_eq!(source.begin_import(&import, &with_one_lane), Some(source.log().end().seq));
        replicate(&source, &replica);
        assert_eq!((source.lanes.key_count(), source.imports.all()), (remaining[0] + remaining[1], vec![import]));
        assert_eq!((replica.lanes.key_count(), replica.imports.all()), (remaining[0] + remaining[1], vec![import]));
    }
}

/// If the target shard's primary fails while it empties the slots, the new primary empties the rest.
#[test]
fn an_import_whose_start_was_interrupted_starts_again() {
    let (target, import) = target_with_import();
    let slots = range(0, 16_383);
    let calls = std::cell::Cell::new(0);
    let permit_once = |_: Access| {
        calls.set(calls.get() + 1);
        calls.get() <= 1
    };
    let wide = Import { slots, slots_done: 0, ..import };
    assert_eq!(target.begin_import(&wide, &permit_once), None);
    assert!((1..3).contains(&target.lanes.key_count()), "one lane was emptied");
    let replica = engine();
    replicate(&target, &replica);
    assert_eq!(digests(&replica), digests(&target));
    assert!(replica.begin_import(&wide, &always).is_some());
    assert_eq!((replica.lanes.key_count(), replica.imports.all()), (0, vec![wide]));
}

#[test]
fn emptying_logs_only_the_slots_that_have_keys() {
    let primary = engine();
    let replica = engine();
    let slots = range(0, 16_383);
    let import = Import {
        slots,
        started_in: STARTED,
        from: ShardId(0),
        position: primary.log().end(),
        slots_done: 0,
        ring: FINISHED,
    };
    let methods: [&dyn Fn() -> _; 2] =
        [&|| primary.empty_slots(&[slots], FINISHED, &always), &|| primary.begin_import(&import, &always)];
    for empty in methods {
        for number in 0..20 {
            run(&primary, &format!("SET {number} 1"));
        }
        replicate(&primary, &replica);
        let before = primary.log().appended_bytes();
        assert!(empty().is_some());
        let bytes = primary.log().appended_bytes() - before;
        assert!(bytes < 20 * 64, "{bytes} bytes for 20 keys");
        replicate(&primary, &replica);
        assert_eq!((primary.lanes.key_count(), replica.lanes.key_count()), (0, 0));
    }
}
