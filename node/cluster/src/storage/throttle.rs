//! The pace of work that nobody waits for.

use std::thread;
use std::time::{Duration, Instant};

/// Such work goes on for so long. The system may leave a serving thread waiting for that processor, so clients see this time.
const SLICE: Duration = Duration::from_micros(50);
/// Then it rests, so that few requests meet it.
const REST: Duration = Duration::from_micros(200);

pub(super) struct Throttle {
    rested_at: Instant,
}

impl Throttle {
    pub(super) fn begin() -> Self {
        Self { rested_at: Instant::now() }
    }

    /// To be called between two short steps, with no lane held.
    pub(super) fn rest_if_due(&mut self) {
        if self.rested_at.elapsed() > SLICE {
            thread::sleep(REST);
            self.rested_at = Instant::now();
        }
    }
}
