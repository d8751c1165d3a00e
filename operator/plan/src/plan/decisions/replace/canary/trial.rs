//! Judges a canary. In: its report in the last status, and the observed state. Out: its report for the next status.
//!
//! The canary first replicates while its shard's primary is measured as a baseline, and then serves the same clients
//! itself. A fault that a busy machine or the clients may have caused must recur before it aborts the rolling update.

use ringmaster_ring::{Holder, MemberId, Shard, ShardId, Work};
use serde::{Deserialize, Serialize};

use super::comparison::{self, COMMANDS_MIN, Comparison};
use crate::crd::{CanaryPhase, CanaryReport};
use crate::plan::decisions::replace::pair::Swap;
use crate::plan::facts::rounding::whole_seconds;
use crate::plan::facts::{image, reasons};

/// How long a canary may fail to start, or to receive any data. By then Kubernetes has tried to pull an image four
/// times, and has noticed a lost node.
const FAULT_TIMEOUT_S: i64 = 90;
/// The minimum time for which a primary is measured, unless `canarySeconds` is shorter.
const MEASURED_S_MIN: i64 = 15;
const DROPOUTS_MAX: u32 = 3;
const DOUBTS_MAX: u32 = 2;

/// The variant names appear as reasons in the status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    DoesNotStart,
    Ended,
    OutOfSync,
    Differs,
    Failing,
    Slow,
}

/// What [`CanaryReport::counters`] holds.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Counters {
    /// The primary that is being measured, and its counters when the measurement began.
    start: Option<(Holder, Work)>,
    /// The work that the previous primary did while the canary was a replica.
    baseline: Work,
    /// The seconds that the baseline covers.
    #[serde(default)]
    baseline_s: i64,
}

struct Trial<'a> {
    swap: &'a Swap<'a>,
    id: ShardId,
    shard: &'a Shard,
    report: CanaryReport,
    counters: Counters,
}

pub(super) fn advance(swap: &Swap<'_>, (id, shard): (ShardId, &Shard), before: Option<&CanaryReport>) -> CanaryReport {
    let Swap { view, ring, spare_id, spare, .. } = *swap;
    let crashed = crashed_copy(swap, before).map(|copy| view.name(copy));
    // Start afresh after an aborted trial. If the abort still applied, this function would not be called.
    let before = before.filter(|before| before.phase != CanaryPhase::Aborted).cloned().unwrap_or_default();
    let report = CanaryReport {
        member: view.name(spare_id),
        image: view.spec.image.clone(),
        template: spare.template.clone(),
        seconds: view.spec.canary_s,
        // Another operator may have written this time with a clock that is ahead.
        since: before.since.map(|since| whole_seconds(since.0.min(view.now))),
        ..before
    };
    let counters = serde_json::from_str(&report.counters).unwrap_or_default();
    let mut trial = Trial { swap, id, shard, report, counters };
    let is_in_sync = view.is_in_sync(ring, spare_id);
    match trial.report.phase {
        _ if view.pod(spare_id).is_some_and(|pod| pod.restarts > 0) => trial.abort_on_exit(),
        _ if crashed.is_some() => {
            trial.record(
                Fault::OutOfSync,
                &format!("served its shard, and {} has kept crashing since", crashed.unwrap_or_default()),
            );
            trial.begin(CanaryPhase::Aborted);
        }
        _ if differing_copy(swap).is_some() => {
            trial.record(Fault::Differs, "and another copy of its shard held different data");
            trial.begin(CanaryPhase::Aborted);
        }
        CanaryPhase::Starting if is_in_sync => trial.begin(CanaryPhase::Following),
        CanaryPhase::Starting => trial.check_start(),
        _ if !is_in_sync => trial.drop_out("dropped out of the in-sync set"),
        CanaryPhase::Following => trial.follow(),
        CanaryPhase::Serving => trial.serve(),
        CanaryPhase::Passed | CanaryPhase::Aborted => {}
    }
    let counters = serde_json::to_string(&trial.counters).ok().filter(|_| trial.counters != Counters::default());
    CanaryReport { counters: counters.unwrap_or_default(), ..trial.report }
}

/// A copy with the old image that has been crash-looping since the canary served as primary. All copies were in sync
/// before, so the canary's replication stream may be the cause.
pub(super) fn crashed_copy(swap: &Swap<'_>, report: Option<&CanaryReport>) -> Option<MemberId> {
    let has_served = report.is_some_and(|report| match report.phase {
        CanaryPhase::Starting | CanaryPhase::Following => report.doubts > 0,
        CanaryPhase::Serving | CanaryPhase::Aborted => report.doubts > 0 || swap.is_spare_primary(),
        CanaryPhase::Passed => false,
    });
    let crashes = |id| image::problem(swap.view, id).is_some_and(|problem| problem.reason == image::CRASH_LOOP);
    swap.view.regular_members(swap.ring, swap.spare.shard).map(|(id, _)| id).find(|id| has_served && crashes(*id))
}

/// The canary if it differs from its primary, or a replica that differs while the canary is the primary.
///
/// A replica whose repairs have failed differed before, and must not abort the update that may fix the cause.
pub(super) fn differing_copy(swap: &Swap<'_>) -> Option<MemberId> {
    let mut marked = swap.ring.members_of(swap.spare.shard?).filter(|(id, _)| swap.ring.differs(*id));
    marked
        .find(|(id, copy)| *id == swap.spare_id || swap.is_spare_primary() && copy.check.may_repair())
        .map(|(id, _)| id)
}

/// The other copies of the canary's shard that have run and are not in sync.
fn copies_behind(swap: &Swap<'_>) -> impl Iterator<Item = MemberId> {
    let Swap { view, ring, spare, .. } = *swap;
    let have_run = view.regular_members(ring, spare.shard).filter(|(_, copy)| copy.present.is_some());
    have_run.map(|(id, _)| id).filter(move |id| !view.is_in_sync(ring, *id) && !view.has_made_room(*id))
}

impl Trial<'_> {
    fn abort_on_exit(&mut self) {
        let Swap { view, spare_id, spare, .. } = *self.swap;
        let problem = view.pod(spare_id).and_then(|pod| pod.problem.as_ref());
        let detail = problem.map(|problem| format!(" ({}: {})", problem.reason, problem.message)).unwrap_or_default();
        match spare.present {
            Some(_) => self.record(Fault::Ended, &format!("exited unexpectedly{detail}")),
            None => self.record(Fault::DoesNotStart, &format!("exited before it joined the ring{detail}")),
        }
        self.begin(CanaryPhase::Aborted);
    }

    fn check_start(&mut self) {
        let Some((fault, description)) = self.fault() else {
            self.report.since = None;
            return;
        };
        self.report.since.get_or_insert(whole_seconds(self.swap.view.now));
        if self.has_lasted(FAULT_TIMEOUT_S) {
            self.record(fault, &description);
            self.begin(CanaryPhase::Aborted);
        }
    }

    /// The fault that keeps the canary from getting in sync, if its image may be the cause. A lack of nodes or a long
    /// sync is not a fault.
    fn fault(&self) -> Option<(Fault, String)> {
        let Swap { view, ring, spare_id, spare, .. } = *self.swap;
        if let Some(problem) = image::problem(view, spare_id) {
            return Some((Fault::DoesNotStart, format!("did not start ({}: {})", problem.reason, problem.message)));
        }
        let is_stuck = view.is_silent(spare_id) || reasons::is_stalled(view, ring, spare_id, 0);
        (is_stuck && view.is_serving(ring, self.id)).then(|| match spare.present {
            Some(_) => (Fault::OutOfSync, format!("was out of sync and received nothing for {FAULT_TIMEOUT_S} s")),
            None => (Fault::DoesNotStart, format!("ran for {FAULT_TIMEOUT_S} s without joining the ring")),
        })
    }

    fn follow(&mut self) {
        if self.swap.is_spare_primary() {
            return self.begin(CanaryPhase::Following);
        }
        let Some(work) = self.measure() else { return };
        if copies_behind(self.swap).next().is_some() {
            return;
        }
        // After a failed comparison, the canary has already replicated for long enough. Only a new baseline is needed,
        // with a margin for commands that are too rare to count.
        let is_enough = self.report.doubts > 0 && comparison::commands(&work) >= 4 * COMMANDS_MIN;
        if self.has_lasted(self.report.seconds.into()) || is_enough && self.has_lasted(MEASURED_S_MIN) {
            let baseline_s = self.lasted_s().unwrap_or(0);
            self.begin(CanaryPhase::Serving);
            self.counters = Counters { start: None, baseline: work, baseline_s };
        }
    }

    fn serve(&mut self) {
        if !self.swap.is_spare_primary() {
            if self.report.since.is_some() {
                self.drop_out("lost its shard in a failover");
            }
            return;
        }
        // Start the timer now, because the canary may lose the shard before any plan sees it serving.
        self.report.since.get_or_insert(whole_seconds(self.swap.view.now));
        let Some(work) = self.measure() else { return };
        if let Some(copy) = copies_behind(self.swap).next() {
            return self.handle_lagging_copy(copy);
        }
        let is_over = self.has_lasted(self.report.seconds.into());
        if !is_over && !self.has_lasted(MEASURED_S_MIN) {
            return;
        }
        // Traffic may be bursty, so a drop in throughput aborts the rolling update only after the full measurement
        // time.
        let before = (&self.counters.baseline, self.counters.baseline_s);
        let now = (&work, self.lasted_s().unwrap_or(0));
        if let Some(description) = comparison::collapse(before, now).filter(|_| is_over || self.report.doubts == 0) {
            return self.doubt(Fault::Failing, &description);
        }
        match comparison::compare(&self.counters.baseline, &work) {
            Comparison::Failing(description) => self.doubt(Fault::Failing, &description),
            Comparison::Slow(description) => self.doubt(Fault::Slow, &description),
            Comparison::NoWorse(description) if is_over => {
                self.report.reason.clear();
                self.report.message = format!("the canary {} {description}", self.report.member);
                self.begin(CanaryPhase::Passed);
            }
            Comparison::NoWorse(_) => {}
        }
    }

    /// Handles a copy that fails to replicate from the canary. If no copy is in sync, none can take the shard back for
    /// a second attempt.
    fn handle_lagging_copy(&mut self, copy: MemberId) {
        let Swap { view, ring, .. } = *self.swap;
        if view.is_on_lost_node(copy) {
            return;
        }
        let description = format!("could not replicate to {}", view.name(copy));
        if view.copies_in_sync(ring, self.shard) > 1 {
            return self.doubt(Fault::OutOfSync, &description);
        }
        self.record(Fault::OutOfSync, &format!("{description} or to any other copy"));
        self.begin(CanaryPhase::Aborted);
    }

    /// The primary's work during this phase, or `None` while it does not serve. The phase restarts when the primary
    /// changes.
    fn measure(&mut self) -> Option<Work> {
        let Swap { view, ring, .. } = *self.swap;
        let primary = self.shard.primary;
        let serves = self.shard.pending_from.is_none() && view.is_serving(ring, self.id);
        let work = &view.status(primary.member).filter(|_| serves)?.work;
        match &self.counters.start {
            Some((measured, start)) if *measured == primary && self.report.since.is_some() => {
                Some(comparison::since(start, work))
            }
            Some(_) | None => {
                self.counters.start = Some((primary, work.clone()));
                self.report.since = Some(whole_seconds(view.now));
                None
            }
        }
    }

    fn drop_out(&mut self, description: &str) {
        self.report.dropouts = self.report.dropouts.saturating_add(1);
        let dropouts = self.report.dropouts;
        self.record(Fault::OutOfSync, &format!("{description} (dropout {dropouts} of {DROPOUTS_MAX})"));
        self.begin(if dropouts < DROPOUTS_MAX { CanaryPhase::Starting } else { CanaryPhase::Aborted });
    }

    fn doubt(&mut self, fault: Fault, description: &str) {
        self.report.doubts = self.report.doubts.saturating_add(1);
        let doubts = self.report.doubts;
        self.record(fault, &format!("{description} (comparison {doubts} of {DOUBTS_MAX})"));
        self.begin(if doubts < DOUBTS_MAX { CanaryPhase::Following } else { CanaryPhase::Aborted });
    }

    fn record(&mut self, fault: Fault, description: &str) {
        self.report.reason = format!("{fault:?}");
        self.report.message = format!("the canary {} {description}", self.report.member);
    }

    fn begin(&mut self, phase: CanaryPhase) {
        let is_verdict = matches!(phase, CanaryPhase::Passed | CanaryPhase::Aborted);
        self.report.phase = phase;
        self.report.since = is_verdict.then(|| whole_seconds(self.swap.view.now));
        self.counters = Counters::default();
    }

    fn has_lasted(&self, seconds: i64) -> bool {
        self.lasted_s() >= Some(seconds)
    }

    fn lasted_s(&self) -> Option<i64> {
        self.report.since.as_ref().map(|since| self.swap.view.seconds_since(since.0))
    }
}
