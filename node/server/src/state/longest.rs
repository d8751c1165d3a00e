//! Tracks the longest write of the last minute, measured from when the member started it until its reply could be sent.
//! This shows how long clients wait for replicas and for handovers.
//!
//! Each thread records its own writes, at the cost of one comparison. Once a second it stores the longest one in a
//! history that any thread may read.

use std::sync::atomic::{AtomicU64, Ordering};

use ringmaster_replica::Mono;
use ringmaster_ring::LongestWrite;

const SECONDS: u64 = 60;
const NS_PER_S: u64 = 1_000_000_000;
const NS_PER_US: u64 = 1_000;

#[derive(Debug)]
pub(crate) struct LongestWrites {
    /// The longest write since the last `rotate`, in ns. 0 if there was none.
    current_ns: AtomicU64,
    /// One entry for each second of the minute. The upper half holds the second, so that old entries need no clearing.
    /// The lower half holds the longest write in µs.
    history: [AtomicU64; SECONDS as usize],
}

impl Default for LongestWrites {
    fn default() -> Self {
        Self { current_ns: AtomicU64::new(0), history: std::array::from_fn(|_| AtomicU64::new(0)) }
    }
}

impl LongestWrites {
    /// Records a write that has just completed, or is still waiting.
    pub(crate) fn record(&self, began: Mono, now: Mono) {
        let took_ns = now.0.saturating_sub(began.0);
        if took_ns > self.current_ns.load(Ordering::Relaxed) {
            self.current_ns.store(took_ns, Ordering::Relaxed);
        }
    }

    /// Call this once a second. `waiting_since` is the start of the oldest pending write, which is reported before it
    /// completes.
    pub(crate) fn rotate(&self, waiting_since: Option<Mono>, now: Mono) {
        if let Some(since) = waiting_since {
            self.record(since, now);
        }
        let took_ns = self.current_ns.load(Ordering::Relaxed);
        let second = now.0 / NS_PER_S;
        if let Some(entry) = self.history.get((second % SECONDS) as usize).filter(|_| took_ns > 0) {
            let took_us = (took_ns / NS_PER_US).clamp(1, u32::MAX.into());
            // A later second always gives a greater number, so it replaces the entry from a minute ago.
            entry.fetch_max(second << 32 | took_us, Ordering::Relaxed);
            self.current_ns.store(0, Ordering::Relaxed);
        }
    }

    /// None if no write has ended in the last minute.
    pub(crate) fn longest(&self, now: Mono) -> Option<LongestWrite> {
        let second = now.0 / NS_PER_S;
        let current_ns = self.current_ns.load(Ordering::Relaxed);
        let current = (current_ns > 0).then(|| LongestWrite { took_us: (current_ns / NS_PER_US).max(1), ago_s: 0 });
        let stored = self.history.iter().map(|entry| entry.load(Ordering::Relaxed)).filter(|stored| *stored > 0);
        let stored = stored.map(|stored| LongestWrite {
            took_us: stored & u64::from(u32::MAX),
            ago_s: second.saturating_sub(stored >> 32),
        });
        stored.filter(|write| write.ago_s < SECONDS).chain(current).max_by_key(|write| write.took_us)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const START: Mono = Mono(5 * NS_PER_S);

    fn at(ms: u64) -> Mono {
        START.plus(Duration::from_millis(ms))
    }

    fn reported(longest: &LongestWrites, ms: u64) -> Option<(u64, u64)> {
        longest.longest(at(ms)).map(|write| (write.took_us, write.ago_s))
    }

    #[test]
    fn the_longest_write_is_reported_for_a_minute() {
        let longest = LongestWrites::default();
        assert_eq!(reported(&longest, 0), None);
        for (began_ms, ended_ms) in [(0, 57), (100, 102)] {
            longest.record(at(began_ms), at(ended_ms));
        }
        assert_eq!(reported(&longest, 200), Some((57_000, 0)));
        longest.rotate(None, at(900));
        longest.record(at(4_000), at(4_009));
        longest.rotate(None, at(4_900));
        assert_eq!(reported(&longest, 5_000), Some((57_000, 5)));
        assert_eq!(reported(&longest, 59_999), Some((57_000, 59)));
        assert_eq!(reported(&longest, 60_000), Some((9_000, 56)));
        // This write reuses the first write's history entry.
        longest.record(at(60_400), at(60_401));
        longest.rotate(None, at(60_900));
        assert_eq!(reported(&longest, 61_000), Some((9_000, 57)));
        assert_eq!(reported(&longest, 64_000), Some((1_000, 4)));
        assert_eq!(reported(&longest, 200_000), None);
    }

    #[test]
    fn a_pending_write_is_reported_before_it_completes() {
        let longest = LongestWrites::default();
        longest.rotate(Some(at(0)), at(1_000));
        longest.rotate(Some(at(0)), at(2_000));
        assert_eq!(reported(&longest, 2_100), Some((2_000_000, 0)));
    }
}
