//! Polls until a condition holds, and fails the test after a timeout.

use std::fmt::Display;
use std::time::{Duration, Instant};

#[derive(Clone, Copy)]
pub struct Wait {
    timeout: Duration,
    interval: Duration,
}

impl Wait {
    /// Polls every 2 ms.
    pub const fn up_to(timeout: Duration) -> Self {
        Self { timeout, interval: Duration::from_millis(2) }
    }

    pub const fn every_ms(self, interval_ms: u64) -> Self {
        Self { interval: Duration::from_millis(interval_ms), ..self }
    }

    /// Calls `attempt` until it returns `true`, `Some` or `Ok`, and returns the value. After the timeout, panics with
    /// `what` and the last error.
    #[track_caller]
    pub fn until<A: Attempt>(self, what: impl Display, mut attempt: impl FnMut() -> A) -> A::Value {
        let began = Instant::now();
        let timeout = self.timeout;
        loop {
            match attempt().into_result() {
                Ok(value) => return value,
                Err(error) => assert!(began.elapsed() < timeout, "not within {timeout:?}: {what}\n{error}"),
            }
            std::thread::sleep(self.interval);
        }
    }
}

/// The result of one poll.
pub trait Attempt {
    type Value;
    fn into_result(self) -> Result<Self::Value, impl Display>;
}

impl Attempt for bool {
    type Value = ();
    fn into_result(self) -> Result<(), impl Display> {
        self.then_some(()).ok_or("")
    }
}

impl<T> Attempt for Option<T> {
    type Value = T;
    fn into_result(self) -> Result<T, impl Display> {
        self.ok_or("")
    }
}

impl<T, E: Display> Attempt for Result<T, E> {
    type Value = T;
    fn into_result(self) -> Result<T, impl Display> {
        self
    }
}
