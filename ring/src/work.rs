//! What a process has executed for clients. The operator compares two members by it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// By the name of the command, since the process started or since `CONFIG RESETSTAT`.
pub type Work = BTreeMap<String, CommandWork>;

/// The requests for one command. Those that were sent elsewhere, or are to be sent again, do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CommandWork {
    pub succeeded: u64,
    pub failed: u64,
    /// How many of those that succeeded were timed.
    pub timed: u64,
    /// The sum of [`log_time`] over those that were timed. It gives their geometric mean, which hardly changes when a busy machine
    /// interrupts a few of them for a thousand times their duration.
    pub log_time: u64,
}

/// By so much [`log_time`] grows when a time doubles.
pub const LOG_TIME_DOUBLING: u64 = 16;

/// The binary logarithm of a time in sixteenths, with straight lines between powers of two.
#[must_use]
pub fn log_time(nanos: u64) -> u64 {
    let nanos = nanos.max(LOG_TIME_DOUBLING);
    let doublings = nanos.ilog2();
    let fraction = (nanos >> (doublings - LOG_TIME_DOUBLING.ilog2())) % LOG_TIME_DOUBLING;
    u64::from(doublings) * LOG_TIME_DOUBLING + fraction
}

impl CommandWork {
    /// What was added since `before`; none if the counters were reset.
    #[must_use]
    pub fn since(self, before: Self) -> Option<Self> {
        Some(Self {
            succeeded: self.succeeded.checked_sub(before.succeeded)?,
            failed: self.failed.checked_sub(before.failed)?,
            timed: self.timed.checked_sub(before.timed)?,
            log_time: self.log_time.checked_sub(before.log_time)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members of two versions are compared by these numbers.
    #[test]
    fn the_logarithm_of_a_time_never_changes() {
        assert_eq!([0, 16, 1_024, 1_536, 2_048, u64::MAX].map(log_time), [64, 64, 160, 168, 176, 1_023]);
    }
}
