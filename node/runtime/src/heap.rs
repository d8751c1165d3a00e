//! The allocator of every thread, and how memory that the data no longer needs goes back to the system.
//!
//! mimalloc gives each thread a heap of its own. What another thread frees stays with the heap that it is from until that heap's thread
//! looks, which it does when it allocates much. But data is mostly dropped by threads that serve nobody, and after that a member may be
//! idle: so a serving thread whose data has shrunk looks by itself ([`Returns`]). A look goes through everything that has come back, and clients
//! wait meanwhile. Who drops much has all threads look again and again ([`have_all_look`]), so that no look takes long.
//!
//! Memory in pages that are partly free goes back only after `memory::defrag` has emptied them.

mod allocator;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub use allocator::{collect, give_up_pages, pages_with_room, purge, purging_at_once};
use parking_lot::{Condvar, Mutex};
use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};
use tokio::sync::watch;

/// A thread may be busy with a command for longer. Then the others are not held up.
const LOOK_LIMIT: Duration = Duration::from_millis(20);

static LOOKS: LazyLock<Looks> = LazyLock::new(Looks::default);

/// The threads that look when they are asked to.
#[derive(Debug, Default)]
struct Looks {
    /// One thread asks at a time.
    asks: Mutex<()>,
    /// The number of the last round.
    asked: watch::Sender<u64>,
    done: Mutex<Done>,
    is_done: Condvar,
}

/// Who has looked in a round, and for how long at most.
#[derive(Debug, Default)]
struct Done {
    round: u64,
    threads: usize,
    longest: Duration,
    /// From then on, who waits for nobody may ask again.
    next_at: Option<Instant>,
}

impl Looks {
    fn begin_round(&self) {
        let round = *self.asked.borrow() + 1;
        *self.done.lock() = Done { round, next_at: Some(Instant::now() + LOOK_LIMIT), ..Done::default() };
        self.asked.send_replace(round);
    }

    /// A thread has looked for so long.
    fn note(&self, round: u64, look: Duration) {
        let mut done = self.done.lock();
        if done.round == round {
            done.threads += 1;
            done.longest = done.longest.max(look);
            if done.threads == self.asked.receiver_count() {
                done.next_at = Some(Instant::now() + done.longest);
            }
            self.is_done.notify_one();
        }
    }
}

/// Has the thread that runs this look whenever it is asked to.
pub async fn look_when_asked() {
    look_when_asked_and(|| {}).await;
}

/// The same, with a call after each look. The thread that asked does not wait for that call.
pub async fn look_when_asked_and(afterwards: impl Fn()) {
    let mut asked = LOOKS.asked.subscribe();
    while asked.changed().await.is_ok() {
        let (round, began) = (*asked.borrow_and_update(), Instant::now());
        collect();
        LOOKS.note(round, began.elapsed());
        // It may have been asked again meanwhile. First it serves clients.
        tokio::task::yield_now().await;
        afterwards();
    }
}

/// Returns once every thread with [`look_when_asked`] has looked, or after a moment. Says how long that took the slowest of them. Not for such a
/// thread.
pub fn have_all_look() -> Duration {
    let _in_turn = LOOKS.asks.lock();
    LOOKS.begin_round();
    let (until, mut done) = (Instant::now() + LOOK_LIMIT, LOOKS.done.lock());
    while done.threads < LOOKS.asked.receiver_count() && !LOOKS.is_done.wait_until(&mut done, until).timed_out() {}
    done.longest
}

/// Has the same threads look, and waits for none of them. Does nothing while one of them still looks, and then for as long as its look took.
pub fn have_all_look_soon() {
    let Some(_in_turn) = LOOKS.asks.try_lock() else { return };
    let next_at = LOOKS.done.lock().next_at;
    if next_at.is_none_or(|at| at <= Instant::now()) {
        LOOKS.begin_round();
    }
}

/// With base pages of 64 KiB, a huge page has 512 MiB. Memory that grows in such steps would exceed the pod's limit.
const HUGE_PAGE_BYTES_MAX: u64 = 2 << 20;
/// Whether this process chooses between small and large pages.
static CHOOSES_PAGES: AtomicBool = AtomicBool::new(false);
/// Whether it has chosen large ones.
static ARE_LARGE: AtomicBool = AtomicBool::new(false);

/// Has the system give small pages at first: each thread would begin with some of 2 MiB, which it hardly uses while there is no data. To be called
/// as early as can be, since what a process has touched stays as it is.
pub fn begin_with_small_pages() {
    // Where the kernel knows no such switch, a member takes some more memory. Whoever started this process may want small pages throughout.
    let are_large = transparent_huge_pages_are_disabled().is_ok_and(|disabled| !disabled);
    let size = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size").unwrap_or_default();
    let are_too_large = size.trim().parse().is_ok_and(|bytes: u64| bytes > HUGE_PAGE_BYTES_MAX);
    CHOOSES_PAGES.store(are_large && disable_transparent_huge_pages(true).is_ok() && !are_too_large, Ordering::Relaxed);
}

/// Allows or forbids transparent huge pages, which make large data faster. It holds for memory that is touched afterwards.
pub fn allow_large_pages(allowed: bool) {
    if CHOOSES_PAGES.load(Ordering::Relaxed) && ARE_LARGE.swap(allowed, Ordering::Relaxed) != allowed {
        // The same call succeeded at the start.
        let _ = disable_transparent_huge_pages(!allowed);
    }
}

/// When the data has shrunk by this part since its peak, memory is given back.
const SHRUNK_DIVISOR: u64 = 8;
/// Less than this is not worth it.
const SHRUNK_BYTES_MIN: u64 = 4 << 20;
/// In so many looks in a row: large data takes a while to be dropped.
const LOOKS_IN_A_ROW: u32 = 8;
/// While data is being dropped, a thread serves clients for so many times as long as it last gave memory back.
const SERVES_TIMES: u32 = 20;

/// Decides when a thread gives back what its heap has free: to be asked every now and then.
#[derive(Debug, Default)]
pub struct Returns {
    peak_bytes: u64,
    looks: u32,
    serves_until: Option<Instant>,
}

impl Returns {
    /// Given how much the data occupies now. Takes time in proportion to what the heap holds, a millisecond for some gigabytes, but only if
    /// the data has shrunk.
    pub fn look(&mut self, used_bytes: u64) {
        self.note(used_bytes);
        if self.looks > 0 {
            self.looks -= 1;
            self.give_back();
        }
    }

    /// The same between two looks, each time that a part of large data was dropped. mimalloc puts its own purge off for as long as more is freed. The
    /// next look would give back a gigabyte at once, and clients would wait 10 ms for the kernel.
    pub fn keep_up(&mut self, used_bytes: u64) {
        self.note(used_bytes);
        if self.looks > 0 && self.serves_until.is_none_or(|until| until <= Instant::now()) {
            self.give_back();
        }
    }

    /// Makes looks due if the data has shrunk.
    fn note(&mut self, used_bytes: u64) {
        self.peak_bytes = self.peak_bytes.max(used_bytes);
        let shrunk = self.peak_bytes - used_bytes;
        if shrunk > SHRUNK_BYTES_MIN.max(self.peak_bytes / SHRUNK_DIVISOR) {
            (self.peak_bytes, self.looks) = (used_bytes, LOOKS_IN_A_ROW);
        }
    }

    fn give_back(&mut self) {
        let began = Instant::now();
        purge();
        self.serves_until = Some(Instant::now() + began.elapsed() * SERVES_TIMES);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::runtime::Builder;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn between_two_looks_memory_goes_back_only_after_data_has_shrunk_and_clients_were_served() {
        let mut returns = Returns::default();
        returns.look(1 << 30);
        returns.keep_up(1_000 << 20);
        assert_eq!(returns.serves_until, None);
        returns.keep_up(500 << 20);
        assert!(returns.serves_until.is_some());
        let later = Some(Instant::now() + Duration::from_secs(3_600));
        returns.serves_until = later;
        returns.keep_up(500 << 20);
        assert_eq!((returns.serves_until, returns.looks), (later, LOOKS_IN_A_ROW));
    }

    #[test]
    fn every_thread_looks_when_asked_and_one_that_is_busy_holds_up_the_others_for_a_moment_only() {
        let (stop, stopped) = oneshot::channel::<()>();
        let looking = thread::spawn(move || {
            let runtime = Builder::new_current_thread().build().unwrap();
            runtime.block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    () = look_when_asked() => {}
                }
            });
        });
        while LOOKS.asked.receiver_count() == 0 {
            thread::yield_now();
        }
        while LOOKS.done.lock().threads == 0 {
            have_all_look_soon();
            thread::yield_now();
        }
        // A busy machine may give that thread no time for a while.
        while {
            have_all_look();
            LOOKS.done.lock().threads == 0
        } {}
        let busy = LOOKS.asked.subscribe();
        have_all_look();
        assert!(LOOKS.done.lock().threads < LOOKS.asked.receiver_count());
        drop((busy, stop));
        looking.join().unwrap();
    }
}
