//! Rounds times and counts for the status, so that it is rewritten only when something has changed.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::Timestamp;

/// Truncates a time to seconds, as the API server does, so that the value read back equals the value written.
pub(crate) fn whole_seconds(time: Timestamp) -> Time {
    Time(Timestamp::from_second(time.as_second()).unwrap_or(time))
}

/// Rounds a number of records up to a power of two. The status is written whenever it changes, and the exact number
/// changes all the time.
pub(crate) fn rounded(records: u64) -> u64 {
    if records == 0 { 0 } else { records.checked_next_power_of_two().unwrap_or(u64::MAX) }
}
