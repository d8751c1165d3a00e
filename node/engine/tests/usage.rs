//! How members learn which keys are in use elsewhere: from keyspace scans, and from usage hints.

use ringmaster_engine::{Cursor, Engine, Eviction, HintCursor, Import, UnixMs};
use ringmaster_ring::{RingEpoch, ShardId};

use crate::common::{ALL_SLOTS, NOW, always, engine_seeded, full_sync_into, replicate, run, run_at};

const STARTED: RingEpoch = RingEpoch(3);
const LATER: UnixMs = UnixMs(NOW.0 + 10_000);
const POLICIES: [Eviction; 4] =
    [Eviction::AllKeysLru, Eviction::AllKeysLfu, Eviction::AllKeysS3Fifo, Eviction::AllKeysDensity];

fn member(seed: u64, eviction: Eviction) -> Engine {
    let engine = engine_seeded(seed);
    engine.set_maxmemory(0, eviction);
    engine.set_now(NOW);
    engine
}

fn filled(engine: Engine) -> Engine {
    (0..4_000).for_each(|n| _ = run(&engine, &format!("SET k{n} v")));
    engine
}

fn read_hot_keys(engine: &Engine) {
    (0..300).for_each(|n| _ = run_at(engine, &format!("GET k{}", n % 100), LATER));
}

/// Evicts half of the keys, and returns how many of the 100 hot keys survive.
fn hot_keys_kept(engine: &Engine, now: UnixMs) -> usize {
    engine.limits.set_memory_limit(1);
    assert_eq!(engine.evict_cycle(now, 2_000, &always), 2_000);
    (0..100).filter(|n| run_at(engine, &format!("EXISTS k{n}"), now) == "1").count()
}

fn drain(engine: &Engine, cursor: &mut HintCursor, now: UnixMs) -> Vec<Vec<u8>> {
    std::iter::from_fn(|| engine.next_hints(cursor, now)).map(Vec::from).collect()
}

#[test]
fn hot_keys_survive_eviction_after_a_slot_migration() {
    for eviction in POLICIES {
        let source = filled(member(1, eviction));
        let target = member(2, eviction);
        let slots = ALL_SLOTS[0];
        read_hot_keys(&source);
        let position = source.log().end();
        let import = Import { slots, started_in: STARTED, from: ShardId(0), position, slots_done: 0, ring: STARTED };
        target.set_now(LATER);
        target.begin_import(&import, &always).unwrap();
        let mut cursor = Cursor::after_slots(0, &slots);
        while !cursor.is_end() {
            let mut chunk = Vec::new();
            cursor = source.scan_slots(&slots, &cursor, position.seq, 1 << 16, &mut chunk).unwrap().next;
            target.import_chunk(&import, &chunk, &always).unwrap().unwrap();
        }
        assert_eq!(hot_keys_kept(&target, LATER), 100, "{eviction}");
    }
}

#[test]
fn hot_keys_survive_eviction_on_a_spare_with_another_policy_and_clock() {
    let spare_now = UnixMs(NOW.0 - 3_600_000);
    for (from, to) in POLICIES.into_iter().flat_map(|from| POLICIES.map(|to| (from, to))) {
        // S3-FIFO does not record the access times that LRU needs.
        if (from, to) == (Eviction::AllKeysS3Fifo, Eviction::AllKeysLru) {
            continue;
        }
        let primary = filled(member(1, from));
        let spare = engine_seeded(2);
        read_hot_keys(&primary);
        spare.set_maxmemory(0, to);
        spare.set_now(spare_now);
        full_sync_into(&primary, &spare);
        assert_eq!(hot_keys_kept(&spare, spare_now), 100, "{from} to {to}");
    }
}

#[test]
fn reads_at_a_replica_reach_the_primary_and_through_it_the_other_replica() {
    for eviction in POLICIES {
        let primary = filled(member(1, eviction));
        let reader = member(2, eviction);
        let other = member(3, eviction);
        let mut from_primary = HintCursor::default();
        let mut from_reader = HintCursor::default();
        [&reader, &other].into_iter().for_each(|replica| replicate(&primary, replica));
        drain(&primary, &mut from_primary, NOW);
        drain(&reader, &mut from_reader, NOW);
        let end = primary.log().end();
        let now = UnixMs(LATER.0 + 100);
        read_hot_keys(&reader);
        drain(&reader, &mut from_reader, now).iter().for_each(|hints| primary.apply_replica_hints(hints, now));
        drain(&primary, &mut from_primary, now).iter().for_each(|hints| other.apply_primary_hints(hints, now));
        assert_eq!(primary.log().end(), end, "hints are no records");
        assert_eq!([&primary, &other].map(|engine| hot_keys_kept(engine, now)), [100, 100], "{eviction}");
    }
}

#[test]
fn under_a_flood_of_reads_hints_stay_within_their_budget_and_still_reach_every_key() {
    const SECONDS: u64 = 5;
    let primary = filled(member(1, Eviction::AllKeysLru));
    let replica = member(2, Eviction::AllKeysLru);
    replicate(&primary, &replica);
    let mut cursor = HintCursor::default();
    let mut bytes = 0;
    let mut now = LATER;
    drain(&primary, &mut cursor, now);
    // Without a budget, these reads would give 3 MB of hints.
    while now.0 < LATER.0 + SECONDS * 1_000 {
        (0..3_000).for_each(|n| _ = run_at(&primary, &format!("GET k{n}"), now));
        now.0 += 50;
        for hints in drain(&primary, &mut cursor, now) {
            bytes += hints.len() as u64;
            replica.apply_primary_hints(&hints, now);
        }
    }
    assert!(bytes <= (1 << 20) + SECONDS * 256_000, "{bytes} bytes");
    let idle_s = |n| run_at(&replica, &format!("OBJECT IDLETIME k{n}"), now).parse::<u64>().unwrap();
    assert!((0..3_000).all(|n| idle_s(n) <= 1) && (3_000..4_000).all(|n| idle_s(n) == 15));
}

#[test]
fn damaged_hints_change_no_data() {
    let primary = filled(member(1, Eviction::AllKeysLru));
    let replica = member(2, Eviction::AllKeysLru);
    replicate(&primary, &replica);
    let deletion = b"\x01\x04\0\x02k1";
    for hints in [&deletion[..], b"", b"\x09", b"\x01\x18\0\x02k1\0"] {
        replica.apply_primary_hints(hints, LATER);
        primary.apply_replica_hints(hints, LATER);
    }
    assert_eq!([primary.lanes.key_count(), replica.lanes.key_count()], [4_000, 4_000]);
}

#[test]
fn s3fifo_repeats_the_hints_of_keys_that_stay_hot() {
    let primary = filled(member(1, Eviction::AllKeysS3Fifo));
    let replica = member(2, Eviction::AllKeysS3Fifo);
    let mut cursor = HintCursor::default();
    let now = UnixMs(LATER.0 + 100);
    replicate(&primary, &replica);
    // No replication stream has requested hints yet, so the hints for these reads are lost.
    read_hot_keys(&primary);
    drain(&primary, &mut cursor, LATER);
    (0..200).for_each(|_| read_hot_keys(&primary));
    drain(&primary, &mut cursor, now).iter().for_each(|hints| replica.apply_primary_hints(hints, now));
    assert_eq!(hot_keys_kept(&replica, now), 100);
}

#[test]
fn a_write_counts_as_use_on_every_copy_but_a_field_expiry_does_not() {
    let primary = member(1, Eviction::AllKeysLru);
    let replica = member(2, Eviction::AllKeysLru);
    let mut cursor = HintCursor::default();
    let now = UnixMs(LATER.0 + 100);
    ["SET a 1", "SET b 1", "HSET c f 1 g 2", "HEXPIRE c 5 FIELDS 1 f"].into_iter().for_each(|it| _ = run(&primary, it));
    replicate(&primary, &replica);
    drain(&primary, &mut cursor, LATER);
    ["SET a 2", "EXPIRE b 100"].into_iter().for_each(|line| _ = run_at(&primary, line, LATER));
    assert_eq!(primary.expire_cycle(LATER, 100, &always), 1);
    replica.set_now(LATER);
    replicate(&primary, &replica);
    drain(&primary, &mut cursor, now).iter().for_each(|hints| replica.apply_primary_hints(hints, now));
    for engine in [&primary, &replica] {
        assert_eq!(["a", "b", "c"].map(|key| run_at(engine, &format!("OBJECT IDLETIME {key}"), now)), ["0", "0", "10"]);
    }
}
