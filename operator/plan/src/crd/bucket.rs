//! The `CacheBucket` resource as users write it, and its status.

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Amount, cel};

/// The bucket that is wanted. Every field but `cluster` has a default.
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
    doc = "A part of a CacheCluster with keys, an address, a password and limits of its own. Deleting it deletes its keys.",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Ready", type_ = "string", json_path = r#".status.conditions[?(@.type=="Ready")].status"#),
    printcolumn(name = "State", type_ = "string", json_path = ".status.state"),
    printcolumn(name = "Keys", type_ = "integer", json_path = ".status.keys"),
    printcolumn(name = "Bytes", type_ = "integer", json_path = ".status.bytes"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = "1"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.metadata.name.size() <= 63 && self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$') && self.metadata.name != 'default'")
        .message("metadata.name must be at most 63 lower-case letters, digits and '-', begin with a letter, and not be default: a Service and a user are named after it"),
    validation = Rule::new("self.metadata.name != self.spec.cluster")
        .message("a bucket needs another name than its cluster, whose Service has that name"),
)]
#[serde(rename_all = "camelCase")]
pub struct CacheBucketSpec {
    /// The name of a CacheCluster in this namespace that asks for a password. It cannot be changed later.
    #[x_kube(
        validation = Rule::new("self.size() >= 1 && self.size() <= 40").message("cluster must name a CacheCluster of this namespace"),
        validation = Rule::new("self == oldSelf").message("cluster cannot be changed, because the keys would not move: make another bucket"),
    )]
    pub cluster: String,
    /// How much memory its keys and values may take in all shards together, at least 1Mi. Beyond it, keys of this bucket are evicted.
    /// Each shard has a share. Default: 64Mi.
    #[serde(default = "default_memory")]
    #[x_kube(validation = Rule::new("string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1Mi')) >= 0").message("memory must be a quantity of at least 1Mi, for example 256Mi"))]
    pub memory: Amount,
    /// How many requests all shards together execute for it each second. Further ones wait; HTTP answers 429. Each shard has a share.
    /// Default: 0, which stands for no limit.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self >= 0 && self <= 100000000").message("requestsPerSecond must lie between 0 (no limit) and 100000000"))]
    pub requests_per_second: i32,
    /// For how long keys live that are written from now on. Default: as clients say.
    #[serde(default)]
    pub ttl: BucketTtl,
    /// What port 11211 of its Service asks of memcached's clients. `Password`: the bucket's name and password. `Open`: nothing, for clients
    /// that cannot send them; then everybody who reaches the members can use the bucket. Default: Password.
    #[serde(default)]
    pub memcached: MemcachedAccess,
}

fn default_memory() -> Amount {
    "64Mi".into()
}

/// For how long keys live.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BucketTtl {
    /// The time to live of keys that are written without one. Each ends up to a tenth earlier, so that they do not end together. Default:
    /// `max`. Example: 1h.
    #[schemars(extend("maxLength" = 32, "x-kubernetes-validations" = cel(DURATION, "ttl.default must be a duration such as 90s, 30m or 24h")))]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub default: String,
    /// The longest time to live. A longer one is cut to this. Default: no limit. Example: 24h.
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

/// What the operator last found out about the bucket.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheBucketStatus {
    /// The `metadata.generation` of the specification that this status is about.
    pub observed_generation: i64,
    /// The reason of the condition that matters most at present, in one word.
    pub state: String,
    /// The message of the same condition.
    pub message: String,
    /// `Ready`: the bucket is served. `Accepted`: its specification is in force; where it is not, the former one holds.
    pub conditions: Vec<Condition>,
    /// The host of its Service: port 6379 for Redis clients, 80 for HTTP, 11211 for memcached.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub endpoint: String,
    /// The Secret with its address and its password, as the Service Binding specification names it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub binding: Option<LocalObjectReference>,
    /// How many keys it has, as of the last minute.
    pub keys: i64,
    /// How much memory they take.
    pub bytes: i64,
}
