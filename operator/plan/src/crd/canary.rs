//! The status of the canary, the first member that runs a new image.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The first member that runs a new image. It must pass before the rolling update continues.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CanaryReport {
    /// The name of the canary's StatefulSet.
    pub member: String,
    /// The image under test.
    pub image: String,
    /// A hash of the spec that the canary was created from.
    pub template: String,
    /// The value of `maintenance.canarySeconds` that applies to this canary.
    #[schemars(with = "i64", range(min = 0))]
    pub seconds: u32,
    /// `Starting`: the canary is not in sync. `Following`: it is a replica, while its shard's primary is measured as a
    /// baseline. `Serving`: it is the primary, and is measured. `Passed`: the rolling update continues. `Aborted`: the
    /// update is rolled back, and this spec is not tried again.
    pub phase: CanaryPhase,
    /// When the timer of the current phase started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// The canary's latest problem: `DoesNotStart`, `Ended`, `OutOfSync`, `Differs`, `Failing` or `Slow`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// An explanation of the problem, with measurements. For a canary that passed, what was compared.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// How many times the canary dropped out of the in-sync set or lost the primary role.
    #[schemars(with = "i64", range(min = 0))]
    pub dropouts: u32,
    /// How many times the canary performed worse than the previous primary.
    #[schemars(with = "i64", range(min = 0))]
    pub doubts: u32,
    /// Member counters that the operator stores for its own use. The format may change.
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
