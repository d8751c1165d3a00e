//! The `CacheBackup` resource and its status, and what a `CacheCluster` says of backups.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::cel;

const LOCATION: &str = "self.matches('^s3://[a-zA-Z0-9][-a-zA-Z0-9._]*(/[-a-zA-Z0-9._=]+)*/?$')";
const DEADLINE: &str = "self >= 10 && self <= 86400";

/// One backup that is wanted. It cannot be changed.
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
    doc = "One backup of a CacheCluster in object storage. Deleting the resource leaves the backup there.",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.reason"),
    printcolumn(name = "Size", type_ = "string", json_path = ".status.size"),
    printcolumn(name = "Keys", type_ = "integer", json_path = ".status.keys"),
    printcolumn(name = "Verified", type_ = "boolean", json_path = ".status.verified"),
    printcolumn(name = "URL", type_ = "string", json_path = ".status.url", priority = "1"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = "1"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.spec == oldSelf.spec").message("a CacheBackup is one run and cannot be changed: make another one"),
)]
#[serde(rename_all = "camelCase")]
pub struct CacheBackupSpec {
    /// The name of a CacheCluster in this namespace.
    #[schemars(extend("maxLength" = 40, "minLength" = 1))]
    pub cluster: String,
    /// Where it goes: into the folder `CLUSTER/NAME` below this. Default: the cluster's `backup.to`. Example: `s3://bucket/path`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 512, "x-kubernetes-validations" = cel(LOCATION, "to must be like s3://bucket/path")))]
    pub to: String,
    /// The Secret with the credentials, as for the cluster's `backup.secretName`, which is the default.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 253))]
    pub secret_name: String,
    /// After how many seconds from its creation it is given up, from 10 to 86400. Default: the cluster's `backup.deadlineSeconds`, or 3600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-validations" = cel(DEADLINE, "deadlineSeconds must lie between 10 and 86400")))]
    pub deadline_seconds: Option<i32>,
}

/// What has come of the backup.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheBackupStatus {
    /// `Completed` and `Failed` are final.
    pub phase: BackupPhase,
    /// What it waits for, or why it has failed, in one word.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The same in a sentence.
    pub message: String,
    /// `Complete`: the backup is there, and can be restored.
    pub conditions: Vec<Condition>,
    /// Where it is: what `restoreFrom.url` of a new cluster has to name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub url: String,
    /// How many bytes it takes there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<i64>,
    /// The same for people.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub size: String,
    /// About how many keys it holds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<i64>,
    /// All of it was read back after it was written: every checksum was right, and every record could be read.
    pub verified: bool,
    /// When it was completed, or has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finished_at: Option<Time>,
    /// Of a scheduled backup: the URL of the oldest one that it has kept. It has deleted those before.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub oldest_kept: String,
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

/// Where backups go, and when they are taken.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupSettings {
    /// Each backup gets a folder `CLUSTER/NAME` below this. Example: `s3://bucket/path`.
    #[schemars(extend("maxLength" = 512, "x-kubernetes-validations" = cel(LOCATION, "backup.to must be like s3://bucket/path")))]
    pub to: String,
    /// The Secret of this namespace with `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` and, where needed, `AWS_REGION` and `AWS_ENDPOINT_URL`.
    /// Default: none, for a `pod.serviceAccountName` that has a role at AWS.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 253))]
    pub secret_name: String,
    /// When a backup is taken: the five fields of cron, in UTC. Default: only when a CacheBackup is created. Example: `0 3 * * *`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 256))]
    pub schedule: String,
    /// How many scheduled backups stay, at least 1. Each one that is completed deletes the older ones of this cluster. Default: 7.
    #[serde(default = "default_keep")]
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1 && self <= 1000", "backup.keep must lie between 1 and 1000")))]
    pub keep: i32,
    /// After how many seconds a backup is given up, from 10 to 86400. A scheduled one also ends when the next one is due. Default: 3600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-validations" = cel(DEADLINE, "backup.deadlineSeconds must lie between 10 and 86400")))]
    pub deadline_seconds: Option<i32>,
}

fn default_keep() -> i32 {
    7
}

/// The backup with whose data a cluster begins.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreFrom {
    /// The `status.url` of a CacheBackup. Example: `s3://bucket/path/sessions/20261222-0300`.
    #[schemars(extend("maxLength" = 1024, "x-kubernetes-validations" = cel(LOCATION, "restoreFrom.url must be like s3://bucket/path/sessions/20261222-0300")))]
    pub url: String,
    /// The Secret with the credentials, as for `backup.secretName`, which is the default.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 253))]
    pub secret_name: String,
    /// For a CacheBucket in the backup, the CacheBucket of this cluster that gets its keys; `""` leaves them out. Default: the one of the same
    /// name, for which the restore waits. Example: `{shop: shop-copy, blog: ""}`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub buckets: BTreeMap<String, String>,
}
