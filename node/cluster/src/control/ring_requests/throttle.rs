//! Keeps members from flooding a leader that is slow to answer their lease requests and reports.
//!
//! A late answer is useless, so a leader that gets more requests than it can answer in time would never recover.

use std::sync::{Arc, Weak};
use std::time::Duration;

use ringmaster_replica::Mono;
use ringmaster_ring::{MemberId, Settings, ShardEpoch};

/// How long an in-flight request suppresses its repeats.
pub(super) const REPEAT_AFTER: Duration = Duration::from_millis(80);
/// While requests go unanswered, the delay between them is 1/N of the time since the first unanswered one.
const BACKOFF_DIVISOR: u32 = 4;
/// Smaller rings cannot flood their leader, and resume sooner without a backoff.
const BACKOFF_MEMBERS_MIN: usize = 32;
/// The backoff resets after this long without a request.
const FORGET_AFTER: Duration = Duration::from_millis(900);

/// The longest delay between requests. The leader replaces a primary that has been silent for this long plus one lease.
pub(super) fn backoff_max(settings: &Settings, members: usize) -> Duration {
    let ms =
        if members < BACKOFF_MEMBERS_MIN { 0 } else { settings.lease_ms.saturating_add(settings.failover_after_ms) };
    Duration::from_millis(ms.into())
}

#[derive(Default)]
pub(super) struct Throttle {
    subject: (Option<MemberId>, ShardEpoch),
    offered_at: Mono,
    sent_at: Mono,
    in_flight: Weak<()>,
    unanswered_since: Option<Mono>,
}

impl Throttle {
    /// Returns `None` if the request is a repeat to suppress. Otherwise the request counts as in flight until the
    /// returned value is dropped.
    pub(super) fn admit(
        &mut self,
        leader: Option<MemberId>,
        epoch: ShardEpoch,
        backoff_max: Duration,
        now: Mono,
    ) -> Option<Arc<()>> {
        if now.since(std::mem::replace(&mut self.offered_at, now)) > FORGET_AFTER {
            self.end_backoff();
        }
        let backoff = (now.since(self.unanswered_since.unwrap_or(now)) / BACKOFF_DIVISOR).min(backoff_max);
        let pause = if self.in_flight.strong_count() > 0 { backoff.max(REPEAT_AFTER) } else { backoff };
        if (leader, epoch) == self.subject && now.since(self.sent_at) < pause {
            return None;
        }
        let in_flight = Arc::new(());
        (self.subject, self.sent_at, self.in_flight) = ((leader, epoch), now, Arc::downgrade(&in_flight));
        self.unanswered_since.get_or_insert(now);
        Some(in_flight)
    }

    pub(super) fn end_backoff(&mut self) {
        self.unanswered_since = None;
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Offers a request every 10 ms, none of which is answered, and counts those that are sent.
    fn sent(throttle: &mut Throttle, leader: Option<MemberId>, members: usize, ms: Range<u64>) -> usize {
        let pause = backoff_max(&Settings::default(), members);
        let times = ms.step_by(10).map(|ms| Mono::ZERO.plus(Duration::from_millis(ms)));
        Vec::from_iter(times.filter_map(|now| throttle.admit(leader, ShardEpoch(1), pause, now))).len()
    }

    fn after_a_minute(members: usize) -> Throttle {
        let mut throttle = Throttle::default();
        sent(&mut throttle, None, members, 0..60_000);
        throttle
    }

    #[test]
    fn only_a_large_ring_backs_off_and_each_member_still_asks_every_750_ms() {
        assert_eq!(sent(&mut after_a_minute(400), None, 400, 60_000..75_000), 20);
        assert_eq!(sent(&mut after_a_minute(6), None, 6, 60_000..80_000), 250);
    }

    #[test]
    fn an_answer_a_quiet_second_or_a_new_leader_ends_the_pause() {
        let mut answered = after_a_minute(400);
        answered.end_backoff();
        assert_eq!(sent(&mut answered, None, 400, 60_000..60_320), 4);
        assert_eq!(sent(&mut after_a_minute(400), None, 400, 61_000..61_320), 4);
        assert_eq!(sent(&mut after_a_minute(400), None, 400, 60_000..60_020), 0);
        assert_eq!(sent(&mut after_a_minute(400), Some(MemberId(2)), 400, 60_000..60_020), 1);
    }
}
