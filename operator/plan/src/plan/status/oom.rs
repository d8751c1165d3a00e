//! Reports members whose containers were killed for exceeding their memory limit.

use ringmaster_ring::MemberId;

use super::data_loss::is_same_loss;
use crate::Timestamp;
use crate::crd::CacheClusterStatus;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::view::View;

/// The reason of the condition and of the event, as Kubernetes spells it.
pub const OOM_KILLED: &str = "OOMKilled";

/// How long `Degraded` reports a kill.
const REPORT_WINDOW_S: i64 = 900;
/// A kill and a loss of data that are at most this far apart count as cause and effect.
const CAUSE_WINDOW_S: i64 = 120;
const REPORT_PREFIX: &str = "the container of ";
/// The suffix for a loss that an OOM kill caused. It has no digits, so `is_same_loss` ignores it.
const CAUSE: &str = " (members were OOMKilled at that time)";

pub(crate) fn report(view: &View<'_>, draft: &mut Draft) {
    let Some((at, id)) = latest_kill(view, REPORT_WINDOW_S) else { return };
    let limit = view.pod(id).and_then(|pod| pod.memory_limit).map(|limit| format!(" of {limit}")).unwrap_or_default();
    let message =
        format!("{REPORT_PREFIX}{} exceeded its memory limit{limit} at {at} and was OOMKilled", view.name(id));
    draft.warn(OOM_KILLED, message);
}

/// The part of `Degraded` that reports a kill. It changes with each new kill.
#[must_use]
pub fn oom_report(status: &CacheClusterStatus) -> Option<&str> {
    let degraded = status.conditions.iter().find(|condition| condition.type_ == "Degraded")?;
    degraded.message.split("; ").find(|part| part.starts_with(REPORT_PREFIX) && part.ends_with(OOM_KILLED))
}

/// Adds the cause to the message of a loss that coincided with a kill. The cause stays until the next loss.
pub(super) fn with_cause(view: &View<'_>, reason: &str, message: String) -> String {
    let former = view.last_status.data_loss().filter(|former| is_same_loss(former, reason, &message));
    // The kubelet may report the kill some seconds after the loss is known.
    let is_recent = former.is_none_or(|former| view.seconds_since(former.last_transition_time.0) <= CAUSE_WINDOW_S);
    let is_cause = former.is_some_and(|former| former.message.ends_with(CAUSE))
        || is_recent && latest_kill(view, CAUSE_WINDOW_S).is_some();
    if is_cause && !message.ends_with(CAUSE) { message + CAUSE } else { message }
}

fn latest_kill(view: &View<'_>, within_s: i64) -> Option<(Timestamp, MemberId)> {
    let kills = view.observed.workloads.keys().filter_map(|id| Some((view.pod(*id)?.oom_killed_at?, *id)));
    kills.max().filter(|(at, _)| view.seconds_since(*at) <= within_s)
}
