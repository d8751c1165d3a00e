//! Reading cold values. The engine asks a [`ColdStore`], whose threads read; whoever needs the values collects them in [`Fetches`].
//!
//! Those threads take no lane. The bytes stay with the one who asked, who puts them in place under its own lanes. So a request that is executed
//! again finds what it has waited for, however short memory is.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use crate::keyspace::Locator;

/// The disk tier as an engine sees it. Both functions are called while lanes are held: they must neither block nor call the engine.
pub trait ColdStore: Send + Sync {
    /// Has a value read.
    fn fetch(&self, fetch: Fetch);
    /// Somebody waits for values to leave memory.
    fn hurry(&self);
}

/// The disk did not give back a value as it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a value cannot be read from the disk tier")]
pub struct Unreadable;

/// One value that is to be read. If this is dropped without [`Fetch::finish`], the value counts as unreadable.
#[derive(Debug)]
pub struct Fetch {
    pub locator: Locator,
    /// A client waits for it, and not just a walk.
    pub is_urgent: bool,
    /// That client is parked, and its thread serves others meanwhile.
    pub is_for_parked: bool,
    group: Weak<Group>,
    /// Allocated by the one who asked: an allocator would keep memory of every size for each thread that reads.
    payload: Vec<u8>,
    is_read: bool,
}

impl Fetch {
    pub fn finish(mut self, payload: &[u8]) {
        self.payload.extend_from_slice(payload);
        self.is_read = true;
    }

    /// Whether the one who asked is still there.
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
        *outcome = Some(if self.is_read { Ok(std::mem::take(&mut self.payload).into()) } else { Err(Unreadable) });
        state.open -= 1;
        if state.open == 0 {
            let waker = state.waker.clone();
            drop(state);
            waker.map_or_else(|| group.arrived.notify_all(), Waker::wake);
        }
    }
}

/// The cold values that one client, stream or walk has asked for. A clone is another handle on the same.
#[derive(Clone, Default)]
pub struct Fetches(Arc<Group>);

#[derive(Default)]
struct Group {
    state: Mutex<State>,
    arrived: Condvar,
    has_waited: AtomicBool,
}

#[derive(Default)]
struct State {
    /// `None` while the value is being read.
    values: BTreeMap<(u64, u32), Option<Result<Bytes, Unreadable>>>,
    open: usize,
    bytes: usize,
    /// Without it, whoever waits does so on `arrived`.
    waker: Option<Waker>,
}

impl Group {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Fetches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fetches").field("open", &self.0.state().open).finish_non_exhaustive()
    }
}

impl Fetches {
    /// For a client, who is woken when a request that was put off for the tier should be executed again.
    #[must_use]
    pub fn waking(waker: Waker) -> Self {
        let fetches = Self::default();
        fetches.0.state().waker = Some(waker);
        fetches
    }

    /// Whether a request was put off for the tier since the last [`clear`](Self::clear).
    #[must_use]
    pub fn has_waited(&self) -> bool {
        self.0.has_waited.load(Ordering::Relaxed)
    }

    /// Forgets all values. To be called when no request needs them any more.
    pub fn clear(&self) {
        if self.has_waited() {
            self.0.has_waited.store(false, Ordering::Relaxed);
            let mut state = self.0.state();
            *state = State { waker: state.waker.take(), ..State::default() };
        }
    }

    /// How much memory the values take once they are all there.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        if self.has_waited() { self.0.state().bytes } else { 0 }
    }

    /// Has a value read, unless it was asked for before. Says whether its outcome is there.
    pub(crate) fn want(&self, store: &dyn ColdStore, locator: &Locator, is_urgent: bool) -> bool {
        let mut state = self.0.state();
        match state.values.entry(locator.id()) {
            Entry::Occupied(known) => return known.get().is_some(),
            Entry::Vacant(unknown) => drop(unknown.insert(None)),
        }
        (state.open, state.bytes) = (state.open + 1, state.bytes + locator.len as usize);
        let is_for_parked = is_urgent && state.waker.is_some();
        drop(state);
        let (group, payload) = (Arc::downgrade(&self.0), Vec::with_capacity(locator.len as usize));
        store.fetch(Fetch { locator: locator.clone(), is_urgent, is_for_parked, group, payload, is_read: false });
        false
    }

    /// The bytes of a value. One that has not arrived counts as unreadable.
    pub(crate) fn payload(&self, locator: &Locator) -> Result<Bytes, Unreadable> {
        self.0.state().values.get(&locator.id()).cloned().flatten().unwrap_or(Err(Unreadable))
    }

    pub(crate) fn is_reading(&self) -> bool {
        self.0.state().open > 0
    }

    pub(crate) fn note_wait(&self) {
        self.0.has_waited.store(true, Ordering::Relaxed);
    }

    pub(crate) fn waker(&self) -> Option<Waker> {
        self.0.state().waker.clone()
    }

    /// Ready once no value is being read.
    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.state();
        if state.open == 0 {
            return Poll::Ready(());
        }
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Blocks until no value is being read, or for so long.
    pub(crate) fn wait(&self, limit: Duration) {
        let mut state = self.0.state();
        state.waker = None;
        drop(self.0.arrived.wait_timeout_while(state, limit, |state| state.open > 0));
    }
}
