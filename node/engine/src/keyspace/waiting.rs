//! Who waits for the data of which key of a lane, in the order in which they came.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use ringmaster_ring::Database;

use super::Key;
use crate::engine::Waiter;

/// A database and a key in it.
type DbKey = (Database, Box<[u8]>);

/// Empty nearly always: then a write pays one look at that for it.
#[derive(Debug, Default)]
pub(crate) struct BlockedQueues {
    queues: BTreeMap<DbKey, VecDeque<Arc<Waiter>>>,
    /// Keys with a queue that were changed since it was last served, in that order, each once.
    touched: Vec<DbKey>,
}

impl BlockedQueues {
    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.queues.values().map(VecDeque::len).sum()
    }

    /// Puts a waiter at the end of a key's queue, unless it is in there.
    pub(crate) fn push(&mut self, key: &Key<'_>, waiter: &Arc<Waiter>) {
        let queue = self.queues.entry((key.db, key.bytes.into())).or_default();
        // Of one request, whose keys are queued one after another.
        if !queue.back().is_some_and(|last| Arc::ptr_eq(last, waiter)) {
            queue.push_back(Arc::clone(waiter));
        }
    }

    pub(crate) fn get(&self, key: &Key<'_>, place: usize) -> Option<Arc<Waiter>> {
        self.queues.get(&(key.db, key.bytes.into()))?.get(place).cloned()
    }

    /// The place of the next waiter, from one on, that is served although its key is absent: it has to hear that its group is gone, or
    /// it gets a token because no other caller holds the refill.
    pub(crate) fn next_without_data(&self, key: &Key<'_>, place: usize, is_held: bool) -> Option<usize> {
        let queue = self.queues.get(&(key.db, key.bytes.into()))?;
        let is_served = |waiter: &Waiter| waiter.reads_group() || !is_held && waiter.awaits_refill();
        queue.iter().enumerate().skip(place).find(|(_, waiter)| is_served(waiter)).map(|(place, _)| place)
    }

    /// The keys for whose refill a request waits.
    pub(crate) fn awaited_refills(&self) -> impl Iterator<Item = &DbKey> {
        self.queues.iter().filter(|(_, queue)| queue.iter().any(|waiter| waiter.awaits_refill())).map(|(name, _)| name)
    }

    pub(crate) fn remove(&mut self, db: Database, key: &[u8], waiter: &Waiter) {
        if self.queues.is_empty() {
            return;
        }
        let name = (db, key.into());
        let Some(queue) = self.queues.get_mut(&name) else { return };
        queue.retain(|other| !std::ptr::eq(Arc::as_ptr(other), waiter));
        if queue.is_empty() {
            self.queues.remove(&name);
        }
    }

    /// A key was changed.
    pub(crate) fn touch(&mut self, key: &Key<'_>) {
        let name = (key.db, key.bytes.into());
        if self.queues.contains_key(&name) && !self.touched.contains(&name) {
            self.touched.push(name);
        }
    }

    /// All keys of one database were changed, or of all.
    pub(crate) fn touch_all(&mut self, db: Option<Database>) {
        let all = self.queues.keys().filter(|(of, _)| db.is_none_or(|db| db == *of));
        let new: Vec<DbKey> = all.filter(|name| !self.touched.contains(name)).cloned().collect();
        self.touched.extend(new);
    }

    pub(crate) fn touched(&self) -> usize {
        self.touched.len()
    }

    /// All keys that were touched after so many others were by changes that nobody waits for.
    pub(crate) fn forget_after(&mut self, touched: usize) {
        self.touched.truncate(touched);
    }

    pub(crate) fn has_touched(&self) -> bool {
        !self.touched.is_empty()
    }

    /// The key that was touched first.
    pub(crate) fn take_touched(&mut self) -> Option<DbKey> {
        (!self.touched.is_empty()).then(|| self.touched.remove(0))
    }

    pub(crate) fn forget_touched(&mut self) {
        self.touched.clear();
    }
}
