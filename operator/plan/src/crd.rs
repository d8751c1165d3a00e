//! The `CacheCluster` resource as users write it. Every rule that the API server can check stands here with a message
//! that says what to write instead; `spec` checks the same again for objects that came before a rule.

#![allow(unreachable_pub, reason = "the derive repeats the type inside a function")]

mod addresses;
mod amount;
mod auth;
mod backup;
mod bucket;
mod canary;
mod config;
mod expose;
mod maintenance;
mod pod;
mod status;
mod storage;
mod tls;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{LocalObjectReference, NodeAffinity, Toleration};
use kube::{CustomResource, KubeSchema};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

pub use addresses::ClientAddresses;
pub use amount::Amount;
pub use auth::{Auth, SecretKey, User};
pub(crate) use auth::{PASSWORDS_MAX, RULES_LENGTH_MAX, USERS_MAX};
pub use backup::{BackupPhase, BackupSettings, CacheBackup, CacheBackupSpec, CacheBackupStatus, RestoreFrom};
pub use bucket::{BucketTtl, CacheBucket, CacheBucketSpec, CacheBucketStatus, MemcachedAccess};
pub use canary::*;
pub use expose::{Expose, ExposeType};
pub use maintenance::{Day, Maintenance, OnCordon, Window};
pub(crate) use pod::OWN_LABELS;
pub use pod::PodSettings;
pub use status::*;
pub use storage::{LogVolume, OnDelete, Storage, StorageSync, StorageType, Tier};
pub use tls::{Tls, TlsMode};

/// One change may ask for half of the former `memory.max`, or for as much as the members have: so a change that has not taken
/// effect yet can be taken back.
const LESS_MEMORY: &str = "!has(self.spec.memory) || !has(oldSelf.spec.memory) \
    || !isQuantity(string(self.spec.memory.max)) || !isQuantity(string(oldSelf.spec.memory.max)) \
    || quantity(string(self.spec.memory.max)).add(quantity(string(self.spec.memory.max)))\
    .compareTo(quantity(string(oldSelf.spec.memory.max))) >= 0 \
    || has(self.status) && has(self.status.memory) && isQuantity(self.status.memory) \
    && quantity(string(self.spec.memory.max)).compareTo(quantity(self.status.memory)) >= 0";

/// The cache that is wanted. Every field but `shards` and `copies` has a default.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "cache.ringmaster.dev",
    version = "v1alpha1",
    kind = "CacheCluster",
    plural = "cacheclusters",
    shortname = "cc",
    category = "all",
    namespaced,
    status = "CacheClusterStatus",
    scale(
        spec_replicas_path = ".spec.shards",
        status_replicas_path = ".status.shards.serving",
        label_selector_path = ".status.shards.selector"
    ),
    derive = "PartialEq",
    doc = "A sharded, replicated cache whose members are replaced before they are removed.",
    printcolumn(name = "Shards", type_ = "string", json_path = ".status.shards.summary"),
    printcolumn(name = "Copies", type_ = "string", json_path = ".status.copies.summary"),
    printcolumn(name = "Ready", type_ = "string", json_path = r#".status.conditions[?(@.type=="Ready")].status"#),
    printcolumn(name = "State", type_ = "string", json_path = ".status.state"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = "1"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.metadata.name.size() <= 40 && self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')")
        .message("metadata.name must be at most 40 lower-case letters, digits and '-', begin with a letter and not end with '-': Services and pods are named after it"),
    validation = Rule::new(LESS_MEMORY)
        .message("memory.max may be halved at most by one change: keys that have no room would be evicted at once. Go down in steps"),
    validation = Rule::new("self.spec.shards * self.spec.copies <= 400")
        .message("shards times copies must be at most 400"),
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.consistency) || !has(self.consistency.minInSync) || self.consistency.minInSync <= self.copies")
        .message("consistency.minInSync must not be above copies: no write would ever be accepted"),
    validation = Rule::new(storage::ROOM_FOR_DATA)
        .message("storage.size must be at least memory.max. Three times as much and 2Gi hold two snapshots and the log, and are the default"),
    validation = Rule::new("!has(self.storage) || !has(self.storage.sync) || self.storage.sync != 'always' || !has(self.consistency) || !has(self.consistency.acks) || self.consistency.acks == 'inSync'")
        .message("storage.sync: always needs consistency.acks: inSync, because with primary a write is answered before the copies have it"),
    validation = Rule::new("!has(self.clusterMode) || self.clusterMode || self.shards == 1")
        .message("clusterMode: false needs shards: 1, because clients that do not speak the cluster protocol see one shard"),
    validation = Rule::new("!has(self.auth) || !has(self.auth.users) || self.auth.users.size() == 0 || has(self.auth.passwordSecret) != self.auth.users.exists(user, user.name == 'default')")
        .message("with auth.users, the user default has to be decided, who is everybody that gives no name: give auth.passwordSecret, or list default (to keep everybody else out, with rules: off)"),
    validation = Rule::new("has(self.tls) == has(oldSelf.tls) || (has(self.tls) ? self.tls.mode : oldSelf.tls.mode) == 'Optional'")
        .message("tls comes and goes only with mode: Optional, because connected clients would fail: use Optional until all have moved"),
    validation = Rule::new("!has(self.restoreFrom) || has(oldSelf.restoreFrom)")
        .message("restoreFrom can be given only when a cluster is created: make a second CacheCluster and move over"),
)]
pub struct CacheClusterSpec {
    /// Into how many parts the keys are split, from 1 to 200. The cache holds `shards` times `memory.max`. A change moves keys between
    /// members while clients use them, and can be taken back at any time; `kubectl scale` and autoscalers make it, too. With fewer shards,
    /// keys that have no room are evicted; with `memory.policy: noeviction` the change waits until there is room. Example: 3.
    #[x_kube(validation = Rule::new("self >= 1 && self <= 200").message("shards must lie between 1 and 200, for example 3"))]
    pub shards: i32,
    /// How many members hold each shard, the primary included, from 1 to 5. With 2 or more, the loss of one member costs no
    /// data. Example: 2.
    #[x_kube(validation = Rule::new("self >= 1 && self <= 5").message("copies must lie between 1 and 5, the primary included; 2 survives the loss of a member"))]
    pub copies: i32,
    /// The image that members run, for example `registry.example/ringmaster-node:1.2.3`. Default: the image that came with the
    /// operator when the cluster was created; a later upgrade of the operator does not change it. A change replaces every member,
    /// one after the other.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[x_kube(validation = Rule::new("self.size() <= 512 && !self.contains(' ')").message("image must be an image reference such as registry.example/ringmaster-node:1.2.3"))]
    pub image: String,
    /// Secrets in this namespace with the credentials of the image's registry. Default: none. Example: `[{name: registry}]`. A
    /// change replaces every member, one after the other.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub image_pull_secrets: Vec<LocalObjectReference>,
    /// How much data each member holds, and what happens when it is full. A change replaces every member, one after the other.
    #[serde(default)]
    pub memory: Memory,
    /// How much processor time each member requests and may use. Its memory follows from `memory.max`. Default: a request of
    /// 100m and no limit; busy members need more. A change replaces every member, one after the other.
    #[serde(default)]
    pub resources: Resources,
    /// How many threads of each member serve clients, at most 64. Default: 0, which stands for the default of the image, 1. A
    /// change replaces every member, one after the other.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self >= 0 && self <= 64").message("threads must lie between 0 (the default) and 64"))]
    pub threads: i32,
    /// When a write is answered, and what happens when copies are missing. A change replaces no member.
    #[serde(default)]
    pub consistency: Consistency,
    /// Where members keep their data: in memory alone, which is the default, or on a disk as well. Example: `{type: Volume, size: 40Gi}`.
    #[serde(default)]
    pub storage: Storage,
    /// On which nodes members may run. A change replaces every member, one after the other.
    #[serde(default)]
    pub placement: PlacementRules,
    /// What is added to members' pods: labels that a policy demands, for example. A change replaces every member, one after the
    /// other.
    #[serde(default, skip_serializing_if = "PodSettings::is_default")]
    pub pod: PodSettings,
    /// How members are replaced. A change replaces no member.
    #[serde(default)]
    pub maintenance: Maintenance,
    /// Who may use the cache, and with which password. Default: everybody, without one.
    #[serde(default)]
    pub auth: Auth,
    /// Settings by the names of `CONFIG SET`, which clients then cannot change. Default: none, and clients may set them. A change
    /// replaces no member. Put `yes` and `no` between quotes. Example: `{notify-keyspace-events: Ex}`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "config::settings")]
    pub config: BTreeMap<String, Amount>,
    /// TLS for clients. Default: none. To bring it to clients that are connected, add it with `mode: Optional`, move them to `rediss://`, and
    /// leave `mode` out; the way back is the reverse. Adding or removing it replaces every member, one after the other. Example:
    /// `{secretName: sessions-tls}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// One address for clients without cluster support, load balancers and tools: a Service `NAME-outside`, port 6378, at which the whole cluster
    /// looks like a single server. It comes once all members have a version that knows the port. Default: none. A change replaces no member.
    /// Example: `{type: LoadBalancer}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expose: Option<Expose>,
    /// Whether members speak memcached's protocol, too, on the same keys: port 11211 of the cluster's Service. Buckets have it in any case.
    /// Default: false. A change replaces every member, one after the other.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub memcached: bool,
    /// Whether clients speak the Redis Cluster protocol. With `false`, which needs `shards: 1`, clients connect as to a single
    /// Redis server. Default: true. It cannot be changed later.
    #[serde(default = "yes")]
    #[x_kube(validation = Rule::new("self == oldSelf").message("clusterMode cannot be changed, because clients of one kind fail at members of the other: make a second CacheCluster and move over"))]
    pub cluster_mode: bool,
    /// Which addresses clients of the Redis Cluster protocol are told. `Pods`: those of the members, which change when members are replaced.
    /// `Services`: some Services for each shard, each of which leads to the member that is there. They stay when members are replaced. For
    /// clients that reach Services. Default: Services, but a cluster that was made without these keeps Pods. A change replaces no member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<ClientAddresses>,
    /// Backups in object storage. Default: none. A change replaces no member. Example:
    /// `{to: s3://bucket/path, secretName: s3, schedule: "0 3 * * *", keep: 7}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSettings>,
    /// The backup with whose data the cluster begins, whatever number of shards that had. Clients get `LOADING` until all of it is there. It can
    /// be given only when the cluster is created, and means nothing afterwards, not even after a loss. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_from: Option<RestoreFrom>,
}

fn yes() -> bool {
    true
}

/// A rule that the API server checks. (The derive's own notation does not know structs that are defaulted as a whole.)
fn cel(rule: &str, message: &str) -> serde_json::Value {
    cels([(rule, message)])
}

fn cels<const COUNT: usize>(rules: [(&str, &str); COUNT]) -> serde_json::Value {
    rules.map(|(rule, message)| serde_json::json!({ "rule": rule, "message": message })).to_vec().into()
}

/// How much data each member holds, and what happens when it is full.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Memory {
    /// How much memory keys and values may take in each member, at least 16Mi. The cache holds `shards` times as much. The memory
    /// limit of a member's container is higher, since it has room for buffers, too. Default: 1Gi. If you lower it, keys that
    /// have no room are evicted; so one change may halve it at most.
    #[schemars(extend("x-kubernetes-validations" = cels([
        ("string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('16Mi')) >= 0", "memory.max must be a quantity of at least 16Mi, in units such as Mi or Gi, for example 1Gi"),
    ])))]
    pub max: Amount,
    /// How much memory the clients of a member may take together: for requests, replies that they have not read, queued
    /// transactions and running scripts. One client may take half of it, so it bounds values, replies and pipelines. It is a
    /// part of the container's memory limit, beside `max`. At least 64Mi. Default: an eighth of `max`, at least 128Mi.
    #[schemars(extend("x-kubernetes-validations" = cel("string(self) == '' || (string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0)", "memory.clients must be a quantity of at least 64Mi, for example 256Mi")))]
    #[serde(skip_serializing_if = "Amount::is_none")]
    pub clients: Amount,
    /// Which keys are evicted when the memory is full. Default: allkeys-lru.
    pub policy: EvictionPolicy,
}

impl Default for Memory {
    fn default() -> Self {
        Self { max: "1Gi".into(), clients: Amount::default(), policy: EvictionPolicy::AllkeysLru }
    }
}

/// Which keys are evicted when the memory is full. The names are those of Redis' `maxmemory-policy`, and `allkeys-s3fifo`, which
/// keeps keys that are used again when many others are read or written once.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EvictionPolicy {
    Noeviction,
    AllkeysLru,
    AllkeysLfu,
    #[serde(rename = "allkeys-s3fifo")]
    AllkeysS3Fifo,
    AllkeysRandom,
    VolatileLru,
    VolatileLfu,
    VolatileRandom,
    VolatileTtl,
}

/// How much processor time each member requests and may use. Its memory follows from `memory.max`.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Resources {
    /// What the scheduler keeps free for each member. Default: 100m, or the limit if there is one.
    #[serde(skip_serializing_if = "Cpu::is_empty")]
    pub requests: Cpu,
    /// The most that each member may use. Default: no limit.
    #[serde(skip_serializing_if = "Cpu::is_empty")]
    pub limits: Cpu,
}

/// An amount of processor time.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Cpu {
    /// In processors, or in thousandths with the suffix `m`: `500m` and `0.5` are half a processor.
    #[schemars(schema_with = "processors")]
    #[serde(skip_serializing_if = "Amount::is_none")]
    pub cpu: Amount,
}

impl Cpu {
    fn is_empty(&self) -> bool {
        self.cpu.is_none()
    }
}

/// Text or a number. A schema that allows fractions beside text can have no type, and then no rule with a message of its own: what the
/// pattern lets pass and is no processor time, `spec` refuses.
fn processors(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "x-kubernetes-preserve-unknown-fields": true,
        "pattern": r"^([0-9]+(\.[0-9]*)?|\.[0-9]+)?([munk]|[eE][-+]?[0-9]+)?$",
        "minimum": 0,
        "maxLength": 32,
    })
}

/// When a write is answered, and what happens when copies are missing.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Consistency {
    /// When a command is answered. `inSync`: once every copy that is in sync holds the write, so that a failover loses none.
    /// `primary`: once the primary has executed it, which is faster and may lose the last writes. Default: inSync.
    pub acks: Acks,
    /// How many copies must be in sync, the primary included, for writes to be accepted; at most `copies`. Default: 1, so that a
    /// shard is written to for as long as it has a copy.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1 && self <= 5", "consistency.minInSync must lie between 1 and copies")))]
    pub min_in_sync: i32,
    /// For how many milliseconds writes wait for a replica that does not acknowledge them, from 250 to 60000. After that the replica
    /// counts as out of sync, and they are answered without it. Default: 1000.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 250 && self <= 60000", "consistency.copyLagMs must lie between 250 and 60000")))]
    pub copy_lag_ms: i32,
    /// What a shard does after it has lost its last copy in sync. `StartEmpty`: it goes on without data. `Wait`: it is not served
    /// until you change this to `StartEmpty`. Default: Wait with `storage.type: Volume`, else StartEmpty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_data_loss: Option<OnDataLoss>,
}

impl Default for Consistency {
    fn default() -> Self {
        Self { acks: Acks::InSync, min_in_sync: 1, copy_lag_ms: 1_000, on_data_loss: None }
    }
}

#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Acks {
    InSync,
    Primary,
}

#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnDataLoss {
    Wait,
    StartEmpty,
}

/// On which nodes members may run.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PlacementRules {
    /// A node label. The copies of a shard run on nodes with different values of it where that is possible. Default:
    /// topology.kubernetes.io/zone.
    #[schemars(extend("x-kubernetes-validations" = cel("self.size() >= 1 && self.size() <= 253", "placement.spread must be a node label, for example topology.kubernetes.io/zone")))]
    pub spread: String,
    /// Members run on nodes with these labels only. Default: none. Example: `{pool: cache}`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: BTreeMap<String, String>,
    /// Members may run on nodes with these taints. Default: none. Example: `[{key: pool, value: cache, effect: NoSchedule}]`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tolerations: Vec<Toleration>,
    /// Members run on nodes that this selects, by the rules that a pod's `affinity.nodeAffinity` has. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_affinity: Option<NodeAffinity>,
}

impl Default for PlacementRules {
    fn default() -> Self {
        Self {
            spread: "topology.kubernetes.io/zone".to_owned(),
            node_selector: BTreeMap::new(),
            tolerations: Vec::new(),
            node_affinity: None,
        }
    }
}
