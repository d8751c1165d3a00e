//! `backup.json`, the index of a backup. It is written last, so a backup without it is incomplete.
//! `docs/internals/formats.md` describes the format.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::{ClusterUuid, Database, FeatureLevel, Position, SLOT_COUNT, ShardId, SlotRange};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const VERSION: u64 = 1;
/// The maximum size of one object of a backup ([`BackupPart`]). A reader holds a whole object in memory.
pub const PART_BYTES_MAX: u64 = 64 << 20;

/// The snapshots of all shards of a cluster. Each was taken at its own point in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupIndex {
    pub cluster: ClusterUuid,
    /// The ring's feature level. The backup's records contain no operation of a later level.
    pub feature_level: FeatureLevel,
    /// When the backup was read back and verified, in milliseconds since 1970.
    pub verified_ms: u64,
    /// For each bucket that has keys in the backup, by name: the internal database number of the bucket's database 0.
    pub buckets: BTreeMap<String, Database>,
    /// For each of those buckets, the number of its entries in the snapshots, which is roughly that of its keys. Empty if
    /// it is unknown.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub bucket_entries: BTreeMap<String, u64>,
    /// The cluster's eviction policy. Empty if it is unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub policy: String,
    pub shards: Vec<ShardBackup>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardBackup {
    pub shard: ShardId,
    /// The shard's slots. Keys of other slots in the snapshot are stale, and are ignored.
    pub slots: Vec<SlotRange>,
    /// The snapshot holds the data as it was after this record.
    pub position: Position,
    /// The approximate number of keys.
    pub keys: u64,
    /// Concatenated, the parts form the Zstandard-compressed snapshot.
    pub parts: Vec<BackupPart>,
}

/// One consecutive part of a shard's compressed snapshot, stored as an object next to `backup.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPart {
    pub name: String,
    pub bytes: u64,
    /// In hexadecimal digits.
    pub sha256: String,
}

/// Why bytes cannot be decoded as a [`BackupIndex`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadIndex {
    #[error("it is of version {0}, which a later release has written")]
    LaterVersion(u64),
    #[error("it has a wrong checksum")]
    Checksum,
    #[error("it cannot be read: {0}")]
    Unreadable(String),
    #[error("{0}")]
    Inconsistent(&'static str),
}

impl BackupIndex {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let backup = json!(self);
        format!("{:#}\n", json!({ "version": VERSION, "crc32": checksum(&backup), "backup": backup })).into_bytes()
    }

    /// # Errors
    /// The bytes are damaged, have a later version, or do not describe a whole cluster.
    pub fn decode(bytes: &[u8]) -> Result<Self, BadIndex> {
        #[derive(Deserialize)]
        struct Envelope {
            version: u64,
            #[serde(default)]
            crc32: Value,
            #[serde(default)]
            backup: Value,
        }
        let unreadable = |error: serde_json::Error| BadIndex::Unreadable(error.to_string());
        let Envelope { version, crc32, backup } = serde_json::from_slice(bytes).map_err(unreadable)?;
        if version > VERSION {
            return Err(BadIndex::LaterVersion(version));
        }
        if version < VERSION || crc32 != checksum(&backup) {
            return Err(BadIndex::Checksum);
        }
        let index: Self = serde_json::from_value(backup).map_err(unreadable)?;
        index.check().map_err(BadIndex::Inconsistent)?;
        Ok(index)
    }

    pub fn parts(&self) -> impl Iterator<Item = &BackupPart> {
        self.shards.iter().flat_map(|shard| &shard.parts)
    }

    /// The total size of all parts.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.parts().fold(0, |sum, part| sum.saturating_add(part.bytes))
    }

    #[must_use]
    pub fn keys(&self) -> u64 {
        self.shards.iter().fold(0, |sum, shard| sum.saturating_add(shard.keys))
    }

    fn check(&self) -> Result<(), &'static str> {
        let ranges: Vec<SlotRange> = self.shards.iter().flat_map(|shard| shard.slots.iter().copied()).collect();
        let is_all =
            |ranges: &[SlotRange]| ranges.iter().map(SlotRange::count).sum::<usize>() == usize::from(SLOT_COUNT);
        if ranges.iter().any(SlotRange::is_empty) || !is_all(&ranges) || !is_all(&SlotRange::union(&ranges, &[])) {
            return Err("each slot has to be in exactly one shard");
        }
        if !self.parts().all(|part| BackupPart::is_name(&part.name) && part.bytes <= PART_BYTES_MAX) {
            return Err("a part has a name or a length that no backup gives it");
        }
        let databases: BTreeSet<u8> = self.buckets.values().filter_map(|db| db.bucket()).collect();
        if databases.len() != self.buckets.len() {
            return Err("each bucket needs a database of its own, from 16 to 215");
        }
        Ok(())
    }
}

impl BackupPart {
    /// The object name of a part. `attempt` is random, so that a writer that was presumed dead cannot overwrite a later
    /// attempt's parts.
    #[must_use]
    pub fn name(shard: ShardId, attempt: u32, number: usize) -> String {
        format!("shard-{shard}-{attempt:08x}-{number:05}.zst")
    }

    /// Whether a part may have this name.
    #[must_use]
    pub fn is_name(name: &str) -> bool {
        let Some(middle) = name.strip_prefix("shard-").and_then(|rest| rest.strip_suffix(".zst")) else { return false };
        let is_number = |text: &str, radix| !text.is_empty() && text.chars().all(|digit| digit.is_digit(radix));
        matches!(middle.split('-').collect::<Vec<_>>()[..], [shard, attempt, number]
            if is_number(shard, 10) && attempt.len() == 8 && is_number(attempt, 16) && is_number(number, 10))
    }
}

/// Hashes the JSON without whitespace and with sorted fields, so the checksum also covers fields that this version does
/// not know.
fn checksum(backup: &Value) -> u32 {
    crc32fast::hash(backup.to_string().as_bytes())
}
