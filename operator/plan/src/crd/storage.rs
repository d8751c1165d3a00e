//! Where members keep their data.
//!
//! No field but `type` has a default in the schema: the API server would write it into every cluster, also into those that keep their data in memory.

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

/// Where members keep their data.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-validations" = cels([
    (
        "self.type != 'Memory' || !(has(self.size) || has(self.sync))",
        "storage.size and storage.sync need storage.type: Volume or Ephemeral. With Memory, the default, nothing is written to a disk",
    ),
    ("self.type != 'Memory' || !has(self.tier)", "storage.tier needs storage.type: Volume or Ephemeral"),
    (
        "self.type == 'Volume' || !(has(self.className) || has(self.logVolume) || has(self.onDelete))",
        "storage.className, storage.logVolume and storage.onDelete need storage.type: Volume",
    ),
])))]
pub struct Storage {
    /// `Memory`: data are in the member's memory alone, and are gone when it ends. `Ephemeral`: they are also written to an emptyDir, and
    /// outlive the process but not its pod. `Volume`: they are also written to a PersistentVolumeClaim of each member, and outlive its pod.
    /// Default: Memory. A change replaces every member, one after the other.
    pub r#type: StorageType,
    /// How large the volume of each member is, at least `memory.max`. Default: three times `memory.max` and 2Gi, for two snapshots and the
    /// log; with `tier`, four and a half times its size more. Volumes grow in place where their class allows it. Otherwise, and for a smaller size, members are replaced one after the other.
    /// With `Ephemeral` it is the `ephemeral-storage` that each pod requests, and the default is to request none.
    #[schemars(extend("x-kubernetes-validations" = cel(IS_SIZE, "storage.size must be a quantity of at least 64Mi, for example 40Gi")))]
    #[serde(skip_serializing_if = "Amount::is_none")]
    pub size: Amount,
    /// The StorageClass of the volumes. Default: that of the Kubernetes cluster. A change replaces every member, one after the other.
    #[schemars(length(max = 253), regex(pattern = CLASS_NAME))]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub class_name: String,
    /// A second volume of each member, for the log of writes: then snapshots do not hold it up. Default: none. Adding or removing it replaces
    /// every member, one after the other. Example: `{size: 8Gi}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_volume: Option<LogVolume>,
    /// When a write is answered. `everySecond`: once the copies hold it in memory. If all of them lose power, up to two seconds of writes are
    /// lost, deletions too. `always`: once it is on the disks of the copies. Default: everySecond. A change replaces every member, one after
    /// the other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sync: Option<StorageSync>,
    /// What becomes of the volumes when the CacheCluster is deleted: `Retain` or `Delete`. The volume of a member that was replaced is deleted
    /// in either case. Default: Retain. A change replaces no member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_delete: Option<OnDelete>,
    /// Lets a shard hold more data than memory: the values that are used least lie on the disk alone, and are read when they are asked for. All
    /// keys stay in memory. Default: none. A change replaces every member, one after the other. Example: `{size: 40Gi}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<Tier>,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            r#type: StorageType::Memory,
            size: Amount::default(),
            class_name: String::new(),
            log_volume: None,
            sync: None,
            on_delete: None,
            tier: None,
        }
    }
}

#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageType {
    Memory,
    Ephemeral,
    Volume,
}

/// Room on the disk for values that memory has no room for.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Tier {
    /// How much data each shard holds beyond `memory.max`. Keys are evicted, or writes refused, once both are full. A `storage.size` has to be at
    /// least `memory.max` and three times this. A full tier needs the default size or, with `logVolume`, 2.25 times `memory.max`, 3.5 times this and 512Mi.
    #[schemars(extend("x-kubernetes-validations" = cel(IS_SIZE, "storage.tier.size must be a quantity of at least 64Mi, for example 40Gi")))]
    pub size: Amount,
}

/// A volume for the log of writes.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LogVolume {
    /// How large it is. Default: `memory.max`, `tier.size` and 2Gi. It grows as `storage.size` does.
    #[schemars(extend("x-kubernetes-validations" = cel(IS_SIZE, "storage.logVolume.size must be a quantity of at least 64Mi, for example 8Gi")))]
    #[serde(skip_serializing_if = "Amount::is_none")]
    pub size: Amount,
    /// Its StorageClass. Default: `storage.className`.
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
