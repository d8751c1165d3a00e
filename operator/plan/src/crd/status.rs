//! What the operator reports about a cluster. Some of it the operator reads again itself: see `plan/remembered.rs`.

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use ringmaster_ring::{FeatureLevel, Generation};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::CanaryReport;

/// What the operator last found out about the cache.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheClusterStatus {
    /// The `metadata.generation` of the specification that this status is about.
    pub observed_generation: i64,
    /// The reason of the condition that matters most at present, in one word.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub state: String,
    /// The message of the same condition.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// `Ready`: every shard is served. `Progressing`: the operator is changing something; where it cannot go on, the status is
    /// False and the message says why. `Redundant`: every shard has all of its copies in sync. `Degraded`: something is wrong.
    /// `DataLost`: a shard has lost acknowledged writes at some time. `Persistent`, with `storage` only: every copy in sync writes to its disk.
    /// `Restored`, with `restoreFrom` only: the restore has ended.
    pub conditions: Vec<Condition>,
    /// The image from which members are created, once its canary has passed.
    pub image: String,
    /// The largest `memory.max` of the members that are in sync. The specification can always go back to it.
    #[schemars(length(max = 32))]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub memory: String,
    /// How many times the cache was started empty as a whole. Above 1, all data were lost at some time.
    #[schemars(with = "i64", range(min = 0))]
    pub ring_generation: u32,
    /// The newest version of the ring that was seen in this generation. After the loss of a majority it tells whether the members that
    /// are left missed a change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ring_epoch: Option<i64>,
    /// The feature level that the ring has reached in this generation. Members can only go back to an image that supports it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<i64>,
    /// How many copies the shards have.
    pub copies: CopyCount,
    /// How many shards there are.
    pub shards: ShardCount,
    /// Every member, also those that are about to come or to go.
    pub members: Vec<MemberReport>,
    /// The replacements that are under way or due.
    pub replacing: Vec<ReplacementReport>,
    /// The slots that move from one shard to another, because `shards` was changed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<MoveReport>,
    /// The moves that stand still because the shard that gets the slots is full, and those that were given up for that.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stalls: Vec<StallReport>,
    /// The first member of another image while it is tried, and after it was aborted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub canary: Option<CanaryReport>,
}

impl CacheClusterStatus {
    /// The level that the ring of this generation is known to have reached.
    #[must_use]
    pub fn level_of(&self, generation: Generation) -> Option<FeatureLevel> {
        let level = self.feature_level.filter(|_| self.ring_generation == generation.0)?;
        u32::try_from(level).ok().map(FeatureLevel)
    }
}

/// How many copies the shards have.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CopyCount {
    /// How many copies the specification wants of each shard.
    pub wanted: i32,
    /// How many copies are in sync of the shard that has the fewest.
    pub fewest: i32,
    /// `fewest` and `wanted` in one text, for example `2/2`.
    pub summary: String,
}

/// How many shards there are.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ShardCount {
    /// How many shards the specification wants.
    pub wanted: i32,
    /// How many shards are served.
    pub serving: i32,
    /// `serving` and `wanted` in one text, for example `3/3`.
    pub summary: String,
    /// Selects one pod of each shard, its primary. Autoscalers measure these.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub selector: String,
}

/// Slots on their way from one shard to another. The old shard serves them until the new one has everything.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveReport {
    /// The first and the last hash slot, for example `0-5460`.
    pub slots: String,
    /// The shard that has them.
    pub from: i32,
    /// The shard that gets them.
    pub to: i32,
    /// How much of their data has arrived, in steps of ten percent.
    pub percent: i32,
    /// For how many seconds the data will go on arriving at the present rate, rounded up to a power of two.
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

/// A move of slots that found the shard full which was to get them. Once it is given up, it begins again only with room for `neededBytes`, or
/// after a change of the specification.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StallReport {
    /// The shard that has the slots.
    pub from: i32,
    /// The shard that is full.
    pub to: i32,
    /// The last hash slot of the move.
    pub last_slot: i32,
    /// Since when nothing has arrived.
    pub since: Time,
    /// Whether the move was given up.
    pub given_up: bool,
    /// How much had arrived by then.
    pub arrived_bytes: i64,
    /// How much room the slots are taken to need.
    pub needed_bytes: i64,
    /// How much the shard that has the slots held then. What it has freed since is taken off `neededBytes`.
    pub source_bytes: i64,
}

/// One member.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberReport {
    /// The name of its StatefulSet. Its pod has the same name with `-0` at the end.
    pub name: String,
    /// The shard of which it holds a copy. Absent for a witness, which votes and holds no data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<i32>,
    /// What it is there for.
    pub role: MemberRole,
    /// How it is.
    pub state: MemberCondition,
    /// The zone of its node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The node on which its pod runs.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// How many writes it is behind its primary, rounded up to a power of two. 0 while it is in sync.
    pub lag: i64,
    /// Since when it has been out of sync and out of reach.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absent_since: Option<Time>,
    /// Since when it has not answered the operator, although its pod runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_since: Option<Time>,
    /// How much it has received while it is not in sync: a number that grows with each write and each MiB. For a witness, the
    /// version of the ring that it knows. -1: it answers, and knows no ring. -2: it reads its disk, or writes all its data there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received: Option<i64>,
    /// Since when `received` has not grown, although it should.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_since: Option<Time>,
    /// What is wrong with its place, for example that another copy of its shard runs on the same node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub misplaced: String,
    /// When the operator last looked for a better place and found none. It looks again after ten minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement_tried: Option<Time>,
    /// A hash of the specification from which its last replacement did not start. The next replacement is created from another one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub failed_template: String,
    /// The node on which its last replacement was lost or did not start. The next replacement prefers other nodes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub spare_lost_on: String,
    /// Since when it is to get more memory or larger volumes while it runs. If it has not after 30 seconds, the member is replaced; a volume
    /// that has begun to grow gets ten minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resizing_since: Option<Time>,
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

/// One replacement of a member.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplacementReport {
    /// The member that is to go.
    pub member: String,
    /// The member that is to take its place. Absent until it is created.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub spare: String,
    /// Why the member is replaced: `NodeCordoned`, `Terminating`, `Outdated`, `Lost` or `Misplaced`.
    pub reason: String,
    /// What has to happen next.
    pub waiting_for: String,
}
