//! The CPU time that a bucket's scripts may take.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_runtime::env::thread_cpu_time;

use super::Scripts;
use crate::state::clock::Clock;

/// After a request that takes longer than this, the bucket's next script waits for half of that request's time.
/// Otherwise a pipeline of long scripts would retake the lanes before any other tenant could.
const SHORT: Duration = Duration::from_millis(10);

/// The CPU time of one request: a script, or a transaction from its first script on.
#[derive(Debug)]
pub(super) struct Budget {
    bucket: u8,
    used: Cell<Duration>,
    /// The thread's CPU time when `used` was last brought up to date.
    charged_at: Cell<Duration>,
}

impl Budget {
    pub(super) fn new(bucket: u8) -> Self {
        Self { bucket, used: Cell::default(), charged_at: Cell::new(thread_cpu_time()) }
    }

    /// Adds the time since the last call.
    pub(super) fn charge(&self, scripts: &Scripts, clock: &Clock) {
        let now = thread_cpu_time();
        let used = self.used.get().saturating_add(now.saturating_sub(self.charged_at.replace(now)));
        self.used.set(used);
        if used > SHORT
            && let Some(next) = scripts.next_start_ms.get(usize::from(self.bucket))
        {
            let wait_ms = u64::try_from(used.as_millis() / 2).unwrap_or(0);
            next.fetch_max(clock.now_ms().saturating_add(wait_ms), Ordering::Relaxed);
        }
    }

    /// Skips the time since the last charge, in which the thread served other clients.
    pub(super) fn resume(&self) {
        self.charged_at.set(thread_cpu_time());
    }

    pub(super) fn is_spent(&self, scripts: &Scripts) -> bool {
        self.used.get() >= Duration::from_millis(scripts.bucket_time_limit_ms.load(Ordering::Relaxed))
    }
}
