//! The leases that a primary holds from the ring's leader. Each one starts when the primary sent its request.

use std::collections::VecDeque;
use std::time::Duration;

use ringmaster_ring::{Rule, ShardEpoch};

use super::AskId;
use crate::Mono;

/// How many pending requests are remembered. Answers to older ones are useless, because newer leases expire later.
const REQUESTS_MAX: usize = 16;

/// A pending lease request.
#[derive(Clone, Copy, Debug)]
struct Request {
    id: AskId,
    epoch: ShardEpoch,
    sent_at: Mono,
}

/// The lease of one member, in one epoch at a time.
#[derive(Debug, Default)]
pub(super) struct Lease {
    epoch: ShardEpoch,
    until: Mono,
    long_until: Mono,
    requests: VecDeque<Request>,
    last_ask: u64,
    /// None if the next request is due at once.
    asked_at: Option<Mono>,
    /// The epoch in which the leader confirmed that every other lease for the shard has expired.
    previous_over_in: Option<ShardEpoch>,
}

impl Lease {
    /// The end of the lease of `epoch`.
    pub(super) fn until(&self, epoch: ShardEpoch) -> Mono {
        if self.epoch == epoch { self.until } else { Mono::ZERO }
    }

    /// Until when the leader lets the primary of `epoch` serve on lease renewals from its replicas.
    pub(super) fn long_until(&self, epoch: ShardEpoch) -> Mono {
        if self.epoch == epoch { self.long_until } else { Mono::ZERO }
    }

    pub(super) fn is_valid(&self, epoch: ShardEpoch, now: Mono) -> bool {
        now < self.until(epoch)
    }

    pub(super) fn previous_is_over(&self, epoch: ShardEpoch) -> bool {
        self.previous_over_in == Some(epoch)
    }

    /// Makes the next request due immediately.
    pub(super) fn request_now(&mut self) {
        self.asked_at = None;
    }

    /// Starts a request for a lease in `epoch`, unless the last request is less than `interval` old.
    pub(super) fn request(&mut self, epoch: ShardEpoch, now: Mono, interval: Duration) -> Option<AskId> {
        if self.asked_at.is_some_and(|at| now.since(at) < interval) {
            return None;
        }
        self.asked_at = Some(now);
        self.last_ask = self.last_ask.saturating_add(1);
        let id = AskId(self.last_ask);
        if self.requests.len() >= REQUESTS_MAX {
            self.requests.pop_front();
        }
        self.requests.push_back(Request { id, epoch, sent_at: now });
        Some(id)
    }

    /// Records that request `id` was granted. The lease applies to the requested epoch, and starts when the request was
    /// sent.
    pub(super) fn on_granted(&mut self, id: AskId, prev_over: bool, is_long: bool, now: Mono, terms: LeaseTerms) {
        let Some(index) = self.requests.iter().position(|ask| ask.id == id) else { return };
        let Some(ask) = self.requests.remove(index) else { return };
        if ask.epoch < self.epoch {
            return;
        }
        let long = LeaseTerms { length: terms.long, ..terms }.end(ask.sent_at, now);
        self.until = self.until(ask.epoch).max(terms.end(ask.sent_at, now));
        self.long_until = self.long_until(ask.epoch).max(if is_long { long } else { Mono::ZERO });
        self.epoch = ask.epoch;
        if prev_over {
            self.previous_over_in = Some(ask.epoch);
        }
    }
}

/// The parameters that determine how long a lease is valid.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseTerms {
    pub(super) length: Duration,
    pub(super) long: Duration,
    pub(super) drift_ppm: u32,
}

impl LeaseTerms {
    /// When a lease expires that was requested at `asked_at` and whose confirmation arrives at `now`.
    pub(super) fn end(&self, asked_at: Mono, now: Mono) -> Mono {
        if Rule::LeaseRunsFromAsk.holds() { asked_at.min(now) } else { now }.plus(self.usable())
    }

    /// The lease length on this member's clock. It is reduced by the maximum clock drift, so that the lease expires
    /// here before it does on the leader's clock.
    fn usable(&self) -> Duration {
        if !Rule::LeaseAllowsForDrift.holds() {
            return self.length;
        }
        let ns = u64::try_from(self.length.as_nanos()).unwrap_or(u64::MAX);
        // Rounded up: a margin that is too large costs nothing.
        let margin = (u128::from(ns) * u128::from(self.drift_ppm)).div_ceil(1_000_000);
        Duration::from_nanos(ns.saturating_sub(u64::try_from(margin).unwrap_or(u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERMS: LeaseTerms =
        LeaseTerms { length: Duration::from_millis(400), long: ringmaster_ring::LONG_LEASE, drift_ppm: 1_000 };

    fn at_ms(ms: u64) -> Mono {
        Mono(ms * 1_000_000)
    }

    #[test]
    fn a_lease_starts_at_its_request_and_is_shortened_by_the_drift() {
        let mut lease = Lease::default();
        let ask = lease.request(ShardEpoch(1), at_ms(1_000), Duration::ZERO).unwrap();
        lease.on_granted(ask, false, false, at_ms(1_350), TERMS);
        assert!(lease.is_valid(ShardEpoch(1), Mono(1_399_599_999)));
        assert!(!lease.is_valid(ShardEpoch(1), Mono(1_399_600_000)));
    }

    #[test]
    fn a_lease_is_valid_only_in_the_requested_epoch() {
        let mut lease = Lease::default();
        let ask = lease.request(ShardEpoch(1), at_ms(0), Duration::ZERO).unwrap();
        let next = lease.request(ShardEpoch(2), at_ms(1), Duration::ZERO).unwrap();
        lease.on_granted(next, true, false, at_ms(2), TERMS);
        lease.on_granted(ask, true, false, at_ms(3), TERMS);
        assert!(!lease.is_valid(ShardEpoch(1), at_ms(3)));
        assert!(lease.is_valid(ShardEpoch(2), at_ms(3)));
        assert!(lease.previous_is_over(ShardEpoch(2)) && !lease.previous_is_over(ShardEpoch(1)));
    }

    #[test]
    fn an_answer_counts_once_and_an_unknown_one_never() {
        let mut lease = Lease::default();
        lease.on_granted(AskId(7), true, false, at_ms(0), TERMS);
        assert_eq!(lease.until, Mono::ZERO);
        let ask = lease.request(ShardEpoch(1), at_ms(0), Duration::ZERO).unwrap();
        lease.on_granted(ask, false, false, at_ms(0), TERMS);
        lease.on_granted(ask, true, false, at_ms(9), TERMS);
        assert!(!lease.previous_is_over(ShardEpoch(1)));
    }
}
