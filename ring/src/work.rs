//! Per-command statistics of a process. The operator uses them to compare two members.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Statistics by command name, since the process started or since `CONFIG RESETSTAT`.
pub type Work = BTreeMap<String, CommandWork>;

/// The request counts for one command. Requests that were sent to another member, or must be retried, do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CommandWork {
    pub succeeded: u64,
    pub failed: u64,
    /// How many of the successful requests were timed.
    pub timed: u64,
    /// The sum of [`log_time`] over the timed requests. It gives their geometric mean, which hardly changes when a busy
    /// machine makes a few of them a thousand times slower.
    pub log_time: u64,
}

/// How much [`log_time`] grows when a duration doubles.
pub const LOG_TIME_DOUBLING: u64 = 16;

/// The binary logarithm of a duration, in sixteenths, interpolated linearly between powers of two.
#[must_use]
pub fn log_time(nanos: u64) -> u64 {
    let nanos = nanos.max(LOG_TIME_DOUBLING);
    let doublings = nanos.ilog2();
    let fraction = (nanos >> (doublings - LOG_TIME_DOUBLING.ilog2())) % LOG_TIME_DOUBLING;
    u64::from(doublings) * LOG_TIME_DOUBLING + fraction
}

impl CommandWork {
    /// The increase since `before`, or `None` if the counters were reset.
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

    /// The operator compares these numbers between members of different versions.
    #[test]
    fn the_logarithm_of_a_time_never_changes() {
        assert_eq!([0, 16, 1_024, 1_536, 2_048, u64::MAX].map(log_time), [64, 64, 160, 168, 176, 1_023]);
    }
}
