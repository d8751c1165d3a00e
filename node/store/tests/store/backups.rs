//! Tests of `backup.json` version 1, which every later release must read, and of restoring snapshots into a different
//! shard layout.

use std::collections::BTreeMap;

use ringmaster_engine::{BadPiece, Engine, PieceBuilder};
use ringmaster_ring::{ClusterUuid, Database, FeatureLevel, Position, RingEpoch, Seq, ShardEpoch, ShardId, SlotRange};
use ringmaster_store::{BackupIndex, BackupPart, BadIndex, ShardBackup, SnapshotPart, SnapshotReader};

use crate::shard::{WALL_MS, engine, run};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/backup-version-1.json");

fn index() -> BackupIndex {
    let shard = |(shard, slots)| ShardBackup {
        shard: ShardId(shard),
        slots: vec![slots],
        position: Position { epoch: ShardEpoch(2), seq: Seq(300) },
        keys: 7,
        parts: vec![BackupPart { name: BackupPart::name(ShardId(shard), 0xa1, 0), bytes: 90, sha256: "5e".repeat(32) }],
    };
    BackupIndex {
        cluster: ClusterUuid(0xc1),
        feature_level: FeatureLevel(9),
        verified_ms: WALL_MS,
        buckets: BTreeMap::from([("shop".to_owned(), Database::from_byte(16))]),
        bucket_entries: BTreeMap::new(),
        policy: String::new(),
        shards: (0..).zip(SlotRange::split(2)).map(shard).collect(),
    }
}

/// `WRITE_GOLDEN=1` regenerates the file, which is allowed only for a version that is not in use yet.
#[test]
fn the_index_of_version_1_is_these_bytes() {
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        std::fs::write(GOLDEN, index().encode()).unwrap();
    }
    let golden = std::fs::read(GOLDEN).unwrap();
    assert_eq!(BackupIndex::decode(&golden), Ok(index()));
    assert!(index().encode() == golden, "this program writes other bytes");
}

#[test]
fn an_index_that_was_changed_cut_off_or_is_of_a_later_version_is_refused() {
    let text = String::from_utf8(index().encode()).unwrap();
    let changed = |old: &str, new: &str| BackupIndex::decode(text.replace(old, new).as_bytes());
    assert_eq!(changed("\n", ""), Ok(index()));
    assert_eq!(changed("\"seq\": 300", "\"seq\": 301"), Err(BadIndex::Checksum));
    assert_eq!(changed("\"version\": 1", "\"version\": 2"), Err(BadIndex::LaterVersion(2)));
    assert!((0..text.trim_end().len()).all(|length| BackupIndex::decode(&text.as_bytes()[..length]).is_err()));
}

#[test]
fn an_index_describes_each_slot_once_and_names_nothing_outside_of_its_folder() {
    let changes: [fn(&mut BackupIndex); 5] = [
        |index| index.shards.truncate(1),
        |index| index.shards[1].slots = index.shards[0].slots.clone(),
        |index| index.shards[0].parts[0].name = "../shard-0-000000a1-00000.zst".to_owned(),
        |index| index.shards[0].parts[0].bytes = 1 << 30,
        |index| _ = index.buckets.insert("blog".to_owned(), Database::from_byte(16)),
    ];
    for change in changes {
        let mut index = index();
        change(&mut index);
        assert!(matches!(BackupIndex::decode(&index.encode()), Err(BadIndex::Inconsistent(_))), "{index:?}");
    }
}

/// The keys of `slots` from the golden snapshot of version 1, as the batch that a restore sends to one shard.
fn piece_of_golden(slots: SlotRange) -> bytes::Bytes {
    let golden = include_bytes!("../golden/version-1/snap-0000000002");
    let mut snapshot = SnapshotReader::new(&golden[..]).unwrap();
    let mut cut = PieceBuilder::new(vec![slots], BTreeMap::new());
    loop {
        match snapshot.next_part().unwrap() {
            SnapshotPart::Scan(chunk) => cut.add_chunk(&chunk).unwrap(),
            SnapshotPart::Records(batch) => cut.add_records(&batch).unwrap(),
            SnapshotPart::End(_) => return cut.take_piece(),
        }
    }
}

fn shard_of(slots: SlotRange) -> Engine {
    let shard = engine();
    shard.slots().set(RingEpoch(1), &[slots], &[]);
    shard
}

#[test]
fn a_snapshot_of_version_1_is_restored_into_three_shards_and_none_takes_the_piece_of_another() {
    let thirds = SlotRange::split(3);
    let shards: Vec<Engine> = thirds.iter().copied().map(shard_of).collect();
    for (shard, slots) in shards.iter().zip(&thirds) {
        assert_eq!(shard.restore(&piece_of_golden(*slots), &|_| false), Ok(None));
        assert_eq!(shard.restore(&piece_of_golden(*slots), &|_| true), Ok(Some(Seq(1))));
    }
    assert_eq!(shards.iter().map(|shard| shard.lanes.key_count()).sum::<u64>(), 6);
    let owner = |key: &str| {
        thirds.iter().position(|slots| slots.contains(ringmaster_ring::Slot::of_key(key.as_bytes()))).unwrap()
    };
    assert_eq!(run(&shards[owner("text")], "GET text"), "$6\r\nonetwo\r\n");
    assert_eq!(run(&shards[owner("list")], "LRANGE list 0 -1").replace("\r\n", " "), "*3 $1 c $1 a $1 b ");
    let foreign = shards[(owner("text") + 1) % 3].restore(&piece_of_golden(thirds[owner("text")]), &|_| true);
    assert!(matches!(foreign, Err(BadPiece::Slot(_))), "{foreign:?}");
}
