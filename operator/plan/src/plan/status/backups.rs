//! Reports the progress and the outcome of a restore, and an invalid backup schedule.

use ringmaster_ring::Generation;

use super::follow;
use crate::backups::Schedule;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::view::View;
use crate::plan::facts::vocabulary::{Blocker, RESTORED};

/// The `Ready` reason of a cluster that is waiting for a restore.
pub(super) const RESTORING: &str = "Restoring";

/// The [`RESTORED`] condition: whether the restore has finished, with the reason. `None` without `restoreFrom`, or if
/// that can no longer be determined.
pub(super) fn condition(view: &View<'_>) -> Option<(bool, Blocker)> {
    let url = &view.observed.cluster.spec.restore_from.as_ref()?.url;
    let observed = view.observed;
    let before = view.last_status.was_restored();
    let is_first = observed.identity.as_ref().is_none_or(|identity| identity.generation == Generation(1));
    let has_ended = match view.ring {
        // The ring may come from a lagging member that still lists a finished restore.
        Some(ring) if ring.settings.restoring.is_some() => before == Some(true),
        Some(ring) => before.map(|_| true).or((ring.generation == Generation(1)).then_some(true))?,
        None if is_first && observed.bootstrap.is_none() && observed.workloads.is_empty() => false,
        // No ring is known. A later generation may be about to form, which says nothing about the earlier rings.
        None => before.or((is_first && !view.last_status.ring_was_known()).then_some(false))?,
    };
    let (reason, message) = match has_ended {
        true => (RESTORED, "the data was restored completely".to_owned()),
        false => (RESTORING, format!("the restore from {url} has not finished yet")),
    };
    Some((has_ended, Blocker { reason: reason.to_owned(), message }))
}

/// The warnings about what an import skipped. They stay in the status as long as `restoreFrom` stays in the spec.
pub(super) fn import_warnings(view: &View<'_>) -> Vec<String> {
    match (&view.observed.cluster.spec.restore_from, &view.observed.environment.bridge) {
        (None, _) => Vec::new(),
        (Some(_), Some(report)) => report.warnings.clone(),
        (Some(_), None) => view.last_status.import_warnings().to_vec(),
    }
}

pub(crate) fn report_progress(view: &View<'_>, draft: &mut Draft) {
    if let Err(why) = Schedule::of(&view.observed.cluster, view.now) {
        draft.warn("InvalidSpec", format!("no scheduled backups are taken: {why}"));
    }
    if view.ring.is_none_or(|ring| ring.settings.restoring.is_none() || ring.settings.following.is_some()) {
        return;
    }
    let report = view.observed.environment.bridge.as_ref();
    let of_job = view.observed.environment.restore_problem.as_ref().map(|it| (&it.reason, &it.message));
    let problem = of_job.or(report.and_then(|report| report.problem.as_ref()).map(|it| (&it.reason, &it.message)));
    let progress = report.map(|report| format!(": {}", follow::progress(report))).unwrap_or_default();
    match (&view.observed.cluster.spec.restore_from, problem) {
        (None, _) => draft.block(
            "RestoreGivenUp",
            "restoreFrom was removed before the restore finished, and a partial restore is never served: delete the CacheCluster and create it again",
        ),
        (Some(from), Some((reason, message))) => {
            draft.block(reason, format!("the restore from {} failed and is being retried: {message}", from.url));
        }
        (Some(from), None) => draft.activities.push(format!("restoring {}{progress}", from.url)),
    }
}
