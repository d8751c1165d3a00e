//! Keeps the copy of a running source current, measures its lag, and runs the verifications and cut-over that the user
//! requests.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringmaster_plan::names::VERIFY_DRY_RUN;
use ringmaster_ring::{BridgePhase, FollowRequests, Verification};
use ringmaster_source::Source;
use tokio::time::{sleep, timeout};

use super::cut_over::CutOver;
use super::{BarrierRequests, Barriers, Bridge, POLL, check, clients, fence, millis, psync, scan, verify};
use crate::backup::Failure;

const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest retry delay after a failure that costs the source nothing. Full copies are retried more rarely, because
/// each one forks the source.
const PAUSE_MAX: Duration = Duration::from_secs(5);
const PAUSE_AFTER_COPY_MAX: Duration = Duration::from_secs(300);
const MEASURE_EVERY: Duration = Duration::from_millis(500);
/// A copy that lags more does not count as caught up.
const LAG_MAX: Duration = Duration::from_secs(5);
/// How long a passed verification remains valid for a cut-over.
const VERIFIED_FOR: Duration = Duration::from_secs(600);

pub(super) async fn follow(bridge: &Arc<Bridge>, source: &Arc<Source>) {
    let (barriers, mut requests) = Barriers::new();
    tokio::select! {
        biased;
        () = obey(bridge, source, &barriers) => {}
        never = keep_copying(bridge, source, &mut requests) => match never {},
        never = measure_lag(bridge, &barriers) => match never {},
        never = clients::watch(bridge, source) => match never {},
        never = check::watch(bridge, source) => match never {},
    }
    bridge.report(|report| {
        (report.phase, report.lag_ms, report.cut_over_problem, report.problem) = (BridgePhase::Done, None, None, None)
    });
    tokio::select! {
        () = fence::keep_up(bridge, source) => {}
        never = clients::watch(bridge, source) => match never {},
    }
}

/// Copies the source once, and returns when the copy has caught up.
pub(super) async fn catch_up(bridge: &Arc<Bridge>, source: &Arc<Source>) -> Result<(), Failure> {
    let (barriers, mut requests) = Barriers::new();
    let caught_up = async {
        while !bridge.is_following() || barriers.reach(true).await.is_err() {
            sleep(POLL).await;
        }
    };
    tokio::select! {
        failure = copy(bridge, source, &mut requests) => Err(failure),
        () = caught_up => Ok(()),
    }
}

async fn copy(bridge: &Arc<Bridge>, source: &Arc<Source>, requests: &mut BarrierRequests) -> Failure {
    if let Err(failure) = check::run(bridge, source).await {
        return failure;
    }
    let failure = psync::follow(bridge, source, requests).await;
    if failure.reason != "PsyncForbidden" {
        return failure;
    }
    bridge.warn(format!("Copying with SCAN and DUMP, because {}.", failure.message));
    scan::follow(bridge, source, requests).await
}

async fn keep_copying(bridge: &Arc<Bridge>, source: &Arc<Source>, requests: &mut BarrierRequests) -> Infallible {
    let mut pause = PAUSE_MIN;
    loop {
        let (began, mut has_copied) = (Instant::now(), false);
        let note_copy = async {
            has_copied =
                bridge.report.subscribe().wait_for(|report| report.phase == BridgePhase::Copying).await.is_ok();
            bridge.report(|report| report.problem = None);
            std::future::pending().await
        };
        let failure = tokio::select! {
            failure = copy(bridge, source, requests) => failure,
            () = new_copy_request(bridge) => {
                bridge.report(|report| (report.phase, report.lag_ms) = (BridgePhase::Checking, None));
                continue;
            }
            never = note_copy => never,
        };
        if bridge.is_following() && began.elapsed() > PAUSE_AFTER_COPY_MAX {
            pause = PAUSE_MIN;
        }
        pause = pause.min(if has_copied { PAUSE_AFTER_COPY_MAX } else { PAUSE_MAX });
        tracing::warn!("{failure}; retrying in {pause:?}");
        bridge.report(|report| {
            (report.phase, report.lag_ms, report.problem) = (BridgePhase::Checking, None, Some(failure.into()))
        });
        let wanted = bridge.wanted();
        tokio::select! {
            _ = timeout(pause, async { while requests.recv().await.is_some() {} }) => {}
            () = change_of(bridge, wanted.as_ref()) => {}
        }
        pause *= 2;
    }
}

/// Waits until the user's requests differ from `wanted`, which includes the end of the cut-over.
async fn change_of(bridge: &Bridge, wanted: Option<&FollowRequests>) {
    while bridge.wanted().as_ref() == wanted {
        sleep(POLL).await;
    }
}

async fn new_copy_request(bridge: &Bridge) {
    let request = bridge.copy_request();
    while bridge.copy_request() == request {
        sleep(POLL).await;
    }
}

async fn measure_lag(bridge: &Bridge, barriers: &Barriers) -> Infallible {
    loop {
        let began = Instant::now();
        match bridge.is_following() && matches!(timeout(LAG_MAX, barriers.reach(false)).await, Ok(Ok(()))) {
            true => bridge.report(|report| (report.lag_ms, report.problem) = (Some(millis(began.elapsed())), None)),
            false => bridge.report(|report| report.lag_ms = None),
        }
        sleep(MEASURE_EVERY).await;
    }
}

/// Verifies and cuts over when the user requests it. Returns once the cluster serves its own data.
async fn obey(bridge: &Arc<Bridge>, source: &Arc<Source>, barriers: &Barriers) {
    let mut verifier = Verifier { bridge, source, barriers, request: String::new(), passed: None };
    let mut pause = PAUSE_MIN;
    while let Some(wanted) = bridge.wanted() {
        if !bridge.is_following() {
            verifier.passed = None;
        } else if !wanted.verify.is_empty() && wanted.verify != verifier.request && bridge.lag_ms().is_some() {
            verifier.run(&wanted).await;
            continue;
        }
        if !wanted.cut_over {
            pause = PAUSE_MIN;
            sleep(POLL).await;
            continue;
        }
        let cut_over = CutOver { bridge, source, barriers, wanted: &wanted };
        let checked = match cut_over.is_source_lost().await {
            true => cut_over.run_without_source().await.map(|()| None),
            false => cut_over.check().await.map(Some),
        };
        let (failure, wait) = match checked {
            // An attempt scans the source or holds clients' requests, so retries back off exponentially.
            Ok(Some(servers)) => {
                bridge.report(|report| report.cut_over_problem = None);
                pause = PAUSE_AFTER_COPY_MAX.min(pause * 2);
                (cut_over.run(&servers, verifier.require(&wanted)).await.err(), pause)
            }
            ended => (ended.err(), PAUSE_MIN),
        };
        bridge.report(|report| report.cut_over_problem = failure.map(Into::into));
        drop(timeout(wait, change_of(bridge, Some(&wanted))).await);
        if bridge.wanted() != Some(wanted) {
            bridge.report(|report| report.cut_over_problem = None);
        }
    }
}

struct Verifier<'a> {
    bridge: &'a Arc<Bridge>,
    source: &'a Arc<Source>,
    barriers: &'a Barriers,
    /// The ID of the last verification request that was handled.
    request: String,
    passed: Option<Instant>,
}

impl Verifier<'_> {
    async fn run(&mut self, wanted: &FollowRequests) -> Verification {
        self.request.clone_from(&wanted.verify);
        let Self { bridge, source, barriers, .. } = *self;
        let mut result = verify::run(bridge, source, barriers, wanted.verify.clone()).await;
        if wanted.verify.starts_with(VERIFY_DRY_RUN) {
            let obstacles = CutOver { bridge, source, barriers, wanted }.dry_run().await;
            result.obstacles = obstacles.unwrap_or_else(|failure| vec![failure]).into_iter().map(Into::into).collect();
        }
        self.passed = result.has_passed().then(Instant::now);
        self.bridge.report(|report| report.verification = Some(result.clone()));
        result
    }

    async fn require(&mut self, wanted: &FollowRequests) -> Result<(), Failure> {
        if self.passed.is_some_and(|at| at.elapsed() < VERIFIED_FOR) {
            return Ok(());
        }
        match self.run(wanted).await {
            result if result.has_passed() => Ok(()),
            Verification { error: Some(error), .. } => Err(Failure::new("VerifyInterrupted", error)),
            Verification { different, examples, .. } => Err(Failure::new(
                "VerifyFailed",
                format!(
                    "{different} keys differ from the source, which verify --repair copies again. {}",
                    examples.join(" ")
                ),
            )),
        }
    }
}
