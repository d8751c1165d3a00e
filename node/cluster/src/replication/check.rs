//! Paces the comparison of a replica with its primary, and reports the result to the ring (ADR 0035).
//!
//! The check has no timer or task. The stream polls it whenever it wakes to send records or a heartbeat.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use ringmaster_engine::{CheckCursor, Comparison};
use ringmaster_replica::{MemberCore, Mono};
use ringmaster_ring::{Holder, Role, Seq, ShardEpoch};
use ringmaster_runtime::env::Env;
use tokio::sync::oneshot;

use crate::control::Driver;

/// About how much data one step covers.
const STEP_BYTES: usize = 128 << 10;
/// The pause after a step, as a multiple of the step's CPU time. Including its messages, the check stays below 1% of a
/// CPU core.
const PAUSE_FACTOR: u32 = 140;
const REQUESTED_PAUSE_FACTOR: u32 = 3;
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Caps the pause, so that one slow step, such as over a huge element, does not stall the check.
const PAUSE_MAX: Duration = Duration::from_secs(5);
const BUSY_PAUSE: Duration = Duration::from_millis(10);
/// Delays the first pass, because a new stream has a backlog to send first.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(30);
/// The time between the starts of two passes, as a multiple of a pass's duration, and its bounds. A shard without
/// writes has the longest interval.
const INTERVAL_FACTOR: u32 = 4;
const INTERVAL_MIN: Duration = Duration::from_secs(60);
const INTERVAL_MAX: Duration = Duration::from_secs(3_600);
/// A requested check fails if the replica leaves a set of digests unanswered for this long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A member's totals of consistency checks, for metrics. On a replica, only `busy_ns` increases.
#[derive(Debug, Default)]
pub struct CheckCounters {
    pub busy_ns: AtomicU64,
    pub bytes: AtomicU64,
    pub passes: AtomicU64,
    pub differences: AtomicU64,
}

impl CheckCounters {
    pub(crate) fn add_time(&self, time: Duration) {
        self.busy_ns.fetch_add(time.as_nanos() as u64, Relaxed);
    }
}

/// The primary's side of the check of one replica.
pub(super) struct Checker<E: Env> {
    driver: Arc<Driver<E>>,
    replica: Holder,
    pass: Option<Pass>,
    /// The step whose digests the replica has not answered yet. There is at most one.
    in_flight: Option<Step>,
    next_step_at: Mono,
    /// While the log still ends at the given sequence number, no pass starts before the given time.
    idle_until: Option<(Seq, Mono)>,
    /// Callers that wait for a whole pass. Each receives whether the replica differs.
    requests: Vec<oneshot::Sender<bool>>,
    /// The last result (whether the replica differs) and when to propose it next. Cleared once the ring has it.
    unreported: Option<(bool, Mono)>,
}

struct Pass {
    cursor: CheckCursor,
    started_at: Mono,
    first_seq: Seq,
}

struct Step {
    next: CheckCursor,
    data_bytes: usize,
    sent_at: Mono,
    took: Duration,
}

impl<E: Env> Checker<E> {
    pub(super) fn new(driver: Arc<Driver<E>>, replica: Holder) -> Self {
        Self {
            next_step_at: driver.env().now().plus(FIRST_PASS_DELAY),
            driver,
            replica,
            pass: None,
            in_flight: None,
            idle_until: None,
            requests: Vec::new(),
            unreported: None,
        }
    }

    /// Restarts the pass at a faster pace, so that the result covers all data as of the request or later.
    pub(super) fn request(&mut self, result: oneshot::Sender<bool>) {
        self.requests.push(result);
        (self.pass, self.idle_until, self.next_step_at) = (None, None, Mono::ZERO);
    }

    pub(super) fn is_requested(&self) -> bool {
        self.requests.iter().any(|request| !request.is_closed())
    }

    /// Reports the last result if necessary, and returns whether a step is due. `end` is the end of the log.
    pub(super) fn poll(&mut self, epoch: ShardEpoch, end: Seq, now: Mono) -> bool {
        if let Some((differs, _)) = self.unreported.take_if(|(_, due_at)| now >= *due_at)
            && self.driver.report_check(self.replica, epoch, differs)
        {
            self.unreported = Some((differs, now.plus(REPORT_INTERVAL)));
        }
        if let Some(step) = &self.in_flight {
            if now.since(step.sent_at) >= ANSWER_TIMEOUT {
                self.requests.clear();
            }
            return false;
        }
        now >= self.next_step_at && self.idle_until.is_none_or(|(seq, until)| seq != end || now >= until)
    }

    /// Computes the next digests for the replica to compare, and returns their log position with them. The caller must
    /// send them.
    pub(super) fn probe(&mut self) -> Option<(Seq, Vec<u8>)> {
        let driver = &self.driver;
        let now = self.driver.env().now();
        let pass = self.pass.get_or_insert_with(|| {
            let first_seq = driver.engine().log().end().seq;
            Pass { cursor: CheckCursor::start(first_seq.0), started_at: now, first_seq }
        });
        self.next_step_at = now.plus(BUSY_PAUSE);
        let cpu_before = driver.env().thread_cpu_time();
        let probe = driver.engine().probe(&pass.cursor, STEP_BYTES)?;
        let took = driver.env().thread_cpu_time().saturating_sub(cpu_before);
        driver.check_counters().add_time(took);
        // A member that has lost its role may have been discarding its data meanwhile.
        if driver.inspect(MemberCore::role) != Some(Role::Primary) {
            self.next_step_at = now.plus(PAUSE_MAX);
            return None;
        }
        self.in_flight = Some(Step { next: probe.next, data_bytes: probe.data_bytes, sent_at: now, took });
        Some((probe.at, probe.items))
    }

    pub(super) fn receive(&mut self, comparison: Comparison, replica_took: Duration) {
        let now = self.driver.env().now();
        let is_requested = self.is_requested();
        // If there is no pass, a request restarted the check after this probe was sent.
        let (Some(step), Some(pass)) = (self.in_flight.take(), &mut self.pass) else { return };
        let took = step.took.saturating_mul(self.driver.stream_count()).max(replica_took);
        self.next_step_at = now.plus(pause_after(took, is_requested));
        let counters = self.driver.check_counters();
        let differs = match comparison {
            Comparison::Undecided => return,
            Comparison::Equal => {
                counters.bytes.fetch_add(step.data_bytes as u64, Relaxed);
                pass.cursor = step.next;
                if !pass.cursor.is_end() {
                    return;
                }
                counters.passes.fetch_add(1, Relaxed);
                false
            }
            Comparison::Differs(slot) => {
                let replica = self.replica.member;
                let slot = slot.number();
                tracing::error!(%replica, slot, "a replica differs from its primary");
                counters.differences.fetch_add(1, Relaxed);
                true
            }
        };
        let interval = now.since(pass.started_at).saturating_mul(INTERVAL_FACTOR).clamp(INTERVAL_MIN, INTERVAL_MAX);
        self.next_step_at = pass.started_at.plus(interval);
        self.idle_until = Some((pass.first_seq, pass.started_at.plus(INTERVAL_MAX)));
        (self.pass, self.unreported) = (None, Some((differs, now)));
        // A caller may have disconnected.
        self.requests.drain(..).for_each(|request| _ = request.send(differs));
    }
}

fn pause_after(took: Duration, is_requested: bool) -> Duration {
    if is_requested {
        took.saturating_mul(REQUESTED_PAUSE_FACTOR).min(PAUSE_MIN)
    } else {
        took.saturating_mul(PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)
    }
}
