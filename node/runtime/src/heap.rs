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

/// How long to wait for all threads to begin collecting. A thread that is busy with a long command must not hold up the
/// others.
const COLLECTION_TIMEOUT: Duration = Duration::from_millis(20);

static COLLECTORS: LazyLock<Collectors> = LazyLock::new(Collectors::default);

/// How thoroughly a thread collects its heap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Depth {
    /// Visits only the pages with free space. The next [`purge`] walks over all blocks that were collected since the
    /// last one, with a cache miss for each.
    #[default]
    Collect,
    /// Visits all pages, and also purges. That second walk is then cheap, because the blocks are still in the cache.
    Purge,
}

/// Coordinates the threads that collect their heaps on request.
#[derive(Debug, Default)]
struct Collectors {
    /// Held by the thread that asks all threads to collect, so that only one such round of collections runs at a time.
    request_lock: Mutex<()>,
    /// The number and depth of the last requested round of collections.
    requested: watch::Sender<(u64, Depth)>,
    done: Mutex<RoundProgress>,
    is_done: Condvar,
}

/// How many threads have collected in a round, and the longest time that one took.
#[derive(Debug, Default)]
struct RoundProgress {
    round: u64,
    threads: usize,
    longest: Duration,
    /// How many threads are collecting now, for this round or an earlier one.
    collecting: usize,
}

impl Collectors {
    fn run_round(&self, depth: Depth) -> Duration {
        let _guard = self.request_lock.lock();
        let mut done = self.done.lock();
        *done = RoundProgress { round: done.round + 1, collecting: done.collecting, ..RoundProgress::default() };
        self.requested.send_replace((done.round, depth));
        let is_incomplete = |done: &mut RoundProgress| done.threads < self.requested.receiver_count();
        self.is_done.wait_while_for(&mut done, is_incomplete, COLLECTION_TIMEOUT);
        // If more were dropped during a collection, each collection would take longer than the one before.
        self.is_done.wait_while(&mut done, |done| done.collecting > 0);
        done.longest
    }

    /// Runs the calling thread's collection for a round, and records how long it took.
    fn take_part(&self, round: u64, collect: impl FnOnce()) {
        self.done.lock().collecting += 1;
        let began = Instant::now();
        collect();
        let mut done = self.done.lock();
        done.collecting -= 1;
        done.threads += usize::from(done.round == round);
        done.longest = done.longest.max(began.elapsed());
        self.is_done.notify_one();
    }
}

/// Registers the calling thread, and collects its heap on each request.
pub async fn collect_on_request() {
    let mut requests = COLLECTORS.requested.subscribe();
    while requests.changed().await.is_ok() {
        let (round, depth) = *requests.borrow_and_update();
        COLLECTORS.take_part(round, if depth == Depth::Purge { purge } else { collect });
        // Another request may have arrived meanwhile. Serve clients first.
        tokio::task::yield_now().await;
    }
}

/// Asks every thread that runs [`collect_on_request`] to collect, and waits for those that begin within a short
/// timeout. Returns how long the slowest took. Must not be called from one of those threads.
pub fn collect_all(depth: Depth) -> Duration {
    COLLECTORS.run_round(depth)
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

/// Decides when a thread returns its heap's free memory to the system. Must be polled periodically.
#[derive(Debug, Default)]
pub struct Purger {
    peak_bytes: u64,
    purges_left: u32,
}

impl Purger {
    /// Returns free memory to the system if the data, which now occupies `used_bytes`, has shrunk. That takes time
    /// proportional to the heap's size: a millisecond for a few gigabytes.
    pub fn poll(&mut self, used_bytes: u64) {
        self.peak_bytes = self.peak_bytes.max(used_bytes);
        let shrunk = self.peak_bytes - used_bytes;
        if shrunk > SHRUNK_BYTES_MIN.max(self.peak_bytes / SHRUNK_DIVISOR) {
            (self.peak_bytes, self.purges_left) = (used_bytes, PURGES_IN_A_ROW);
        }
        if self.purges_left > 0 {
            self.purges_left -= 1;
            purge();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::runtime::Builder;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn memory_is_purged_only_after_data_has_shrunk() {
        let mut purger = Purger::default();
        purger.poll(1 << 30);
        purger.poll(1_000 << 20);
        assert_eq!(purger.purges_left, 0);
        purger.poll(500 << 20);
        purger.poll(500 << 20);
        assert_eq!(purger.purges_left, PURGES_IN_A_ROW - 2);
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
        // A busy machine may not schedule the collector thread for a while.
        while {
            collect_all(Depth::Collect);
            COLLECTORS.done.lock().threads == 0
        } {}
        let busy = COLLECTORS.requested.subscribe();
        collect_all(Depth::Purge);
        assert!(COLLECTORS.done.lock().threads < COLLECTORS.requested.receiver_count());
        drop((busy, stop));
        collector.join().unwrap();
    }

    #[test]
    fn a_round_outlasts_its_timeout_while_a_thread_is_collecting() {
        let collectors = Collectors::default();
        let has_finished = AtomicBool::new(false);
        let (has_begun, begun) = std::sync::mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(|| {
                let _registered = collectors.requested.subscribe();
                collectors.take_part(0, || {
                    has_begun.send(()).unwrap();
                    thread::sleep(COLLECTION_TIMEOUT * 5);
                    has_finished.store(true, Ordering::Relaxed);
                });
            });
            begun.recv().unwrap();
            collectors.run_round(Depth::Collect);
            assert!(has_finished.load(Ordering::Relaxed));
        });
    }
}
