//! The bridge's progress report. The bridge sends it to the primaries every second, and the operator reads it from
//! them.

use serde::{Deserialize, Serialize};

/// The body of `/v1/bridge`. That endpoint requires the ring's token, because the report names keys and clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BridgeReport {
    pub phase: BridgePhase,
    /// Progress of the current or last full copy. A total is 0 if it is not known.
    pub keys_done: u64,
    pub keys_total: u64,
    pub bytes_done: u64,
    pub bytes_total: u64,
    /// The latest measured delay between a write at the source and its arrival in all copies. `None` until the initial
    /// copy has caught up.
    pub lag_ms: Option<u64>,
    /// Applications that are still connected to the source.
    pub clients_at_source: Vec<String>,
    /// Things that cannot be migrated, one sentence each.
    pub warnings: Vec<String>,
    /// Why copying has stopped or, after the cut-over, what is wrong at the source.
    pub problem: Option<BridgeProblem>,
    /// Why a requested cut-over has not happened yet.
    pub cut_over_problem: Option<BridgeProblem>,
    pub verification: Option<Verification>,
    /// How long the cut-over paused requests, if this bridge performed it.
    pub held_ms: Option<u64>,
    /// Whether every server of the source refuses writes.
    pub is_fenced: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BridgePhase {
    #[default]
    Checking,
    Copying,
    Following,
    Done,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeProblem {
    /// One CamelCase word.
    pub reason: String,
    pub message: String,
}

/// A comparison of the source with the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Verification {
    /// The value of [`FollowRequests::verify`](crate::FollowRequests::verify) when this verification started.
    pub request: String,
    pub is_finished: bool,
    pub equal: u64,
    /// Keys that differ, or that only one side has.
    pub different: u64,
    /// Keys that changed during every attempt to compare them, or are too large for that.
    pub busy: u64,
    /// Some of the different and busy keys, one sentence each.
    pub examples: Vec<String>,
    /// Why the verification could not finish.
    pub error: Option<String>,
    /// Keys that differed and were copied again.
    #[serde(skip_serializing_if = "is_zero")]
    pub repaired: u64,
    /// After a dry run: the problems that block a cut-over unless the user overrides them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub obstacles: Vec<BridgeProblem>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl Verification {
    #[must_use]
    pub fn has_passed(&self) -> bool {
        self.is_finished && self.different == 0 && self.error.is_none()
    }
}
