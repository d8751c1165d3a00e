//! Where members keep their data.
//!
//! No field has a default in the schema. The API server would write it into every cluster, including memory-only ones.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Amount, cel, cels};

/// A volume that cannot hold one snapshot of a full member would stop persistence just when there is most to lose.
pub(super) const ROOM_FOR_DATA: &str = "!has(self.storage) || !has(self.storage.size) || !has(self.memory) \
    || !isQuantity(string(self.storage.size)) || !isQuantity(string(self.memory.max)) \
    || quantity(string(self.storage.size)).compareTo(quantity(string(self.memory.max))) >= 0";

const IS_SIZE: &str =
    "string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0";

/// The name of a StorageClass is a DNS subdomain.
const CLASS_NAME: &str = r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$";

/// Persistence: whether members also write their data to disk.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-validations" = cels([
    (
        "!has(self.type) || self.type != 'Memory' || !(has(self.size) || has(self.sync))",
        "storage.size and storage.sync need storage.type: Volume or Ephemeral. Memory writes nothing to disk",
    ),
    ("has(self.type) && self.type == 'Ephemeral' || !has(self.limit)", "storage.limit needs storage.type: Ephemeral"),
    ("!has(self.type) || self.type != 'Memory' || !has(self.tier)", "storage.tier needs storage.type: Volume or Ephemeral"),
    (
        "!has(self.type) || self.type == 'Volume' || !(has(self.className) || has(self.logVolume) || has(self.onDelete))",
        "storage.className, storage.logVolume and storage.onDelete need storage.type: Volume",
    ),
])))]
pub struct Storage {
    /// Where members store their data. `Memory`: only in memory, so a member loses it when its process stops.
    /// `Ephemeral`: also in an emptyDir, which survives a container restart but not the deletion of the pod. `Volume`:
    /// also in a PersistentVolumeClaim per member, which outlives the pod. Default: `Memory` if `memory.policy` is
    /// `allkeys-…` and neither another field of `storage` nor `adoptVolumesOf` is set, otherwise `Volume`. A running
    /// cluster loses its volumes only if you set another type. Changing it starts a rolling update.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub r#type: Option<StorageType>,
    /// The size of each member's volume, at least `memory.max`. Default: three times `memory.max` plus `2Gi`, which
    /// holds two snapshots and the log, plus 4.5 times `tier.size` if `tier` is set. Volumes are expanded in place if
    /// their StorageClass allows it. Otherwise, or if you reduce the size, a rolling update starts. With `Ephemeral`,
    /// this is each pod's `ephemeral-storage` request, which a member aims for but may exceed. The default is then no
    /// request.
    #[schemars(extend("x-kubernetes-validations" = cel(IS_SIZE, "storage.size must be a quantity of at least 64Mi, for example 40Gi")))]
    #[serde(skip_serializing_if = "Amount::is_none")]
    pub size: Amount,
    /// With `Ephemeral` only: the `ephemeral-storage` limit of each pod that holds data, at least `size`. Set it if a
    /// LimitRange would add a smaller limit. Default: none. Changing it starts a rolling update.
    #[schemars(extend("x-kubernetes-validations" = cel(IS_SIZE, "storage.limit must be a quantity of at least 64Mi, for example 40Gi")))]
    #[serde(skip_serializing_if = "Amount::is_none")]
    pub limit: Amount,
    /// The StorageClass of the volumes. Default: the Kubernetes cluster's default StorageClass. Changing it starts a
    /// rolling update.
    #[schemars(length(max = 253), regex(pattern = CLASS_NAME))]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub class_name: String,
    /// A second volume per member for the write log, so that snapshots do not slow down log writes. Default: none.
    /// Adding or removing it starts a rolling update. Example: `{size: 8Gi}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_volume: Option<LogVolume>,
    /// When writes are flushed to disk (fsync). `everySecond`: a write is acknowledged once the copies have it in
    /// memory; if they all lose power, up to two seconds of writes and deletions are lost. `always`: a write is
    /// acknowledged only once it is on the copies' disks. Default: `everySecond`. Changing it starts a rolling update.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sync: Option<StorageSync>,
    /// Whether to `Retain` or `Delete` the volumes when the CacheCluster is deleted. The volume of a replaced member is
    /// always deleted. Default: `Retain`. Changes apply without replacing members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_delete: Option<OnDelete>,
    /// The disk tier, which lets a shard hold more data than fits in memory. The least used values are kept only on
    /// disk and are read on demand. All keys stay in memory. Default: none. Example: `{size: 40Gi}`. Changing it starts
    /// a rolling update.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<Tier>,
}

#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageType {
    Memory,
    Ephemeral,
    Volume,
}

/// Disk space for values that do not fit in memory.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Tier {
    /// How much data each shard holds in addition to `memory.max`. Once both are full, keys are evicted or writes are
    /// rejected. If you set `storage.size`, it must be at least `memory.max` plus three times this size. To fill the
    /// tier completely, keep the default `storage.size`; with `logVolume`, 2.25 times `memory.max` plus 3.5 times this
    /// size plus `512Mi` is enough.
    #[schemars(extend("x-kubernetes-validations" = cel(IS_SIZE, "storage.tier.size must be a quantity of at least 64Mi, for example 40Gi")))]
    pub size: Amount,
}

/// A separate volume for the write log.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LogVolume {
    /// The size of the log volume. Default: `memory.max` plus `tier.size` plus `2Gi`. It is expanded in the same way as
    /// `storage.size`.
    #[schemars(extend("x-kubernetes-validations" = cel(IS_SIZE, "storage.logVolume.size must be a quantity of at least 64Mi, for example 8Gi")))]
    #[serde(skip_serializing_if = "Amount::is_none")]
    pub size: Amount,
    /// The StorageClass of the log volume. Default: `storage.className`.
    #[schemars(length(max = 253), regex(pattern = CLASS_NAME))]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub class_name: String,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum StorageSync {
    #[default]
    EverySecond,
    Always,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnDelete {
    #[default]
    Retain,
    Delete,
}
