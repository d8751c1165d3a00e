//! The engine's side of the disk tier: how much data it may hold, which values move to disk, and which requests wait
//! for that (docs/internals/adr/0016).
//!
//! The tier's owner calls these functions in rounds, on a thread that serves no clients:
//!
//! ```text
//! bytes_to_offload ─ choose_outgoing ─ (the owner writes and syncs the copies) ─ make_cold ─ end_round
//! ```
//! Data is counted at its in-memory size wherever it is stored, and may be as large as memory and tier together. So
//! every copy of a shard has room for its primary's data, although each copy chooses its own cold values.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::task::Waker;
use std::time::Duration;

use ringmaster_ring::{Database, Slot};

use super::sampler::{SAMPLE_KEYS, Sampler};
use super::{ColdStore, Engine, Fetches, LaneBusy, LaneLocks};
use crate::keyspace::{LANE_COUNT, Locator, OutgoingValue, Pool, SampleTotals, Segment, TierCandidate, lane_of};
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// Values move to disk once less than 1/N of the memory is free, so that writes need not wait for the disk.
const FREE_RESERVE_DIVISOR: u64 = 16;
/// One round of offloading moves 1/N of the memory limit to disk, within the bounds below.
const ROUND_DIVISOR: u64 = 64;
const ROUND_BYTES_MIN: u64 = 64 << 10;
const ROUND_BYTES_MAX: u64 = 4 << 20;
/// A round of offloading samples this many times the bytes that it needs, and moves the least used values to disk.
const OVERSAMPLE_FACTOR: usize = 4;
/// A round of offloading examines at most about this many entries.
const SAMPLED_ENTRIES_MAX: usize = 1 << 20;
/// After a round of offloading has found too little to move to disk, the tier counts as exhausted until memory use
/// grows by 1/N of the limit: new data may be movable.
const RETRY_GROWTH_DIVISOR: u64 = 32;
/// Writes that cannot be deferred may exceed the memory limit by 1/N. A member's container has room for twice as much.
const OVERRUN_DIVISOR: u64 = 8;

/// The settings of a disk tier.
#[derive(Clone, Copy, Debug)]
pub struct TierConfig {
    /// By how much the data may exceed the memory.
    pub size_bytes: u64,
    /// Smaller values stay in memory.
    pub value_bytes_min: usize,
}

/// Statistics of the disk tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TierCounts {
    pub size_bytes: u64,
    pub values: u64,
    /// How much more memory the data would take without the tier.
    pub saved_bytes: u64,
    /// Memory is full of keys and of values that cannot move to disk.
    pub is_exhausted: bool,
    /// How often a command could not be deferred, and held its lanes while a value was read.
    pub blocking_reads: u64,
}

/// The values that one round of offloading moves to disk.
#[derive(Debug, Default)]
pub struct OffloadBatch {
    pub values: Vec<OutgoingValue>,
    /// The values add up to fewer bytes than were requested.
    pub is_short: bool,
}

pub(super) struct Tier {
    pub(super) config: TierConfig,
    pub(super) store: Box<dyn ColdStore>,
    /// The disk accepts no more values.
    is_stopped: AtomicBool,
    /// Moving values to disk cannot free memory while the memory in use is at most this. 0 if the tier is not
    /// exhausted.
    exhausted_through: AtomicU64,
    /// The last attempt to move values to disk found too few.
    was_short: AtomicBool,
    /// The last time that too few values could move to disk, the keys of values already on disk took most of the memory
    /// that eviction may free.
    is_mostly_cold: AtomicBool,
    /// The wakers of the clients whose requests wait for free memory.
    waiters: Mutex<Vec<Waker>>,
    sampler: Mutex<Sampler>,
    pub(super) blocking_reads: AtomicU64,
}

impl Tier {
    /// Whether moving more values to disk will free memory.
    pub(super) fn can_free_memory(&self, used_bytes: u64) -> bool {
        !self.is_stopped() && !self.is_exhausted(used_bytes)
    }

    /// Whether eviction should avoid cold keys when memory is short, because evicting one frees almost nothing. If cold
    /// keys themselves fill the memory, they are evicted like any others; otherwise new keys would be evicted before
    /// the oldest.
    pub(super) fn protects_cold(&self, used_bytes: u64) -> bool {
        self.is_stopped() || self.is_exhausted(used_bytes) && !self.is_mostly_cold.load(Ordering::Relaxed)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    fn is_exhausted(&self, used_bytes: u64) -> bool {
        (1..=self.exhausted_through.load(Ordering::Relaxed)).contains(&used_bytes)
    }

    pub(super) fn wake_after_round(&self, waker: Waker) {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner).push(waker);
        self.store.request_offload();
    }

    fn wake_all(&self) {
        let waiters = std::mem::take(&mut *self.waiters.lock().unwrap_or_else(PoisonError::into_inner));
        waiters.into_iter().for_each(Waker::wake);
    }
}

/// An engine's disk tier, if one is attached.
#[derive(Default)]
pub struct DiskTier(OnceLock<Tier>);

impl DiskTier {
    /// Attaches a disk tier permanently. A second call does nothing.
    pub fn attach(&self, config: TierConfig, store: Box<dyn ColdStore>) {
        self.0.get_or_init(|| Tier {
            config,
            store,
            is_stopped: AtomicBool::new(false),
            exhausted_through: AtomicU64::new(0),
            was_short: AtomicBool::new(false),
            is_mostly_cold: AtomicBool::new(false),
            waiters: Mutex::default(),
            sampler: Mutex::default(),
            blocking_reads: AtomicU64::new(0),
        });
    }

    #[inline]
    pub fn is_attached(&self) -> bool {
        self.get().is_some()
    }

    /// Requests a low-priority read of a value for a keyspace scan.
    pub(crate) fn fetch_for_scan(&self, locator: &Locator, fetches: &Fetches) {
        if let Some(tier) = self.get() {
            fetches.request(&*tier.store, locator, false);
        }
    }

    /// Sets whether the disk has stopped accepting values. While it has, only eviction frees memory, as without a tier.
    pub fn set_stopped(&self, is_stopped: bool) {
        if let Some(tier) = self.get() {
            tier.is_stopped.store(is_stopped, Ordering::Relaxed);
            tier.wake_all();
        }
    }

    #[inline]
    pub(super) fn get(&self) -> Option<&Tier> {
        self.0.get()
    }

    pub(super) fn read_blocking(&self, locator: &Locator, timeout: Duration) -> Fetches {
        let fetches = Fetches::default();
        if let Some(tier) = self.get() {
            tier.blocking_reads.fetch_add(1, Ordering::Relaxed);
            fetches.request(&*tier.store, locator, true);
            fetches.wait(timeout);
        }
        fetches
    }
}

/// The bytes in memory and their limit (0 for none) at one moment. They decide when values move to disk.
#[derive(Clone, Copy, Debug)]
pub struct MemoryUse {
    pub(super) used: u64,
    limit: u64,
}

impl MemoryUse {
    /// How many bytes should move to disk next; 0 if enough memory is free.
    #[must_use]
    pub fn bytes_to_offload(self) -> usize {
        let Self { used, limit } = self;
        if limit == 0 || used <= limit - limit / FREE_RESERVE_DIVISOR {
            return 0;
        }
        (limit / ROUND_DIVISOR).clamp(ROUND_BYTES_MIN, ROUND_BYTES_MAX) as usize
    }

    /// Whether half of the memory that is normally kept free is used up. Writes then arrive faster than values move to
    /// disk at the normal pace.
    #[must_use]
    pub fn needs_round_soon(self) -> bool {
        let Self { used, limit } = self;
        used > limit - limit / FREE_RESERVE_DIVISOR / 2
    }

    pub(super) fn is_over_maxmemory(self) -> bool {
        (1..self.used).contains(&self.limit)
    }

    pub(super) fn is_far_over_maxmemory(self) -> bool {
        let Self { used, limit } = self;
        limit > 0 && used > limit.saturating_add(limit / OVERRUN_DIVISOR)
    }

    /// Whether a value can be loaded into memory without soon forcing another one to disk.
    pub(super) fn has_memory_to_spare(self) -> bool {
        let Self { used, limit } = self;
        limit == 0 || used <= limit - 2 * (limit / FREE_RESERVE_DIVISOR)
    }
}

impl Engine {
    pub fn memory_use(&self) -> MemoryUse {
        MemoryUse { used: self.used_bytes(), limit: self.limits.maxmemory_bytes() }
    }

    pub fn tier_counts(&self) -> Option<TierCounts> {
        self.tier.get().map(|tier| TierCounts {
            size_bytes: tier.config.size_bytes,
            values: self.shared.cold.values.load(Ordering::Relaxed),
            saved_bytes: self.shared.cold.saved_bytes.load(Ordering::Relaxed),
            is_exhausted: tier.exhausted_through.load(Ordering::Relaxed) > 0 || self.is_tier_running_out(),
            blocking_reads: tier.blocking_reads.load(Ordering::Relaxed),
        })
    }

    /// How much memory the data would take if all values were in memory.
    pub fn data_bytes(&self) -> u64 {
        self.used_bytes().saturating_add(self.shared.cold.saved_bytes.load(Ordering::Relaxed))
    }

    /// The bytes that eviction compares with `maxmemory`. With a tier, that is the data in excess of the tier's size,
    /// or the memory in use if that is more and the tier cannot reduce it.
    #[inline]
    pub fn counted_bytes(&self) -> u64 {
        let uncounted = self.compression.uncounted_bytes();
        let used = self.used_bytes().saturating_sub(uncounted);
        let Some(tier) = self.tier.get() else { return used };
        let beyond_tier = self.data_bytes().saturating_sub(tier.config.size_bytes).saturating_sub(uncounted);
        if tier.can_free_memory(used) { beyond_tier } else { beyond_tier.max(used) }
    }

    /// Whether data arrives faster than it moves to disk. Callers that apply records or load files should then wait,
    /// because their writes are never refused.
    pub fn is_tier_overloaded(&self) -> bool {
        let Some(tier) = self.tier.get() else { return false };
        let memory = self.memory_use();
        let is_overloaded = memory.is_far_over_maxmemory() && !tier.is_exhausted(memory.used);
        if is_overloaded {
            tier.store.request_offload();
        }
        is_overloaded
    }

    /// Whether memory is almost full of data that cannot move to the tier. Writes still fit.
    pub fn is_tier_running_out(&self) -> bool {
        self.tier.get().is_some_and(|tier| tier.was_short.load(Ordering::Relaxed))
            && self.memory_use().needs_round_soon()
    }

    /// Whether writes must wait until more values have moved to disk.
    pub fn must_wait_for_round(&self) -> bool {
        let memory = self.memory_use();
        memory.is_over_maxmemory() && self.tier.get().is_some_and(|tier| !tier.is_exhausted(memory.used))
    }

    /// Copies about `bytes` bytes of values: the least used ones in a sample from all lanes. This takes milliseconds,
    /// so it calls `between` every few microseconds, with no lane held.
    pub fn choose_outgoing(&self, bytes: usize, now: UnixMs, mut between: impl FnMut()) -> OffloadBatch {
        let Some(tier) = self.tier.get() else { return OffloadBatch::default() };
        let bytes_min = tier.config.value_bytes_min;
        let mut candidates = Vec::<TierCandidate>::new();
        let mut candidate_bytes = 0;
        let mut totals = SampleTotals::default();
        let mut was_busy = false;
        let mut sampler = tier.sampler.lock().unwrap_or_else(PoisonError::into_inner);
        let pool = Pool { db: Database::ZERO, is_volatile: false };
        for samples in 1.. {
            for number in 0..LANE_COUNT {
                between();
                let Ok(lane) = self.lanes.lock_unless_busy(number) else {
                    was_busy = true;
                    continue;
                };
                sampler.sample(&lane, (pool, LaneSlots::ALL), 0, |at, entry| {
                    let candidate = at
                        .slot(number)
                        .and_then(|slot| lane.as_tier_candidate((slot, entry), bytes_min, now, &mut totals));
                    candidate_bytes += candidate.map_or(0, |candidate| candidate.bytes);
                    candidates.extend(candidate);
                });
            }
            let covered = if was_busy { samples * SAMPLE_KEYS } else { totals.entries };
            if covered >= sampler.pool_len().min(SAMPLED_ENTRIES_MAX)
                || candidate_bytes >= bytes.saturating_mul(OVERSAMPLE_FACTOR)
            {
                break;
            }
        }
        drop(sampler);
        // The hash breaks ties between equally cold values, so that all slots contribute.
        candidates.sort_unstable_by_key(|candidate| (std::cmp::Reverse(candidate.coldness), candidate.hash));
        // The last sample may have wrapped around to keys of the first.
        candidates.dedup_by_key(|candidate| candidate.hash);
        let candidate_bytes: usize = candidates.iter().map(|candidate| candidate.bytes).sum();
        let is_short = candidate_bytes < bytes && !was_busy;
        if is_short {
            tier.is_mostly_cold.store(totals.cold_bytes > totals.other_bytes, Ordering::Relaxed);
        }
        let mut chosen_bytes = 0;
        candidates.retain(|candidate| {
            let is_wanted = chosen_bytes < bytes;
            chosen_bytes += candidate.bytes;
            is_wanted
        });
        // Sort in the order of a keyspace scan, so that a scan reads the disk sequentially.
        candidates.sort_unstable_by_key(|candidate| (candidate.slot, candidate.hash));
        let copy = |candidate: TierCandidate| {
            between();
            self.lanes.lock_unless_busy(lane_of(candidate.slot)).ok()?.copy_tier_candidate(candidate, bytes_min)
        };
        let values = candidates.into_iter().filter_map(copy).map(OutgoingValue::finish).collect();
        OffloadBatch { values, is_short }
    }

    /// Ends one round of moving values to disk, even an empty one, and wakes the clients that wait for memory.
    /// `is_short` means that the round found fewer bytes to move than requested.
    pub fn end_round(&self, is_short: bool) {
        let Some(tier) = self.tier.get() else { return };
        tier.was_short.store(is_short, Ordering::Relaxed);
        let memory = self.memory_use();
        if !is_short {
            tier.exhausted_through.store(0, Ordering::Relaxed);
        } else if memory.is_over_maxmemory() {
            let through = memory.used.saturating_add(memory.limit / RETRY_GROWTH_DIVISOR);
            tier.exhausted_through.store(through, Ordering::Relaxed);
        }
        tier.wake_all();
    }
}

impl LaneLocks {
    /// Frees the memory of a value whose copy is on disk, unless the value has changed meanwhile. Returns whether it
    /// did.
    pub fn make_cold(&self, outgoing: &OutgoingValue, locator: Locator) -> bool {
        let lane = self.lock_unless_busy(lane_of(outgoing.slot)).ok();
        lane.and_then(|mut lane| lane.make_cold(outgoing, locator)).is_some()
    }

    /// Whether the key with this slot and hash still refers to the value at `locator`.
    pub fn is_cold_at(&self, slot: Slot, hash: u64, locator: &Locator) -> Result<bool, LaneBusy> {
        Ok(self.lock_unless_busy(lane_of(slot))?.refers_to(slot, hash, locator))
    }

    /// The hash and the locator of each value of a slot that is stored in `segment`. It visits every key of the slot.
    pub fn cold_in(&self, slot: Slot, segment: &Segment) -> Result<Vec<(u64, Locator)>, LaneBusy> {
        Ok(self.lock_unless_busy(lane_of(slot))?.cold_in(slot, segment))
    }

    /// Points a key at `to`, a copy of its value at `from`, so that the old segment can be deleted.
    pub fn relocate(&self, slot: Slot, hash: u64, from: &Locator, to: Locator) -> Result<(), LaneBusy> {
        self.lock_unless_busy(lane_of(slot))?.relocate(slot, hash, from, to);
        Ok(())
    }
}
