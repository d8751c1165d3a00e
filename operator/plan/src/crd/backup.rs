//! The `CacheBackup` resource and its status, and the backup and restore settings of a `CacheCluster`.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::cel;

const LOCATION: &str = "self.matches('^s3://[a-zA-Z0-9][-a-zA-Z0-9._]*(/[-a-zA-Z0-9._=]+)*/?$')";
const ORIGIN: &str = "self.matches('^s3://[a-zA-Z0-9][-a-zA-Z0-9._]*(/.*)?$') \
    || self.matches('(?i)^((redis|valkey)s?([-+]sentinel)?|memcached)://[^@?]+$')";
const DEADLINE: &str = "self >= 10 && self <= 86400";

/// The backup to take. It cannot be changed after creation.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[kube(
    group = "cache.ringmaster.dev",
    version = "v1alpha1",
    kind = "CacheBackup",
    plural = "cachebackups",
    category = "all",
    namespaced,
    status = "CacheBackupStatus",
    selectable = ".spec.cluster",
    derive = "PartialEq",
    doc = "One backup of a CacheCluster in object storage. Deleting this resource does not delete the stored backup.",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.reason"),
    printcolumn(name = "Size", type_ = "string", json_path = ".status.size"),
    printcolumn(name = "Keys", type_ = "integer", json_path = ".status.keys"),
    printcolumn(name = "Verified", type_ = "boolean", json_path = ".status.verified"),
    printcolumn(name = "URL", type_ = "string", json_path = ".status.url", priority = "1"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = "1"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.spec == oldSelf.spec").message("the spec of a CacheBackup cannot be changed: create a new CacheBackup"),
)]
#[serde(rename_all = "camelCase")]
pub struct CacheBackupSpec {
    /// The name of the CacheCluster to back up, in this namespace.
    #[schemars(extend("maxLength" = 40, "minLength" = 1))]
    pub cluster: String,
    /// The S3 location. The backup is stored in the folder `CLUSTER/NAME` under it. Default: the cluster's `backup.to`.
    /// Example: `s3://bucket/path`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 512, "x-kubernetes-validations" = cel(LOCATION, "to must be an S3 URL such as s3://bucket/path")))]
    pub to: String,
    /// The Secret with the S3 credentials, in the same form as for the cluster's `backup.secretName`. Default: the
    /// cluster's `backup.secretName`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 253, "x-kubernetes-validations" = [super::rules::object_name("secretName")]))]
    pub secret_name: String,
    /// The backup fails if it has not finished this many seconds after its creation, from 10 to 86400. Default: the
    /// cluster's `backup.deadlineSeconds`, or `3600`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-validations" = cel(DEADLINE, "deadlineSeconds must be between 10 and 86400")))]
    pub deadline_seconds: Option<i32>,
}

/// The progress and result of the backup.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheBackupStatus {
    /// The `metadata.generation` that this status describes, or 0 until the operator has seen the backup.
    // It has no default, because backups that ended under an earlier operator lack it and are never updated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The phase of the backup. `Completed` and `Failed` are final.
    pub phase: BackupPhase,
    /// A one-word reason why the backup is waiting or has failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// A human-readable explanation of the phase and reason.
    pub message: String,
    /// The condition `Complete` is true once the backup is stored and can be restored.
    pub conditions: Vec<Condition>,
    /// The location of the backup. To restore it, use this as `restoreFrom.url` of a new cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub url: String,
    /// The size of the stored backup, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<i64>,
    /// The size of the stored backup, in human-readable form.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub size: String,
    /// The approximate number of keys in the backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<i64>,
    /// Whether the whole backup was read back after it was written, with every checksum correct and every record
    /// readable.
    pub verified: bool,
    /// When the backup completed or failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finished_at: Option<Time>,
    /// For a scheduled backup, the URL of the oldest backup within `keep`. Older scheduled backups were deleted, except
    /// those in `keptBeforeDrop`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub oldest_kept: String,
    /// The folders beside `oldestKept` that were retained beyond `keep`, because the cluster or a bucket has since
    /// lost more than half of their keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept_before_drop: Vec<String>,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupPhase {
    #[default]
    Pending,
    Running,
    Completed,
    Failed,
}

impl BackupPhase {
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Self::Completed | Self::Failed)
    }
}

/// Where backups are stored, and their schedule.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupSettings {
    /// The S3 location. Each backup is stored in a folder `CLUSTER/NAME` under it. Example: `s3://bucket/path`.
    #[schemars(extend("maxLength" = 512, "x-kubernetes-validations" = cel(LOCATION, "backup.to must be an S3 URL such as s3://bucket/path")))]
    pub to: String,
    /// A Secret in this namespace with `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, and optionally `AWS_REGION` and
    /// `AWS_ENDPOINT_URL`. Default: none, which requires a `pod.jobServiceAccountName` that is bound to an AWS IAM role.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 253, "x-kubernetes-validations" = [super::rules::object_name("secretName")]))]
    pub secret_name: String,
    /// The backup schedule, as a five-field cron expression in UTC. Default: none, so a backup is taken only when you
    /// create a CacheBackup. Example: `0 3 * * *`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 256))]
    pub schedule: String,
    /// The number of scheduled backups to retain, from 1 to 1000. When one completes, this cluster's older scheduled
    /// backups are deleted, except the last one before a large drop in keys. Default: `7`.
    #[serde(default = "default_keep")]
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1 && self <= 1000", "backup.keep must be between 1 and 1000")))]
    pub keep: i32,
    /// The timeout of a backup, in seconds from 10 to 86400. A scheduled backup is also stopped when the next one is
    /// due. Default: `3600`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-validations" = cel(DEADLINE, "backup.deadlineSeconds must be between 10 and 86400")))]
    pub deadline_seconds: Option<i32>,
}

fn default_keep() -> i32 {
    7
}

/// The initial data of a new cluster.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreFrom {
    /// The `status.url` of a CacheBackup; the S3 URL of an RDB file, or of a folder of them; a Redis or Valkey, written
    /// as in `follow.url`; or `memcached://HOST:PORT`. Example: `s3://bucket/path/sessions/20261222-0300`.
    #[schemars(extend("maxLength" = 1024, "x-kubernetes-validations" = cel(ORIGIN, "restoreFrom.url must be an S3 URL such as s3://bucket/path/sessions/20261222-0300, or a redis:// or memcached:// URL without credentials")))]
    pub url: String,
    /// The Secret with the credentials, in the form of `backup.secretName` for S3 and of `follow.secretName` for a
    /// server. Default: `backup.secretName` for S3, otherwise none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 253, "x-kubernetes-validations" = [super::rules::object_name("secretName")]))]
    pub secret_name: String,
    /// Maps each CacheBucket in the backup to the CacheBucket of this cluster that receives its keys. `""` skips a
    /// bucket. Default: the bucket of the same name; the restore waits until it exists. Example: `{shop: shop-copy,
    /// blog: ""}`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub buckets: BTreeMap<String, String>,
    /// Glob patterns of keys that are left out of RDB files or of a server's data. It cannot be used with a backup.
    /// Default: none. Example: `["tmp:*"]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skip_keys: Vec<String>,
    /// The longest lifetime of a key that is copied from memcached, in seconds. Default: `300`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1", "restoreFrom.maxTtlSeconds must be at least 1")))]
    pub max_ttl_seconds: Option<i32>,
}
