//! The messages of a subscriber that a sidecar moves between members (ADR 0050).
//!
//! The former member records which messages it has delivered last, for the ticket. It *carries* the later ones to the
//! next member, which merges them with its own. Every message passes [`Carry::admit`] just before its client gets it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use ringmaster_ring::frames::{InvalidReply, ReplyFramer};
use ringmaster_runtime::env::boot_now;

use super::duplicates::{Duplicates, Sender, hash};
use super::push::is_numbered;
use super::{Kind, Name, subscription_of};

/// How many delivered messages a ticket lists at most. The next member may lag behind by as many.
const DELIVERED_MAX: usize = 1 << 16;
const ENTRY_BYTES: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Carry {
    /// Set once the state is needed. Only the connection's own task uses it.
    is_used: AtomicBool,
    is_leaving: AtomicBool,
    state: Mutex<Option<Box<State>>>,
}

#[derive(Debug, Default)]
struct State {
    /// The hashes of the last messages that were delivered. `None` unless a move is near.
    delivered: Option<VecDeque<u64>>,
    merge: Option<Merge>,
    /// The messages that are due to be delivered, besides the client's mail.
    due: VecDeque<Vec<u8>>,
}

#[derive(Debug, Default)]
struct Merge {
    /// The subscriptions that the client had at the former member, and still has.
    names: BTreeSet<Name>,
    duplicates: Duplicates,
    framer: ReplyFramer,
    /// The carried bytes that are not a whole message yet, and how many of them the framer has seen.
    partial: Vec<u8>,
    framed: usize,
    /// How many messages were carried. Each leaves an entry in `duplicates`.
    carried: usize,
}

impl Carry {
    /// Whether the client has moved to another member, so that its subscriptions here do not count.
    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }

    pub(crate) fn leave(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
        self.if_used(|state| state.delivered = None);
    }

    pub(crate) fn record_deliveries(&self) {
        self.with_state(|state| state.delivered = state.delivered.take().or(Some(VecDeque::new())));
    }

    pub(crate) fn delivered(&self) -> Vec<u64> {
        self.if_used(|state| state.delivered.iter().flatten().copied().collect()).unwrap_or_default()
    }

    /// Starts to hold back this member's messages for `names`. The client has had those in `delivered`.
    pub(crate) fn begin_merge(&self, names: BTreeSet<Name>, delivered: &[u64]) {
        let mut merge = Merge { names, ..Merge::default() };
        let now = boot_now();
        delivered.iter().for_each(|hash| merge.duplicates.record_delivered(now, *hash));
        self.with_state(|state| state.merge = Some(merge));
    }

    /// Takes bytes from the former member. Returns how many bytes wait for the client's sake.
    pub(crate) fn receive(&self, bytes: &[u8]) -> Result<usize, InvalidReply> {
        self.if_used(|state| state.receive(bytes)).unwrap_or(Ok(0))
    }

    /// The former member sends no more. Copies of what it has sent are still dropped, until [`Self::end_merge`].
    pub(crate) fn end_carry(&self) {
        self.if_used(|State { merge, due, .. }| {
            let Some(merge) = merge else { return };
            let held = merge.duplicates.end().unwrap_or_default();
            due.extend(held.into_iter().filter(|message| merge.covers(message)));
        });
    }

    pub(crate) fn end_merge(&self) {
        self.if_used(|state| state.merge = None);
    }

    /// Whether messages may still come from the former member, or wait for it.
    pub(crate) fn is_merging(&self) -> bool {
        self.if_used(|state| state.merge.as_ref().is_some_and(|merge| !merge.names.is_empty())).unwrap_or(false)
    }

    /// The client has ended a subscription, or with `None` all of them.
    pub(crate) fn unsubscribe(&self, name: Option<(Kind, &[u8])>) {
        self.if_used(|State { merge, due, .. }| {
            let Some(merge) = merge else { return };
            match name {
                Some((kind, name)) => drop(merge.names.remove(&(kind, name.into()))),
                None => merge.names.clear(),
            }
            due.retain(|message| merge.covers(message));
        });
    }

    /// Whether the client gets one of this member's pushes now. Otherwise it has had it, or gets it later.
    #[inline]
    pub(crate) fn admit(&self, message: &[u8]) -> bool {
        self.if_used(|state| {
            let merge = state.merge.as_mut().filter(|merge| merge.covers(message));
            let is_due =
                merge.is_none_or(|merge| merge.duplicates.should_deliver(boot_now(), Sender::Current, message));
            if is_due {
                state.record(message);
            }
            is_due
        })
        .unwrap_or(true)
    }

    /// The messages that the client gets before any further push of this member.
    #[inline]
    pub(crate) fn take_due(&self) -> VecDeque<Vec<u8>> {
        self.if_used(|state| {
            let due = std::mem::take(&mut state.due);
            due.iter().for_each(|message| state.record(message));
            due
        })
        .unwrap_or_default()
    }

    fn with_state<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        self.is_used.store(true, Ordering::Relaxed);
        change(self.state.lock().get_or_insert_default())
    }

    #[inline]
    fn if_used<T>(&self, change: impl FnOnce(&mut State) -> T) -> Option<T> {
        self.is_used.load(Ordering::Relaxed).then(|| self.with_state(change))
    }
}

impl State {
    fn record(&mut self, message: &[u8]) {
        if let Some(delivered) = self.delivered.as_mut().filter(|_| is_numbered(message)) {
            delivered.drain(..(delivered.len() + 1).saturating_sub(DELIVERED_MAX));
            delivered.push_back(hash(message));
        }
    }

    fn receive(&mut self, bytes: &[u8]) -> Result<usize, InvalidReply> {
        let Some(merge) = &mut self.merge else { return Ok(0) };
        let mut partial = std::mem::take(&mut merge.partial);
        let mut start = 0;
        let now = boot_now();
        partial.extend_from_slice(bytes);
        while let Some(piece) = merge.framer.next(partial.get(merge.framed..).unwrap_or_default())? {
            merge.framed += piece.len;
            if piece.ends {
                let message =
                    partial.get(std::mem::replace(&mut start, merge.framed)..merge.framed).unwrap_or_default();
                if merge.covers(message) && merge.duplicates.should_deliver(now, Sender::Former, message) {
                    self.due.push_back(message.to_vec());
                    merge.carried += 1;
                }
            }
        }
        partial.drain(..start);
        (merge.partial, merge.framed) = (partial, merge.framed - start);
        let merge_bytes = merge.partial.len() + merge.duplicates.held_bytes() + merge.carried * ENTRY_BYTES;
        Ok(merge_bytes + self.due.iter().map(Vec::len).sum::<usize>())
    }
}

impl Merge {
    fn covers(&self, message: &[u8]) -> bool {
        subscription_of(message).is_some_and(|(kind, name)| self.names.contains(&(kind, name.into())))
    }
}

#[cfg(test)]
mod tests {
    use super::super::push::message;
    use super::*;

    #[test]
    fn equal_messages_arrive_once_each_and_in_order() {
        let tick = |number| message(&[b"message"], [b"clock", b"tick"], Some(number)).to_vec();
        let former = Carry::default();
        let next = Carry::default();
        former.record_deliveries();
        assert!(former.admit(&tick(1)));
        next.begin_merge([(Kind::Channel, b"clock"[..].into())].into(), &former.delivered());
        assert!(![1, 3, 5].into_iter().any(|number| next.admit(&tick(number))));
        assert!(next.admit(&message(&[b"message"], [b"other", b"tick"], Some(9))), "a new subscription does not wait");
        assert!([tick(2), tick(3), tick(4)].concat().chunks(7).all(|bytes| next.receive(bytes).is_ok()));
        next.end_carry();
        assert_eq!(next.take_due(), [2, 3, 4, 5].map(tick));
        assert_eq!([4, 6].map(|number| next.admit(&tick(number))), [false, true]);
    }

    #[test]
    fn nothing_is_delivered_after_its_subscription_has_ended() {
        let carry = Carry::default();
        let news = message(&[b"message"], [b"news", b"hi"], Some(1));
        carry.begin_merge([(Kind::Channel, b"news"[..].into())].into(), &[]);
        carry.receive(&news).unwrap();
        carry.unsubscribe(Some((Kind::Channel, b"news")));
        carry.receive(&news).unwrap();
        assert!(carry.take_due().is_empty() && !carry.is_merging());
    }
}
