//! Tracks whether this process is idle. Wakeups are most of an idle member's cost, so its threads then poll less often.
//!
//! Activity means a client's command, or a change to the data or to the member's part of the ring. Idle threads sleep
//! longer, and the next activity wakes them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use ringmaster_replica::Mono;

use crate::env::boot_now;

const IDLE_AFTER: Duration = Duration::from_secs(2);
/// The longest [`sleep`] of an idle process.
pub const SLEEP_MAX: Duration = Duration::from_secs(1);

static PROCESS: Activity = Activity::new();

/// Wakes the threads that sleep because the process was idle. Reads the clock, so do not call it for every request.
#[cold]
pub fn record_activity() {
    PROCESS.record(boot_now());
}

#[must_use]
pub fn is_idle() -> bool {
    PROCESS.is_idle(boot_now())
}

/// Sleeps for `period` or, in an idle process, until the next activity or for [`SLEEP_MAX`].
pub fn sleep(period: Duration) {
    if !PROCESS.wait_if_idle(boot_now(), SLEEP_MAX) {
        std::thread::sleep(period);
    }
}

struct Activity {
    last_at: AtomicU64,
    sleepers: Mutex<()>,
    resumed: Condvar,
}

impl Activity {
    const fn new() -> Self {
        Self { last_at: AtomicU64::new(0), sleepers: Mutex::new(()), resumed: Condvar::new() }
    }

    fn record(&self, now: Mono) {
        // Wake sleeping threads after only half of `IDLE_AFTER`, because one may have read the clock later than the
        // caller did, and already consider the process idle.
        if now.since(Mono(self.last_at.fetch_max(now.0, Ordering::Relaxed))) > IDLE_AFTER / 2 {
            let _sleepers = self.sleepers.lock();
            self.resumed.notify_all();
        }
    }

    fn is_idle(&self, now: Mono) -> bool {
        now.since(Mono(self.last_at.load(Ordering::Relaxed))) > IDLE_AFTER
    }

    fn wait_if_idle(&self, now: Mono, timeout: Duration) -> bool {
        let mut sleepers = self.sleepers.lock();
        let is_idle = self.is_idle(now);
        if is_idle {
            self.resumed.wait_for(&mut sleepers, timeout);
        }
        is_idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activity_ends_an_idle_sleep_and_prevents_the_next() {
        static ACTIVITY: Activity = Activity::new();
        let now = Mono::ZERO.plus(IDLE_AFTER * 2);
        let hour = Duration::from_secs(3_600);
        assert!(ACTIVITY.wait_if_idle(now, Duration::ZERO));
        let (wake, woke) = std::sync::mpsc::channel();
        std::thread::spawn(move || wake.send(ACTIVITY.wait_if_idle(now, hour)));
        assert!(woke.recv_timeout(Duration::from_millis(20)).is_err());
        ACTIVITY.record(now);
        woke.recv_timeout(Duration::from_secs(60)).unwrap();
        assert!(!ACTIVITY.wait_if_idle(now.plus(IDLE_AFTER), Duration::ZERO));
    }
}
