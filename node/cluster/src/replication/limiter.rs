//! Limits the combined bandwidth of a member's full syncs and slot migrations.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_replica::Mono;

/// A budget of bytes per second. One chunk may overdraw it, and the next chunk then waits.
#[derive(Clone, Debug)]
pub struct Bandwidth {
    bytes_per_second: Option<u64>,
    /// The time at which the budget will have covered all bytes sent so far.
    paid_at: Arc<Mutex<Mono>>,
    /// The larger budget that this one is a share of.
    parent: Option<Box<Bandwidth>>,
}

/// Slot migrations get 1/N of the bandwidth. Full syncs have priority, because they restore a missing copy.
const SLOTS_DIVISOR: u64 = 2;

impl Bandwidth {
    /// A rate of 0 means unlimited.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        let bytes_per_second = (bytes_per_second > 0).then_some(bytes_per_second);
        Self { bytes_per_second, paid_at: Arc::default(), parent: None }
    }

    /// Returns the share for slot migrations. Bytes charged to it also count against this budget.
    #[must_use]
    pub fn for_slots(&self) -> Self {
        let part = self.bytes_per_second.map(|rate| (rate / SLOTS_DIVISOR).max(1));
        Self { bytes_per_second: part, paid_at: Arc::default(), parent: Some(Box::new(self.clone())) }
    }

    /// Charges `bytes` to the budget, and returns how long to wait before the next chunk.
    #[must_use]
    pub fn charge(&self, bytes: usize, now: Mono) -> Duration {
        let Some(rate) = self.bytes_per_second else { return Duration::ZERO };
        let cost = Duration::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / rate);
        let mut paid_at = self.paid_at.lock();
        let from = (*paid_at).max(now);
        *paid_at = from.plus(cost);
        let wait = paid_at.since(now);
        // Charge the parent but ignore its wait. Full syncs then wait for migrations and not the reverse, which would
        // starve migrations.
        if let Some(parent) = &self.parent {
            let _for_others = parent.charge(bytes, now);
        }
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_holds_over_all_syncs_together() {
        let bandwidth = Bandwidth::new(1_000);
        let now = Mono(5_000_000_000);
        assert_eq!(bandwidth.charge(500, now), Duration::from_millis(500));
        assert_eq!(bandwidth.clone().charge(500, now), Duration::from_millis(1_000));
        assert_eq!(bandwidth.charge(100, now.plus(Duration::from_secs(9))), Duration::from_millis(100));
    }

    #[test]
    fn migrations_get_half_the_bandwidth_and_full_syncs_the_rest() {
        let parent = Bandwidth::new(1_000);
        let slots = parent.for_slots();
        let now = Mono(5_000_000_000);
        assert_eq!(slots.charge(500, now), Duration::from_millis(1_000));
        assert_eq!(parent.charge(500, now), Duration::from_millis(1_000), "half of it is for the slots");
        assert_eq!(slots.charge(1, now.plus(Duration::from_secs(1))), Duration::from_millis(2));
    }

    #[test]
    fn without_a_limit_nobody_waits() {
        assert_eq!(Bandwidth::new(0).charge(1 << 30, Mono(0)), Duration::ZERO);
    }
}
