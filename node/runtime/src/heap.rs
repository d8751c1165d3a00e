//! The global allocator, and returning freed memory to the operating system.
//!
//! mimalloc gives each thread its own heap. Memory that another thread frees stays in the original heap until the
//! owning thread collects it, which normally happens when that thread allocates a lot. But data is mostly dropped by
//! background threads, and the member may be idle afterwards. So a serving thread collects on its own once the data has
//! shrunk ([`Purger`]). A collection processes everything freed since the last one, and clients wait meanwhile. A
//! thread that drops a lot of data therefore has all threads collect repeatedly ([`collect_all`]), which keeps each
//! collection short.
//!
//! Partly free pages are returned only after `memory::defrag` has emptied them.

mod allocator;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub use allocator::{collect, give_up_pages, pages_with_room, purge, with_immediate_purge};
use parking_lot::{Condvar, Mutex};
use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};
use tokio::sync::watch;

/// How long to wait for all threads to collect. A thread that is busy with a long command must not hold up the others.
const COLLECTION_TIMEOUT: Duration = Duration::from_millis(20);

static COLLECTORS: LazyLock<Collectors> = LazyLock::new(Collectors::default);

/// Coordinates the threads that collect their heaps on request.
#[derive(Debug, Default)]
struct Collectors {
    /// Held by the thread that asks all threads to collect, so that only one such round of collections runs at a time.
    request_lock: Mutex<()>,
    /// The number of the last requested round of collections.
    requested: watch::Sender<u64>,
    done: Mutex<RoundProgress>,
    is_done: Condvar,
}

/// How many threads have collected in a round, and the longest time that one took.
#[derive(Debug, Default)]
struct RoundProgress {
    round: u64,
    threads: usize,
    longest: Duration,
    /// The earliest time at which [`request_collection`] may start another round.
    next_at: Option<Instant>,
}

impl Collectors {
    fn begin_round(&self) {
        let round = *self.requested.borrow() + 1;
        *self.done.lock() =
            RoundProgress { round, next_at: Some(Instant::now() + COLLECTION_TIMEOUT), ..RoundProgress::default() };
        self.requested.send_replace(round);
    }

    /// Records that a thread has collected, and how long it took.
    fn record(&self, round: u64, elapsed: Duration) {
        let mut done = self.done.lock();
        if done.round == round {
            done.threads += 1;
            done.longest = done.longest.max(elapsed);
            if done.threads == self.requested.receiver_count() {
                done.next_at = Some(Instant::now() + done.longest);
            }
            self.is_done.notify_one();
        }
    }
}

/// Registers the calling thread, and collects its heap on each request.
pub async fn collect_on_request() {
    collect_on_request_then(|| {}).await;
}

/// Like [`collect_on_request`], and calls `afterwards` after each collection. The requester does not wait for that
/// call.
pub async fn collect_on_request_then(afterwards: impl Fn()) {
    let mut requests = COLLECTORS.requested.subscribe();
    while requests.changed().await.is_ok() {
        let (round, began) = (*requests.borrow_and_update(), Instant::now());
        collect();
        COLLECTORS.record(round, began.elapsed());
        // Another request may have arrived meanwhile. Serve clients first.
        tokio::task::yield_now().await;
        afterwards();
    }
}

/// Asks every thread that runs [`collect_on_request`] to collect, and waits for them up to a short timeout. Returns how
/// long the slowest took. Must not be called from one of those threads.
pub fn collect_all() -> Duration {
    let _guard = COLLECTORS.request_lock.lock();
    COLLECTORS.begin_round();
    let (until, mut done) = (Instant::now() + COLLECTION_TIMEOUT, COLLECTORS.done.lock());
    while done.threads < COLLECTORS.requested.receiver_count()
        && !COLLECTORS.is_done.wait_until(&mut done, until).timed_out()
    {}
    done.longest
}

/// Asks each registered thread to collect its heap, without waiting. Does nothing while an earlier request is in
/// progress, or during the pause after it, which lasts as long as the slowest thread's collection took.
pub fn request_collection() {
    let Some(_guard) = COLLECTORS.request_lock.try_lock() else { return };
    let next_at = COLLECTORS.done.lock().next_at;
    if next_at.is_none_or(|at| at <= Instant::now()) {
        COLLECTORS.begin_round();
    }
}

/// With base pages of 64 KiB, a huge page has 512 MiB. Memory that grows in such steps would exceed the pod's limit.
const HUGE_PAGE_BYTES_MAX: u64 = 2 << 20;
/// Whether this process switches between small and huge pages.
static CHOOSES_PAGES: AtomicBool = AtomicBool::new(false);
/// Whether huge pages are currently allowed.
static ARE_LARGE: AtomicBool = AtomicBool::new(false);

/// Disables huge pages at startup. Otherwise each thread would start with several 2 MiB pages that it hardly uses while
/// there is no data. Call this as early as possible, because memory that was already touched keeps its page size.
pub fn begin_with_small_pages() {
    // If the kernel lacks this switch, the member just uses a little more memory. If the parent process disabled huge
    // pages, they stay disabled.
    let are_large = transparent_huge_pages_are_disabled().is_ok_and(|disabled| !disabled);
    let size = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size").unwrap_or_default();
    let are_too_large = size.trim().parse().is_ok_and(|bytes: u64| bytes > HUGE_PAGE_BYTES_MAX);
    CHOOSES_PAGES.store(are_large && disable_transparent_huge_pages(true).is_ok() && !are_too_large, Ordering::Relaxed);
}

/// Allows or forbids transparent huge pages, which speed up large data sets. Applies to memory that is touched
/// afterwards.
pub fn allow_large_pages(allowed: bool) {
    if CHOOSES_PAGES.load(Ordering::Relaxed) && ARE_LARGE.swap(allowed, Ordering::Relaxed) != allowed {
        // The same call succeeded at startup.
        let _ = disable_transparent_huge_pages(!allowed);
    }
}

/// Memory is returned to the system once the data has shrunk by 1/`SHRUNK_DIVISOR` of its peak size.
const SHRUNK_DIVISOR: u64 = 8;
/// If the data has shrunk by less than this, returning memory to the system is not worthwhile.
const SHRUNK_BYTES_MIN: u64 = 4 << 20;
/// After the data has shrunk, free memory is returned to the system on this many consecutive polls, because dropping
/// large data takes a while.
const PURGES_IN_A_ROW: u32 = 8;
/// While data is being dropped, a thread pauses between two purges (returns of memory to the system) to serve clients.
/// The pause is this many times as long as the last purge.
const PAUSE_FACTOR: u32 = 20;

/// Decides when a thread returns its heap's free memory to the system. Must be polled periodically.
#[derive(Debug, Default)]
pub struct Purger {
    peak_bytes: u64,
    purges_left: u32,
    paused_until: Option<Instant>,
}

impl Purger {
    /// Returns free memory to the system if the data, which now occupies `used_bytes`, has shrunk. That takes time
    /// proportional to the heap's size: a millisecond for a few gigabytes.
    pub fn poll(&mut self, used_bytes: u64) {
        self.record_usage(used_bytes);
        if self.purges_left > 0 {
            self.purges_left -= 1;
            self.purge_now();
        }
    }

    /// Returns free memory to the system between two polls, each time that part of a large data set has been dropped.
    /// mimalloc postpones doing so while more is being freed, so the next poll would return a gigabyte at once, and
    /// clients would wait 10 ms for the kernel.
    pub fn purge_between_polls(&mut self, used_bytes: u64) {
        self.record_usage(used_bytes);
        if self.purges_left > 0 && self.paused_until.is_none_or(|until| until <= Instant::now()) {
            self.purge_now();
        }
    }

    /// Records the data's size. If it has shrunk enough, the next polls return memory to the system.
    fn record_usage(&mut self, used_bytes: u64) {
        self.peak_bytes = self.peak_bytes.max(used_bytes);
        let shrunk = self.peak_bytes - used_bytes;
        if shrunk > SHRUNK_BYTES_MIN.max(self.peak_bytes / SHRUNK_DIVISOR) {
            (self.peak_bytes, self.purges_left) = (used_bytes, PURGES_IN_A_ROW);
        }
    }

    fn purge_now(&mut self) {
        let began = Instant::now();
        purge();
        self.paused_until = Some(Instant::now() + began.elapsed() * PAUSE_FACTOR);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::runtime::Builder;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn between_polls_memory_is_purged_only_after_data_has_shrunk_and_clients_were_served() {
        let mut purger = Purger::default();
        purger.poll(1 << 30);
        purger.purge_between_polls(1_000 << 20);
        assert_eq!(purger.paused_until, None);
        purger.purge_between_polls(500 << 20);
        assert!(purger.paused_until.is_some());
        let later = Some(Instant::now() + Duration::from_secs(3_600));
        purger.paused_until = later;
        purger.purge_between_polls(500 << 20);
        assert_eq!((purger.paused_until, purger.purges_left), (later, PURGES_IN_A_ROW));
    }

    #[test]
    fn every_thread_collects_on_request_and_a_busy_one_delays_the_others_only_briefly() {
        let (stop, stopped) = oneshot::channel::<()>();
        let collector = thread::spawn(move || {
            let runtime = Builder::new_current_thread().build().unwrap();
            runtime.block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    () = collect_on_request() => {}
                }
            });
        });
        while COLLECTORS.requested.receiver_count() == 0 {
            thread::yield_now();
        }
        while COLLECTORS.done.lock().threads == 0 {
            request_collection();
            thread::yield_now();
        }
        // A busy machine may not schedule the collector thread for a while.
        while {
            collect_all();
            COLLECTORS.done.lock().threads == 0
        } {}
        let busy = COLLECTORS.requested.subscribe();
        collect_all();
        assert!(COLLECTORS.done.lock().threads < COLLECTORS.requested.receiver_count());
        drop((busy, stop));
        collector.join().unwrap();
    }
}
