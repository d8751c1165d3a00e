//! A shard's adjacent slots are spread over the lanes, and this is not observable outside the process.

use ringmaster_engine::{
    BucketLimits, Ctx, Cursor, Engine, Eviction, ExecOutcome, Import, Protocol, ReplyBuf, ScanError, UnixMs, lookup,
};
use ringmaster_ring::{BucketPlacement, Database, RingEpoch, ShardId, Slot, SlotRange};

use crate::common::{NOW, always, engine, execute_raw, flush_tag, lane_of, replicate, run, run_in, words};

fn range(first: u16, last: u16) -> SlotRange {
    SlotRange::new(first, last).unwrap()
}

fn keys_in(slots: SlotRange) -> impl Iterator<Item = String> {
    (0..).map(|number: u32| number.to_string()).filter(move |key| slots.contains(Slot::of_key(key.as_bytes())))
}

fn key_in(slot: u16) -> String {
    keys_in(range(slot, slot)).next().unwrap()
}

/// Runs `work` while a command holds the lane of `key`.
fn while_locked(engine: &Engine, key: &str, work: impl Fn()) {
    let permit = |_| {
        work();
        true
    };
    let ctx = Ctx::new(NOW, Database::ZERO, &permit);
    engine.execute(lookup(b"get").unwrap(), &[b"get", key.as_bytes()], &ctx, &mut ReplyBuf::default());
}

#[test]
fn at_a_hundred_shards_a_command_locks_only_its_own_slot() {
    let engine = engine();
    let shard = SlotRange::split(100)[1];
    let is_locked = |slot: &u16| {
        let slots = range(*slot, *slot);
        let scanned =
            engine.scan_slots(&slots, &Cursor::after_slots(0, &slots), engine.log().end().seq, 1, &mut Vec::new());
        scanned == Err(ScanError::Busy)
    };
    while_locked(&engine, &key_in(200), || {
        assert_eq!(Vec::from_iter((shard.first.number()..=shard.last.number()).filter(is_locked)), [200]);
    });
}

#[test]
fn a_chunk_spans_lanes_and_ends_before_a_locked_one() {
    let engine = engine();
    let keys = [1, 2, 3].map(key_in);
    keys.iter().for_each(|key| drop(run(&engine, &format!("SET {key} 1"))));
    let first_chunk = || {
        let scanned = engine.scan_chunk(&Cursor::start(), engine.log().end().seq, 1 << 20, &mut Vec::new()).unwrap();
        (scanned.entries, scanned.next.slot.number())
    };
    assert_eq!(first_chunk(), (3, 64));
    while_locked(&engine, &keys[2], || assert_eq!(first_chunk(), (2, 3)));
}

#[test]
fn a_read_does_not_wait_for_an_import_into_its_lane() {
    let source = engine();
    let target = engine();
    let slots = range(256, 256);
    let ring = RingEpoch(1);
    assert_eq!(lane_of(slots.first), lane_of(Slot::new(1).unwrap()));
    target.slots().set(ring, &[range(0, 255)], &[]);
    let import =
        Import { slots, started_in: ring, from: ShardId(0), position: source.log().end(), slots_done: 1, ring };
    target.begin_import(&import, &always).unwrap();
    run(&target, &format!("SET {} 1", key_in(1)));
    let written = target.log().end().seq;

    run(&source, &format!("SET {} 1", key_in(256)));
    let batch = source.log().read_after(import.position.seq, 1_000).unwrap().unwrap();
    assert_eq!(target.import_log(&import, &batch, &always), Ok(Some(written.next())));
    let read = execute_raw(&target, &words(&format!("GET {}", key_in(1))), NOW, Protocol::Resp2).0;
    assert_eq!(read, ExecOutcome::Replied { after: written, wrote: false });
}

#[test]
fn scan_cursors_advance_in_slot_order() {
    let engine = engine();
    let slots = [3, 255, 256, 258, 9_000];
    let keys = slots.map(key_in);
    keys.iter().for_each(|key| drop(run(&engine, &format!("SET {key} 1"))));
    let mut cursor = 0;
    for (slot, key) in slots.into_iter().zip(keys) {
        let reply = run(&engine, &format!("SCAN {cursor} COUNT 1"));
        cursor = u64::from(slot + 1) << 39;
        assert_eq!(reply, format!("[\"{cursor}\" [\"{key}\"]]"));
    }
    assert_eq!(run(&engine, &format!("SCAN {cursor}")), "[\"0\" []]");
}

#[test]
fn a_flush_logs_whole_ranges_and_spares_keys_of_unowned_slots() {
    let primary = engine();
    let replica = engine();
    // `a` is in slot 15,495, and `b` in 3,300.
    run(&primary, "MSET a 1 b 1");
    primary.slots().set(RingEpoch(1), &[range(100, 9_000)], &[]);
    let before = primary.log().appended_bytes();
    run(&primary, "FLUSHALL");
    assert!(primary.log().appended_bytes() - before < 20);
    replicate(&primary, &replica);
    assert_eq!(run(&replica, "KEYS *"), "[\"a\"]");
}

#[test]
fn a_tag_flush_waits_only_for_its_own_parked_slots() {
    let engine = engine();
    engine.slots().set(RingEpoch(1), &[range(0, 999)], &[range(1_000, 1_000)]);
    assert!(flush_tag(&engine, 0, &[range(0, 999)], "t"));
    assert!(!flush_tag(&engine, 0, &[range(0, 1_000)], "t"));
}

#[test]
fn a_bucket_keeps_its_new_keys_where_lanes_have_unequal_shares() {
    const BUCKET: u8 = 16;
    // Half of the lanes have one of these slots, and the others two.
    let engine = engine();
    let shard = range(0, 383);
    let limits = BucketLimits {
        bytes_max: 400 << 10,
        ttl_default_ms: None,
        ttl_max_ms: None,
        placement: BucketPlacement::Spread,
        is_on_other_shard: false,
        rejects_when_full: false,
    };
    engine.set_maxmemory(0, Eviction::AllKeysLru);
    engine.set_buckets(&[(BUCKET, limits)].into());
    engine.slots().set(RingEpoch(1), &[shard], &[]);
    let keys = Vec::from_iter(keys_in(shard).take(20_000));
    for (number, key) in (0..).zip(&keys) {
        run_in(&engine, BUCKET, &format!("SET {key} {number:050}"), UnixMs(NOW.0 + 100 * number));
    }
    let kept =
        keys[19_000..].iter().filter(|key| run_in(&engine, BUCKET, &format!("EXISTS {key}"), NOW) == "1").count();
    assert!(
        engine.removals.evicted_keys() > 12_000 && kept > 900,
        "{kept} kept, {} evicted",
        engine.removals.evicted_keys()
    );
}
