//! An adaptive failure timeout, derived from the recent gaps between heartbeats.
//!
//! A fixed timeout either mistakes a busy machine for a dead one, or is slow to detect a dead one among idle ones. The
//! idea is from Chen, Toueg and Aguilera, On the Quality of Service of Failure Detectors (2002).

use std::time::Duration;

use crate::Mono;

/// The recorded gap is halved each time this much time passes without a gap that is at least as long.
const HALF_LIFE: Duration = Duration::from_secs(10);
/// Gaps are capped at this length. A longer one may have been an outage, which does not show how late heartbeats
/// normally are.
const GAP_MAX: Duration = Duration::from_millis(700);
/// The timeout is this multiple of the longest recent gap.
const GAP_FACTOR: u32 = 3;
/// The timeout never exceeds this multiple of its minimum.
const TIMEOUT_FACTOR_MAX: u32 = 4;

/// Tracks the longest recent gap between heartbeats.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gaps {
    longest: Duration,
    ended_at: Mono,
}

impl Gaps {
    /// Starts as if a gap of length `longest` had just ended.
    #[must_use]
    pub const fn new(longest: Duration, now: Mono) -> Self {
        Self { longest, ended_at: now }
    }

    /// Records a heartbeat that arrived `gap` after the previous one.
    pub fn record(&mut self, gap: Duration, now: Mono) {
        let gap = gap.min(GAP_MAX);
        if gap >= self.longest(now) {
            *self = Self::new(gap, now);
        }
    }

    fn longest(&self, now: Mono) -> Duration {
        let halvings = now.since(self.ended_at).as_secs() / HALF_LIFE.as_secs();
        self.longest / 2_u32.saturating_pow(u32::try_from(halvings).unwrap_or(u32::MAX))
    }

    /// How long to wait for the next heartbeat. Returns `min` while heartbeats are punctual.
    #[must_use]
    pub fn timeout(&self, min: Duration, now: Mono) -> Duration {
        (self.longest(now) * GAP_FACTOR).clamp(min, min * TIMEOUT_FACTOR_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_grows_with_the_gaps_and_decays() {
        let ms = Duration::from_millis;
        let at = |s| Mono::ZERO.plus(Duration::from_secs(s));
        let mut gaps = Gaps::default();
        gaps.record(ms(100), at(1));
        assert_eq!(gaps.timeout(ms(500), at(1)), ms(500), "as always");
        gaps.record(ms(300), at(2));
        gaps.record(ms(100), at(3));
        assert_eq!(gaps.timeout(ms(500), at(11)), ms(900), "the longest one counts");
        assert_eq!(gaps.timeout(ms(400), at(12)), ms(450), "less and less");
        assert_eq!(gaps.timeout(ms(400), at(1_000_000)), ms(400));
        gaps.record(Duration::from_secs(60), at(1_000_001));
        assert_eq!(gaps.timeout(ms(500), at(1_000_001)), ms(2_000), "but never very long");
        assert_eq!(gaps.timeout(ms(500), at(1_000_022)), ms(525), "an outage is soon forgotten");
    }
}
