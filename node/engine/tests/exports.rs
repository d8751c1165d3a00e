//! An RDB export shows the data as it was when the export began, whatever is written between its steps.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use ringmaster_engine::export::{ExportError, ExportHost, ExportRequest, RdbFile, RdbVersion, Summary};
use ringmaster_engine::{Engine, Pieces, RdbReader, UnixMs};
use ringmaster_ring::{RingEpoch, ShardId, Slot, SlotRange};

use crate::common::tier::make_all_cold;
use crate::common::{ALL_SLOTS, NOW, always, engine, engine_seeded, flush_tag, run, run_at};

/// For each type, a command that adds element number `#` with content `@`, and one that changes the key in another way.
const TYPES: [(&str, &str); 6] = [
    ("APPEND k @#", "SETRANGE k # x"),
    ("RPUSH k @#", "LPOP k 2"),
    ("SADD k @#", "SPOP k 2"),
    ("HSETEX k EX 1# FIELDS 1 # @", "HDEL k #"),
    ("ZADD k # @#", "ZPOPMIN k 2"),
    ("XADD k 1#-1 f @", "XDEL k 1#-1"),
];
const ELEMENTS: usize = 600;

struct Host<F> {
    entries: Vec<u8>,
    copy_bytes_max: usize,
    between_steps: F,
}

impl<F: FnMut()> ExportHost for Host<F> {
    fn now(&self) -> UnixMs {
        NOW
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), ExportError> {
        assert!(bytes.len() < 512 << 10, "one step wrote {} bytes", bytes.len());
        self.entries.extend_from_slice(bytes);
        (self.between_steps)();
        Ok(())
    }

    fn wait(&mut self) -> Result<(), ExportError> {
        Err(ExportError::Blocked)
    }

    fn copy_bytes_max(&self) -> usize {
        self.copy_bytes_max
    }
}

fn slot() -> Slot {
    Slot::of_key(b"k")
}

/// Exports the slot of `k`, and loads the file into a new engine.
fn export(from: &Engine, copy_bytes_max: usize, between_steps: impl FnMut()) -> Result<(Engine, Summary), ExportError> {
    export_slots(from, vec![SlotRange { first: slot(), last: slot() }], copy_bytes_max, between_steps)
}

fn export_slots(
    from: &Engine,
    slots: Vec<SlotRange>,
    copy_bytes_max: usize,
    between_steps: impl FnMut(),
) -> Result<(Engine, Summary), ExportError> {
    let version = RdbVersion::Valkey80;
    let mut host = Host { entries: Vec::new(), copy_bytes_max, between_steps };
    let request = ExportRequest { slots, bucket: None, version: Some(version), pads_lengths: false };
    let summary = from.export(&request, &mut host)?;
    let (mut file, header) = RdbFile::begin(version, NOW, std::iter::empty());
    file.add(&host.entries);
    let loaded = load(&[header, host.entries, file.end()].concat());
    assert_eq!(loaded.lanes.key_count(), summary.keys, "a key was written twice");
    Ok((loaded, summary))
}

fn load(mut file: &[u8]) -> Engine {
    let loaded = engine_seeded(7);
    let mut pieces = Pieces::new([(ShardId(0), &ALL_SLOTS[..])]);
    let restore = |piece: &[u8]| assert!(loaded.restore(piece, &always).unwrap().is_some());
    let mut reader = RdbReader::new(&mut file).unwrap();
    while reader.next_key().unwrap().is_some() {
        reader.read_value(&mut pieces, &mut |_, piece| restore(&piece)).unwrap();
    }
    pieces.take_all().iter().for_each(|(_, piece)| restore(piece));
    loaded
}

fn write(engine: &Engine, template: &str, number: usize) {
    let reply = run(engine, &template.replace('#', &number.to_string()).replace('@', &"v".repeat(2_000)));
    assert!(!reply.contains("ERR"), "{template}: {reply}");
}

fn filled(add: &str) -> Engine {
    let engine = engine();
    (0..ELEMENTS).for_each(|number| write(&engine, add, number));
    run(&engine, "EXPIRE k 100");
    engine
}

#[test]
fn a_large_key_that_keeps_changing_is_exported_as_it_was() {
    for (add, change) in TYPES {
        // The first change precedes the key's first piece, or follows a few of them.
        for quiet_steps in [0, 3] {
            let engine = filled(add);
            let before = engine.lanes.slot_digest(slot());
            let mut steps = 0;
            let exported = export(&engine, usize::MAX, || {
                steps += 1;
                if steps > quiet_steps {
                    write(&engine, add, ELEMENTS + steps);
                    write(&engine, change, steps);
                }
            });
            assert!(steps > 5, "{add}");
            assert_eq!(exported.unwrap().0.lanes.slot_digest(slot()), before, "{add}");
        }
    }
}

#[test]
fn a_large_document_is_exported_as_it_was() {
    let engine = engine();
    write(&engine, r#"JSON.SET k $ '{"n":1.50,"s":""}'"#, 0);
    (0..ELEMENTS / 25).for_each(|_| write(&engine, &format!(r#"JSON.STRAPPEND k s '"{}"'"#, "@".repeat(25)), 0));
    let before = engine.lanes.slot_digest(slot());
    let logged = engine.log().appended_bytes();
    let (loaded, summary) = export(&engine, usize::MAX, || write(&engine, r#"JSON.MERGE k $ '{"n":2}'"#, 0)).unwrap();
    assert_eq!(loaded.lanes.slot_digest(slot()), before);
    assert!(summary.has_documents);
    assert!(engine.log().appended_bytes() - logged < 100_000, "a merge logs only what it changes");
}

/// Commands that move data between keys, slots and databases. `#` and `%` stand for two numbers.
const MOVES: [&str; 12] = [
    "LMOVE list# list% LEFT RIGHT",
    "RENAME list# list%",
    "COPY set# set% REPLACE",
    "SMOVE set# set% m#",
    "MOVE set# 1",
    "SET new# v",
    "DEL list#",
    "APPEND text# more",
    "PEXPIRE text# 5000",
    "SWAPDB 0 1",
    "FLUSHDB",
    "FLUSHALL",
];

#[test]
fn a_primary_and_its_replica_export_all_slots_as_of_one_instant() {
    let digests = |engine: &Engine| Vec::from_iter(Slot::all().map(|slot| engine.lanes.slot_digest(slot)));
    for (kinds, is_replica) in [9, 10, 11, 12].into_iter().flat_map(|kinds| [(kinds, false), (kinds, true)]) {
        let primary = engine();
        let replica = engine_seeded(3);
        let replicate = || {
            let end = primary.log().end().seq;
            while let Some(batch) = primary.log().read_through(replica.log().end().seq, end, 1 << 20).unwrap() {
                replica.apply(&batch).unwrap();
            }
        };
        for number in 0..300 {
            for line in ["RPUSH list# a# b#", "SADD set# m# n", "SET text# #"] {
                write(&primary, line, number);
            }
        }
        replicate();
        let before = digests(&primary);
        let mut steps = 0_usize;
        let exported =
            export_slots(if is_replica { &replica } else { &primary }, ALL_SLOTS.to_vec(), usize::MAX, || {
                steps += 1;
                if steps.is_multiple_of(8) {
                    let number = steps / 8;
                    let line = MOVES[number % if number > 500 { kinds } else { 9 }];
                    run(
                        &primary,
                        &line.replace('#', &(number * 7 % 293).to_string()).replace('%', &(number % 283).to_string()),
                    );
                    replicate();
                }
            });
        assert!(digests(&exported.unwrap().0) == before, "{kinds} kinds, at a replica: {is_replica}");
    }
}

#[test]
fn a_large_key_may_be_replaced_while_it_is_read() {
    for lines in [&["DEL k"][..], &["FLUSHALL"], &["FLUSHDB", "SADD k new"], &["SET k small"], &["DEL k", "RPUSH k a"]]
    {
        let engine = filled("SADD k @#");
        let before = engine.lanes.slot_digest(slot());
        let mut remaining = ["DBSIZE", "DBSIZE"].iter().chain(lines);
        let exported =
            export(&engine, usize::MAX, || remaining.next().into_iter().for_each(|it| write(&engine, it, 0)));
        assert_eq!(exported.unwrap().0.lanes.slot_digest(slot()), before, "{lines:?}");
    }
}

#[test]
fn without_room_for_a_copy_a_large_collection_must_not_change() {
    for (add, change) in &TYPES[1..] {
        let engine = filled(add);
        let mut steps = 0..;
        let (loaded, _) = export(&engine, 1_000, || write(&engine, "INCR other", 0)).unwrap();
        assert_eq!(loaded.lanes.slot_digest(slot()), engine.lanes.slot_digest(slot()), "{add}");
        let error = export(&engine, 1_000, || write(&engine, change, steps.next().unwrap())).unwrap_err();
        assert!(matches!(error, ExportError::KeyChanged { .. }), "{add}: {error}");
    }
}

#[test]
fn an_export_fails_instead_of_exceeding_its_memory_or_stalling_a_large_flush() {
    let engine = filled("SET {k}# @");
    let overwrite = || (0..ELEMENTS).for_each(|number| write(&engine, "SET {k}# @", number));
    assert_eq!(export(&engine, 100_000, overwrite).unwrap_err(), ExportError::Outrun);
    (ELEMENTS..4_000).for_each(|number| write(&engine, "SET {k}# v", number));
    assert_eq!(export(&engine, usize::MAX, || write(&engine, "FLUSHALL", 0)).unwrap_err(), ExportError::Flushed);
}

#[test]
fn keys_are_exported_once_while_their_table_grows() {
    let engine = filled("SET {k}old# @");
    let mut numbers = 0..;
    let before = engine.lanes.slot_digest(slot());
    let grow = || numbers.by_ref().take(200).for_each(|number| write(&engine, "SET {k}new# v", number));
    assert_eq!(export(&engine, usize::MAX, grow).unwrap().0.lanes.slot_digest(slot()), before);
}

#[test]
fn cold_values_are_exported_and_stay_cold() {
    let engine = filled("SET {k}# @ EX 1#");
    for line in ["HSET {k}hash a @ b @", "SADD {k}set @ b", "ZADD {k}zset 1 @ 2 b", "BF.ADD {k}filter a"] {
        write(&engine, line, 0);
    }
    make_all_cold(&engine);
    let (loaded, summary) = export(&engine, 0, || {}).unwrap();
    let before = engine.lanes.slot_digest(slot());
    assert_eq!(loaded.lanes.slot_digest(slot()), before);
    assert_eq!(engine.tier_counts().unwrap().values, summary.keys);
    assert_eq!(
        summary.losses(RdbVersion::Valkey80),
        [r#"Bloom filters that become plain strings: 1, such as "{k}filter""#]
    );
    let overwrite = || (0..ELEMENTS).for_each(|number| write(&engine, "SET {k}# new", number));
    assert_eq!(export(&engine, usize::MAX, overwrite).unwrap().0.lanes.slot_digest(slot()), before);
}

#[test]
fn expired_and_tag_flushed_keys_are_not_exported() {
    let engine = engine();
    for line in ["SET {k}a v PX 5", "HSETEX {k}b PX 5 FIELDS 1 f v", "SET {k}c v TAGS 1 t", "SET k stays"] {
        run_at(&engine, line, UnixMs(NOW.0 - 10));
    }
    assert_eq!(engine.lanes.key_count(), 4);
    flush_tag(&engine, 0, &ALL_SLOTS, "t");
    assert_eq!(export(&engine, 0, || {}).unwrap().1, Summary { keys: 1, ..Summary::default() });
}

#[test]
fn a_slot_that_migrates_is_exported_whole_or_fails_the_export() {
    for add in ["SET {k}# @", "SADD k @#"] {
        let engine = filled(add);
        let before = engine.lanes.slot_digest(slot());
        let exported = export(&engine, usize::MAX, || _ = engine.slots().set(RingEpoch(1), &[], &[]));
        assert_eq!(exported.unwrap().0.lanes.slot_digest(slot()), before);
        assert_eq!(export(&engine, usize::MAX, || {}).unwrap_err(), ExportError::SlotsMoved);
        engine.slots().set(RingEpoch(2), &ALL_SLOTS, &[]);
        let emptied = export(&engine, usize::MAX, || {
            engine.slots().set(RingEpoch(3), &[], &[]);
            engine.empty_slots(&ALL_SLOTS, RingEpoch(3), &always);
        });
        assert_eq!(emptied.unwrap_err(), ExportError::SlotsMoved);
    }
}
