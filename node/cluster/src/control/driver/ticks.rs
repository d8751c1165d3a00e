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
    /// Sleeps for `period`, or until the core's next deadline. With `may_idle`, an idle member sleeps longer.
    pub(crate) async fn next_tick(&self, period: Duration, may_idle: bool) {
        let now = self.env.now();
        let due = self.inspect(|core| core.next_deadline(now)).flatten().map_or(Duration::MAX, |at| at.since(now));
        if may_idle && self.activity.is_idle(now) {
            within(&self.env, due.min(IDLE_TICK), self.activity.resumed.notified()).await;
        } else {
            self.env.sleep(due.min(period)).await;
        }
    }
}
