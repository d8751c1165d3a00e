//! `spec.storage` with its defaults filled in: whether members write to a disk, and which volumes each of them gets.

use ringmaster_ring::ShardId;

use crate::crd::{CacheClusterSpec, OnDelete, Storage, StorageSync, StorageType};
use crate::{Bytes, SpecProblem};

/// A member retains 1Gi of its log for peers that restart. Even with very little data, it lets the log grow by 1Gi
/// before it takes a snapshot.
const LOG_BESIDE_DATA: u64 = 2 << 30;
/// A tier leaves 128Mi of its volume free, and needs room for the open segment and for one that is being rewritten.
const KEPT_FREE: u64 = 512 << 20;
/// The size of one log file.
const SIZE_MIN: Bytes = Bytes(64 << 20);
/// A witness needs almost no space, but some StorageClasses cannot provision a smaller volume than this.
const WITNESS_SIZE_MAX: Bytes = Bytes(20 << 30);

/// How members keep their data on a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persistence {
    pub sync: StorageSync,
    pub medium: Medium,
    /// By how much the data of a shard may exceed its memory. None without a disk tier.
    pub tier: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Medium {
    /// An emptyDir, with the pod's request and limit of `ephemeral-storage`.
    Ephemeral {
        size: Option<Bytes>,
        limit: Option<Bytes>,
    },
    Volumes(Volumes),
}

/// The volumes of a member with data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volumes {
    pub data: DesiredVolume,
    pub log: Option<DesiredVolume>,
    pub on_delete: OnDelete,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredVolume {
    pub part: VolumePart,
    pub size: Bytes,
    /// None: the default class.
    pub class: Option<String>,
}

/// What a volume of a member is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumePart {
    /// The ring's log, snapshots, and the write log unless that has a volume of its own.
    Data,
    Log,
}

impl VolumePart {
    /// The word used in object names and labels.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Data => "data",
            Self::Log => "log",
        }
    }

    /// The field of the resource that has its size and class.
    pub(crate) fn field(self) -> &'static str {
        match self {
            Self::Data => "spec.storage",
            Self::Log => "spec.storage.logVolume",
        }
    }
}

impl Persistence {
    /// Parses `spec.storage`. Returns `None` if data is kept only in memory.
    pub(crate) fn of(spec: &CacheClusterSpec, memory_max: Bytes) -> Result<Option<Self>, SpecProblem> {
        let Storage { r#type: _, size, limit, class_name, log_volume, sync, on_delete, tier } = &spec.storage;
        let r#type = spec.storage_type();
        let reject = |field, why: &str| Err(SpecProblem { field, why: why.to_owned() });
        if r#type != StorageType::Volume && (!class_name.is_empty() || log_volume.is_some() || on_delete.is_some()) {
            return reject("spec.storage.type", "must be Volume for className, logVolume and onDelete");
        }
        let size = parse_size("spec.storage.size", size)?;
        if size.is_some_and(|size| size < memory_max) {
            return reject(
                "spec.storage.size",
                "must be at least memory.max; three times memory.max plus 2Gi is enough",
            );
        }
        let limit = parse_size("spec.storage.limit", limit)?;
        if limit.is_some() && r#type != StorageType::Ephemeral {
            return reject("spec.storage.type", "must be Ephemeral for limit");
        }
        if limit.is_some_and(|limit| limit < size.unwrap_or(memory_max)) {
            return reject("spec.storage.limit", "must be at least storage.size and memory.max");
        }
        let tier = match tier.as_ref().map(|tier| parse_size("spec.storage.tier.size", &tier.size)).transpose()? {
            Some(None) => return reject("spec.storage.tier.size", "is required, for example 40Gi"),
            named => named.flatten(),
        };
        let Bytes(tier_bytes) = tier.unwrap_or_default();
        // The minimum holds the tier's segments, of which up to a third is garbage, and one snapshot. It must never be
        // raised, because the specs of existing clusters and members would become invalid.
        if size.is_some_and(|size| size.0 < memory_max.0.saturating_add(tier_bytes.saturating_mul(3))) {
            return reject(
                "spec.storage.size",
                "must be at least memory.max plus three times tier.size; the default is enough",
            );
        }
        let class = |name: &String| Some(name.clone()).filter(|name| !name.is_empty());
        let default_log_size = Bytes(memory_max.0.saturating_add(tier_bytes).saturating_add(LOG_BESIDE_DATA));
        let medium = match r#type {
            StorageType::Memory if tier.is_some() => {
                return reject("spec.storage.type", "must be Volume or Ephemeral for tier");
            }
            StorageType::Memory if size.is_none() && sync.is_none() => return Ok(None),
            StorageType::Memory => return reject("spec.storage.type", "must be Volume or Ephemeral for size and sync"),
            StorageType::Ephemeral => Medium::Ephemeral { size, limit },
            StorageType::Volume => {
                let log = match log_volume {
                    None => None,
                    Some(log) => Some(DesiredVolume {
                        part: VolumePart::Log,
                        size: parse_size("spec.storage.logVolume.size", &log.size)?
                            .unwrap_or(default_log_size.round_up_to_mebibytes()),
                        class: class(&log.class_name).or_else(|| class(class_name)),
                    }),
                };
                let size = size.unwrap_or(default_size(memory_max, Bytes(tier_bytes)));
                let data = DesiredVolume { part: VolumePart::Data, size, class: class(class_name) };
                Medium::Volumes(Volumes { data, log, on_delete: on_delete.unwrap_or_default() })
            }
        };
        Ok(Some(Self { sync: sync.unwrap_or_default(), medium, tier }))
    }

    /// The `size` that a full tier needs, if the spec sets a smaller one.
    pub(crate) fn advised_size(&self, memory_max: Bytes) -> Option<Bytes> {
        let tier = self.tier?;
        let (size, has_log_volume) = match &self.medium {
            Medium::Ephemeral { size, limit } => (size.or(*limit)?, false),
            Medium::Volumes(volumes) => (volumes.data.size, volumes.log.is_some()),
        };
        let data_bytes = memory_max.0.saturating_add(tier.0);
        // The old snapshot is kept until the new one is complete. Some values are only on disk although they would fit
        // in memory, because part of the memory is kept free.
        let without_log = [data_bytes, data_bytes, segment_bytes(tier), memory_max.0 / 4, KEPT_FREE];
        let advised = match has_log_volume {
            true => Bytes(without_log.into_iter().fold(0, u64::saturating_add)).round_up_to_mebibytes(),
            false => default_size(memory_max, tier),
        };
        (size < advised).then_some(advised)
    }
}

impl Volumes {
    /// The volumes of a member of this shard. A witness gets one too, so that its vote outlives its pod.
    #[must_use]
    pub fn of_member(&self, shard: Option<ShardId>) -> Vec<DesiredVolume> {
        match shard {
            Some(_) => std::iter::once(&self.data).chain(&self.log).cloned().collect(),
            None => vec![DesiredVolume { size: self.data.size.min(WITNESS_SIZE_MAX), ..self.data.clone() }],
        }
    }

    /// Whether no volume is smaller than it was.
    pub(crate) fn are_at_least(&self, former: &Self) -> bool {
        let size_of_log = |volumes: &Self| volumes.log.as_ref().map(|log| log.size);
        self.data.size >= former.data.size && size_of_log(self) >= size_of_log(former)
    }
}

/// The default volume size, which holds two snapshots, the log, and the segments of a tier.
fn default_size(memory_max: Bytes, tier: Bytes) -> Bytes {
    let parts = [memory_max.0.saturating_add(tier.0).saturating_mul(3), LOG_BESIDE_DATA, segment_bytes(tier)];
    Bytes(parts.into_iter().fold(0, u64::saturating_add)).round_up_to_mebibytes()
}

/// The disk space for a tier's segments. Up to a third of it is garbage.
fn segment_bytes(Bytes(tier_bytes): Bytes) -> u64 {
    tier_bytes.saturating_add(tier_bytes / 2)
}

fn parse_size(field: &'static str, size: &str) -> Result<Option<Bytes>, SpecProblem> {
    match Bytes::parse(size) {
        _ if size.is_empty() => Ok(None),
        Ok(size) if size >= SIZE_MIN => Ok(Some(size)),
        _ => Err(SpecProblem { field, why: "must be a quantity of at least 64Mi, for example 40Gi".to_owned() }),
    }
}
