//! The clients that are blocked on a lane's keys, queued per key in order of arrival.
//!
//! A waiter is found by its arrival number, so neither removing it nor finding the next one walks through a queue.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

use ringmaster_ring::Database;

use super::Key;

/// A database and a key in it.
pub(crate) type DbKey = (Database, Box<[u8]>);

/// The queues' view of a blocked request. The engine defines the request's type, and executes it.
pub(crate) trait BlockedRequest: Any + Debug + Send + Sync {
    /// The request's place in all of its queues. A request that blocks later has a higher number.
    fn arrival(&self) -> u64;

    /// Whether the request reads from a consumer group, which may be deleted before data arrives.
    fn reads_group(&self) -> bool;

    /// Whether the request waits for another client to refill the key. If that refill fails, this request takes it
    /// over.
    fn awaits_refill(&self) -> bool;
}

/// The waiters of one key, by arrival number.
#[derive(Debug, Default)]
struct Queue {
    waiters: BTreeMap<u64, Arc<dyn BlockedRequest>>,
    /// The waiters that read from a consumer group.
    group_readers: BTreeSet<u64>,
    /// The waiters that wait for a refill.
    refill_waiters: BTreeSet<u64>,
}

/// Nearly always empty, so a write usually pays only an emptiness check.
#[derive(Debug, Default)]
pub(crate) struct BlockedQueues {
    queues: BTreeMap<DbKey, Queue>,
    /// Keys with a queue that have changed since the queue was last served, in order of change and without duplicates.
    touched: Vec<DbKey>,
}

impl BlockedQueues {
    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.queues.values().map(|queue| queue.waiters.len()).sum()
    }

    /// The key's name, if it has a queue.
    pub(crate) fn awaited(&self, key: &Key<'_>) -> Option<DbKey> {
        (!self.is_empty()).then(|| (key.db, key.bytes.into())).filter(|name| self.queues.contains_key(name))
    }

    /// For each key with a queue, whether a consumer group's reader waits for it.
    pub(crate) fn has_group_readers(&self) -> impl Iterator<Item = bool> {
        self.queues.values().map(|queue| !queue.group_readers.is_empty())
    }

    /// Adds a waiter to a key's queue, unless it is already there.
    pub(crate) fn push(&mut self, key: &Key<'_>, waiter: Arc<dyn BlockedRequest>) {
        let queue = self.queues.entry((key.db, key.bytes.into())).or_default();
        let arrival = waiter.arrival();
        queue.group_readers.extend(waiter.reads_group().then_some(arrival));
        queue.refill_waiters.extend(waiter.awaits_refill().then_some(arrival));
        queue.waiters.insert(arrival, waiter);
    }

    /// The key's first waiter whose arrival number is at least `from`.
    pub(crate) fn next<W: BlockedRequest>(&self, key: &Key<'_>, from: u64) -> Option<Arc<W>> {
        let (_, waiter) = self.queues.get(&(key.db, key.bytes.into()))?.waiters.range(from..).next()?;
        Arc::downcast(Arc::<dyn BlockedRequest>::clone(waiter)).ok()
    }

    /// The arrival number, from `from` on, of the next waiter that is served although its key is absent. Either it gets
    /// an error because its consumer group is gone, or it gets a refill token because no other client has the exclusive
    /// right to refill the key (`is_held`).
    pub(crate) fn next_without_data(&self, key: &Key<'_>, from: u64, is_held: bool) -> Option<u64> {
        let queue = self.queues.get(&(key.db, key.bytes.into()))?;
        let refill_waiter = queue.refill_waiters.range(from..).next().filter(|_| !is_held);
        queue.group_readers.range(from..).next().into_iter().chain(refill_waiter).min().copied()
    }

    /// The keys for whose refill a request waits.
    pub(crate) fn awaited_refills(&self) -> impl Iterator<Item = &DbKey> {
        self.queues.iter().filter(|(_, queue)| !queue.refill_waiters.is_empty()).map(|(name, _)| name)
    }

    pub(crate) fn remove(&mut self, db: Database, key: &[u8], waiter: &dyn BlockedRequest) {
        if self.queues.is_empty() {
            return;
        }
        let name = (db, key.into());
        let arrival = waiter.arrival();
        let Some(Queue { waiters, group_readers, refill_waiters }) = self.queues.get_mut(&name) else { return };
        waiters.remove(&arrival);
        group_readers.remove(&arrival);
        refill_waiters.remove(&arrival);
        if waiters.is_empty() {
            self.queues.remove(&name);
        }
    }

    /// Marks a key as changed, so that its queue is served.
    pub(crate) fn touch(&mut self, key: &Key<'_>) {
        let name = (key.db, key.bytes.into());
        if self.queues.contains_key(&name) && !self.touched.contains(&name) {
            self.touched.push(name);
        }
    }

    /// Marks all keys of `db`, or of all databases, as changed.
    pub(crate) fn touch_all(&mut self, db: Option<Database>) {
        let all = self.queues.keys().filter(|(key_db, _)| db.is_none_or(|db| db == *key_db));
        let new: Vec<DbKey> = all.filter(|name| !self.touched.contains(name)).cloned().collect();
        self.touched.extend(new);
    }

    pub(crate) fn touched(&self) -> usize {
        self.touched.len()
    }

    /// Keeps only the first `touched` changed keys. The later ones were changed in ways that unblock no client.
    pub(crate) fn forget_after(&mut self, touched: usize) {
        self.touched.truncate(touched);
    }

    pub(crate) fn has_touched(&self) -> bool {
        !self.touched.is_empty()
    }

    /// Removes and returns the key that was marked as changed first.
    pub(crate) fn take_touched(&mut self) -> Option<DbKey> {
        (!self.touched.is_empty()).then(|| self.touched.remove(0))
    }

    pub(crate) fn forget_touched(&mut self) {
        self.touched.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::{Rng, Seed};

    #[derive(Clone, Copy, Debug, PartialEq)]
    struct Request(u64);

    impl BlockedRequest for Request {
        fn arrival(&self) -> u64 {
            self.0
        }

        fn reads_group(&self) -> bool {
            self.0.is_multiple_of(7)
        }

        fn awaits_refill(&self) -> bool {
            self.0 % 7 == 3
        }
    }

    #[test]
    fn a_queue_agrees_with_a_list_that_is_searched_from_its_start() {
        let key = Key::new(Seed([1, 2]), Database::ZERO, b"k");
        let mut queues = BlockedQueues::default();
        let mut list = Vec::new();
        let mut rng = Rng::new(1);
        for arrival in 0..5_000 {
            if rng.below(20) >= list.len() {
                // A request may name a key twice.
                (0..=rng.below(2)).for_each(|_| queues.push(&key, Arc::new(Request(arrival))));
                list.push(Request(arrival));
            }
            while !list.is_empty() && rng.below(5) < 2 {
                queues.remove(key.db, key.bytes, &list.remove(rng.below(list.len())));
            }
            let from = arrival.saturating_sub(rng.below(30) as u64);
            let is_held = rng.below(2) == 0;
            let later = || list.iter().filter(|request| request.0 >= from);
            assert_eq!(queues.next::<Request>(&key, from).as_deref(), later().next());
            let served = later().find(|request| request.reads_group() || !is_held && request.awaits_refill());
            assert_eq!(queues.next_without_data(&key, from, is_held), served.map(Request::arrival));
            assert_eq!(queues.awaited_refills().count(), usize::from(list.iter().any(Request::awaits_refill)));
            assert_eq!((queues.len(), queues.is_empty()), (list.len(), list.is_empty()));
        }
    }
}
