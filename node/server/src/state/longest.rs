//! Tracks the longest write of the last minute, measured from when the member started it until its reply could be sent.
//! This shows how long clients wait for replicas and for handovers.
//!
//! Each thread records its own writes, at the cost of one comparison. Once a second it stores the longest one in a
//! history that any thread may read.

use std::sync::atomic::{AtomicU64, Ordering};

use ringmaster_replica::Mono;
use ringmaster_ring::LongestWrite;

const SECONDS: u64 = 60;
const NS_A_SECOND: u64 = 1_000_000_000;
const NS_A_US: u64 = 1_000;

#[derive(Debug)]
pub(crate) struct LongestWrites {
    /// The longest write since the last `rotate`, in ns. 0 if there was none.
    present_ns: AtomicU64,
    /// One entry for each second of the minute. The upper half holds the second, so that old entries need no clearing.
    /// The lower half holds the longest write in µs.
    put_by: [AtomicU64; SECONDS as usize],
}

impl Default for LongestWrites {
    fn default() -> Self {
        Self { present_ns: AtomicU64::new(0), put_by: std::array::from_fn(|_| AtomicU64::new(0)) }
    }
}

impl LongestWrites {
    /// Records a write that has just completed, or is still waiting.
    pub(crate) fn note(&self, began: Mono, now: Mono) {
        let took_ns = now.0.saturating_sub(began.0);
        if took_ns > self.present_ns.load(Ordering::Relaxed) {
            self.present_ns.store(took_ns, Ordering::Relaxed);
        }
    }

    /// Call this once a second. `waiting_since` is the start of the oldest pending write, which is reported before it
    /// completes.
    pub(crate) fn put_by(&self, waiting_since: Option<Mono>, now: Mono) {
        if let Some(since) = waiting_since {
            self.note(since, now);
        }
        let took_ns = self.present_ns.load(Ordering::Relaxed);
        let second = now.0 / NS_A_SECOND;
        if let Some(place) = self.put_by.get((second % SECONDS) as usize).filter(|_| took_ns > 0) {
            let took_us = (took_ns / NS_A_US).clamp(1, u32::MAX.into());
            // A later second always gives a greater number, so it replaces the entry from a minute ago.
            place.fetch_max(second << 32 | took_us, Ordering::Relaxed);
            self.present_ns.store(0, Ordering::Relaxed);
        }
    }

    /// None if no write has ended in the last minute.
    pub(crate) fn longest(&self, now: Mono) -> Option<LongestWrite> {
        let (second, present_ns) = (now.0 / NS_A_SECOND, self.present_ns.load(Ordering::Relaxed));
        let present = (present_ns > 0).then(|| LongestWrite { took_us: (present_ns / NS_A_US).max(1), ago_s: 0 });
        let noted = self.put_by.iter().map(|place| place.load(Ordering::Relaxed)).filter(|noted| *noted > 0);
        let noted = noted.map(|noted| LongestWrite {
            took_us: noted & u64::from(u32::MAX),
            ago_s: second.saturating_sub(noted >> 32),
        });
        noted.filter(|write| write.ago_s < SECONDS).chain(present).max_by_key(|write| write.took_us)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const START: Mono = Mono(5 * NS_A_SECOND);

    fn at(ms: u64) -> Mono {
        START.plus(Duration::from_millis(ms))
    }

    fn told(longest: &LongestWrites, ms: u64) -> Option<(u64, u64)> {
        longest.longest(at(ms)).map(|write| (write.took_us, write.ago_s))
    }

    #[test]
    fn the_longest_write_is_told_for_a_minute() {
        let longest = LongestWrites::default();
        assert_eq!(told(&longest, 0), None);
        for (began_ms, ended_ms) in [(0, 57), (100, 102)] {
            longest.note(at(began_ms), at(ended_ms));
        }
        assert_eq!(told(&longest, 200), Some((57_000, 0)));
        longest.put_by(None, at(900));
        longest.note(at(4_000), at(4_009));
        longest.put_by(None, at(4_900));
        assert_eq!(told(&longest, 5_000), Some((57_000, 5)));
        assert_eq!(told(&longest, 59_999), Some((57_000, 59)));
        assert_eq!(told(&longest, 60_000), Some((9_000, 56)));
        // This write reuses the first write's history entry.
        longest.note(at(60_400), at(60_401));
        longest.put_by(None, at(60_900));
        assert_eq!(told(&longest, 61_000), Some((9_000, 57)));
        assert_eq!(told(&longest, 64_000), Some((1_000, 4)));
        assert_eq!(told(&longest, 200_000), None);
    }

    #[test]
    fn a_write_that_waits_is_told_before_it_ends() {
        let longest = LongestWrites::default();
        longest.put_by(Some(at(0)), at(1_000));
        longest.put_by(Some(at(0)), at(2_000));
        assert_eq!(told(&longest, 2_100), Some((2_000_000, 0)));
    }
}
