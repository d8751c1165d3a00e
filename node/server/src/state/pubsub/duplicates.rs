//! Merges the messages of two members while a subscriber moves from one to the other.
//!
//! Members relay published messages to each other, so both send the same ones, at slightly different times. The client
//! gets the former member's messages as they arrive, and afterwards those that only the current one has sent. Equal
//! messages are told apart by their times, unless they are [numbered](super::push).

use std::collections::{BTreeMap, VecDeque};

use ringmaster_replica::Mono;
use xxhash_rust::xxh3::xxh3_64;

use super::push::is_numbered;
use crate::net::link::OVERLAP;

/// The member that sent a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    Former,
    Current,
}

#[derive(Debug, Default)]
pub(crate) struct Duplicates {
    /// The messages that the former member sent first, by [`hash`].
    ahead: BTreeMap<u64, Vec<EarlyMessage>>,
    /// The messages that the current member has sent and the former one has not yet.
    held: VecDeque<Vec<u8>>,
    held_bytes: usize,
    /// The former member sends no more.
    is_over: bool,
}

/// A message that the former member sent before the current one did.
#[derive(Debug)]
struct EarlyMessage {
    sent: Mono,
    /// When the current member sent the same message. It never does if the message was published before it had the
    /// subscription.
    repeated: Option<Mono>,
}

impl Duplicates {
    /// Forgets the messages so far, because the current member will not repeat them.
    pub(crate) fn restart(&mut self) {
        self.ahead.clear();
    }

    /// Returns the held messages that the former member has not sent. A second call returns `None`.
    pub(crate) fn end(&mut self) -> Option<VecDeque<Vec<u8>>> {
        self.held_bytes = 0;
        (!std::mem::replace(&mut self.is_over, true)).then(|| std::mem::take(&mut self.held))
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Records a message, and returns whether to deliver it to the client now.
    pub(crate) fn should_deliver(&mut self, now: Mono, sender: Sender, message: &[u8]) -> bool {
        if sender == Sender::Former {
            match self.held.iter().position(|held| held == message) {
                Some(at) => {
                    self.held.remove(at);
                    self.held_bytes = self.held_bytes.saturating_sub(message.len());
                }
                None => self.record_delivered(now, hash(message)),
            }
            return true;
        }
        let mut ahead = self.ahead.get_mut(&hash(message)).into_iter().flatten().rev();
        let is_copy = |first: &EarlyMessage| is_numbered(message) || now.since(first.sent) <= OVERLAP;
        // Match the latest copy first: an earlier one may never be repeated.
        if let Some(first) = ahead.find(|first| first.repeated.is_none() && is_copy(first)) {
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

    /// Records a message that the client has from the former member.
    pub(crate) fn record_delivered(&mut self, now: Mono, hash: u64) {
        // If the current member has just sent the same content, it was a copy of this message, and not of a much older
        // one.
        let ahead = self.ahead.entry(hash).or_default();
        let nearer = |first: &&mut EarlyMessage| first.repeated.is_some_and(|at| now.since(at) < at.since(first.sent));
        match ahead.iter_mut().rev().find(nearer) {
            Some(first) => first.repeated = None,
            None => ahead.push(EarlyMessage { sent: now, repeated: None }),
        }
    }
}

/// Tickets hold these hashes, so all versions must compute the same.
pub(crate) fn hash(message: &[u8]) -> u64 {
    xxh3_64(message)
}

#[cfg(test)]
mod tests {
    use super::super::push::message;
    use super::*;

    #[test]
    fn a_late_copy_is_recognized_by_its_number() {
        let mut duplicates = Duplicates::default();
        let now = Mono::ZERO;
        let news = message(&[b"message"], [b"news", b"hi"], Some(1));
        assert!(duplicates.should_deliver(now, Sender::Former, &news));
        assert!(!duplicates.should_deliver(now.plus(OVERLAP * 2), Sender::Current, &news));
        assert!(duplicates.end().unwrap().is_empty());
    }
}
