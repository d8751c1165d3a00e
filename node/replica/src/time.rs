//! Monotonic time. The I/O driver reads the clock and passes it in, because this crate has none.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Nanoseconds on a monotonic clock that includes time during which the machine was suspended (CLOCK_BOOTTIME). Times
/// from different processes cannot be compared. Arithmetic saturates instead of panicking.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Mono(pub u64);

impl Mono {
    /// The earliest time. As a deadline, it has always passed.
    pub const ZERO: Self = Self(0);

    #[must_use]
    pub const fn plus(self, duration: Duration) -> Self {
        // A duration above 584 years does not fit in a `u64`, and saturates like the sum.
        let ns = duration.as_nanos();
        let ns = if ns > u64::MAX as u128 { u64::MAX } else { ns as u64 };
        Self(self.0.saturating_add(ns))
    }

    #[must_use]
    pub const fn minus(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(Self::ZERO.plus(duration).0))
    }

    /// The time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Like [`since`](Self::since) in whole milliseconds, for code that runs on every request.
    #[must_use]
    pub const fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1_000_000
    }
}

impl fmt::Debug for Mono {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", Duration::from_nanos(self.0))
    }
}

/// Converts a setting in milliseconds to a `Duration`.
pub(crate) const fn millis(ms: u32) -> Duration {
    Duration::from_millis(ms as u64)
}
