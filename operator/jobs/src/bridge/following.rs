//! Keeps the copy of a running source current, measures its lag, and runs the verifications and cut-over that the user
//! requests.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringmaster_plan::names::VERIFY_DRY_RUN;
use ringmaster_ring::{BridgePhase, FollowRequests, SlotRange, Verification};
use ringmaster_source::Source;
use tokio::time::{sleep, timeout};

use super::cut_over::CutOver;
use super::{
    BarrierRequests, BarrierSender, Bridge, POLL_INTERVAL, Purpose, check, clients, fence, millis, psync, scan, sink,
    verify, waits,
};
use crate::backup::Failure;

const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
/// The longest retry delay after a failure that costs the source nothing. Full copies are retried more rarely, because
/// each one forks the source.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
const COPY_RETRY_DELAY_MAX: Duration = Duration::from_secs(300);
const LAG_INTERVAL: Duration = Duration::from_millis(500);
/// A copy that lags more does not count as caught up.
const LAG_MAX: Duration = Duration::from_secs(5);
/// How long a passed verification remains valid for a cut-over.
const VERIFICATION_TTL: Duration = Duration::from_secs(600);

pub(super) async fn follow(bridge: &Arc<Bridge>, source: &Arc<Source>) {
    let (barriers, mut requests) = BarrierSender::new();
    tokio::select! {
        biased;
        () = handle_requests(bridge, source, &barriers) => {}
        never = copy_with_retries(bridge, source, &mut requests) => match never {},
        never = measure_lag(bridge, &barriers) => match never {},
        never = clients::watch(bridge, source) => match never {},
        never = waits::answer(bridge, &barriers) => match never {},
        never = check::watch(bridge, source) => match never {},
    }
    bridge.update_report(|report| {
        (report.phase, report.lag_ms, report.cut_over_problem, report.problem) = (BridgePhase::Done, None, None, None)
    });
    tokio::select! {
        () = fence::maintain(bridge, source) => {}
        never = clients::watch(bridge, source) => match never {},
    }
}

/// Copies the source once, and returns when the copy has caught up.
pub(super) async fn import_once(bridge: &Arc<Bridge>, source: &Arc<Source>) -> Result<(), Failure> {
    let (barriers, mut requests) = BarrierSender::new();
    let caught_up = async {
        while !bridge.is_following() || barriers.wait(Purpose::Exact).await.is_err() {
            sleep(POLL_INTERVAL).await;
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

async fn copy_with_retries(bridge: &Arc<Bridge>, source: &Arc<Source>, requests: &mut BarrierRequests) -> Infallible {
    // An earlier bridge may have left a copy unfinished, and the source may be gone since.
    let sinks = sink::Sink::open_all(bridge, &[SlotRange::ALL]).await.unwrap_or_default();
    bridge.set_mixed_ages(sinks.iter().flat_map(|sink| &sink.initial.positions).any(sink::is_mixed));
    let mut delay = RETRY_DELAY_MIN;
    loop {
        let started = Instant::now();
        let mut has_copied = false;
        let watch_for_copy = async {
            has_copied =
                bridge.report.subscribe().wait_for(|report| report.phase == BridgePhase::Copying).await.is_ok();
            bridge.update_report(|report| report.problem = None);
            std::future::pending().await
        };
        let failure = tokio::select! {
            failure = copy(bridge, source, requests) => failure,
            () = wait_for_copy_request(bridge) => {
                bridge.update_report(|report| (report.phase, report.lag_ms) = (BridgePhase::Checking, None));
                continue;
            }
            never = watch_for_copy => never,
        };
        if bridge.is_following() && started.elapsed() > COPY_RETRY_DELAY_MAX {
            delay = RETRY_DELAY_MIN;
        }
        delay = delay.min(if has_copied { COPY_RETRY_DELAY_MAX } else { RETRY_DELAY_MAX });
        tracing::warn!("{failure}; retrying in {delay:?}");
        bridge.update_report(|report| {
            (report.phase, report.lag_ms, report.problem) = (BridgePhase::Checking, None, Some(failure.into()))
        });
        let wanted = bridge.user_requests();
        tokio::select! {
            _ = timeout(delay, async { while requests.recv().await.is_some() {} }) => {}
            () = wait_for_change(bridge, wanted.as_ref()) => {}
        }
        delay *= 2;
    }
}

/// Waits until the user's requests differ from `wanted`, which includes the end of the cut-over.
async fn wait_for_change(bridge: &Bridge, wanted: Option<&FollowRequests>) {
    while bridge.user_requests().as_ref() == wanted {
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_for_copy_request(bridge: &Bridge) {
    let request = bridge.copy_request();
    while bridge.copy_request() == request {
        sleep(POLL_INTERVAL).await;
    }
}

async fn measure_lag(bridge: &Bridge, barriers: &BarrierSender) -> Infallible {
    loop {
        let started = Instant::now();
        match bridge.is_following() && matches!(timeout(LAG_MAX, barriers.wait(Purpose::Lag)).await, Ok(Ok(()))) {
            true => {
                bridge.update_report(|report| (report.lag_ms, report.problem) = (Some(millis(started.elapsed())), None))
            }
            false => bridge.update_report(|report| report.lag_ms = None),
        }
        sleep(LAG_INTERVAL).await;
    }
}

/// Verifies and cuts over when the user requests it. Returns once the cluster serves its own data.
async fn handle_requests(bridge: &Arc<Bridge>, source: &Arc<Source>, barriers: &BarrierSender) {
    let mut verifier = Verifier { bridge, source, barriers, request: String::new(), passed_at: None };
    let mut delay = RETRY_DELAY_MIN;
    while let Some(wanted) = bridge.user_requests() {
        if !bridge.is_following() {
            verifier.passed_at = None;
        } else if !wanted.verify.is_empty() && wanted.verify != verifier.request && bridge.lag_ms().is_some() {
            verifier.run(&wanted).await;
            continue;
        }
        if !wanted.cut_over {
            delay = RETRY_DELAY_MIN;
            sleep(POLL_INTERVAL).await;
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
                bridge.update_report(|report| report.cut_over_problem = None);
                delay = COPY_RETRY_DELAY_MAX.min(delay * 2);
                (cut_over.run(&servers, verifier.ensure_passed(&wanted)).await.err(), delay)
            }
            other => (other.err(), RETRY_DELAY_MIN),
        };
        bridge.update_report(|report| report.cut_over_problem = failure.map(Into::into));
        drop(timeout(wait, wait_for_change(bridge, Some(&wanted))).await);
        if bridge.user_requests() != Some(wanted) {
            bridge.update_report(|report| report.cut_over_problem = None);
        }
    }
}

struct Verifier<'a> {
    bridge: &'a Arc<Bridge>,
    source: &'a Arc<Source>,
    barriers: &'a BarrierSender,
    /// The ID of the last verification request that was handled.
    request: String,
    passed_at: Option<Instant>,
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
        self.passed_at = result.has_passed().then(Instant::now);
        self.bridge.update_report(|report| report.verification = Some(result.clone()));
        result
    }

    async fn ensure_passed(&mut self, wanted: &FollowRequests) -> Result<(), Failure> {
        if self.passed_at.is_some_and(|at| at.elapsed() < VERIFICATION_TTL) {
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
