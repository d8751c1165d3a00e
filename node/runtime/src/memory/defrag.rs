//! Defragmentation: when it runs, on which threads, and for how much of their time. ADR 0022 has the reasons.
//!
//! Only the thread that owns an allocator page can fill it. So each thread that allocates data defragments its own
//! heap, between its other work. The memory monitor starts a **round** when resident memory has grown relative to the
//! data. Each thread then counts its sparsely used pages and, if worthwhile, empties them in one **pass** over the
//! keyspace. The main thread also handles the engine's slabs, and the pages of threads that have exited.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringmaster_engine::{DefragPass, Engine, LaneBusy, SparsePages};
use tokio::sync::watch;

use crate::heap;

/// How long a thread defragments at a time, and about how many allocations it checks while it holds one lane.
const STEP: Duration = Duration::from_millis(1);
const CHECKS_PER_HOLD: usize = 256;
/// A lane that is locked in this many consecutive steps is skipped until the next pass over the keyspace.
const BUSY_STEPS_MAX: u32 = 10;
/// `(divisor, bytes)`: defragmenting is worthwhile if all threads together can free at least 1/`divisor` of the data's
/// size, and at least `bytes`.
const GAIN_MIN: (u64, u64) = (20, 4 << 20);
const GAIN_MIN_UNDER_PRESSURE: (u64, u64) = (128, 1 << 20);
/// A thread defragments for `EFFORT * fragmented bytes / data bytes` of its time, clamped to the bounds below.
const EFFORT: f64 = 3.0;
const SHARE_MIN: f64 = 0.15;
const SHARE_MAX: f64 = 0.5;
/// A defragmentation round does not wait for a thread that has been inactive for this long: the thread may be stuck in
/// a command.
const ABSENT_AFTER: Duration = Duration::from_secs(2);

static ROUND: LazyLock<watch::Sender<Round>> = LazyLock::new(watch::Sender::default);
static REPORTS: Mutex<BTreeMap<u64, Report>> = Mutex::new(BTreeMap::new());
static MOVED: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static WORKER: RefCell<Worker> = RefCell::default();
}

/// The memory monitor's request that all threads check their heaps and defragment them.
#[derive(Clone, Debug, Default)]
struct Round {
    number: u64,
    engine: Weak<Engine>,
    urgency: Urgency,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Urgency {
    /// `activedefrag no`: threads only measure fragmentation.
    #[default]
    Off,
    Usual,
    /// The container is nearly full.
    Pressure,
}

/// The state that one thread publishes to the others.
#[derive(Clone, Copy, Debug)]
struct Report {
    fragmented_bytes: u64,
    is_running: bool,
    /// The last defragmentation round in which the thread found too little to free.
    exhausted_round: u64,
    worked_at: Instant,
}

/// The statistics for INFO and metrics.
#[derive(Clone, Copy, Debug)]
pub struct DefragStats {
    /// The bytes that defragmentation could free, according to each thread's last measurement.
    pub fragmented_bytes: u64,
    pub is_running: bool,
    /// The total number of allocations moved.
    pub moved: u64,
}

pub fn stats() -> DefragStats {
    let reports = REPORTS.lock();
    DefragStats {
        fragmented_bytes: reports.values().map(|report| report.fragmented_bytes).sum(),
        is_running: reports.values().any(|report| report.is_running),
        moved: MOVED.load(Ordering::Relaxed),
    }
}

/// Starts a defragmentation round, in which all threads count their sparsely used pages. Returns the round's number.
pub fn begin_round(engine: Weak<Engine>, urgency: Urgency) -> u64 {
    let number = ROUND.borrow().number + 1;
    ROUND.send_replace(Round { number, engine, urgency });
    number
}

/// Whether each thread has found nothing left to free, in this round or in a later one.
pub fn is_exhausted(round: u64, began: Instant) -> bool {
    let is_absent = |report: &Report| report.worked_at.max(began).elapsed() > ABSENT_AFTER;
    REPORTS.lock().values().all(|report| report.exhausted_round >= round || is_absent(report))
}

/// Makes the calling thread defragment the engine's slabs as well as its own heap.
pub fn take_slabs() {
    WORKER.with_borrow_mut(|worker| worker.has_slabs = true);
}

/// Runs one defragmentation step on the calling thread. Returns how long to pause before the next, or `None` if there
/// was nothing to do.
pub fn step() -> Option<Duration> {
    WORKER.with_borrow_mut(Worker::step)
}

/// Runs any requested defragmentation of the calling thread's heap to completion, without pauses. For threads that
/// serve no clients.
pub fn finish() {
    while step().is_some() && WORKER.with_borrow(|worker| worker.pass.is_some() || worker.last_chosen.is_some()) {
        std::thread::yield_now();
    }
}

/// Defragments the calling thread's heap between its other tasks, whenever a round starts.
pub async fn run_on_request() {
    let mut rounds = ROUND.subscribe();
    while rounds.changed().await.is_ok() {
        while let Some(pause) = step() {
            tokio::time::sleep(pause).await;
        }
    }
}

/// A thread's key in [`REPORTS`]. Dropping it removes the thread's report.
struct ReportId(u64);

impl Default for ReportId {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

impl Drop for ReportId {
    fn drop(&mut self) {
        REPORTS.lock().remove(&self.0);
    }
}

/// The defragmentation state of one thread.
#[derive(Default)]
struct Worker {
    id: ReportId,
    has_slabs: bool,
    /// The last round in which the thread counted its sparse pages.
    round: u64,
    pass: Option<DefragPass>,
    /// The share of the thread's time that defragmentation should get, before clamping.
    share: f64,
    busy_steps: u32,
    /// The pages that the last pass over the keyspace tried to empty. Kept until the thread next counts its sparse
    /// pages.
    last_chosen: Option<SparsePages>,
    /// How many passes in a row have freed less than half of their pages.
    failed_passes: u32,
    /// The bytes that the failed passes could not free, because those pages also hold allocations other than data.
    pinned_bytes: u64,
}

impl Worker {
    fn step(&mut self) -> Option<Duration> {
        let round = ROUND.borrow().clone();
        if self.pass.is_none() && self.last_chosen.is_none() && self.round == round.number {
            return None;
        }
        let Some(engine) = round.engine.upgrade() else {
            (self.pass, self.last_chosen, self.round) = (None, None, round.number);
            return None;
        };
        let began = Instant::now();
        match self.pass.take() {
            Some(pass) => self.pass = heap::with_immediate_purge(|| self.advance(pass, &engine, began)),
            None => self.count(&round, engine.used_bytes()),
        }
        self.report(|report| (report.is_running, report.worked_at) = (self.pass.is_some(), Instant::now()));
        let share = if round.urgency == Urgency::Pressure { SHARE_MAX } else { self.share.clamp(SHARE_MIN, SHARE_MAX) };
        Some(began.elapsed().min(STEP * 20).mul_f64((1.0 - share) / share))
    }

    /// Continues a pass over the keyspace for one step. Returns the pass unless it is complete.
    fn advance(&mut self, mut pass: DefragPass, engine: &Engine, began: Instant) -> Option<DefragPass> {
        let outcome = loop {
            match engine.lanes.defragment(&mut pass, CHECKS_PER_HOLD) {
                Ok(false) if began.elapsed() < STEP => self.busy_steps = 0,
                outcome => break outcome,
            }
        };
        MOVED.fetch_add(pass.take_moved(), Ordering::Relaxed);
        self.busy_steps = if outcome == Err(LaneBusy) { self.busy_steps + 1 } else { 0 };
        if self.busy_steps > 0 {
            // Most lane locks are released within microseconds.
            std::thread::yield_now();
        }
        if self.busy_steps >= BUSY_STEPS_MAX {
            pass.skip_lane();
            self.busy_steps = 0;
        }
        (outcome != Ok(true)).then_some(pass)
    }

    /// Counts the sparse pages, and starts a pass if it is worthwhile.
    fn count(&mut self, round: &Round, used_bytes: u64) {
        self.round = round.number;
        heap::purge();
        let mut sparse = SparsePages::default();
        sparse.choose_among(heap::pages_with_room());
        if self.has_slabs {
            sparse.choose_among_slabs();
        }
        let own = sparse.bytes();
        if let Some(before) = self.last_chosen.take() {
            let left = sparse.bytes_also_in(&before);
            // One pass may fail by chance, if clients wrote into its pages meanwhile.
            self.failed_passes = if left > before.bytes() / 2 { self.failed_passes.saturating_add(1) } else { 0 };
            self.pinned_bytes = if self.failed_passes > 1 { left } else { 0 };
        }
        self.pinned_bytes = self.pinned_bytes.min(own);
        self.report(|report| report.fragmented_bytes = own);
        let all = stats().fragmented_bytes;
        let threads = REPORTS.lock().len() as u64;
        let (divisor, least) = if round.urgency == Urgency::Pressure { GAIN_MIN_UNDER_PRESSURE } else { GAIN_MIN };
        let gain_min = (used_bytes / divisor).max(least);
        let gain = own - self.pinned_bytes;
        if round.urgency != Urgency::Off && all - self.pinned_bytes >= gain_min && gain >= gain_min / threads.max(1) {
            self.share = EFFORT * all as f64 / used_bytes.max(1) as f64;
            (self.pass, self.last_chosen) = (Some(DefragPass::new(&sparse)), Some(sparse));
        } else {
            self.report(|report| report.exhausted_round = round.number);
        }
    }

    fn report(&self, change: impl FnOnce(&mut Report)) {
        let first = || Report { fragmented_bytes: 0, is_running: false, exhausted_round: 0, worked_at: Instant::now() };
        change(REPORTS.lock().entry(self.id.0).or_insert_with(first));
    }
}
