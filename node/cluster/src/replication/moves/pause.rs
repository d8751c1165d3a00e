//! Computes how long client writes to migrating slots pause, so that the target can catch up.
//!
//! The source shard stops serving the slots only once the target's lag is small, because clients then wait for the
//! target. If clients write faster than the target imports, that would never happen. So writes to these slots pause for
//! a few milliseconds at a time, and the pauses grow while the lag does not shrink. Reads and other slots are
//! unaffected.
//!
//! In: the target's lag in bytes, if it is too large, measured after each pause. Out: the length of the next pause.

use std::time::Duration;

/// The first pause, and the longest one. The wait for the slots to change owner may follow at once, and both together
/// should stay below 20 ms.
const PAUSE_FIRST: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// How long clients may write between two pauses.
pub(super) const WRITE_WINDOW: Duration = Duration::from_millis(1);
/// The target counts as catching up if its lag fell below this many eighths of the previous lag.
const EIGHTHS_LEFT: usize = 7;

#[derive(Debug, Default)]
pub(super) struct Pauses {
    last: Duration,
    last_lag_bytes: usize,
}

impl Pauses {
    /// Returns the next pause. `lag_bytes` is `None` if the target is close enough, and then there is no pause.
    pub(super) fn next(&mut self, lag_bytes: Option<usize>) -> Option<Duration> {
        let Some(lag_bytes) = lag_bytes else {
            *self = Self::default();
            return None;
        };
        if lag_bytes >= self.last_lag_bytes / 8 * EIGHTHS_LEFT {
            self.last = (self.last * 2).clamp(PAUSE_FIRST, PAUSE_MAX);
        }
        self.last_lag_bytes = lag_bytes;
        Some(self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAG_MAX: usize = 128 << 10;

    /// Simulates one second in 1 ms steps, with speeds in bytes per ms. Returns when the lag first became small enough,
    /// and the longest pause.
    fn run(mut lag: usize, writers: usize, target: usize) -> (Option<usize>, usize) {
        let mut pauses = Pauses::default();
        let mut paused_until = 0;
        let mut check_at = 0;
        let mut longest = 0;
        for ms in 0..1_000 {
            // The target reports after each data frame, so the source shard hands the slots over at once.
            if lag <= LAG_MAX {
                return (Some(ms), longest);
            }
            if ms == check_at {
                let pause = pauses.next(Some(lag)).unwrap().as_millis() as usize;
                paused_until = ms + pause;
                check_at = paused_until + WRITE_WINDOW.as_millis() as usize;
                longest = longest.max(pause);
            }
            let written = if ms >= paused_until { writers } else { 0 };
            lag = (lag + written).saturating_sub(target);
        }
        (None, longest)
    }

    #[test]
    fn a_target_catches_up_quickly_even_with_faster_writers() {
        for (lag, writers, target) in
            [(200_000, 1_000, 100_000), (200_000, 50_000, 50_000), (1_000_000, 400_000, 50_000), (4_000_000, 0, 10_000)]
        {
            let (close_after, longest) = run(lag, writers, target);
            assert!(close_after.is_some_and(|ms| ms < 500), "{writers} against {target}: {close_after:?}");
            assert!(longest <= 10, "{writers} against {target}: a pause of {longest} ms");
        }
    }

    #[test]
    fn a_small_lag_causes_no_pause_and_resets_the_pause_length() {
        let mut pauses = Pauses::default();
        let lags = [Some(9_000), Some(9_000), Some(9_000), None, Some(9_000)];
        let pauses = lags.map(|lag| pauses.next(lag).map(|pause| pause.as_millis()));
        assert_eq!(pauses, [Some(1), Some(2), Some(4), None, Some(1)]);
    }
}
