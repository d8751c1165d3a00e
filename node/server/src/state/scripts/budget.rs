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

/// A script gets the time limit once more for each this many bytes that it has freed, so that a queue can drop its
/// backlog. A runaway loop frees nothing, and still ends at the plain limit.
const FREED_BYTES_PER_LIMIT: usize = 256 << 10;
/// The highest time limit, with or without that extra time.
pub(crate) const TIME_LIMIT_MS_MAX: u32 = 5_000;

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

    pub(super) fn is_spent(&self, scripts: &Scripts, freed_bytes: impl FnOnce() -> usize) -> bool {
        let limit_ms = scripts.bucket_time_limit_ms.load(Ordering::Relaxed);
        let has_used = |ms: u64| self.used.get() >= Duration::from_millis(ms.min(TIME_LIMIT_MS_MAX.into()));
        has_used(limit_ms) && has_used(limit_ms.saturating_mul(1 + (freed_bytes() / FREED_BYTES_PER_LIMIT) as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_in_which_the_thread_does_not_run_is_not_counted() {
        let scripts = Scripts::default();
        let budget = Budget::new(16);
        scripts.bucket_time_limit_ms.store(200, Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(250));
        budget.charge(&scripts, &Clock::start());
        assert!(!budget.is_spent(&scripts, || 0));
    }

    #[test]
    fn freed_data_earns_more_time_up_to_the_highest_limit() {
        let scripts = Scripts::default();
        let budget = Budget::new(16);
        for (used_ms, freed_kib, is_spent) in [
            (499, 0, false),
            (500, 255, true),
            (999, 256, false),
            (1_000, 256, true),
            (4_999, 1 << 20, false),
            (5_000, 1 << 20, true),
        ] {
            budget.used.set(Duration::from_millis(used_ms));
            assert_eq!(budget.is_spent(&scripts, || freed_kib << 10), is_spent, "{used_ms} ms, {freed_kib} KiB");
        }
    }
}
