//! Builds `status.follow` and the condition `CaughtUp` from the ring and the bridge's report.
//!
//! The report changes every second. Its numbers are rounded here, so that the status changes less often.

use std::collections::BTreeSet;

use ringmaster_ring::{BridgePhase, BridgeProblem, BridgeReport, Generation, Ring, Verification};

use crate::counted;
use crate::crd::{FollowProblem, FollowStatus, Serve, Stage, VerificationStatus};
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::rounding::whole_seconds;
use crate::plan::facts::view::View;
use crate::plan::facts::vocabulary::Blocker;

pub const CAUGHT_UP: &str = "CaughtUp";
const CAUGHT_UP_LAG_MS_MAX: i64 = 1_000;
const LAG_MS_MIN: u64 = 100;
const CLIENTS_MAX: usize = 20;
/// Reasons for which a cut-over waits although nothing is wrong.
const TRANSIENT: [&str; 2] = ["NotCaughtUp", "ClusterChanged"];

/// Builds `status.follow`. `None` if the cluster does not follow a source, or its stage is unknown.
pub(super) fn report(view: &View<'_>) -> Option<FollowStatus> {
    let follow = view.observed.cluster.spec.follow.as_ref();
    let former = view.last_status.follow();
    let Some(ring) = view.ring else {
        let is_first = view.observed.identity.as_ref().is_none_or(|identity| identity.generation == Generation(1));
        let is_new = follow.is_some() && is_first && !view.last_status.ring_was_known();
        return former.cloned().or(is_new.then(FollowStatus::default));
    };
    let following = ring.settings.following.as_ref();
    let stage = match following {
        None => follow.map(|_| Stage::Serving)?,
        // The ring may come from a member that is behind.
        Some(_) if view.last_status.has_cut_over() => Stage::Serving,
        Some(following) => Stage::from(&following.stage),
    };
    let is_requested = follow.is_some_and(|follow| follow.serve == Serve::Here)
        || following.is_some_and(|following| following.wanted.cut_over);
    let environment = &view.observed.environment;
    let former = former.cloned().unwrap_or_default();
    let silent = FollowStatus { warnings: former.warnings, ..FollowStatus::default() };
    let reported = environment.bridge.as_ref().map_or(silent, |report| of_bridge(report, stage));
    let of_job = environment.restore_problem.clone();
    Some(FollowStatus {
        stage,
        problem: of_job.map(|Blocker { reason, message }| FollowProblem { reason, message }).or(reported.problem),
        cut_over_pending: is_requested && stage != Stage::Serving,
        cut_over_at: former.cut_over_at.or((stage == Stage::Serving).then(|| whole_seconds(view.now))),
        held_ms: reported.held_ms.or(former.held_ms),
        ..reported
    })
}

fn of_bridge(report: &BridgeReport, stage: Stage) -> FollowStatus {
    let is_in = |phase| stage != Stage::Serving && report.phase == phase && report.problem.is_none();
    let clients: BTreeSet<&String> = report.clients_at_source.iter().collect();
    let round_up = |lag_ms: u64| magnitude(lag_ms.max(LAG_MS_MIN) - 1).saturating_mul(10);
    FollowStatus {
        progress: if is_in(BridgePhase::Copying) { progress(report) } else { String::new() },
        lag_ms: report.lag_ms.filter(|_| is_in(BridgePhase::Following)).map(round_up).map(signed),
        clients_at_source: clients.into_iter().take(CLIENTS_MAX).cloned().collect(),
        warnings: report.warnings.clone(),
        problem: report.problem.clone().map(problem),
        verification: report.verification.as_ref().map(of_verification),
        cut_over_problem: report.cut_over_problem.clone().filter(|_| stage != Stage::Serving).map(problem),
        held_ms: report.held_ms.map(signed),
        fenced: report.is_fenced,
        ..FollowStatus::default()
    }
}

fn problem(BridgeProblem { reason, message }: BridgeProblem) -> FollowProblem {
    FollowProblem { reason, message }
}

fn of_verification(verification: &Verification) -> VerificationStatus {
    let Verification { request, is_finished, equal, different, busy, examples, error, repaired, obstacles } =
        verification.clone();
    let finished = is_finished || error.is_some();
    let count = |count| signed(if finished { count } else { first_digit(count) });
    VerificationStatus {
        request,
        finished,
        passed: verification.has_passed(),
        equal: count(equal),
        different: count(different),
        busy: count(busy),
        repaired: (repaired > 0).then(|| count(repaired)),
        obstacles: obstacles.into_iter().map(problem).collect(),
        examples: if finished { examples } else { Vec::new() },
        error: error.unwrap_or_default(),
    }
}

/// The progress of a full copy, in steps of 5%, or as a key count rounded to its first digit.
#[must_use]
pub fn progress(report: &BridgeReport) -> String {
    let percent = |done: u64, total| done.saturating_mul(20).checked_div(total).map(|steps| steps.min(20) * 5);
    match percent(report.bytes_done, report.bytes_total).or(percent(report.keys_done, report.keys_total)) {
        Some(percent) => format!("{percent}%"),
        None => format!("{} so far", counted(first_digit(report.keys_done), "key")),
    }
}

/// The [`CAUGHT_UP`] condition: whether applications can move to the cluster, and why. `unready` is the reason why the
/// cluster is not ready, if any.
pub(super) fn condition(view: &View<'_>, unready: Option<Blocker>) -> Option<(bool, Blocker)> {
    let status = report(view)?;
    let result =
        |holds, reason: &str, message: &str| (holds, Blocker { reason: reason.into(), message: message.into() });
    if status.stage == Stage::Serving {
        return Some(result(true, "CutOver", "the cluster has cut over, and serves its own data"));
    }
    let Some(ring) = view.ring else { return unready.map(|why| (false, why)) };
    Some(match view.observed.environment.bridge.as_ref().map(|report| report.phase) {
        _ if let Some(problem) = &status.problem => result(false, &problem.reason, &problem.message),
        None => result(false, "NoBridge", "waiting for the bridge Job to report"),
        Some(BridgePhase::Checking) => result(false, "Checking", "checking the source"),
        Some(BridgePhase::Copying) => result(false, "Copying", &format!("copying the source: {}", status.progress)),
        Some(_) if status.lag_ms.is_none_or(|lag_ms| lag_ms > CAUGHT_UP_LAG_MS_MAX) => {
            result(false, "Lagging", "applying the writes that the source has executed since the full copy")
        }
        Some(_) if has_outdated_secret(view, ring) => {
            result(false, "SecretChanging", "waiting for members with the former follow.secretName to be replaced")
        }
        Some(_) if let Some(why) = unready => (false, why),
        Some(_) => result(true, "Following", "the copy is at most a second behind the source"),
    })
}

/// Whether any member still has an older `follow.secretName`. It may be unable to forward, although the bridge can
/// copy.
fn has_outdated_secret(view: &View<'_>, ring: &Ring) -> bool {
    let outdated = ring.members.iter().filter(|(_, it)| it.is_active() && it.shard.is_some() && view.is_outdated(it));
    let mut specs = outdated.filter_map(|(id, member)| view.member_spec(*id, &member.template));
    specs.any(|former| former.source_secret() != view.spec.source_secret())
}

/// The greatest power of ten that does not exceed `count`, or 1.
fn magnitude(count: u64) -> u64 {
    10u64.pow(count.checked_ilog10().unwrap_or(0))
}

fn first_digit(count: u64) -> u64 {
    count - count % magnitude(count)
}

fn signed(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

pub(crate) fn report_progress(view: &View<'_>, draft: &mut Draft) {
    let Some(status) = report(view) else { return };
    let Some(follow) = &view.observed.cluster.spec.follow else {
        if status.stage != Stage::Serving {
            draft.block(
                "FollowRemoved",
                "follow was removed before the cut-over, so members keep forwarding: put it back, or move the applications back to the source and delete the CacheCluster",
            );
        }
        return;
    };
    if let Some(FollowProblem { reason, message }) = &status.problem {
        draft.warn(reason, message);
    }
    if let Some(FollowProblem { reason, message }) = status.cut_over_problem.as_ref()
        && status.cut_over_pending
        && !TRANSIENT.contains(&reason.as_str())
    {
        draft.warn(reason, format!("the cut-over is waiting: {message}"));
    }
    let is_verifying = status.verification.is_some_and(|verification| !verification.finished);
    match (status.stage, follow.serve) {
        (Stage::Serving, Serve::Source) => draft.warn(
            "AlreadyServing",
            "the cluster serves its own data and cannot forward to the source: set follow.serve to Here, or remove follow",
        ),
        (Stage::Serving, Serve::Here) => draft.notes.push("remove follow once the source is retired".to_owned()),
        (_, Serve::Here) => draft.activities.push("cutting over".to_owned()),
        _ if !status.progress.is_empty() => draft.activities.push(format!("copying {}: {}", follow.url, status.progress)),
        _ if is_verifying => draft.activities.push("comparing the data with the source".to_owned()),
        _ => draft.notes.push(format!("following {} until the cut-over", follow.url)),
    }
}
