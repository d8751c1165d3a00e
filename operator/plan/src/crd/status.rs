//! The status of a `CacheCluster`. The operator reads some of it back in later reconciliations: see
//! `plan/facts/last_status.rs`.

use std::fmt;

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use ringmaster_ring::{FeatureLevel, Generation};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CanaryReport, FollowStatus};

/// The most recently observed state of the cache cluster.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheClusterStatus {
    /// The `metadata.generation` that this status describes.
    pub observed_generation: i64,
    /// The one-word reason of the most important condition.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub state: String,
    /// The message of the most important condition.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// `Ready`: every shard is serving. `Progressing`: the operator is making a change; if the change is blocked, this
    /// is False and the message says why. `Redundant`: all copies of every shard are in sync. `Degraded`: something
    /// needs attention. `DataLost`: a shard has lost acknowledged writes at some point. `Persistent` (only with
    /// `storage`): every in-sync copy is writing to its disk. `Restored` (only with `restoreFrom`): the restore has
    /// finished. `CaughtUp` (only with `follow`): the copy is at most a second behind the source. `Reconciling` and
    /// `Stalled` (only while True): summaries for deployment tools such as Flux. `CopiesDiffer` (only while True): a
    /// copy's data differs from its primary's.
    pub conditions: Vec<Condition>,
    /// The connection Secret, with `host`, `port`, `uri`, `sidecar-host`, `sidecar-uri` and, if clients need them,
    /// `username` and `password`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub binding: Option<LocalObjectReference>,
    /// The image that new members are created from. It changes when the canary of a new image passes.
    pub image: String,
    /// The largest `memory.max` among the in-sync members. The spec can always be set back to this value.
    #[schemars(length(max = 32))]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub memory: String,
    /// How many times as much memory the data would need without compression, such as `3.1`. Absent if nothing is
    /// compressed.
    #[schemars(length(max = 32))]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub compression_ratio: String,
    /// How many times the whole cluster was bootstrapped or recovered. A value above 1 means that the ring was lost and
    /// formed again; the condition `DataLost` says whether data was lost.
    #[schemars(with = "i64", range(min = 0))]
    pub ring_generation: u32,
    /// Internal. The newest ring version that the operator has seen in this generation. After a loss of quorum, it shows whether
    /// the surviving members missed a change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ring_epoch: Option<i64>,
    /// The feature level that the ring has reached in this generation. Members can be rolled back only to an image that
    /// supports this level.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<i64>,
    /// The desired and in-sync number of copies per shard.
    pub copies: CopyCount,
    /// The desired and serving number of shards.
    pub shards: ShardCount,
    /// The applications' open connections. The counts are updated once they are off by more than a tenth.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<ConnectionCount>,
    /// All members, including those that are starting or leaving.
    pub members: Vec<MemberReport>,
    /// The replacements that are in progress or pending.
    pub replacing: Vec<ReplacementReport>,
    /// The slot migrations that are in progress after a change of `shards`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<MoveReport>,
    /// Internal. The slot migrations that are stalled or were abandoned because the target shard is full.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stalls: Vec<StallReport>,
    /// The first member that runs a new image. Present while it is being tested, and after a rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub canary: Option<CanaryReport>,
    /// The state of the migration. Present with `spec.follow`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub follow: Option<FollowStatus>,
    /// What did not carry over from the RDB files or the server in `spec.restoreFrom`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub import_warnings: Vec<String>,
    /// Internal. The last spec that was accepted, as JSON. Repairs and drains continue from it while `spec` is refused.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub accepted_spec: String,
}

impl CacheClusterStatus {
    /// The level that the ring of this generation is known to have reached.
    #[must_use]
    pub fn level_of(&self, generation: Generation) -> Option<FeatureLevel> {
        let level = self.feature_level.filter(|_| self.ring_generation == generation.0)?;
        u32::try_from(level).ok().map(FeatureLevel)
    }
}

/// The desired and in-sync number of copies per shard.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CopyCount {
    /// The desired number of copies of each shard.
    pub wanted: i32,
    /// The lowest number of in-sync copies that any shard has.
    pub fewest: i32,
    /// `fewest` and `wanted` for display, for example `2/2`.
    pub summary: String,
}

/// The applications' open connections.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ConnectionCount {
    /// The connections through a sidecar, which survive the replacement of their member.
    pub with_sidecar: i32,
    /// All other connections.
    pub without_sidecar: i32,
}

/// The desired and serving number of shards.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ShardCount {
    /// The desired number of shards.
    pub wanted: i32,
    /// The number of shards that are serving requests.
    pub serving: i32,
    /// `serving` and `wanted` for display, for example `3/3`.
    pub summary: String,
    /// A label selector that matches the primary pod of each shard. Autoscalers measure these pods.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub selector: String,
}

/// A slot migration. The source shard serves the slots until the target shard has all of their data.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveReport {
    /// The range of hash slots, for example `0-5460`.
    pub slots: String,
    /// The source shard.
    pub from: i32,
    /// The target shard.
    pub to: i32,
    /// The percentage of the data that has been transferred, in steps of 10.
    pub percent: i32,
    /// The estimated seconds remaining at the current rate, rounded up to a power of two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds_left: Option<i64>,
}

impl fmt::Display for MoveReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { slots, from, to, percent, seconds_left } = self;
        write!(f, "slots {slots} from shard {from} to shard {to} ({percent}%")?;
        match seconds_left {
            Some(seconds) => write!(f, ", {seconds} s left)"),
            None => f.write_str(")"),
        }
    }
}

/// A slot migration whose target shard is full. An abandoned migration is retried only when the target has room for
/// `neededBytes`, or after the spec changes.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StallReport {
    /// The source shard.
    pub from: i32,
    /// The target shard, which is full.
    pub to: i32,
    /// The last hash slot of the migration.
    pub last_slot: i32,
    /// When the migration stopped making progress.
    pub since: Time,
    /// Whether the migration was abandoned.
    pub given_up: bool,
    /// The bytes that had been transferred when the migration stalled.
    pub arrived_bytes: i64,
    /// The estimated memory that the slots need, in bytes.
    pub needed_bytes: i64,
    /// The bytes that the source shard held when the migration stalled. Memory that it has freed since then is
    /// subtracted from `neededBytes`.
    pub source_bytes: i64,
    /// Whether the target's memory filled with data that cannot move to its disk tier. The tier's free space does not count then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tier_exhausted: bool,
}

/// The state of one member.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberReport {
    /// The name of the member's StatefulSet. Its pod has the same name with the suffix `-0`.
    pub name: String,
    /// The shard that the member holds a copy of. Absent for a witness, which votes but holds no data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<i32>,
    /// `Primary`: serves its shard. `Copy`: a replica that can take over. `Spare`: will replace another member.
    /// `Witness`: votes but holds no data. `Retired`: was replaced, and still redirects clients. `Founder`: one of the
    /// first members, before they form the ring.
    pub role: MemberRole,
    /// `Starting`: has not responded yet. `Syncing`: is receiving its shard's data. `InSync`: is up to date. `Leaving`:
    /// is terminating, and serves until its replacement takes over. `Absent`: is out of sync and unreachable.
    /// `Lingering`: was replaced, and waits for its last clients to leave.
    pub state: MemberCondition,
    /// The zone of the member's node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The node that the member's pod runs on.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The number of writes that the member is behind its primary, rounded up to a power of two. 0 while it is in sync.
    pub lag: i64,
    /// When the member became out of sync and unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absent_since: Option<Time>,
    /// Internal. When the member stopped responding to the operator although its pod is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_since: Option<Time>,
    /// Internal. A sync progress counter that grows with each write and each MiB received. For a witness, the ring version that
    /// it knows. -1 means that the member responds but knows no ring. -2 means that it is loading from disk or writing
    /// all of its data to disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received: Option<i64>,
    /// Internal. When `received` stopped growing although the member is still syncing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_since: Option<Time>,
    /// What is wrong with the member's placement, for example that another copy of its shard runs on the same node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub misplaced: String,
    /// Internal. When the operator last looked for a better node and found none. It tries again after ten minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement_tried: Option<Time>,
    /// Internal. A hash of the spec with which the member's last spare failed to start. The next spare is created from a
    /// different spec.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub failed_template: String,
    /// Internal. The node on which the member's last spare was lost or failed to start. The next spare prefers other nodes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub spare_lost_on: String,
    /// Internal. When an in-place resize of the member's memory or volumes was requested. If it has not taken effect after 30
    /// seconds, the member is replaced. A volume that has started to expand gets ten minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resizing_since: Option<Time>,
    /// Internal. When the operator first tried to create the member's StatefulSet, while it does not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creating_since: Option<Time>,
}

/// What a member is there for.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRole {
    /// Serves its shard.
    Primary,
    /// Holds a copy of its shard, from which it can take over.
    Copy,
    /// Is to replace another member.
    Spare,
    /// Votes, and holds no data.
    Witness,
    /// Was replaced, and redirects clients for a while.
    Retired,
    /// Is one of the first members, which have not formed a ring yet.
    Founder,
}

/// How a member is.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberCondition {
    /// Was created, and has not answered yet.
    Starting,
    /// Receives the data of its shard.
    Syncing,
    InSync,
    /// Was asked to end, and serves until its replacement has taken over.
    Leaving,
    /// Is out of sync and out of reach.
    Absent,
    /// Was replaced, and waits until its last client has left.
    Lingering,
}

/// The replacement of one member.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplacementReport {
    /// The member that is being replaced.
    pub member: String,
    /// The member that will take its place. Absent until it is created.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub spare: String,
    /// Why the member is replaced: `NodeCordoned`, `Terminating`, `Outdated`, `Lost`, `Misplaced` or `Differs`.
    pub reason: String,
    /// What the replacement is waiting for.
    pub waiting_for: String,
}
