//! The locks of the lanes, and how a thread waits for one.
//!
//! A thread that serves clients never waits for a lane that a suspended script holds, because only that same thread may
//! be able to resume the script.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::script::Suspensions;
use super::{GarbageBatch, LaneBusy};
use crate::keyspace::{DefragPass, Garbage, LANE_COUNT, Lane, PublishedCounts};

/// While scripts run, a request polls for a contended lane. It yields this many times, and then sleeps for
/// `POLL_INTERVAL` between polls.
const POLLS_BEFORE_SLEEP: u32 = 64;
const POLL_INTERVAL: Duration = Duration::from_micros(50);
/// How often [`LaneLocks::lock_many`] tries without waiting, and then how often it tries while waiting for commands.
const LOCK_ATTEMPTS: usize = 8;

/// All lanes, each behind its lock.
pub struct LaneLocks {
    pub(super) mutexes: Vec<Mutex<Lane>>,
    /// The address of each lane's tables, for [`Engine::prefetch`](crate::Engine::prefetch).
    pub(super) table_addrs: Vec<usize>,
    pub(super) suspensions: Suspensions,
    /// How many threads are blocked on a lane in [`LaneLocks::lock`].
    pub(super) waiting_threads: AtomicUsize,
    totals: LaneTotals,
}

/// The state that is updated whenever a lane is unlocked. It has its own cache line, so that these writes do not evict
/// the fields that every request reads.
#[repr(align(64))]
struct LaneTotals {
    used_bytes: AtomicU64,
    counts: PublishedCounts,
    garbage: Mutex<Garbage>,
}

impl LaneLocks {
    pub(super) fn new(lanes: Vec<Lane>) -> Self {
        Self {
            table_addrs: lanes.iter().map(Lane::tables_addr).collect(),
            mutexes: lanes.into_iter().map(Mutex::new).collect(),
            suspensions: Suspensions::default(),
            waiting_threads: AtomicUsize::new(0),
            totals: LaneTotals {
                used_bytes: AtomicU64::new(0),
                counts: PublishedCounts::new(),
                garbage: Mutex::default(),
            },
        }
    }

    /// The memory use of all lanes.
    #[inline]
    pub(super) fn used_bytes(&self) -> u64 {
        self.totals.used_bytes.load(Ordering::Relaxed)
    }

    /// Each lane's key counts, which can be read without its lock.
    pub(super) fn published_counts(&self) -> &PublishedCounts {
        &self.totals.counts
    }

    /// Waits for a lane, unless a suspended script holds it.
    #[inline(always)]
    pub(crate) fn lock_unless_busy(&self, number: usize) -> Result<LaneGuard<'_>, LaneBusy> {
        match self.mutexes.get(number).ok_or(LaneBusy)?.try_lock() {
            Ok(guard) => Ok(LaneGuard::new(&self.totals, number, guard)),
            Err(_) => self.lock_contended(number),
        }
    }

    #[cold]
    fn lock_contended(&self, number: usize) -> Result<LaneGuard<'_>, LaneBusy> {
        let mut polls: u32 = 0;
        loop {
            if let Some(lane) = self.suspensions.unless_running(|| self.lock(number)) {
                return lane.ok_or(LaneBusy);
            }
            if let Some(lane) = self.try_lock(number) {
                return Ok(lane);
            }
            // The lane's holder may itself be waiting for a lane of a suspended script, which the current thread may
            // have suspended.
            let may_deadlock = self.waiting_threads.load(Ordering::Acquire) > 0 && self.suspensions.has_suspended();
            if self.suspensions.holds_lane(number) || may_deadlock {
                return Err(LaneBusy);
            }
            polls = polls.saturating_add(1);
            if polls < POLLS_BEFORE_SLEEP {
                std::thread::yield_now();
            } else {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Blocks until a lane is free. Do not call it on threads that serve clients: such a thread may have suspended a
    /// script that holds the lane.
    pub(crate) fn lock(&self, number: usize) -> Option<LaneGuard<'_>> {
        if let Some(lane) = self.try_lock(number) {
            return Some(lane);
        }
        self.waiting_threads.fetch_add(1, Ordering::Relaxed);
        // Poisoning can be ignored: a panic while a lane is held exits the process, since the data may be half changed.
        let guard = self.mutexes.get(number).map(|lane| lane.lock().unwrap_or_else(PoisonError::into_inner));
        self.waiting_threads.fetch_sub(1, Ordering::Relaxed);
        Some(LaneGuard::new(&self.totals, number, guard?))
    }

    pub(crate) fn try_lock(&self, number: usize) -> Option<LaneGuard<'_>> {
        let guard = self.mutexes.get(number)?.try_lock().ok()?;
        Some(LaneGuard::new(&self.totals, number, guard))
    }

    /// Locks these ascending lanes. The first attempts do not wait for one lane while holding another, which clients
    /// may need. On a busy member the lanes may never be free at the same time, so later attempts wait for commands,
    /// and the last one also waits for suspended scripts.
    pub(crate) fn lock_many(&self, numbers: &[usize]) -> Vec<LaneGuard<'_>> {
        if let [number] = numbers {
            return self.lock(*number).into_iter().collect();
        }
        for attempt in 0..2 * LOCK_ATTEMPTS {
            let lock = |number| {
                if attempt < LOCK_ATTEMPTS { self.try_lock(number) } else { self.lock_unless_busy(number).ok() }
            };
            let lanes: Result<Vec<_>, usize> = numbers.iter().map(|number| lock(*number).ok_or(*number)).collect();
            match lanes {
                Ok(lanes) => return lanes,
                Err(busy) => drop(self.lock(busy)),
            }
        }
        // Lane 0 keeps out a script that locks on demand, which could wait for one of these lanes and hold another.
        let _first = (numbers.first() != Some(&0)).then(|| self.lock(0));
        numbers.iter().filter_map(|number| self.lock(*number)).collect()
    }

    /// Locks the lanes one at a time. Skips those that a suspended script holds.
    pub(super) fn each_unless_busy(&self) -> impl Iterator<Item = LaneGuard<'_>> {
        (0..LANE_COUNT).filter_map(|number| self.lock_unless_busy(number).ok())
    }

    /// Whether a script or a long transaction is suspended. A caller that needs all lanes must wait until it ends.
    pub fn is_any_suspended(&self) -> bool {
        self.suspensions.has_suspended()
    }

    /// Takes one step of a defragmentation pass: checks about `budget` allocations of one lane, and moves those in
    /// sparse pages to the calling thread's heap. It changes no data and writes no record, so replicas do it too.
    /// Returns whether the pass is complete.
    ///
    /// # Errors
    /// The lane is locked. This function never waits.
    pub fn defragment(&self, pass: &mut DefragPass, budget: usize) -> Result<bool, LaneBusy> {
        if let Some(number) = pass.lane() {
            self.try_lock(number).ok_or(LaneBusy)?.defragment(pass, budget);
        }
        Ok(pass.lane().is_none())
    }

    /// Takes the large values and flushed tables that commands have removed since the last call, to be freed lazily.
    pub fn take_garbage(&self) -> GarbageBatch {
        GarbageBatch {
            garbage: std::mem::take(&mut *self.totals.garbage.lock().unwrap_or_else(PoisonError::into_inner)),
        }
    }

    /// Frees about `count` elements of what [`Self::take_garbage`] would return.
    pub(super) fn drop_some_garbage(&self, count: usize) {
        let GarbageBatch { mut garbage } = self.take_garbage();
        garbage.drop_some(count);
        if !garbage.is_empty() {
            self.totals.garbage.lock().unwrap_or_else(PoisonError::into_inner).append(garbage);
        }
    }
}

/// A locked lane, which has caught up with deferred work. Dropping the guard updates the engine's memory usage and key
/// counts.
pub(crate) struct LaneGuard<'e> {
    totals: &'e LaneTotals,
    pub(crate) number: usize,
    guard: MutexGuard<'e, Lane>,
    used_bytes_before: usize,
}

impl<'e> LaneGuard<'e> {
    fn new(totals: &'e LaneTotals, number: usize, guard: MutexGuard<'e, Lane>) -> Self {
        let used_bytes_before = guard.used_bytes();
        let mut lane = Self { totals, number, guard, used_bytes_before };
        if lane.catch_up() {
            lane.sync_used_bytes();
        }
        lane
    }

    /// Adds the lane's change in size so far to the engine's memory usage.
    pub(super) fn sync_used_bytes(&mut self) {
        let used_bytes = self.guard.used_bytes();
        let before = self.used_bytes_before as u64;
        let after = used_bytes as u64;
        if after > before {
            self.totals.used_bytes.fetch_add(after - before, Ordering::Relaxed);
        } else if after < before {
            self.totals.used_bytes.fetch_sub(before - after, Ordering::Relaxed);
        }
        self.used_bytes_before = used_bytes;
    }
}

impl Drop for LaneGuard<'_> {
    fn drop(&mut self) {
        self.sync_used_bytes();
        if self.guard.has_unpublished_counts() {
            self.totals.counts.publish(self.number, &mut self.guard);
        }
        if !self.guard.garbage.is_empty() {
            let garbage = std::mem::take(&mut self.guard.garbage);
            self.totals.garbage.lock().unwrap_or_else(PoisonError::into_inner).append(garbage);
        }
    }
}

impl Deref for LaneGuard<'_> {
    type Target = Lane;
    fn deref(&self) -> &Lane {
        &self.guard
    }
}

impl DerefMut for LaneGuard<'_> {
    fn deref_mut(&mut self) -> &mut Lane {
        &mut self.guard
    }
}
