//! The status of a cluster for which the operator has no plan, because it cannot observe it or has no usable spec.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::health::{self, RECONCILING, STALLED};
use super::verdict::ConditionDraft;
use crate::Timestamp;
use crate::crd::{CacheCluster, CacheClusterStatus};
use crate::plan::facts::last_status::LastStatus;
use crate::plan::facts::rounding::whole_seconds;
use crate::plan::facts::vocabulary::{NOT_FORMED, RESTORED};

/// The status of a condition that the operator could not check.
pub const UNKNOWN: &str = "Unknown";

/// Reports why the operator stands still, and withdraws what the previous status said of the cluster's health. `reason`
/// is one CamelCase word. The list of members stays, because later plans read their timers from it.
#[must_use]
pub fn blocked_status(cluster: &CacheCluster, reason: &str, message: String, now: Timestamp) -> CacheClusterStatus {
    let mut status = cluster.status.clone().unwrap_or_default();
    let generation = cluster.metadata.generation.unwrap_or_default();
    let last_status = LastStatus::new(cluster, false, now);
    let progressing =
        ConditionDraft::new(false, reason, message).condition("Progressing", generation, last_status, now);
    status.observed_generation = generation;
    (status.state, status.message) = (progressing.reason.clone(), progressing.message.clone());
    status.conditions.retain(|condition| !["Progressing", RECONCILING, STALLED].contains(&&*condition.type_));
    for condition in status.conditions.iter_mut().filter(|condition| !is_history(condition)) {
        *condition = Condition {
            type_: condition.type_.clone(),
            status: UNKNOWN.to_owned(),
            message: "the operator cannot check this: see the Progressing condition".to_owned(),
            last_transition_time: whole_seconds(last_status.condition_since(&condition.type_, UNKNOWN).unwrap_or(now)),
            ..progressing.clone()
        };
    }
    status.conditions.push(progressing);
    status.conditions.extend(health::of_cluster(cluster, &status.conditions, std::iter::empty(), now));
    (status.copies.fewest, status.copies.summary) = (0, format!("?/{}", status.copies.wanted));
    (status.shards.serving, status.shards.summary) = (0, format!("?/{}", status.shards.wanted));
    status
}

/// Whether a condition says what has happened, or has not happened yet. Later plans read these back.
fn is_history(condition: &Condition) -> bool {
    let is_loss = condition.type_ == "DataLost" && condition.status == "True";
    is_loss || condition.type_ == RESTORED || condition.reason == NOT_FORMED
}
