//! The clients that are blocked on a lane's keys, queued per key in order of arrival.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::sync::Arc;

use ringmaster_ring::Database;

use super::Key;

/// A database and a key in it.
pub(crate) type DbKey = (Database, Box<[u8]>);

/// The queues' view of a blocked request. The engine defines the request's type, and executes it.
pub(crate) trait BlockedRequest: Any + Debug + Send + Sync {
    /// Whether the request reads from a consumer group, which may be deleted before data arrives.
    fn reads_group(&self) -> bool;

    /// Whether the request waits for another client to refill the key. If that refill fails, this request takes it
    /// over.
    fn awaits_refill(&self) -> bool;
}

/// Nearly always empty, so a write usually pays only an emptiness check.
#[derive(Debug, Default)]
pub(crate) struct BlockedQueues {
    queues: BTreeMap<DbKey, VecDeque<Arc<dyn BlockedRequest>>>,
    /// Keys with a queue that have changed since the queue was last served, in order of change and without duplicates.
    touched: Vec<DbKey>,
}

impl BlockedQueues {
    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.queues.values().map(VecDeque::len).sum()
    }

    /// Appends a waiter to a key's queue, unless it is already there.
    pub(crate) fn push(&mut self, key: &Key<'_>, waiter: Arc<dyn BlockedRequest>) {
        let queue = self.queues.entry((key.db, key.bytes.into())).or_default();
        // A request queues all its keys in one go, so a duplicate can only be the last waiter.
        if !queue.back().is_some_and(|last| Arc::ptr_eq(last, &waiter)) {
            queue.push_back(waiter);
        }
    }

    pub(crate) fn get<W: BlockedRequest>(&self, key: &Key<'_>, index: usize) -> Option<Arc<W>> {
        let waiter = self.queues.get(&(key.db, key.bytes.into()))?.get(index).cloned()?;
        Arc::downcast(waiter).ok()
    }

    /// The index of the next waiter, from `index` on, that is served although its key is absent. Either it gets an
    /// error because its consumer group is gone, or it gets a refill token because no other client has the exclusive
    /// right to refill the key (`is_held`).
    pub(crate) fn next_without_data(&self, key: &Key<'_>, index: usize, is_held: bool) -> Option<usize> {
        let queue = self.queues.get(&(key.db, key.bytes.into()))?;
        let is_served = |waiter: &dyn BlockedRequest| waiter.reads_group() || !is_held && waiter.awaits_refill();
        queue.iter().enumerate().skip(index).find(|(_, waiter)| is_served(waiter.as_ref())).map(|(index, _)| index)
    }

    /// The keys for whose refill a request waits.
    pub(crate) fn awaited_refills(&self) -> impl Iterator<Item = &DbKey> {
        self.queues.iter().filter(|(_, queue)| queue.iter().any(|waiter| waiter.awaits_refill())).map(|(name, _)| name)
    }

    pub(crate) fn remove(&mut self, db: Database, key: &[u8], waiter: &dyn BlockedRequest) {
        if self.queues.is_empty() {
            return;
        }
        let name = (db, key.into());
        let Some(queue) = self.queues.get_mut(&name) else { return };
        queue.retain(|other| !std::ptr::addr_eq(Arc::as_ptr(other), waiter));
        if queue.is_empty() {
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
