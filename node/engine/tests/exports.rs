//! An RDB export has each key once, with a value that the key really had, whatever is written between its steps.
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
    let (slots, version) = (SlotRange { first: slot(), last: slot() }, RdbVersion::Valkey80);
    let mut host = Host { entries: Vec::new(), copy_bytes_max, between_steps };
    let (_, summary) = from.export(
        ExportRequest { slots, bucket: None, version: Some(version), pads_lengths: false, bytes_max: 1 },
        &mut host,
    )?;
    let (mut file, header) = RdbFile::begin(version, NOW, std::iter::empty());
    file.add(&host.entries);
    let loaded = load(&[header, host.entries, file.end()].concat());
    assert_eq!(loaded.lanes.key_count(), summary.keys, "a key was written twice");
    Ok((loaded, summary))
}

fn load(mut file: &[u8]) -> Engine {
    let (loaded, mut pieces) = (engine_seeded(7), Pieces::new([(ShardId(0), &ALL_SLOTS[..])]));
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
fn a_large_key_that_keeps_changing_is_exported_as_of_one_instant() {
    for (add, change) in TYPES {
        let engine = filled(add);
        let mut states = vec![engine.lanes.slot_digest(slot())];
        let exported = export(&engine, usize::MAX, || {
            write(&engine, add, ELEMENTS + states.len());
            write(&engine, change, states.len());
            states.push(engine.lanes.slot_digest(slot()));
        });
        assert!(states.len() > 5 && states.contains(&exported.unwrap().0.lanes.slot_digest(slot())), "{add}");
    }
}

#[test]
fn a_large_key_may_be_replaced_while_it_is_copied() {
    for lines in [&["DEL k"][..], &["FLUSHALL"], &["FLUSHDB", "SADD k new"], &["SET k small"], &["DEL k", "RPUSH k a"]]
    {
        let (engine, mut remaining) = (filled("SADD k @#"), lines.iter());
        let (loaded, _) =
            export(&engine, usize::MAX, || remaining.by_ref().for_each(|line| write(&engine, line, 0))).unwrap();
        assert_eq!(loaded.lanes.slot_digest(slot()), engine.lanes.slot_digest(slot()), "{lines:?}");
    }
}

#[test]
fn without_room_for_a_copy_a_large_key_is_read_in_place_and_must_not_change() {
    for (add, change) in TYPES {
        let (engine, mut steps) = (filled(add), 0..);
        let (loaded, _) = export(&engine, 0, || write(&engine, "INCR other", 0)).unwrap();
        assert_eq!(loaded.lanes.slot_digest(slot()), engine.lanes.slot_digest(slot()), "{add}");
        let error = export(&engine, 0, || write(&engine, change, steps.next().unwrap())).unwrap_err();
        assert!(matches!(error, ExportError::KeyChanged { .. }), "{add}: {error}");
    }
}

#[test]
fn keys_are_exported_once_while_their_table_grows() {
    let (engine, mut numbers) = (filled("SET {k}old# @"), 0..);
    let grow = || numbers.by_ref().take(200).for_each(|number| write(&engine, "SET {k}new# v", number));
    let (loaded, _) = export(&engine, 0, grow).unwrap();
    for exists in (0..ELEMENTS).map(|number| format!("EXISTS {{k}}old{number}")) {
        assert_eq!(run(&loaded, &exists), run(&engine, &exists));
    }
}

#[test]
fn cold_values_are_exported_and_stay_cold() {
    let engine = filled("SET {k}# @ EX 1#");
    for line in ["HSET {k}hash a @ b @", "SADD {k}set @ b", "ZADD {k}zset 1 @ 2 b", "BF.ADD {k}filter a"] {
        write(&engine, line, 0);
    }
    make_all_cold(&engine);
    let (loaded, summary) = export(&engine, 0, || {}).unwrap();
    assert_eq!(loaded.lanes.slot_digest(slot()), engine.lanes.slot_digest(slot()));
    assert_eq!(engine.tier_counts().unwrap().values, summary.keys);
    assert_eq!(
        summary.losses(RdbVersion::Valkey80),
        [r#"Bloom filters that become plain strings: 1, such as "{k}filter""#]
    );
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
fn a_slot_that_migrates_while_it_is_read_fails_the_export() {
    for add in ["SET {k}# @", "SADD k @#"] {
        let engine = filled(add);
        let exported = export(&engine, usize::MAX, || _ = engine.slots().set(RingEpoch(1), &[], &[]));
        assert_eq!(exported.unwrap_err(), ExportError::SlotsMoved);
    }
}
