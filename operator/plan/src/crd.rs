//! The `CacheCluster` resource as users write it. Every rule that the API server can check is declared here, with a
//! message that says how to fix the resource. `spec` repeats the checks for objects that were stored before a rule
//! existed.

#![allow(unreachable_pub, reason = "the derive repeats the type inside a function")]

mod addresses;
mod amount;
mod auth;
mod backup;
mod bucket;
mod canary;
mod config;
mod defaults;
mod definition;
mod embedded;
mod expose;
mod follow;
mod maintenance;
mod network;
mod pod;
mod rules;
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
pub use bucket::{BucketTtl, CacheBucket, CacheBucketSpec, CacheBucketStatus, KeyPlacement, MemcachedAccess, WhenFull};
pub use canary::*;
pub use defaults::Effective;
pub use definition::definitions;
pub use embedded::Embedded;
pub use expose::{Expose, ExposeType};
pub use follow::{
    CANNOT_FENCE, CLIENTS_AT_SOURCE, Follow, FollowProblem, FollowStatus, Loss, Sentinel, Serve, Stage,
    VerificationStatus,
};
pub use maintenance::{Day, Maintenance, OnCordon, OnNoRoom, Window};
pub use network::{NetworkPolicySettings, ServiceSettings, TrafficDistribution};
pub(crate) use pod::OWN_LABELS;
pub use pod::PodSettings;
pub use status::*;
pub use storage::{LogVolume, OnDelete, Storage, StorageSync, StorageType, Tier};
pub use tls::{ClientCertificates, Tls, TlsMode, UserFrom};

/// One change may lower `memory.max` by at most half, or to the amount that the members currently have. The latter lets
/// users revert a change that has not taken effect yet.
const LESS_MEMORY: &str = "!has(self.spec.memory) || !has(oldSelf.spec.memory) \
    || !isQuantity(string(self.spec.memory.max)) || !isQuantity(string(oldSelf.spec.memory.max)) \
    || quantity(string(self.spec.memory.max)).add(quantity(string(self.spec.memory.max)))\
    .compareTo(quantity(string(oldSelf.spec.memory.max))) >= 0 \
    || has(self.status) && has(self.status.memory) && isQuantity(self.status.memory) \
    && quantity(string(self.spec.memory.max)).compareTo(quantity(self.status.memory)) >= 0";

/// The desired state of the cache cluster. Only `shards` and `copies` are required.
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
        .message("metadata.name must be at most 40 lowercase letters, digits and '-', start with a letter and not end with '-', because Services and pods are named after it"),
    validation = Rule::new(LESS_MEMORY)
        .message("memory.max cannot be reduced by more than half in one change, because keys that no longer fit are evicted: reduce it in steps"),
    validation = Rule::new("self.spec.shards * self.spec.copies <= 400")
        .message("shards times copies must be at most 400"),
    validation = Rule::new(follow::REMOVED_AFTER_CUT_OVER)
        .message("follow can be removed only after the cut-over: to give up the migration, move the applications back to the source and delete the CacheCluster"),
    validation = Rule::new(follow::CUT_OVER_IS_FINAL)
        .message("follow.serve must stay Here after the cut-over, because the source lacks the writes since then: the way back is `kubectl ringmaster export`"),
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.consistency) || !has(self.consistency.minInSync) || self.consistency.minInSync <= self.copies")
        .message("consistency.minInSync must not exceed copies, or no write could be accepted"),
    validation = Rule::new(storage::ROOM_FOR_DATA)
        .message("storage.size must be at least memory.max. The default, three times memory.max plus 2Gi, holds two snapshots and the log"),
    validation = Rule::new("!has(self.storage) || !has(self.storage.sync) || self.storage.sync != 'always' || !has(self.consistency) || !has(self.consistency.acks) || self.consistency.acks == 'inSync'")
        .message("storage.sync: always needs consistency.acks: inSync, because acks: primary acknowledges a write before the replicas have it"),
    validation = Rule::new("!has(self.clusterMode) || self.clusterMode || self.shards == 1")
        .message("clusterMode: false needs shards: 1, because clients without cluster support can reach only one shard"),
    validation = Rule::new("!has(self.auth) || !has(self.auth.users) || self.auth.users.size() == 0 || !has(self.auth.passwordSecret) && !has(self.auth.generatePassword) || (has(self.auth.passwordSecret) || self.auth.generatePassword) != self.auth.users.exists(user, user.name == 'default')")
        .message("auth.users requires exactly one definition of the default user, which clients without a username log in as: a generated password, auth.passwordSecret, or default in auth.users (rules: off rejects those clients)"),
    validation = Rule::new("!has(self.auth) || !has(self.auth.passwordSecret) || !has(self.auth.generatePassword) || !self.auth.generatePassword")
        .message("auth.generatePassword cannot be combined with auth.passwordSecret: remove one of them"),
    validation = Rule::new("has(self.tls) == has(oldSelf.tls) || (has(self.tls) ? self.tls.mode : oldSelf.tls.mode) == 'Optional'")
        .message("tls can be added or removed only with mode: Optional, because connected clients would fail: keep Optional until all clients have switched"),
    validation = Rule::new("!has(self.restoreFrom) || has(oldSelf.restoreFrom)")
        .message("restoreFrom can be set only when a cluster is created: restore into a new CacheCluster and switch clients to it"),
    validation = Rule::new("!has(self.follow) || has(oldSelf.follow)")
        .message("follow can be set only when a cluster is created: create a new CacheCluster"),
    validation = Rule::new("!has(self.follow) || !has(self.restoreFrom)")
        .message("follow cannot be combined with restoreFrom: following copies all data by itself"),
    validation = Rule::new("has(self.adoptVolumesOf) ? has(oldSelf.adoptVolumesOf) && self.adoptVolumesOf == oldSelf.adoptVolumesOf : !has(oldSelf.adoptVolumesOf)")
        .message("adoptVolumesOf can be set only when a cluster is created, and must then stay: it identifies the cluster's volumes"),
    validation = Rule::new("!has(self.adoptVolumesOf) || !has(self.follow) && !has(self.restoreFrom)")
        .message("adoptVolumesOf cannot be combined with follow or restoreFrom: the volumes have the data"),
)]
pub struct CacheClusterSpec {
    /// The number of shards that the keys are split across, from 1 to 200. The cluster holds `shards` times
    /// `memory.max` of data. Changing it migrates slots while clients keep working, and can be reverted at any time.
    /// `kubectl scale` and autoscalers set this field. When you scale down, keys that do not fit are evicted; with
    /// `memory.policy: noeviction`, scaling waits until they fit. Example: `3`.
    #[x_kube(validation = Rule::new("self >= 1 && self <= 200").message("shards must be between 1 and 200, for example 3"))]
    pub shards: i32,
    /// The number of members that hold each shard, including the primary, from 1 to 5. With 2 or more, a shard survives
    /// the loss of one member. Example: `2`.
    #[x_kube(validation = Rule::new("self >= 1 && self <= 5").message("copies must be between 1 and 5, including the primary; with 2, a shard survives the loss of one member"))]
    pub copies: i32,
    /// The container image of the members, for example `registry.example/ringmaster-node:1.2.3`. Default: the
    /// operator's default node image at the time the cluster was created; upgrading the operator does not change it.
    /// Changing it starts a rolling update.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[x_kube(validation = Rule::new("self.size() <= 512 && !self.contains(' ')").message("image must be an image reference such as registry.example/ringmaster-node:1.2.3"))]
    pub image: String,
    /// Secrets in this namespace with credentials for the image's registry. Default: none. Example: `[{name:
    /// registry}]`. Changing it starts a rolling update.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub image_pull_secrets: Vec<LocalObjectReference>,
    /// How much data each member holds, and the eviction policy. Default: `1Gi` with `allkeys-lru`. Changing it starts
    /// a rolling update, except that a larger `max` resizes the pods in place where Kubernetes supports that.
    #[serde(default)]
    pub memory: Memory,
    /// The CPU request and limit of each member. The memory request and limit are computed from `memory`. Default: a
    /// request of `100m` and no limit; busy members need more. Changing it starts a rolling update.
    #[serde(default)]
    pub resources: Resources,
    /// The number of threads in each member that serve clients, at most 64. Default: `0`, which means one for each
    /// whole CPU that is requested, from 1 to 8. Changing it starts a rolling update.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self >= 0 && self <= 64").message("threads must be between 0 (the default) and 64"))]
    pub threads: i32,
    /// When writes are acknowledged, and what happens when copies are missing. Default: a write is acknowledged once
    /// every in-sync copy has it. Changes apply without replacing members.
    #[serde(default)]
    pub consistency: Consistency,
    /// Persistence: whether members also write their data to disk. Default: volumes, unless `memory.policy` is
    /// `allkeys-…`. Example: `{type: Volume, size: 40Gi}`.
    #[serde(default)]
    pub storage: Storage,
    /// Which nodes the members may run on. Default: any node, with the copies of a shard spread across zones. Changing
    /// it starts a rolling update.
    #[serde(default)]
    pub placement: PlacementRules,
    /// Extra settings for the members' pods, such as labels, sidecars and the security context. Default: none. Changing
    /// it starts a rolling update.
    #[serde(default, skip_serializing_if = "PodSettings::is_default")]
    pub pod: PodSettings,
    /// How and when the operator replaces members during drains, rolling updates and repairs. Default: as soon as
    /// needed. Changes apply without replacing members.
    #[serde(default)]
    pub maintenance: Maintenance,
    /// Client authentication: passwords and ACL users. Default: a generated password.
    #[serde(default)]
    pub auth: Auth,
    /// Server settings, by their `CONFIG SET` names. Clients cannot change a setting that is listed here. Quote the
    /// values `yes` and `no`. Default: none. Example: `{notify-keyspace-events: Ex}`. Changes apply without replacing
    /// members.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "config::settings")]
    pub config: BTreeMap<String, Amount>,
    /// TLS for client connections. Default: none. To enable it on a cluster in use, add it with `mode: Optional`,
    /// switch the clients to `rediss://`, and then remove `mode`. To disable it, reverse these steps. Adding or
    /// removing it starts a rolling update. Example: `{secretName: sessions-tls}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// Creates the Service `NAME-outside` for the proxy port, 6378, where the whole cluster looks like a single server.
    /// Use it for clients without cluster support, load balancers and tools. The operator creates the Service once
    /// every member runs a version that has this port. Default: no such Service. Example: `{type: LoadBalancer}`.
    /// Changes apply without replacing members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expose: Option<Expose>,
    /// Annotations and routing for the cluster's Services. Default: none. Changes apply without replacing members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceSettings>,
    /// Creates a NetworkPolicy that admits only the operator, the cluster's own pods and the listed peers to the
    /// members. `{}` admits clients from this namespace. Default: no policy. Changes apply without replacing members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_policy: Option<NetworkPolicySettings>,
    /// Whether members also serve the same keys over the memcached protocol, on port 11211 of the cluster's Service.
    /// Buckets offer memcached regardless of this field. Default: `false`. Changing it starts a rolling update.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub memcached: bool,
    /// Whether clients use the Redis Cluster protocol. With `false`, which requires `shards: 1`, clients connect as
    /// they would to a single Redis server. Default: `true`. It cannot be changed after the cluster is created.
    #[serde(default = "yes")]
    #[x_kube(validation = Rule::new("self == oldSelf").message("clusterMode cannot be changed, because existing clients would fail in the other mode: create a new CacheCluster and switch clients to it"))]
    pub cluster_mode: bool,
    /// The CRD takes this field's description from [`ClientAddresses`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<ClientAddresses>,
    /// Where backups are stored, and their schedule. Default: none. Example: `{to: s3://bucket/path, secretName: s3,
    /// schedule: "0 3 * * *", keep: 7}`. Changes apply without replacing members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSettings>,
    /// The initial data of the new cluster: a backup, RDB files, or a single copy of a running server. They may come
    /// from a different number of shards. Clients get
    /// `LOADING` errors until the restore is complete. It can be set only when the cluster is created, and has no
    /// effect afterwards, even if data is lost. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_from: Option<RestoreFrom>,
    /// A running Redis or Valkey to migrate from. The cluster copies its data, keeps up with its writes, and forwards
    /// requests to it until the cut-over. It can be set only when the cluster is created, and removed only after the
    /// cut-over. Default: none. Example: `{url: "redis://old:6379", secretName: old}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follow: Option<Follow>,
    /// Answers clients that are configured for Redis Sentinel, on port 26379 of the cluster's Service. Default: none.
    /// Example: `{name: mymaster}`. Changing it starts a rolling update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sentinel: Option<Sentinel>,
    /// With `true`, the API server refuses to delete this CacheCluster or its namespace. It needs the admission policy
    /// that the chart installs. Default: `false`. Changes apply without replacing members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deletion_protection: bool,
    /// Starts the cluster from the retained volumes of a deleted CacheCluster with the same name. The value is in the
    /// PVCs' label `ringmaster.dev/ring` or, without that, in `ringmaster.dev/cluster`. It can be set only when the
    /// cluster is created, and cannot be removed. Default: none. Example: `6f1e5a4c-95d2-4c8e-b1a7-3e0f52d9c614`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36), regex(pattern = r"^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$"))]
    pub adopt_volumes_of: String,
}

impl CacheCluster {
    /// The UID that identifies the cluster to the ring, the members and their volumes: its own, or that of the cluster
    /// whose volumes it adopts.
    #[must_use]
    pub fn ring_uid(&self) -> &str {
        match self.spec.adopt_volumes_of.as_str() {
            "" => self.metadata.uid.as_deref().unwrap_or_default(),
            adopted => adopted,
        }
    }
}

fn yes() -> bool {
    true
}

/// A CEL rule for the API server. The derive's own syntax does not support structs that are defaulted as a whole.
fn cel(rule: &str, message: &str) -> serde_json::Value {
    cels([(rule, message)])
}

fn cels<const COUNT: usize>(rules: [(&str, &str); COUNT]) -> serde_json::Value {
    rules.map(|(rule, message)| serde_json::json!({ "rule": rule, "message": message })).to_vec().into()
}

/// How much data each member holds, and the eviction policy.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Memory {
    /// The memory for keys and values in each member, at least `16Mi`. The cluster holds `shards` times this amount.
    /// The container's memory limit is higher, to leave room for buffers. Default: `1Gi`. Lowering it evicts the keys
    /// that no longer fit once the rolling update may start, so one change can reduce it by at most half.
    #[schemars(extend("x-kubernetes-validations" = cels([
        ("string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('16Mi')) >= 0", "memory.max must be a quantity of at least 16Mi, in units such as Mi or Gi, for example 1Gi"),
    ])))]
    pub max: Amount,
    /// The memory that all clients of a member may use together for requests, unread replies, queued transactions and
    /// running scripts. One client may use half of it, which limits the size of values, replies and pipelines. It is
    /// added to the container's memory limit. At least `64Mi`. Default: one eighth of `max`, but at least `128Mi`.
    #[schemars(extend("x-kubernetes-validations" = cel("string(self) == '' || (string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0)", "memory.clients must be a quantity of at least 64Mi, for example 256Mi")))]
    #[serde(skip_serializing_if = "Amount::is_none")]
    pub clients: Amount,
    /// The eviction policy: which keys are evicted when memory is full. The names are those of `maxmemory-policy` in
    /// Redis. `noeviction` rejects writes instead. `allkeys-s3fifo` keeps frequently used keys when many others are
    /// used only once. `allkeys-density` prefers small and frequently used keys, which usually gives the fewest misses.
    /// Default: `allkeys-lru`. A policy other than `allkeys-…` changes the defaults of `storage.type`,
    /// `consistency.onDataLoss` and the buckets' `whenFull`, so that the data is kept.
    pub policy: EvictionPolicy,
    /// With `Zstd`, members compress strings of 128 bytes to 256 KiB with dictionaries that they train themselves, so
    /// that more of them fit in `max`. Clients see the same values, at the cost of CPU time. Default: `None`.
    /// Changes apply without replacing members.
    #[serde(skip_serializing_if = "Compression::is_none")]
    pub compression: Compression,
}

impl Default for Memory {
    fn default() -> Self {
        Self {
            max: "1Gi".into(),
            clients: Amount::default(),
            policy: EvictionPolicy::AllkeysLru,
            compression: Compression::None,
        }
    }
}

/// How strings are compressed in memory.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Compression {
    None,
    Zstd,
}

impl Compression {
    #[must_use]
    pub const fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }
}

/// The eviction policies of Redis's `maxmemory-policy`, plus `allkeys-s3fifo` and `allkeys-density`.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EvictionPolicy {
    Noeviction,
    AllkeysLru,
    AllkeysLfu,
    #[serde(rename = "allkeys-s3fifo")]
    AllkeysS3Fifo,
    AllkeysDensity,
    AllkeysRandom,
    VolatileLru,
    VolatileLfu,
    VolatileRandom,
    VolatileTtl,
}

/// The CPU request and limit of each member.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Resources {
    /// The CPU that the scheduler reserves for each member. Default: `100m`, or the limit if one is set.
    #[serde(skip_serializing_if = "Cpu::is_empty")]
    pub requests: Cpu,
    /// The most CPU that each member may use. Default: no limit.
    #[serde(skip_serializing_if = "Cpu::is_empty")]
    pub limits: Cpu,
}

/// An amount of CPU.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Cpu {
    /// CPU in cores, or in millicores with the suffix `m`: `500m` and `0.5` are both half a core. Default: `100m` as
    /// the request (or the limit, if one is set), and no limit.
    #[schemars(schema_with = "cpu_schema")]
    #[serde(skip_serializing_if = "Amount::is_none")]
    pub cpu: Amount,
}

impl Cpu {
    fn is_empty(&self) -> bool {
        self.cpu.is_none()
    }
}

/// The schema of a CPU quantity: a string or a number. A schema that allows both fractions and strings cannot have a
/// type, and so cannot have a rule with a custom message. `spec` rejects invalid values that pass the pattern.
fn cpu_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "x-kubernetes-preserve-unknown-fields": true,
        "pattern": r"^([0-9]+(\.[0-9]*)?|\.[0-9]+)?([munk]|[eE][-+]?[0-9]+)?$",
        "minimum": 0,
        "maxLength": 32,
    })
}

/// When writes are acknowledged, and what happens when copies are missing.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Consistency {
    /// When a write is acknowledged. `inSync`: once every in-sync copy has it, so that a failover does not lose it.
    /// `primary`: once the primary has executed it, which is faster, but a failover may lose the latest writes.
    /// Default: `inSync`.
    pub acks: Acks,
    /// The number of copies, including the primary, that must be in sync for a shard to accept writes. At most
    /// `copies`. Default: `1`, so a shard accepts writes as long as it has one copy.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1 && self <= 5", "consistency.minInSync must be between 1 and copies")))]
    pub min_in_sync: i32,
    /// How long writes wait for a replica that does not acknowledge them, in milliseconds from 250 to 60000. After
    /// that, the replica is marked out of sync and writes are acknowledged without it. Default: `1000`.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 250 && self <= 60000", "consistency.copyLagMs must be between 250 and 60000")))]
    pub copy_lag_ms: i32,
    /// What a shard does after losing its last in-sync copy. `StartEmpty`: it resumes without its data.
    /// `ResumeStale`: it resumes from the most advanced copy that is left, which may lack the latest writes and
    /// deletions, or empty if there is none. `Wait`: it stays unavailable until you choose one of these. Default: `Wait`
    /// with volumes. Without them, `StartEmpty` if `memory.policy` is `allkeys-…`, and otherwise `ResumeStale`.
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
    ResumeStale,
}

/// Which nodes the members may run on.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PlacementRules {
    /// The node label to spread over. Where possible, the copies of a shard run on nodes with different values of this
    /// label. Default: `topology.kubernetes.io/zone`.
    #[schemars(extend("x-kubernetes-validations" = cel("self.size() >= 1 && self.size() <= 253", "placement.spread must be a node label, for example topology.kubernetes.io/zone")))]
    pub spread: String,
    /// Members run only on nodes that have these labels. Default: none. Example: `{pool: cache}`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = rules::KEYS_MAX, "x-kubernetes-validations" = [rules::keys("placement.nodeSelector")]))]
    pub node_selector: BTreeMap<String, String>,
    /// The taints that members tolerate. Default: none. Example: `[{key: pool, value: cache, effect: NoSchedule}]`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tolerations: Vec<Toleration>,
    /// The node affinity of the members, in the same form as a pod's `affinity.nodeAffinity`. Default: none.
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
