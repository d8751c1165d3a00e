//! RENAME, MOVE, COPY and SWAPDB, whose records name only keys or databases, and the scans that run meanwhile.

use std::collections::BTreeMap;

use proptest::prelude::*;
use ringmaster_engine::{
    Ctx, Engine, EngineConfig, Eviction, Import, PieceBuilder, ReplyBuf, Scan, ScanScope, ScanStep, TxnCommand, lookup,
};
use ringmaster_ring::{Database, RingEpoch, ShardId, Slot, SlotRange};

use crate::common::tier::make_all_cold;
use crate::common::{
    ALL_SLOTS, NOW, always, digests, engine_seeded, flush_tag, replicate, run, run_in, sweep_tags, writes,
};

const DATABASES: u8 = 3;

#[derive(Clone, Debug)]
enum Step {
    Command(u8, String),
    FlushTag(u8),
    MakeCold,
    /// Advances the scan by one chunk of about this many bytes that is not empty.
    Chunk(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let db = || 0..DATABASES;
    let key = writes::key;
    let large = |name: &'static str, element: fn(u8) -> String| {
        key().prop_map(move |key| format!("{name} {key} {}", (0..40).map(element).collect::<Vec<_>>().join(" ")))
    };
    let command = prop_oneof![
        // The members that SPOP picks differ between engines.
        10 => writes::command().prop_filter("", |line| !line.starts_with("SPOP")),
        2 => large("RPUSH", |n| format!("e{n}")),
        2 => large("ZADD", |n| format!("{} e{n}", n % 7)),
        2 => (key(), 0..6).prop_map(|(key, low)| format!("ZREMRANGEBYSCORE {key} {low} {}", low + 1)),
        2 => large("HSET", |n| format!("e{n} v")),
        8 => (key(), key()).prop_map(|(from, to)| format!("RENAME {from} {to}")),
        3 => (key(), key(), db()).prop_map(|(from, to, db)| format!("COPY {from} {to} DB {db} REPLACE")),
        3 => (key(), db()).prop_map(|(key, db)| format!("MOVE {key} {db}")),
        3 => (db(), db()).prop_map(|(a, b)| format!("SWAPDB {a} {b}")),
        1 => prop::sample::select(&["FLUSHDB", "DBSIZE", "DBSIZE"][..]).prop_map(String::from),
    ];
    prop_oneof![
        40 => (db(), command).prop_map(|(db, line)| Step::Command(db, line)),
        1 => db().prop_map(Step::FlushTag),
        1 => Just(Step::MakeCold),
        10 => (0_usize..200).prop_map(Step::Chunk),
    ]
}

fn perform(engine: &Engine, step: &Step) -> String {
    match step {
        Step::Command(db, line) => return run_in(engine, *db, line, NOW),
        Step::FlushTag(db) => assert!(flush_tag(engine, *db, &ALL_SLOTS, "t0")),
        Step::MakeCold => drop(make_all_cold(engine)),
        Step::Chunk(_) => {}
    }
    String::new()
}

/// The slots of the keys that the steps use.
fn used_slots() -> [Slot; 4] {
    ["t", "k0", "k1", "k2"].map(|key| Slot::of_key(key.as_bytes()))
}

fn used_digests(engine: &Engine) -> [u64; 4] {
    used_slots().map(|slot| engine.lanes.slot_digest(slot))
}

fn engine_with(cluster_mode: bool) -> Engine {
    Engine::new(EngineConfig { cluster_mode, ..EngineConfig::default() })
}

fn one_server() -> Engine {
    engine_with(false)
}

/// Advances a scan through its next chunk that is not empty. Returns whether the scan continues.
fn advance(scan: &mut Scan, engine: &Engine, bytes_max: usize, receive: &mut impl FnMut(&Scan, ScanStep)) -> bool {
    loop {
        let step = scan.step(engine, bytes_max).unwrap();
        let has_data = matches!(&step, ScanStep::Chunk(chunk) if !chunk.is_empty());
        assert!(!matches!(step, ScanStep::Busy));
        receive(scan, step);
        if has_data || scan.cursor().is_end() {
            return !scan.cursor().is_end();
        }
    }
}

/// Scans while the steps run. The scan ends after the last step that was performed.
fn scan_during(engine: &Engine, scope: ScanScope, steps: &[Step], mut receive: impl FnMut(&Scan, ScanStep)) {
    let mut scan = Scan::new(scope, engine.log().end(), 500);
    for step in steps {
        match step {
            Step::Chunk(bytes_max) if !advance(&mut scan, engine, *bytes_max, &mut receive) => return,
            step => drop(perform(engine, step)),
        }
    }
    while advance(&mut scan, engine, 300, &mut receive) {}
}

fn receive_into(copy: &Engine, step: ScanStep) {
    match step {
        ScanStep::Records(batch) => copy.apply(&batch).unwrap(),
        ScanStep::Chunk(chunk) => copy.apply_chunk(&chunk).unwrap(),
        ScanStep::Busy | ScanStep::Done => {}
    }
}

fn steps(count: usize) -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), count / 2..count)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64 / crate::SEARCH_DIVISOR))]

    #[test]
    fn a_record_that_names_the_keys_has_the_same_effect_at_a_replica(steps in steps(150)) {
        let naming = one_server();
        let replica = engine_seeded(9);
        for step in &steps {
            perform(&naming, step);
            if matches!(step, Step::MakeCold) {
                replicate(&naming, &replica);
                perform(&replica, step);
            }
        }
        replicate(&naming, &replica);
        prop_assert_eq!(used_digests(&replica), used_digests(&naming));
        [&naming, &replica].into_iter().for_each(sweep_tags);
        for db in (0..DATABASES).map(Database::from_byte) {
            prop_assert_eq!(replica.volatile_count_in(db), naming.volatile_count_in(db));
        }
        for engine in [&naming, &replica] {
            for db in (0..DATABASES).map(Database::from_byte) {
                let listed = used_slots().map(|slot| engine.keys_in_slot(db, slot, usize::MAX).unwrap().len() as u64);
                prop_assert_eq!(engine.dbsize(db), listed.iter().sum::<u64>());
            }
            drop(engine.clear());
            prop_assert_eq!(engine.used_bytes(), 0);
        }
    }

    #[test]
    fn a_full_sync_has_the_same_data(before in steps(60), meanwhile in steps(300)) {
        let source = one_server();
        let copy = engine_seeded(9);
        before.iter().for_each(|step| drop(perform(&source, step)));
        copy.log().reset(source.log().end());
        scan_during(&source, ScanScope::FullSync, &meanwhile, |_, step| receive_into(&copy, step));
        prop_assert_eq!(used_digests(&copy), used_digests(&source));
    }

    #[test]
    fn a_backup_has_the_same_data_in_one_shard_and_in_three(before in steps(60), meanwhile in steps(300)) {
        let source = one_server();
        let copy = engine_seeded(9);
        let thirds = SlotRange::split(3);
        before.iter().for_each(|step| drop(perform(&source, step)));
        let mut builders: Vec<_> =
            thirds.iter().map(|slots| PieceBuilder::new(vec![*slots], BTreeMap::new())).collect();
        copy.log().reset(source.log().end());
        scan_during(&source, ScanScope::Backup, &meanwhile, |_, step| {
            builders.iter_mut().for_each(|builder| match &step {
                ScanStep::Records(batch) => builder.add_records(batch).unwrap(),
                ScanStep::Chunk(chunk) => builder.add_chunk(chunk).unwrap(),
                ScanStep::Busy | ScanStep::Done => {}
            });
            receive_into(&copy, step);
        });
        prop_assert_eq!(used_digests(&copy), used_digests(&source));
        for (slots, mut builder) in thirds.iter().zip(builders) {
            let shard = engine_seeded(3);
            shard.restore(&builder.take_piece(), &always).unwrap().unwrap();
            let own = used_slots().map(|slot| if slots.contains(slot) { source.lanes.slot_digest(slot) } else { 0 });
            prop_assert_eq!(used_digests(&shard), own);
        }
    }

    #[test]
    fn a_migration_reports_only_complete_slots_as_done(before in steps(60), meanwhile in steps(300)) {
        let source = engine_with(true);
        let target = engine_seeded(9);
        before.iter().for_each(|step| drop(perform(&source, step)));
        let [slots] = ALL_SLOTS;
        let ring = RingEpoch(1);
        let position = source.log().end();
        let mut import = Import { slots, started_in: ring, from: ShardId(0), position, slots_done: 0, ring };
        target.begin_import(&import, &always).unwrap();
        scan_during(&source, ScanScope::Slots { slots, slots_done: 0 }, &meanwhile, |scan, step| {
            let slots_done = scan.cursor().slots_done(&slots);
            assert!(slots_done >= std::mem::replace(&mut import.slots_done, slots_done));
            match step {
                ScanStep::Records(batch) => _ = target.import_log(&import, &batch, &always).unwrap(),
                ScanStep::Chunk(chunk) if !chunk.is_empty() => {
                    target.import_chunk(&import, &chunk, &always).unwrap();
                    for slot in used_slots().into_iter().filter(|slot| slot.number() < slots_done) {
                        assert_eq!(target.lanes.slot_digest(slot), source.lanes.slot_digest(slot));
                    }
                }
                _ => {}
            }
        });
        prop_assert_eq!(used_digests(&target), used_digests(&source));
    }
}

fn fill_hash(engine: &Engine, key: &str, fields: usize) {
    (0..fields).for_each(|n| drop(run(engine, &format!("HSET {key} field-{n} value-{n}"))));
}

#[test]
fn the_records_do_not_grow_with_the_data_and_a_full_member_accepts_them() {
    let primary = one_server();
    let replica = engine_seeded(9);
    fill_hash(&primary, "a", 5_000);
    (0..2_000).for_each(|n| drop(run(&primary, &format!("SET k{n} v"))));
    let record_bytes = |line: &str| {
        let before = primary.log().end().seq;
        assert!(!run(&primary, line).contains("error"), "{line}");
        primary.log().read_after(before, usize::MAX).unwrap().unwrap().bytes.len()
    };
    assert_eq!(record_bytes("COPY a c"), 9);
    primary.set_maxmemory(1, Eviction::NoEviction);
    assert_eq!(["RENAME a b", "MOVE b 1", "SWAPDB 0 1", "FLUSHDB"].map(record_bytes), [9, 9, 5, 4]);
    replicate(&primary, &replica);
    assert_eq!([0, 1].map(|db| run_in(&replica, db, "DBSIZE", NOW)), ["0", "2001"]);
    assert_eq!(digests(&replica), digests(&primary));
}

#[test]
fn a_transaction_cannot_copy_a_value_more_often_than_memory_allows() {
    let engine = one_server();
    engine.set_maxmemory(8 << 20, Eviction::NoEviction);
    assert_eq!(run(&engine, "SETRANGE a 1999999 x"), "2000000");
    let copy = TxnCommand { spec: lookup(b"copy").unwrap(), args: &[b"copy", b"a", b"b", b"REPLACE"] };
    let ctx = Ctx::new(NOW, Database::ZERO, &always);
    let mut reply = ReplyBuf::default();
    engine.execute_transaction(&vec![copy; 100], &[], &ctx, &mut |_, _| None, &mut reply);
    let reply = String::from_utf8(reply.take()).unwrap();
    assert!(reply.starts_with("*100\r\n:1\r\n:1\r\n") && reply.contains("-OOM"), "{reply}");
}

#[test]
fn a_scan_ends_although_a_large_value_is_renamed_after_every_chunk() {
    let primary = one_server();
    let copy = engine_seeded(9);
    fill_hash(&primary, "a", 5_000);
    let mut scan = Scan::new(ScanScope::FullSync, primary.log().end(), 500);
    copy.log().reset(primary.log().end());
    let mut renames = ["RENAME a b", "SWAPDB 0 1", "SWAPDB 0 1", "RENAME b a"].into_iter().cycle().take(100);
    while advance(&mut scan, &primary, 500, &mut |_, step| receive_into(&copy, step)) {
        assert_eq!(run(&primary, renames.next().expect("the scan does not end")), "OK");
    }
    assert_eq!(digests(&copy), digests(&primary));
}

/// Scans 400 values, and renames `renames` of them after every chunk. Returns the bytes of the chunks.
fn scan_under_renames(scope: ScanScope, renames: usize) -> usize {
    let primary = one_server();
    let copy = engine_seeded(9);
    (0..400).for_each(|n| drop(run(&primary, &format!("SETRANGE {n}:0 999 x"))));
    let mut scan = Scan::new(scope, primary.log().end(), 500);
    let mut bytes = 0;
    copy.log().reset(primary.log().end());
    let mut receive = |_: &Scan, step| {
        bytes += if let ScanStep::Chunk(chunk) = &step { chunk.len() } else { 0 };
        receive_into(&copy, step);
    };
    let mut requests = (0..50_000).map(|n| format!("RENAME {0}:{1} {0}:{2}", n % 400, n / 400, n / 400 + 1));
    while advance(&mut scan, &primary, 2_000, &mut receive) {
        (0..renames).for_each(|_| assert_eq!(run(&primary, &requests.next().expect("the scan does not end")), "OK"));
    }
    assert_eq!(digests(&copy), digests(&primary));
    bytes
}

#[test]
fn a_scan_ends_although_many_values_are_renamed_after_every_chunk() {
    for scope in [ScanScope::FullSync, ScanScope::Snapshot] {
        let bytes = scan_under_renames(scope, 20);
        assert!(bytes < 3 * 400_000, "{bytes} bytes");
    }
    scan_under_renames(ScanScope::Backup, 20);
}

#[test]
fn many_renamed_keys_are_sent_again_before_the_scan_has_passed_all_slots() {
    let primary = one_server();
    let copy = engine_seeded(9);
    (0..3_000).for_each(|n| drop(run(&primary, &format!("SET old{n} v"))));
    let mut scan = Scan::new(ScanScope::FullSync, primary.log().end(), 500);
    copy.log().reset(primary.log().end());
    let mut advance_to = |slot: u16| {
        while scan.cursor().slot.number() < slot {
            advance(&mut scan, &primary, 1 << 16, &mut |_, step| receive_into(&copy, step));
        }
    };
    advance_to(8_000);
    (0..3_000).for_each(|n| drop(run(&primary, &format!("RENAME old{n} new{n}"))));
    advance_to(9_000);
    assert_eq!(digests(&copy)[..9_000], digests(&primary)[..9_000]);
}

#[test]
fn swapped_databases_keep_their_cold_values_on_disk() {
    let engine = one_server();
    (0..2).for_each(|db| drop(run_in(&engine, db, &format!("SET k {}", db.to_string().repeat(200)), NOW)));
    let segment = make_all_cold(&engine);
    let located = engine.lanes.cold_in(Slot::of_key(b"k"), &segment).unwrap();
    assert_eq!((run(&engine, "SWAPDB 0 1").as_str(), located.len()), ("OK", 2));
    for (hash, locator) in &located {
        assert_eq!(engine.lanes.is_cold_at(Slot::of_key(b"k"), *hash, locator), Ok(true));
    }
    assert_eq!(run(&engine, "GETRANGE k 0 0"), "\"1\"");
}

#[test]
fn a_swap_that_frees_keys_with_flushed_tags_no_longer_counts_them() {
    let engine = one_server();
    assert_eq!(run(&engine, "SET k v TAGS 1 t0"), "OK");
    assert!(flush_tag(&engine, 0, &ALL_SLOTS, "t0"));
    assert_eq!(run(&engine, "SWAPDB 0 1"), "OK");
    engine.catch_up();
    assert_eq!([0, 1].map(|db| run_in(&engine, db, "DBSIZE", NOW)), ["0"; 2]);
}

#[test]
fn a_flush_beside_another_database_frees_its_memory_in_the_background() {
    let engine = one_server();
    (0..2_000).for_each(|n| drop(run_in(&engine, 1, &format!("SET k{n} v"), NOW)));
    let kept_bytes = engine.used_bytes();
    (0..4_000).for_each(|n| drop(run(&engine, &format!("SET k{n} v"))));
    assert_eq!(["FLUSHDB", "DBSIZE"].map(|line| run(&engine, line)), ["OK", "0"]);
    assert!(engine.used_bytes() > kept_bytes);
    engine.catch_up();
    assert_eq!((engine.used_bytes(), engine.lanes.key_count()), (kept_bytes, 2_000));
}
