//! The `CacheBucket` resource as users write it, and its status.

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use ringmaster_ring::BucketPlacement;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Amount, cel};

/// One change may lower `memory` by at most half, or to any amount that still holds the bucket's current data.
const LESS_MEMORY: &str = "!isQuantity(string(self.spec.memory)) || !isQuantity(string(oldSelf.spec.memory)) \
    || quantity(string(self.spec.memory)).add(quantity(string(self.spec.memory)))\
    .compareTo(quantity(string(oldSelf.spec.memory))) >= 0 \
    || !has(self.status) || !has(self.status.bytes) \
    || quantity(string(self.spec.memory)).sub(self.status.bytes).compareTo(quantity('0')) >= 0";

/// The desired state of the bucket. Only `cluster` is required.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[kube(
    group = "cache.ringmaster.dev",
    version = "v1alpha1",
    kind = "CacheBucket",
    plural = "cachebuckets",
    shortname = "cb",
    category = "all",
    namespaced,
    status = "CacheBucketStatus",
    derive = "PartialEq",
    doc = "A tenant of a CacheCluster, with its own keyspace, address, password and limits. Deleting it deletes its keys.",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Ready", type_ = "string", json_path = r#".status.conditions[?(@.type=="Ready")].status"#),
    printcolumn(name = "State", type_ = "string", json_path = ".status.state"),
    printcolumn(name = "Keys", type_ = "integer", json_path = ".status.keys"),
    printcolumn(name = "Bytes", type_ = "integer", json_path = ".status.bytes"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = "1"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.metadata.name.size() <= 63 && self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$') && self.metadata.name != 'default'")
        .message("metadata.name must be at most 63 lowercase letters, digits and '-', start with a letter and not be default, because a Service and a user are named after it"),
    validation = Rule::new(LESS_MEMORY)
        .message("memory cannot be reduced by more than half in one change, because keys that no longer fit are evicted immediately: reduce it in steps"),
    validation = Rule::new("self.metadata.name != self.spec.cluster")
        .message("metadata.name must differ from spec.cluster, because the cluster's Service already has that name"),
)]
#[serde(rename_all = "camelCase")]
pub struct CacheBucketSpec {
    /// The name of a CacheCluster in this namespace. That cluster must require a password. It cannot be changed after
    /// the bucket is created.
    #[x_kube(
        validation = Rule::new("self.size() >= 1 && self.size() <= 40").message("cluster must name a CacheCluster in this namespace"),
        validation = Rule::new("self == oldSelf").message("cluster cannot be changed, because the keys would not be migrated: create a new CacheBucket"),
    )]
    pub cluster: String,
    /// Where the bucket's keys are stored. `Spread`: on all shards, so the keys of one transaction or script need a
    /// common hash tag. `OneShard`: together on one shard, so any keys can be combined, as on a single server; the
    /// bucket must then fit in one shard. It cannot be changed after the bucket is created. Default: `Spread`.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self == oldSelf").message("placement cannot be changed, because the keys would not be migrated: create a new CacheBucket"))]
    pub placement: KeyPlacement,
    /// What happens above the memory quota. `Evict`: the bucket's own keys are evicted. `Reject`: writes that need
    /// memory fail with `OOM`; use this for job queues. Default: `Evict` if the cluster's `memory.policy` is
    /// `allkeys-…`, otherwise `Reject`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when_full: Option<WhenFull>,
    /// The memory quota for the keys and values in all of the bucket's databases, at least `1Mi`. It is divided among
    /// the shards that store the bucket. If the data would no longer fit, one change can reduce it by at most half.
    /// Default: `64Mi`.
    #[serde(default = "default_memory")]
    #[x_kube(validation = Rule::new("string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1Mi')) >= 0").message("memory must be a quantity of at least 1Mi, for example 256Mi"))]
    pub memory: Amount,
    /// Whether the bucket's strings are compressed, with dictionaries of its own: `Zstd` or `None`. The quota counts
    /// their compressed size. Default: the cluster's `memory.compression`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<super::Compression>,
    /// The rate limit of the bucket, divided among its shards. Requests above the limit are delayed; over HTTP they get
    /// status 429. Default: `0`, which means no limit.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self >= 0 && self <= 100000000").message("requestsPerSecond must be between 0 (no limit) and 100000000"))]
    pub requests_per_second: i32,
    /// The default and maximum time to live (TTL) of keys. Changes apply only to later writes. Default: none, so
    /// clients choose the TTL.
    #[serde(default)]
    pub ttl: BucketTtl,
    /// How memcached clients authenticate on port 11211 of the bucket's Service. `Password`: with the bucket's name and
    /// password. `Open`: not at all, for clients that cannot authenticate; anyone who can reach the members can then
    /// use the bucket. Default: `Password`.
    #[serde(default)]
    pub memcached: MemcachedAccess,
    /// With `true`, the API server refuses to delete this CacheBucket. It needs the admission policy that the chart
    /// installs. Default: `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deletion_protection: bool,
}

fn default_memory() -> Amount {
    "64Mi".into()
}

/// The default and maximum time to live of keys.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BucketTtl {
    /// The TTL of keys that are written without one. Each key's TTL is shortened by up to 10%, so that keys do not all
    /// expire together. Default: the value of `max`. Example: `1h`.
    #[schemars(extend("maxLength" = 32, "x-kubernetes-validations" = cel(DURATION, "ttl.default must be a duration such as 90s, 30m or 24h")))]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub default: String,
    /// The maximum TTL. Longer TTLs are reduced to this value. Default: no limit. Example: `24h`.
    #[schemars(extend("maxLength" = 32, "x-kubernetes-validations" = cel(DURATION, "ttl.max must be a duration such as 90s, 30m or 24h")))]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub max: String,
}

const DURATION: &str = "self.matches('^([0-9]+h)?([0-9]+m)?([0-9]+s)?$')";

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemcachedAccess {
    #[default]
    Password,
    Open,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyPlacement {
    #[default]
    Spread,
    OneShard,
}

impl From<KeyPlacement> for BucketPlacement {
    fn from(placement: KeyPlacement) -> Self {
        match placement {
            KeyPlacement::Spread => Self::Spread,
            KeyPlacement::OneShard => Self::OneShard,
        }
    }
}

#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhenFull {
    Evict,
    Reject,
}

/// The most recently observed state of the bucket.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheBucketStatus {
    /// The `metadata.generation` that this status describes.
    pub observed_generation: i64,
    /// The one-word reason of the most important condition.
    pub state: String,
    /// The message of the most important condition.
    pub message: String,
    /// `Ready`: the bucket is serving requests. `Accepted`: the current spec is in effect; while this is false, the
    /// previous spec applies.
    pub conditions: Vec<Condition>,
    /// The hostname of the bucket's Service. It has port 6379 for Redis clients, 80 for HTTP and 11211 for memcached.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub endpoint: String,
    /// The Secret with the bucket's address and password, in the format of the Service Binding specification.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub binding: Option<LocalObjectReference>,
    /// The number of keys in the bucket, at most a minute old.
    pub keys: i64,
    /// The memory that the bucket's keys and values use, in bytes.
    pub bytes: i64,
    /// How many times as much memory the bucket would need without compression, such as `3.1`. Absent if nothing is
    /// compressed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub compression_ratio: String,
}
