//! Golden files of format version 1, which every later release must load. `WRITE_GOLDEN=1` regenerates them, which is
//! allowed only for a version that is not in use yet.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use ringmaster_engine::{Engine, EngineConfig};
use ringmaster_replica::History;
use ringmaster_ring::*;
use ringmaster_store::*;

use crate::shard::{WALL_MS, config, engine, load, origin, run};

fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

/// Writes a snapshot with records between its chunks, a closed log file, and an open one with an unsynced tail.
fn write() -> BTreeMap<String, Vec<u8>> {
    let disk = MemoryDisk::new(0);
    let engine = Engine::new(EngineConfig::default());
    let mut history = History::new();
    let follow = |store: &mut Store, lines: &[&str]| {
        lines.iter().for_each(|line| drop(run(&engine, line)));
        while let Some(batch) = engine.log().read_after(store.end(), 1 << 10).unwrap() {
            store.append(&batch, WALL_MS).unwrap();
        }
    };
    let mut store = Store::open(config(&disk, 1)).unwrap().claim(false).unwrap();
    history.begin(ShardEpoch(1), Seq(1));
    engine.log().begin_epoch(ShardEpoch(1));
    follow(&mut store, &["SET text one PX 5000", "RPUSH list a b", "HSET hash f v", "SADD set m", "ZADD zset 1.5 m"]);
    let mut new = store.begin_snapshot().unwrap();
    let mut scan = SnapshotScan::begin(&engine);
    for _ in 0..200 {
        assert_eq!(scan.step(&engine, 1 << 10, &mut new.writer).unwrap(), SnapshotStep::Continue);
    }
    follow(&mut store, &["LPUSH list c", "XADD stream 1-1 f v", "APPEND text two"]);
    let position = loop {
        if let SnapshotStep::Done(position) = scan.step(&engine, 1 << 10, &mut new.writer).unwrap() {
            break position;
        }
    };
    store.adopt(new.finish(SnapshotEnd { position, history, keys: 6, wall_ms: WALL_MS }).unwrap(), 0).unwrap();
    follow(&mut store, &["DEL set"]);
    store.complete().unwrap();
    let mut store = Store::open(config(&disk, 2)).unwrap().claim(false).unwrap();
    engine.log().begin_epoch(ShardEpoch(3));
    follow(&mut store, &["INCR count"]);
    store.sync().unwrap();
    follow(&mut store, &["INCR count"]);
    store.flush().unwrap();
    disk.files()
}

fn golden(name: &str) -> BTreeMap<String, Vec<u8>> {
    let files = std::fs::read_dir(folder(name)).unwrap().map(Result::unwrap);
    files.map(|file| (file.file_name().into_string().unwrap(), std::fs::read(file.path()).unwrap())).collect()
}

#[test]
fn the_files_of_version_1_are_loaded() {
    assert_loaded("version-1");
}

#[test]
fn files_with_the_usage_of_keys_are_written_and_loaded() {
    let name = "version-1-level-14";
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        std::fs::create_dir_all(folder(name)).unwrap();
        write().iter().for_each(|(file, bytes)| std::fs::write(folder(name).join(file), bytes).unwrap());
    }
    assert_loaded(name);
    assert!(write() == golden(name), "this program writes other bytes");
}

fn assert_loaded(name: &str) {
    let disk = MemoryDisk::new(0);
    let engine = engine();
    golden(name).iter().for_each(|(name, bytes)| disk.put(name, Some(bytes)));
    let found = Store::open(config(&disk, 3)).unwrap();
    load(&found, &engine).unwrap();
    assert_eq!((found.position(), found.written_ms()), (Position { epoch: ShardEpoch(3), seq: Seq(11) }, WALL_MS));
    let listed = |boot, is_complete| ListedBoot { boot: BootId(boot), is_complete };
    assert_eq!(found.boots(), [listed(1, true), listed(2, false)]);
    for (line, reply) in [
        ("GET text", "$6 onetwo"),
        ("PTTL text", ":5000"),
        ("LRANGE list 0 -1", "*3 $1 c $1 a $1 b"),
        ("HGET hash f", "$1 v"),
        ("EXISTS set", ":0"),
        ("ZSCORE zset m", "$3 1.5"),
        ("XLEN stream", ":1"),
        ("GET count", "$1 2"),
    ] {
        assert_eq!(run(&engine, line).trim_end().replace("\r\n", " "), reply, "{line}");
    }
    assert_eq!(SnapshotReader::new(&golden(name)["snap-0000000002"][..]).unwrap().origin(), origin(1));
}
