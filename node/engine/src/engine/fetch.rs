//! Asynchronous reads of cold values (values that are only on disk). The engine sends requests to a [`ColdStore`],
//! whose threads do the reading. The requester collects the results in [`Fetches`].
//!
//! The reader threads lock no lane. The requester keeps the bytes, and installs them while it holds its own lanes. So a
//! retried request always finds the values that it waited for, however short memory is.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use super::indexing::Job;
use crate::keyspace::Locator;

/// The engine's interface to the disk tier. Both methods are called while lanes are held: they must neither block nor
/// call the engine.
pub trait ColdStore: Send + Sync {
    /// Queues a read of one value.
    fn fetch(&self, fetch: Fetch);
    /// Signals that a caller is waiting for values to be moved from memory to disk.
    fn request_offload(&self);
}

/// The disk did not return a value as it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a value cannot be read from the disk tier")]
pub struct UnreadableValue;

/// A request to read one value. If it is dropped without [`Fetch::finish`], the value counts as unreadable.
#[derive(Debug)]
pub struct Fetch {
    pub locator: Locator,
    /// A client waits for the value, as opposed to a keyspace scan.
    pub is_urgent: bool,
    /// The client waits asynchronously, and its thread serves other clients meanwhile.
    pub is_async: bool,
    group: Weak<FetchGroup>,
    /// Allocated by the requester. Otherwise the allocator would cache blocks of every size for each reader thread.
    payload: Vec<u8>,
    is_read: bool,
}

impl Fetch {
    pub fn finish(mut self, payload: &[u8]) {
        self.payload.extend_from_slice(payload);
        self.is_read = true;
    }

    /// Whether the requester still exists.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.group.strong_count() > 0
    }
}

impl Drop for Fetch {
    fn drop(&mut self) {
        let Some(group) = self.group.upgrade() else { return };
        let mut state = group.state();
        let Some(outcome @ None) = state.values.get_mut(&self.locator.id()) else { return };
        *outcome = Some(if self.is_read { Ok(std::mem::take(&mut self.payload).into()) } else { Err(UnreadableValue) });
        state.pending -= 1;
        if state.pending == 0 {
            let waker = state.waker.clone();
            drop(state);
            waker.map_or_else(|| group.arrived.notify_all(), Waker::wake);
        }
    }
}

/// The cold values that one client, replication stream or keyspace scan has requested, and the search for which a
/// client waits. Clones share the same state.
#[derive(Clone, Default)]
pub struct Fetches(Arc<FetchGroup>);

#[derive(Default)]
struct FetchGroup {
    state: Mutex<State>,
    arrived: Condvar,
    has_waited: AtomicBool,
}

#[derive(Default)]
struct State {
    /// `None` while the value is being read.
    values: BTreeMap<(u64, u32), Option<Result<Bytes, UnreadableValue>>>,
    pending: usize,
    bytes: usize,
    job: Option<Arc<Job>>,
    /// If `None`, the requester blocks on `arrived` instead.
    waker: Option<Waker>,
}

impl FetchGroup {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Fetches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fetches").field("pending", &self.0.state().pending).finish_non_exhaustive()
    }
}

impl Fetches {
    /// Creates an empty set of disk reads for a client. `waker` is woken when a request that was deferred for the disk
    /// tier or the indexer should be retried.
    #[must_use]
    pub fn with_waker(waker: Waker) -> Self {
        let fetches = Self::default();
        fetches.0.state().waker = Some(waker);
        fetches
    }

    /// Whether a request was deferred for the disk tier or the indexer since the last [`clear`](Self::clear).
    #[must_use]
    pub fn has_waited(&self) -> bool {
        self.0.has_waited.load(Ordering::Relaxed)
    }

    /// Drops all values. Call it when no request needs them any more.
    pub fn clear(&self) {
        if self.has_waited() {
            self.0.has_waited.store(false, Ordering::Relaxed);
            let mut state = self.0.state();
            *state = State { waker: state.waker.take(), ..State::default() };
        }
    }

    /// Gives up the search of a request that has ended, so that no later request gets its result.
    #[inline]
    pub fn end_request(&self) {
        drop(self.take_job());
    }

    pub(super) fn take_job(&self) -> Option<Arc<Job>> {
        self.has_waited().then(|| self.0.state().job.take())?
    }

    pub(super) fn await_job(&self, job: Arc<Job>) {
        self.0.state().job = Some(job);
        self.record_wait();
    }

    /// How much memory the values take once they have all arrived.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        if self.has_waited() { self.0.state().bytes } else { 0 }
    }

    /// Requests a value, unless it was requested before. Returns whether its result has arrived.
    pub(crate) fn request(&self, store: &dyn ColdStore, locator: &Locator, is_urgent: bool) -> bool {
        let mut state = self.0.state();
        match state.values.entry(locator.id()) {
            Entry::Occupied(known) => return known.get().is_some(),
            Entry::Vacant(unknown) => drop(unknown.insert(None)),
        }
        (state.pending, state.bytes) = (state.pending + 1, state.bytes + locator.len as usize);
        let is_async = is_urgent && state.waker.is_some();
        drop(state);
        let group = Arc::downgrade(&self.0);
        let payload = Vec::with_capacity(locator.len as usize);
        store.fetch(Fetch { locator: locator.clone(), is_urgent, is_async, group, payload, is_read: false });
        false
    }

    /// The bytes of a fetched value. A value that has not arrived counts as unreadable.
    pub(crate) fn payload(&self, locator: &Locator) -> Result<Bytes, UnreadableValue> {
        self.0.state().values.get(&locator.id()).cloned().flatten().unwrap_or(Err(UnreadableValue))
    }

    pub(crate) fn is_reading(&self) -> bool {
        self.0.state().pending > 0
    }

    pub(crate) fn record_wait(&self) {
        self.0.has_waited.store(true, Ordering::Relaxed);
    }

    pub(crate) fn waker(&self) -> Option<Waker> {
        self.0.state().waker.clone()
    }

    /// Ready once no value is being read.
    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.state();
        if state.pending == 0 {
            return Poll::Ready(());
        }
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Blocks until no value is being read, or until the timeout.
    pub(crate) fn wait(&self, timeout: Duration) {
        let mut state = self.0.state();
        state.waker = None;
        drop(self.0.arrived.wait_timeout_while(state, timeout, |state| state.pending > 0));
    }
}
