//! Deduplicates messages while a subscriber moves to the next primary. To miss nothing, it receives from both members
//! for a while.
//!
//! [`Overlap`] owns the connection to the former primary, and the time for which it is read.

use std::collections::VecDeque;
use std::pin::Pin;

use ringmaster_replica::Mono;
use ringmaster_runtime::env::boot_now;
use tokio::time::{Instant, Sleep};

use crate::net::link::OVERLAP;
use crate::proxy::upstream::Upstream;
use crate::state::pubsub::duplicates::{Duplicates, Sender};
use crate::state::pubsub::{Subscriptions, is_keyspace_channel, subscription_of};

#[derive(Default)]
pub(super) struct Overlap {
    pub(super) upstream: Option<Upstream>,
    /// This member itself was the primary, and the client is still subscribed here.
    pub(super) here: Option<Box<Subscriptions>>,
    duplicates: Duplicates,
    /// What the former primary has yet to repeat, if an overlap was still under way when it lost its role.
    earlier: Option<Duplicates>,
    pub(super) ends: Option<Pin<Box<Sleep>>>,
}

impl Overlap {
    pub(super) fn with_member_itself(here: Box<Subscriptions>) -> Self {
        Self { here: Some(here), ..Self::default() }
    }

    /// `earlier` is the last overlap, which must have ended.
    pub(super) fn with_former(upstream: Option<Upstream>, earlier: Option<Self>) -> Self {
        Self { upstream, earlier: earlier.map(|earlier| earlier.duplicates), ..Self::default() }
    }

    /// Called before dialling the next primary, which will not repeat any earlier message.
    pub(super) fn begin(&mut self) {
        self.duplicates.restart();
        self.ends = None;
    }

    /// Starts the overlap's timer, once the next primary has the subscriptions.
    pub(super) fn end_soon(&mut self) {
        self.ends.get_or_insert_with(|| Box::pin(tokio::time::sleep(OVERLAP)));
    }

    /// Starts the timer again, because the client is so far behind that neither member was read.
    pub(super) fn prolong(&mut self) {
        self.ends.iter_mut().for_each(|ends| ends.as_mut().reset(Instant::now() + OVERLAP));
    }

    /// Stops reading from the former primary, and returns the held messages that it has not sent. A second call returns
    /// `None`, which means that deduplication is over.
    pub(super) fn end(&mut self) -> Option<VecDeque<Vec<u8>>> {
        let held = self.duplicates.end()?;
        (self.upstream, self.here, self.ends) = (None, None, Some(Box::pin(tokio::time::sleep(OVERLAP))));
        Some(held)
    }

    /// The memory use of the connection to the former primary and of the held messages.
    pub(super) fn held_bytes(&self) -> usize {
        self.upstream.as_ref().map_or(0, Upstream::held_bytes).saturating_add(self.duplicates.held_bytes())
    }

    /// Records a message, and returns whether to deliver it to the client now.
    pub(super) fn should_deliver(&mut self, sender: Sender, message: &[u8]) -> bool {
        self.should_deliver_at(boot_now(), sender, message)
    }

    fn should_deliver_at(&mut self, now: Mono, sender: Sender, message: &[u8]) -> bool {
        if !is_published(message) {
            return true;
        }
        let earlier = self.earlier.as_mut().filter(|_| sender == Sender::Former);
        let is_new = earlier.is_none_or(|earlier| earlier.should_deliver(now, Sender::Current, message));
        self.duplicates.should_deliver(now, sender, message) && is_new
    }
}

/// Whether every member sends this message. Keyspace notifications come from the primary alone.
fn is_published(message: &[u8]) -> bool {
    subscription_of(message).is_some_and(|(_, name)| !is_keyspace_channel(name))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Sender::{Current, Former};
    use super::*;

    fn message(channel: &str, text: &str) -> Vec<u8> {
        let parts = ["message", channel, text].map(|part| format!("${}\r\n{part}\r\n", part.len()));
        format!(">3\r\n{}", parts.concat()).into_bytes()
    }

    #[tokio::test]
    async fn each_message_is_delivered_once_in_the_order_of_the_former_primary() {
        let mut overlap = Overlap::default();
        let now = boot_now();
        for (sender, text, should_deliver) in [
            (Former, "a", true),
            (Current, "a", false),
            (Current, "b", false),
            (Current, "c", false),
            (Former, "b", true),
            (Former, "d", true),
            (Current, "d", false),
            // The same message was published again.
            (Current, "a", false),
            (Former, "a", true),
            (Former, "late", true),
        ] {
            assert_eq!(
                overlap.should_deliver_at(now, sender, &message("news", text)),
                should_deliver,
                "{sender:?} {text}"
            );
        }
        assert!(
            overlap.should_deliver_at(now, Current, &message("__keyevent@0__:expired", "k")),
            "only the primary sends it"
        );
        assert_eq!(overlap.end().unwrap(), [message("news", "c")]);
        assert!(!overlap.should_deliver_at(now, Current, &message("news", "late")), "it was already delivered");
        assert!(overlap.should_deliver_at(now, Current, &message("news", "late")));
        assert!(overlap.should_deliver_at(now, Former, &message("news", "old")));
        assert!(overlap.should_deliver_at(now.plus(OVERLAP * 2), Current, &message("news", "old")), "published again");
        assert!(overlap.end().is_none());
    }

    #[tokio::test]
    async fn a_primary_that_lags_behind_repeats_nothing_after_it_has_lost_its_role_too() {
        let mut earlier = Overlap::default();
        assert!(earlier.should_deliver(Former, &message("news", "a")));
        assert!(earlier.end().unwrap().is_empty());
        let mut overlap = Overlap::with_former(None, Some(earlier));
        assert_eq!(["a", "b"].map(|text| overlap.should_deliver(Former, &message("news", text))), [false, true]);
    }

    #[tokio::test]
    async fn a_repeatedly_published_message_is_delivered_each_time() {
        let ms = Duration::from_millis;
        for is_former_first in [true, false] {
            let mut overlap = Overlap::default();
            let began = boot_now();
            // The next primary did not know the subscription yet.
            assert!(overlap.should_deliver_at(began, Former, &message("clock", "tick")));
            for n in 1..5 {
                let (first, then) = if is_former_first { (Former, Current) } else { (Current, Former) };
                for (sender, after) in [(first, ms(0)), (then, ms(2))] {
                    let should_deliver =
                        overlap.should_deliver_at(began.plus(ms(n * 250) + after), sender, &message("clock", "tick"));
                    assert_eq!(should_deliver, sender == Former, "{n} {sender:?}");
                }
            }
            assert!(overlap.end().unwrap().is_empty());
            assert!(
                overlap.should_deliver_at(began.plus(ms(1250)), Current, &message("clock", "tick")),
                "{is_former_first}"
            );
        }
    }

    #[tokio::test]
    async fn invalidations_and_keyspace_notifications_are_not_deduplicated() {
        let mut overlap = Overlap::default();
        let now = boot_now();
        let invalidation = b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n";
        for sender in [Former, Current] {
            assert!(overlap.should_deliver_at(now, sender, invalidation), "{sender:?}");
            assert!(overlap.should_deliver_at(now, sender, &message("__keyevent@0__:expired", "k")), "{sender:?}");
        }
    }
}
