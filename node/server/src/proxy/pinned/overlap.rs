//! A listener that moves to the next primary hears both members for a while, so that it misses nothing.
//!
//! Owns the connection to the former primary, and which messages came from one of the two alone. Members pass published messages on to each other, so both
//! send the same ones, at slightly different times. The client is given those of the former primary as they come, and then what only the present one
//! has sent.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::Pin;
use std::time::Duration;

use ringmaster_replica::Mono;
use ringmaster_runtime::env::boot_now;
use tokio::time::Sleep;

use crate::proxy::agreed::beginning;
use crate::proxy::upstream::Upstream;
use crate::state::pubsub::{Subscriptions, is_about_keys};

/// For how long the former primary is heard after the next one knows the subscriptions, and how much later than one member the other may send a message.
/// Between members it takes a few milliseconds.
const OVERLAP: Duration = Duration::from_secs(1);

/// Who sent a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sender {
    Former,
    Present,
}

#[derive(Default)]
pub(super) struct Overlap {
    pub(super) upstream: Option<Upstream>,
    /// This member itself was the primary, and the client is still subscribed here.
    pub(super) here: Option<Box<Subscriptions>>,
    /// What the former primary sent first, by the message's hash.
    ahead: BTreeMap<u64, Vec<Ahead>>,
    /// What the present primary sent and the former one has yet to send.
    held: VecDeque<Vec<u8>>,
    held_bytes: usize,
    pub(super) ends: Option<Pin<Box<Sleep>>>,
    /// The former primary is heard no more.
    is_over: bool,
}

/// A message that the former primary sent and the present one had not.
struct Ahead {
    sent: Mono,
    /// When the present primary sent the same. It never does if the message was published before it knew the subscription.
    repeated: Option<Mono>,
}

impl Overlap {
    pub(super) fn with(upstream: Option<Upstream>, here: Option<Box<Subscriptions>>) -> Self {
        Self { upstream, here, ..Self::default() }
    }

    /// The next primary is about to be asked: what came before, it does not send.
    pub(super) fn begin(&mut self) {
        self.ahead.clear();
        self.ends = None;
    }

    /// The next primary knows the subscriptions.
    pub(super) fn end_soon(&mut self) {
        self.ends.get_or_insert_with(|| Box::pin(tokio::time::sleep(OVERLAP)));
    }

    /// Stops to hear the former primary, and returns what it has not sent. None if that was done before, and nothing is to be compared any more.
    pub(super) fn end(&mut self) -> Option<VecDeque<Vec<u8>>> {
        if self.is_over {
            return None;
        }
        (self.upstream, self.here, self.is_over) = (None, None, true);
        self.ends = Some(Box::pin(tokio::time::sleep(OVERLAP)));
        self.held_bytes = 0;
        Some(std::mem::take(&mut self.held))
    }

    /// How much memory the connection to the former primary and what is held back take.
    pub(super) fn held_bytes(&self) -> usize {
        self.upstream.as_ref().map_or(0, Upstream::held_bytes).saturating_add(self.held_bytes)
    }

    /// Whether the client is to be given a message now.
    pub(super) fn is_next(&mut self, sender: Sender, message: &[u8]) -> bool {
        self.is_next_at(boot_now(), sender, message)
    }

    fn is_next_at(&mut self, now: Mono, sender: Sender, message: &[u8]) -> bool {
        if !is_published(message) {
            return true;
        }
        let mut hasher = DefaultHasher::new();
        message.hash(&mut hasher);
        let hash = hasher.finish();
        if sender == Sender::Former {
            match self.held.iter().position(|held| held == message) {
                Some(at) => {
                    self.held.remove(at);
                    self.held_bytes = self.held_bytes.saturating_sub(message.len());
                }
                None => note_sent(self.ahead.entry(hash).or_default(), now),
            }
            return true;
        }
        let mut ahead = self.ahead.get_mut(&hash).into_iter().flatten().rev();
        // The latest one is the likeliest: an earlier one may never be repeated.
        if let Some(first) = ahead.find(|first| first.repeated.is_none() && now.since(first.sent) <= OVERLAP) {
            first.repeated = Some(now);
            return false;
        }
        if self.is_over {
            return true;
        }
        self.held_bytes = self.held_bytes.saturating_add(message.len());
        self.held.push_back(message.to_vec());
        false
    }
}

/// Notes that the former primary sent a message, after others with the same content.
fn note_sent(ahead: &mut Vec<Ahead>, now: Mono) {
    // If the present primary has just sent the same, that was this message, and not one of long before.
    let nearer = |first: &&mut Ahead| first.repeated.is_some_and(|at| now.since(at) < at.since(first.sent));
    match ahead.iter_mut().rev().find(nearer) {
        Some(first) => first.repeated = None,
        None => ahead.push(Ahead { sent: now, repeated: None }),
    }
}

/// Whether every member sends a message. What happens to keys the primary alone tells.
fn is_published(message: &[u8]) -> bool {
    match beginning(message) {
        Some((b"message" | b"pmessage" | b"smessage", Some(name))) => !is_about_keys(name),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::Sender::{Former, Present};
    use super::*;

    fn message(channel: &str, text: &str) -> Vec<u8> {
        let parts = ["message", channel, text].map(|part| format!("${}\r\n{part}\r\n", part.len()));
        format!(">3\r\n{}", parts.concat()).into_bytes()
    }

    #[tokio::test]
    async fn each_message_is_given_once_in_the_order_of_the_former_primary() {
        let (mut overlap, now) = (Overlap::default(), boot_now());
        for (sender, text, is_next) in [
            (Former, "a", true),
            (Present, "a", false),
            (Present, "b", false),
            (Present, "c", false),
            (Former, "b", true),
            (Former, "d", true),
            (Present, "d", false),
            // The same was published again.
            (Present, "a", false),
            (Former, "a", true),
            (Former, "late", true),
        ] {
            assert_eq!(overlap.is_next_at(now, sender, &message("news", text)), is_next, "{sender:?} {text}");
        }
        assert!(overlap.is_next_at(now, Present, &message("__keyevent@0__:expired", "k")), "nobody else tells it");
        assert_eq!(overlap.end().unwrap(), [message("news", "c")]);
        assert!(!overlap.is_next_at(now, Present, &message("news", "late")), "it was given before");
        assert!(overlap.is_next_at(now, Present, &message("news", "late")));
        assert!(overlap.is_next_at(now, Former, &message("news", "old")));
        assert!(overlap.is_next_at(now.plus(OVERLAP * 2), Present, &message("news", "old")), "published again");
        assert!(overlap.end().is_none());
    }

    #[tokio::test]
    async fn what_is_published_again_and_again_is_given_each_time() {
        let ms = Duration::from_millis;
        for is_former_first in [true, false] {
            let (mut overlap, began) = (Overlap::default(), boot_now());
            // The next primary did not know the subscription yet.
            assert!(overlap.is_next_at(began, Former, &message("clock", "tick")));
            for n in 1..5 {
                let (first, then) = if is_former_first { (Former, Present) } else { (Present, Former) };
                for (sender, after) in [(first, ms(0)), (then, ms(2))] {
                    let is_next =
                        overlap.is_next_at(began.plus(ms(n * 250) + after), sender, &message("clock", "tick"));
                    assert_eq!(is_next, sender == Former, "{n} {sender:?}");
                }
            }
            assert!(overlap.end().unwrap().is_empty());
            assert!(overlap.is_next_at(began.plus(ms(1250)), Present, &message("clock", "tick")), "{is_former_first}");
        }
    }

    #[tokio::test]
    async fn what_is_not_published_is_no_repetition() {
        let (mut overlap, now) = (Overlap::default(), boot_now());
        let invalidation = b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n";
        for sender in [Former, Present] {
            assert!(overlap.is_next_at(now, sender, invalidation), "{sender:?}");
            assert!(overlap.is_next_at(now, sender, &message("__keyevent@0__:expired", "k")), "{sender:?}");
        }
    }
}
