//! Fuzzes the input of a restore. Arbitrary bytes are either rejected as `backup.json` or survive a round trip. A piece
//! that is built from an arbitrary chunk leaves the primary with the same data as its replica.

#![no_main]

use std::collections::BTreeMap;

use libfuzzer_sys::fuzz_target;
use ringmaster_engine::{Engine, EngineConfig, PieceBuilder};
use ringmaster_ring::{Slot, SlotRange};
use ringmaster_store::BackupIndex;

/// Fixes up the checksum, which would otherwise reject nearly every mutation before it reaches the parser.
fn with_checksum(data: &[u8]) -> Option<Vec<u8>> {
    let mut envelope: serde_json::Value = serde_json::from_slice(data).ok()?;
    let sum = crc32fast::hash(envelope.get("backup")?.to_string().as_bytes());
    envelope["crc32"] = sum.into();
    Some(envelope.to_string().into_bytes())
}

fuzz_target!(|data: &[u8]| {
    if let Ok(index) = BackupIndex::decode(&with_checksum(data).unwrap_or_else(|| data.to_vec())) {
        assert_eq!(BackupIndex::decode(&index.encode()), Ok(index));
    }
    let mut builder = PieceBuilder::new(SlotRange::split(1), BTreeMap::from([(16, 17)]));
    if builder.add_chunk(data).is_err() {
        return;
    }
    let [primary, replica] = [(); 2].map(|()| Engine::new(EngineConfig::default()));
    let _ = primary.restore(&builder.take_piece(), &|_| true);
    while let Some(batch) = primary.log().read_after(replica.log().end().seq, 1 << 20).unwrap() {
        replica.apply(&batch).unwrap();
    }
    assert_eq!(primary.lanes.key_count(), replica.lanes.key_count());
    if primary.lanes.key_count() > 0 {
        assert!(Slot::all().all(|slot| primary.lanes.slot_digest(slot) == replica.lanes.slot_digest(slot)));
    }
});
