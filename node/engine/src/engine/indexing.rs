//! Brings search indexes up to date, and runs searches (docs/internals/adr/0056).
//!
//! A request first tries both on its own thread, within a small budget. If that is not enough, it leaves a [`Job`] for
//! the *indexer*, a thread that calls [`Engine::index_step`], and is retried once the job is done. The indexer also works
//! the backlogs off while nobody searches.

mod reader;

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLockReadGuard, Weak};
use std::task::Waker;

use ringmaster_ring::Database;
use ringmaster_search::{Budget, Error, Index, Request, Results};

use self::reader::{Goal, Reader, Stop};
use super::{Ctx, Engine, Fetches, Txn};
use crate::commands::CommandError;
use crate::keyspace::{IndexesShared, SearchIndex};
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// The work that a request does on a serving thread, and that the indexer does for one index at a time: about a
/// millisecond.
const SLICE: usize = 1_000_000;
/// The most work of one search, with all its attempts: about two seconds.
const SEARCH_COST_MAX: usize = 2_000 * SLICE;
/// The most work with which a script or a transaction updates an index, while other clients wait.
const BLOCKING_UPDATE_COST_MAX: usize = 200 * SLICE;
/// How often a search is repeated because a write has taken a document off its page.
const REPEATS_MAX: u32 = 8;
/// A job fails once its index has lacked memory in this many steps in a row. Eviction has had a second by then.
const STALLS_MAX: u32 = 1_000;
const IS_BEHIND: CommandError = CommandError::Other(
    "ERR the index is still being built, and a script or a transaction cannot wait for that: send FT.SEARCH alone",
);

/// All search indexes of an engine, and the searches that wait for the indexer.
#[derive(Debug)]
pub struct Indexes {
    pub(super) shared: Arc<IndexesShared>,
    /// A dropped index stays until the indexer has freed it.
    all: Mutex<Vec<Arc<SearchIndex>>>,
    jobs: Mutex<VecDeque<Weak<Job>>>,
}

/// When the indexer should take its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NextStep {
    WhenWoken,
    /// After about a millisecond, or when woken.
    Soon,
    Now,
}

/// A request that waits for the indexer. Its client holds the only lasting reference.
#[derive(Debug)]
pub(crate) struct Job {
    index: Arc<SearchIndex>,
    /// The hash of the request's arguments.
    digest: u64,
    /// Without a search, the job only waits until the index is up to date.
    search: Option<Request>,
    touches: bool,
    waker: Waker,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    goal: Goal,
    stalls: u32,
    repeats: u32,
    /// The work of the earlier attempts to search.
    spent: usize,
    outcome: Option<Result<Results, CommandError>>,
}

impl Indexes {
    pub(super) fn new(shared: IndexesShared) -> Self {
        Self { shared: shared.into(), all: Mutex::default(), jobs: Mutex::default() }
    }

    /// Announces the indexer. Without one, each request does all of its work itself.
    pub fn set_waker(&self, waker: Waker) {
        self.shared.waker.get_or_init(|| waker).wake_by_ref();
    }

    /// The memory of all indexes. It is 0 only if there is none.
    pub fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// Whether any index is so far behind that its member should wait for it.
    pub fn are_behind(&self) -> bool {
        self.shared.has_indexer() && self.current().iter().any(|index| index.backlog().is_behind())
    }

    /// The buckets that have an index.
    pub fn buckets(&self) -> impl Iterator<Item = u8> {
        self.current().into_iter().filter_map(|index| index.db.bucket())
    }

    pub(crate) fn current(&self) -> Vec<Arc<SearchIndex>> {
        lock(&self.all).iter().filter(|index| !index.backlog().is_dropped).cloned().collect()
    }

    pub(super) fn add(&self, index: Arc<SearchIndex>) {
        if !self.shared.has_indexer() {
            self.free_dropped();
        }
        lock(&self.all).push(index);
        self.shared.wake();
    }

    /// Frees the dropped indexes that nobody uses. Returns whether others remain.
    fn free_dropped(&self) -> bool {
        let mut are_left = false;
        let is_unused = |index: &mut Arc<SearchIndex>| {
            let is_dropped = index.backlog().is_dropped;
            let is_used = Arc::strong_count(index) > 1;
            are_left |= is_dropped && is_used;
            is_dropped && !is_used
        };
        let freed_after_unlocking: Vec<_> = lock(&self.all).extract_if(.., is_unused).collect();
        drop(freed_after_unlocking);
        are_left
    }
}

impl Engine {
    /// Does a slice of work for each waiting search and each index.
    pub fn index_step(&self, now: UnixMs) -> NextStep {
        let Indexes { shared, all: _, jobs } = &self.indexes;
        let indexes = self.indexes.current();
        let has_work = |index: &Arc<SearchIndex>| index.backlog().has_work();
        // Writers wake the indexer only if it is idle. So that is declared before the backlogs are checked again below.
        let may_sleep = lock(jobs).is_empty() && !indexes.iter().any(has_work);
        shared.is_idle.store(may_sleep, Ordering::SeqCst);
        let txn = &mut Txn::with(self, None, Vec::new(), &Ctx::new(now, Database::ZERO, &|_| true));
        let mut next = NextStep::WhenWoken;
        let waiting = std::mem::take(&mut *lock(jobs));
        for job in waiting.iter().filter_map(Weak::upgrade) {
            let step = job.step(txn);
            lock(jobs).extend(step.map(|_| Arc::downgrade(&job)));
            next = next.max(step.unwrap_or(NextStep::Soon));
        }
        for index in indexes.into_iter().filter(has_work) {
            let updated = Reader::new(txn, &index, false)
                .patient()
                .update(&mut Goal::default(), &mut Budget::new(SLICE))
                .map(drop);
            next =
                next.max(if updated == Err(Stop::Search(Error::OverBudget)) { NextStep::Now } else { NextStep::Soon });
        }
        let has_dropped = self.indexes.free_dropped();
        if may_sleep && !has_dropped { next } else { next.max(NextStep::Soon) }
    }
}

impl Job {
    fn take_outcome(&self) -> Option<Result<Results, CommandError>> {
        lock(&self.progress).outcome.take()
    }

    /// Returns when to continue, unless the job is done.
    fn step(&self, txn: &mut Txn<'_>) -> Option<NextStep> {
        let mut progress = std::mem::take(&mut *lock(&self.progress));
        let stalls = std::mem::take(&mut progress.stalls);
        let mut reader = Reader::new(txn, &self.index, self.touches).patient();
        let updated = reader.update(&mut progress.goal, &mut Budget::new(SLICE));
        let needs_more_time = matches!(updated, Err(Stop::Search(Error::OverBudget)));
        let interruptions = Some(Arc::clone(&self.index.urgent_users));
        let mut budget = Budget { left: SEARCH_COST_MAX - progress.spent, interruptions };
        let outcome = updated.and_then(|contents| reader.search(contents, self.search.as_ref(), &mut budget));
        progress.spent = SEARCH_COST_MAX - budget.left;
        match outcome {
            _ if needs_more_time => {}
            Err(Stop::Search(Error::Busy)) => {}
            Err(Stop::NoMemory) if stalls < STALLS_MAX => progress.stalls = stalls + 1,
            Ok(results)
                if results.has_lost_hit && progress.repeats < REPEATS_MAX && budget.left > 2 * progress.spent =>
            {
                progress.repeats += 1;
                progress.goal = Goal::default();
            }
            outcome => progress.outcome = Some(outcome.map_err(CommandError::from)),
        }
        let is_done = progress.outcome.is_some();
        *lock(&self.progress) = progress;
        if is_done {
            self.waker.wake_by_ref();
        }
        (!is_done).then_some(if needs_more_time { NextStep::Now } else { NextStep::Soon })
    }
}

impl<'e> Txn<'e> {
    /// Brings an index up to date, and searches it if there is a request. `args` identifies the request if it has to be
    /// retried.
    pub(crate) fn search(
        &mut self,
        index: &Arc<SearchIndex>,
        search: Option<Request>,
        args: &[&[u8]],
    ) -> Result<Results, CommandError> {
        let results = match self.client_to_wake() {
            Some(client) => self.search_or_defer(client, index, search, args),
            None => self.with_updated(index, |reader, contents| {
                reader.search(contents, search.as_ref(), &mut Budget::new(SEARCH_COST_MAX))
            }),
        };
        // The index reflects writes in lanes that this execution has not visited.
        self.visited_seq = self.visited_seq.max(self.engine.log.end().seq);
        results
    }

    /// Brings the status of an index up to date, unless the request would have to wait for a build or for memory.
    pub(crate) fn update_unless_building(
        &mut self,
        index: &Arc<SearchIndex>,
        args: &[&[u8]],
    ) -> Result<(), CommandError> {
        let is_held_up = || index.backlog().is_held_up();
        if is_held_up() {
            drop(Reader::new(self, index, false).update(&mut Goal::default(), &mut Budget::new(SLICE)));
        }
        if is_held_up() { Ok(()) } else { self.search(index, None, args).map(drop) }
    }

    /// The keys of an index's documents. If the index lacks memory, all keys that it would hold.
    pub(crate) fn indexed_keys(&mut self, index: &Arc<SearchIndex>) -> Result<Vec<Box<[u8]>>, CommandError> {
        let read = |_: &mut Reader<'_, '_>, contents: Contents<'_>| Ok(contents.keys().map(Box::from).collect());
        let keys = self.await_indexer(index).and_then(|()| self.with_updated(index, read));
        if keys != Err(Stop::NoMemory.into()) {
            return keys;
        }
        let mut keys = Vec::new();
        self.visit_lanes(0, |_, lane| {
            let entries = lane.entries_with(index.db, LaneSlots::ALL).filter(|entry| index.holds(entry));
            keys.extend(entries.map(|entry| entry.key().into()));
            ControlFlow::Continue(())
        })?;
        Ok(keys)
    }

    /// Defers the request, if that is still possible, while an index is far behind.
    pub(super) fn await_indexer(&mut self, index: &Arc<SearchIndex>) -> Result<(), CommandError> {
        let client = self.client_to_wake().filter(|_| index.backlog().is_behind());
        client.map_or(Ok(()), |client| self.search_or_defer(client, index, None, &[]).map(drop))
    }

    /// `None` if the request cannot wait for the indexer.
    fn client_to_wake(&self) -> Option<(&'e Fetches, Waker)> {
        let fetches = self.fetches.filter(|_| self.can_defer && self.engine.indexes.shared.has_indexer())?;
        Some((fetches, fetches.waker()?))
    }

    fn search_or_defer(
        &mut self,
        (fetches, waker): (&Fetches, Waker),
        index: &Arc<SearchIndex>,
        search: Option<Request>,
        args: &[&[u8]],
    ) -> Result<Results, CommandError> {
        let engine = self.engine;
        let touches = self.ctx().touches;
        let digest = || args.iter().fold(0, |digest: u64, arg| digest.rotate_left(1) ^ engine.seed.hash(arg));
        let job = match fetches.take_job().filter(|job| Arc::ptr_eq(&job.index, index) && job.digest == digest()) {
            Some(job) if let Some(outcome) = job.take_outcome() => return outcome,
            Some(job) => job,
            None => {
                let mut reader = Reader::new(self, index, touches);
                let budget = &mut Budget::new(SLICE);
                match reader
                    .update(&mut Goal::default(), budget)
                    .and_then(|it| reader.search(it, search.as_ref(), budget))
                {
                    Err(Stop::NoMemory | Stop::Search(Error::Busy | Error::OverBudget)) => {}
                    Ok(results) if results.has_lost_hit => {}
                    outcome => return Ok(outcome?),
                }
                let index = Arc::clone(index);
                let job = Arc::new(Job { index, digest: digest(), search, touches, waker, progress: Mutex::default() });
                lock(&engine.indexes.jobs).push_back(Arc::downgrade(&job));
                engine.indexes.shared.wake();
                job
            }
        };
        fetches.await_job(job);
        Err(CommandError::NotPermitted)
    }

    /// Updates an index on this thread, and calls `read` with it.
    fn with_updated<T>(
        &mut self,
        index: &SearchIndex,
        read: impl Fn(&mut Reader<'_, '_>, Contents<'_>) -> Result<T, Stop>,
    ) -> Result<T, CommandError> {
        let touches = self.ctx().touches;
        let engine = self.engine;
        let holds_lanes = self.holds_lanes();
        let is_limited = holds_lanes && engine.indexes.shared.has_indexer();
        let budget = &mut Budget::new(if is_limited { BLOCKING_UPDATE_COST_MAX } else { usize::MAX });
        let mut reader = Reader::new(self, index, touches).patient();
        index.urgent_users.fetch_add(1, Ordering::Relaxed);
        let outcome = loop {
            match reader.update(&mut Goal::default(), budget).map(|contents| read(&mut reader, contents)) {
                Err(Stop::Search(Error::OverBudget)) => break Err(IS_BEHIND),
                // Whoever has the contents gives way.
                Err(Stop::Search(Error::Busy)) | Ok(Err(Stop::Search(Error::Busy)))
                    if holds_lanes || !engine.lanes.is_any_suspended() =>
                {
                    std::thread::yield_now()
                }
                outcome => break outcome.flatten().map_err(CommandError::from),
            }
        };
        index.urgent_users.fetch_sub(1, Ordering::Relaxed);
        outcome
    }
}

type Contents<'i> = RwLockReadGuard<'i, Index>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
