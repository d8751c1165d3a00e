//! Schedules the core's ticks. Wake-ups are most of an idle member's cost, so an idle member ticks less often.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringmaster_replica::{Input, Mono, Output};
use ringmaster_runtime::env::{Env, within};
use tokio::sync::Notify;

use super::Driver;

/// A member is idle after this long with only heartbeats and lease renewals. This exceeds the replica core's retry
/// delays.
const IDLE_AFTER: Duration = Duration::from_millis(250);
/// Less than half a lease, because the core treats a longer gap as a pause of the process.
const IDLE_TICK: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Activity {
    last_at: AtomicU64,
    resumed: Notify,
}

impl Activity {
    pub(super) fn record(&self, now: Mono) {
        let was_idle = self.is_idle(now);
        self.last_at.store(now.0, Ordering::Relaxed);
        if was_idle {
            self.resumed.notify_one();
        }
    }

    fn is_idle(&self, now: Mono) -> bool {
        now.since(Mono(self.last_at.load(Ordering::Relaxed))) > IDLE_AFTER
    }
}

/// Whether the input also occurs on an idle member, and so does not count as activity.
pub(super) fn is_routine(input: &Input) -> bool {
    matches!(
        input,
        Input::Tick
            | Input::Heartbeat { .. }
            | Input::Ack { .. }
            | Input::AckWithDisk { .. }
            | Input::GrantAsked { .. }
            | Input::Granted { .. }
            | Input::HasReaders
            | Input::ReadLeaseAsked { .. }
            | Input::ReadLease { .. }
            | Input::Synced { .. }
    )
}

pub(super) fn is_routine_output(output: &Output) -> bool {
    matches!(
        output,
        Output::Publish(_)
            | Output::SendAck { .. }
            | Output::SendGrant { .. }
            | Output::AskReadLease { .. }
            | Output::SendReadLease { .. }
    )
}

impl<E: Env> Driver<E> {
    /// The time until the next tick: `period`, or less if the core has a deadline. An idle member waits longer, as far
    /// as `sleep_max` allows.
    pub(crate) fn tick_delay(&self, period: Duration, sleep_max: impl FnOnce() -> Duration) -> Duration {
        let now = self.env.now();
        let due = self.inspect(|core| core.next_deadline(now)).flatten().map_or(Duration::MAX, |at| at.since(now));
        due.min(if self.activity.is_idle(now) { sleep_max().min(IDLE_TICK).max(period) } else { period })
    }

    /// Sleeps for `delay`. Activity ends a sleep that is longer than `period`.
    pub(crate) async fn next_tick(&self, delay: Duration, period: Duration) {
        if delay > period {
            within(&self.env, delay, self.activity.resumed.notified()).await;
        } else {
            self.env.sleep(delay).await;
        }
    }

    /// Makes an idle member tick now, and at its usual period for a while.
    pub(crate) fn resume_ticks(&self) {
        self.activity.record(self.env.now());
    }
}
