//! Summarizes a resource's conditions as `Reconciling` or `Stalled`, which deployment tools such as Flux wait on.
//!
//! By the convention of kstatus, they are present only while they are true. A resource with neither is healthy.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::conditions::{IDLE_REASONS, SETTLED};
use super::verdict;
use crate::Timestamp;
use crate::accepted::{PASSWORD_UNDECIDED, STORAGE_UNDECIDED};
use crate::crd::CacheCluster;
use crate::plan::facts::rounding::whole_seconds;
use crate::plan::facts::vocabulary::{Blocker, EVERY_COPY_LOST, INVALID_SPEC, MEMBERS_TOO_OLD, ROLL_ABORTED};

pub(crate) const RECONCILING: &str = "Reconciling";
pub(crate) const STALLED: &str = "Stalled";

/// Problems that never resolve on their own. Tools stop waiting at `Stalled`, so a missing Secret or node is not
/// listed.
const PERMANENT: [&str; 11] = [
    "VolumesMissing",
    "WouldStartEmpty",
    INVALID_SPEC,
    ROLL_ABORTED,
    "ImageTooOld",
    "BucketsNeedPassword",
    "FollowRemoved",
    "RestoreGivenUp",
    EVERY_COPY_LOST,
    PASSWORD_UNDECIDED,
    STORAGE_UNDECIDED,
];
/// How long any other problem may block progress. This is also the default for a Deployment.
const PROGRESS_DEADLINE_S: i64 = 600;

/// A summary condition of type `kind`, with the reason and the message of its cause.
pub(crate) fn summary(kind: &str, cause: &Condition, former: &[Condition], now: Timestamp) -> Condition {
    let since = find(former, kind).map_or_else(|| whole_seconds(now), |same| same.last_transition_time.clone());
    Condition { type_: kind.to_owned(), status: "True".to_owned(), last_transition_time: since, ..cause.clone() }
}

/// The summary of a cluster's new `conditions`. `problems` are all blockers and warnings, since a condition has the
/// reason of only the first.
pub(super) fn of_cluster<'a>(
    cluster: &CacheCluster,
    conditions: &[Condition],
    mut problems: impl Iterator<Item = &'a Blocker>,
    now: Timestamp,
) -> Option<Condition> {
    let former = cluster.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    let progressing = find(conditions, "Progressing")?;
    // Members that are too old are a permanent problem unless a rolling update is replacing them.
    let is_permanent = |reason: &str| {
        PERMANENT.contains(&reason) || reason == MEMBERS_TOO_OLD && [SETTLED, reason].contains(&&*progressing.reason)
    };
    if is_permanent(&progressing.reason) {
        return Some(summary(STALLED, progressing, former, now));
    }
    if let Some(Blocker { reason, message }) = problems.find(|problem| is_permanent(&problem.reason)).cloned() {
        let message = verdict::truncate(message);
        return Some(Condition { reason, message, ..summary(STALLED, progressing, former, now) });
    }
    if IDLE_REASONS.contains(&progressing.reason.as_str()) {
        let mut required = ["Ready", "Redundant"].into_iter().filter_map(|kind| find(conditions, kind));
        return required.find(|it| it.status != "True").map(|unmet| summary(RECONCILING, unmet, former, now));
    }
    let is_stalled = progressing.status == "False" && is_overdue(progressing, former, now);
    Some(summary(if is_stalled { STALLED } else { RECONCILING }, progressing, former, now))
}

/// Whether progress has been blocked past the deadline. A change to a stalled cluster's spec starts a new deadline.
fn is_overdue(blocked: &Condition, former: &[Condition], now: Timestamp) -> bool {
    let is_old = |it: &Condition| now.as_second() - it.last_transition_time.0.as_second() >= PROGRESS_DEADLINE_S;
    // `Progressing` is also False while the cluster is settled, so its time alone says nothing.
    is_old(blocked) && find(former, RECONCILING).is_some_and(is_old)
        || find(former, STALLED).is_some_and(|stalled| stalled.observed_generation == blocked.observed_generation)
}

fn find<'a>(conditions: &'a [Condition], kind: &str) -> Option<&'a Condition> {
    conditions.iter().find(|condition| condition.type_ == kind)
}
