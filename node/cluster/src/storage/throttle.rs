//! Throttles background work, so that it barely delays clients.

use std::thread;
use std::time::{Duration, Instant};

/// How long background work runs at a time. A serving thread may have to wait for that CPU, so this adds to client
/// latency.
const SLICE: Duration = Duration::from_micros(50);
/// How long the work then sleeps, so that few requests overlap with it.
const SLEEP: Duration = Duration::from_micros(200);

pub(super) struct Throttle {
    slept_at: Instant,
}

impl Throttle {
    pub(super) fn begin() -> Self {
        Self { slept_at: Instant::now() }
    }

    /// Call this between short steps, while no lane is locked.
    pub(super) fn sleep_if_due(&mut self) {
        if self.slept_at.elapsed() > SLICE {
            thread::sleep(SLEEP);
            self.slept_at = Instant::now();
        }
    }
}
