//! Tests that damaged, foreign and later-version files are refused and left unchanged, and that a log tail which a
//! later primary replaced is truncated.

use ringmaster_replica::History;
use ringmaster_ring::*;
use ringmaster_store::*;

use crate::shard::{Shard, config, digest, engine, load, origin, run};

/// The size of a header, and that of a block without a payload.
const HEADER: usize = 60;

/// The files of a killed process: a snapshot and a few log files, all synced.
fn written() -> (Shard, MemoryDisk) {
    let mut shard = Shard::new(5);
    let disk = MemoryDisk::new(5);
    let mut store = Store::open(config(&disk, 1)).unwrap().claim(true).unwrap();
    store.skip_to(shard.write(10));
    let parts = shard.snapshot();
    shard.adopt(&mut store, &parts, 0).unwrap();
    for _ in 0..12 {
        let end = shard.write(4);
        shard.follow(&mut store, end).unwrap();
        store.sync().unwrap();
    }
    assert!(disk.files().len() >= 4, "{:?}", disk.files().keys());
    (shard, disk)
}

fn refusal(disk: &MemoryDisk, config: StoreConfig) -> StoreError {
    let before = disk.files();
    let error = Store::open(config).and_then(|found| load(&found, &engine())).unwrap_err();
    assert!(disk.files() == before, "the files have changed");
    error
}

#[test]
fn a_changed_bit_anywhere_is_damage_or_costs_no_record() {
    let (shard, disk) = written();
    let engine = engine();
    for (name, bytes) in disk.files() {
        for at in (0..2 * HEADER).step_by(7).chain((0..bytes.len()).rev().step_by(bytes.len() / 40 + 1)) {
            let mut changed = bytes.clone();
            changed[at] ^= 1 << (at % 8);
            disk.put(&name, Some(&changed));
            match Store::open(config(&disk, 2)).and_then(|found| shard.check(&found, &engine)) {
                // Only the block that follows the last fsync of a file may go unnoticed.
                Ok(end) => assert!(end == shard.end() && at >= bytes.len() - HEADER, "{name} at {at}"),
                Err(error) => assert!(matches!(error, StoreError::Damaged { file, .. } if file == name), "{name}"),
            }
        }
        disk.put(&name, Some(&bytes));
    }
}

#[test]
fn a_missing_or_shortened_file_is_damage() {
    let (_, disk) = written();
    let open = disk.files().into_keys().rfind(|name| name.starts_with("log-")).unwrap();
    for (name, bytes) in disk.files() {
        for left in [None, Some(&bytes[..0])].into_iter().chain((name != open).then(|| Some(&bytes[..bytes.len() / 2])))
        {
            disk.put(&name, left);
            let error = refusal(&disk, config(&disk, 2));
            assert!(matches!(&error, StoreError::Damaged { file, .. } if *file == name), "{name}: {error}");
        }
        disk.put(&name, Some(&bytes));
    }
}

#[test]
fn a_hole_in_records_that_were_never_synced_ends_the_log() {
    let mut shard = Shard::new(1);
    let disk = MemoryDisk::new(1);
    let mut store =
        Store::open(StoreConfig { log_file_bytes: 1 << 20, ..config(&disk, 1) }).unwrap().claim(true).unwrap();
    let synced = shard.write(3);
    shard.follow(&mut store, synced).unwrap();
    store.sync().unwrap();
    let length = disk.files()["log-0000000001"].len();
    for _ in 0..3 {
        let end = shard.write(1);
        shard.follow(&mut store, end).unwrap();
    }
    store.flush().unwrap();
    let mut bytes = disk.files()["log-0000000001"].clone();
    let torn_bytes = || Store::open(config(&disk, 2)).unwrap().torn_bytes() as usize;
    assert_eq!(torn_bytes(), 0);
    bytes[length..length + HEADER].fill(0);
    disk.put("log-0000000001", Some(&bytes));
    assert_eq!(shard.check(&Store::open(config(&disk, 2)).unwrap(), &engine()).unwrap(), synced);
    assert_eq!(torn_bytes(), bytes.len() - length);
}

#[test]
fn files_of_another_owner_are_refused() {
    let (_, disk) = written();
    let own = origin(2);
    for other in [
        Origin { cluster: ClusterUuid(7), ..own },
        Origin { shard: ShardId(7), ..own },
        Origin { member: MemberId(7), ..own },
        Origin { generation: Generation(1), ..own },
    ] {
        let error = refusal(&disk, StoreConfig { origin: other, ..config(&disk, 2) });
        assert!(matches!(error, StoreError::Foreign { found, .. } if found == origin(1)), "{error}");
    }
    let successor = Origin { generation: Generation(3), ..own };
    assert!(Store::open(StoreConfig { origin: successor, ..config(&disk, 2) }).is_ok());
    // Only the log's volume is another member's.
    let volumes = Volumes { log: disk.volumes().log, ..MemoryDisk::new(0).volumes() };
    let other = StoreConfig { volumes, origin: Origin { member: MemberId(7), ..own }, ..config(&disk, 2) };
    assert!(matches!(refusal(&disk, other), StoreError::Foreign { .. }));
}

#[test]
fn files_of_a_later_version_are_refused() {
    let (_, disk) = written();
    for (name, bytes) in disk.files() {
        let mut later = bytes.clone();
        later[8] = 2;
        let sum = crc32fast::hash(&later[..HEADER - 4]);
        later[HEADER - 4..HEADER].copy_from_slice(&sum.to_le_bytes());
        disk.put(&name, Some(&later));
        let error = refusal(&disk, config(&disk, 2));
        assert!(matches!(&error, StoreError::LaterVersion { file, found: 2 } if *file == name), "{error}");
        disk.put(&name, Some(&bytes));
    }
}

#[test]
fn a_tail_is_cut_only_where_a_later_epoch_has_replaced_it() {
    let history = |begins: &[(u64, u64)]| {
        let mut history = History::new();
        begins.iter().for_each(|(epoch, first)| history.begin(ShardEpoch(*epoch), Seq(*first)));
        history
    };
    let (shard, disk) = written();
    let end = shard.end().0;
    let files = disk.files();
    for kept in [history(&[(1, 1)]), history(&[(1, 1), (2, end + 1)]), history(&[(1, 1), (2, 3)]), history(&[])] {
        assert_eq!(Store::open(config(&disk, 2)).unwrap().truncate_to(&kept), 0, "{kept:?}");
    }
    for common in end - 48..end {
        let disk = MemoryDisk::new(common);
        files.iter().for_each(|(name, bytes)| disk.put(name, Some(bytes)));
        let mut found = Store::open(config(&disk, 2)).unwrap();
        let engine = engine();
        assert_eq!(found.truncate_to(&history(&[(1, 1), (2, common + 1)])), end - common);
        assert_eq!(shard.check(&found, &engine).unwrap(), Seq(common));
        // The new primary's records reuse the sequence numbers of the truncated ones.
        let mut store = found.claim(true).unwrap();
        engine.log().begin_epoch(ShardEpoch(2));
        run(&engine, "SET {a}text other");
        store.append(&engine.log().read_after(Seq(common), 1).unwrap().unwrap(), 0).unwrap();
        store.sync().unwrap();
        disk.cut_power();
        let expected = digest(&engine);
        let found = Store::open(config(&disk, 3)).unwrap();
        load(&found, &engine).unwrap();
        assert_eq!(
            (found.position(), digest(&engine)),
            (Position { epoch: ShardEpoch(2), seq: Seq(common + 1) }, expected)
        );
    }
}

#[test]
fn the_first_boot_stays_listed_however_often_a_process_begins() {
    let (_, disk) = written();
    let mut stores: Vec<Store> =
        (2..20).map(|boot| Store::open(config(&disk, boot)).unwrap().claim(false).unwrap()).collect();
    let listed = || {
        Store::open(config(&disk, 99)).unwrap().boots().iter().map(|of| (of.boot.0, of.is_complete)).collect::<Vec<_>>()
    };
    assert_eq!(listed(), [(1, true)].into_iter().chain((13..20).map(|boot| (boot, false))).collect::<Vec<_>>());
    let store = stores.last_mut().unwrap();
    store.forget_former_boots().unwrap();
    store.complete().unwrap();
    assert_eq!(listed(), [(19, true)]);
    store.clear().unwrap();
    assert_eq!((listed(), disk.files().len()), (vec![], 1));
}

#[test]
fn a_snapshot_of_a_replica_has_no_record_twice() {
    let primary = engine();
    let replica = engine();
    let loaded = engine();
    // Each batch changes every list, so a scan that read a list in the middle of a batch would be ahead of the log.
    (0..6_000).for_each(|n| drop(run(&primary, &format!("LPUSH list-{} {n}", n % 200))));
    let mut writer = SnapshotWriter::new(Vec::new(), &origin(1)).unwrap();
    let position = std::thread::scope(|threads| {
        let mut scan = SnapshotScan::begin(&replica);
        threads.spawn(|| {
            while let Some(batch) = primary.log().read_after(replica.log().end().seq, 8_000).unwrap() {
                replica.apply(&batch).unwrap();
                std::thread::yield_now();
            }
        });
        while replica.lanes.key_count() == 0 {
            std::thread::yield_now();
        }
        loop {
            if let SnapshotStep::Done(position) = scan.step(&replica, 1 << 20, &mut writer).unwrap() {
                return position;
            }
        }
    });
    let bytes = writer.finish(&SnapshotEnd { position, ..SnapshotEnd::default() }).unwrap();
    let mut reader = SnapshotReader::new(&bytes[..]).unwrap();
    while reader.bytes() < bytes.len() as u64 {
        reader.next_part().unwrap().apply_to(&loaded).unwrap();
    }
    while let Some(batch) = primary.log().read_after(loaded.log().end().seq, 8_000).unwrap() {
        loaded.apply(&batch).unwrap();
    }
    (0..200).for_each(|n| assert_eq!(run(&loaded, &format!("LLEN list-{n}")), ":30\r\n", "list-{n}"));
}
