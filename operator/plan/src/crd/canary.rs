//! What the status says about the first member of another image.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The first member of another image, which has to prove itself before any other is made from that image.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CanaryReport {
    /// The name of its StatefulSet.
    pub member: String,
    /// The image that it tries.
    pub image: String,
    /// A hash of the specification that it was made from.
    pub template: String,
    /// `maintenance.canarySeconds` as it was for this canary.
    #[schemars(with = "i64", range(min = 0))]
    pub seconds: u32,
    /// How far it has come.
    pub phase: CanaryPhase,
    /// From when the time of this phase counts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// What was last wrong with it: `DoesNotStart`, `Ended`, `OutOfSync`, `Failing` or `Slow`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The same in a sentence, with figures; or what a canary that passed was compared by.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// How often it has dropped out of the in-sync set or lost its shard.
    #[schemars(with = "i64", range(min = 0))]
    pub dropouts: u32,
    /// How often it has done worse than the primary before it.
    #[schemars(with = "i64", range(min = 0))]
    pub doubts: u32,
    /// Counters of members, which the operator reads again. Their form may change.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub counters: String,
}

/// How far a canary has come.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CanaryPhase {
    /// Is not in sync.
    #[default]
    Starting,
    /// Is a replica, while the primary of its shard is measured.
    Following,
    /// Is the primary of its shard, and is measured.
    Serving,
    /// Takes the place of its member, and the others follow.
    Passed,
    /// Is taken back. No other canary is made from the same specification.
    Aborted,
}
