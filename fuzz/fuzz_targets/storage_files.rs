//! Fuzzes a member's files. Corrupted files are either rejected or yield a prefix of the data, and opening them never
//! modifies them.

#![no_main]

use std::ops::ControlFlow;

use libfuzzer_sys::fuzz_target;
use ringmaster_engine::{Batch, Engine, EngineConfig};
use ringmaster_ring::{BootId, ClusterUuid, Generation, MemberId, Seq, ShardEpoch, ShardId};
use ringmaster_store::{
    MemoryDisk, Origin, SnapshotEnd, SnapshotPart, SnapshotReader, SnapshotWriter, Store, StoreConfig, StoreError,
};

const GOLDEN: [(&str, &[u8]); 4] = [
    ("MANIFEST", include_bytes!("../../node/store/tests/golden/version-1/MANIFEST")),
    ("log-0000000001", include_bytes!("../../node/store/tests/golden/version-1/log-0000000001")),
    ("snap-0000000002", include_bytes!("../../node/store/tests/golden/version-1/snap-0000000002")),
    ("log-0000000003", include_bytes!("../../node/store/tests/golden/version-1/log-0000000003")),
];
const ORIGIN: Origin = Origin {
    cluster: ClusterUuid(0xc1),
    generation: Generation(2),
    shard: ShardId(3),
    member: MemberId(4),
    boot: BootId(9),
};

/// Loads the files, and returns the last sequence of the loaded log.
fn load(disk: &MemoryDisk) -> Result<Seq, StoreError> {
    let volumes = disk.volumes();
    let engine = Engine::new(EngineConfig::default());
    let before = disk.files();
    let found = Store::open(StoreConfig { volumes, origin: ORIGIN, log_file_bytes: 1 << 10, boots_max: 8 });
    assert!(disk.files() == before, "opening has changed the files");
    let found = found?;
    let _ = found.load_snapshot(&engine, |_| ControlFlow::Continue(()))?;
    let _ = found.load_log(&engine, |_| ControlFlow::Continue(()))?;
    assert_eq!(engine.log().end().seq, found.held().end);
    found.claim(false)?;
    Ok(found.held().end)
}

/// Overwrites a part of one golden file, and possibly truncates the file there.
fn change_a_file(which: u8, at: usize, bytes: &[u8]) {
    let disk = MemoryDisk::new(0);
    GOLDEN.iter().for_each(|(name, bytes)| disk.put(name, Some(bytes)));
    let (name, golden) = GOLDEN[usize::from(which % 4)];
    let at = at % (golden.len() + 1);
    let rest = golden.get(at + bytes.len()..).filter(|_| which & 4 == 0).unwrap_or_default();
    disk.put(name, Some(&[&golden[..at], bytes, rest].concat()));
    if let Ok(end) = load(&disk) {
        assert!((9..=11).contains(&end.0), "only the open file may end early, not at {end}");
        assert_eq!(load(&disk).ok(), Some(end), "what was claimed is found again");
    }
}

/// Any payload survives a round trip through a snapshot, even one that looks like the file's own blocks.
fn wrap_in_a_snapshot(records: u8, bytes: &[u8]) {
    let first = Seq(1);
    let last = Seq(records.into());
    let batch = Batch { entry_epoch: ShardEpoch(1), first, last, filtered: true, bytes: bytes.to_vec().into() };
    let mut writer = SnapshotWriter::new(Vec::new(), &ORIGIN).unwrap();
    writer.write_chunk(bytes).unwrap();
    writer.records(&batch).unwrap();
    let written = writer.finish(&SnapshotEnd::default()).unwrap();
    let mut reader = SnapshotReader::new(&written[..]).unwrap();
    for part in [
        SnapshotPart::Scan(batch.bytes.clone()),
        SnapshotPart::Records(batch),
        SnapshotPart::End(SnapshotEnd::default()),
    ] {
        assert_eq!(reader.next_part().unwrap(), part);
    }
}

fuzz_target!(|input: &[u8]| {
    let Some((&[which, low, high], bytes)) = input.split_first_chunk::<3>() else { return };
    change_a_file(which, u16::from_le_bytes([low, high]).into(), bytes);
    wrap_in_a_snapshot(low, bytes);
    if let Ok(mut reader) = SnapshotReader::new(bytes) {
        while reader.next_part().is_ok() {}
    }
});
