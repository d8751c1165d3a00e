//! The disk tier: how much data an engine may hold with one, which values leave memory, and who waits for that (docs/internals/adr/0016).
//!
//! The owner of the tier calls these functions in rounds, on a thread that serves nobody:
//!
//! ```text
//! bytes_to_cool ─ choose_leaving ─ (the owner writes and syncs the copies) ─ cool ─ end_round
//! ```
//! The data counts for what it would take in memory, wherever it lies, and may be as large as memory and tier together. So every copy of a shard
//! has room for what its primary holds, although each chooses its cold values by itself.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::task::Waker;

use ringmaster_ring::{Database, Slot};

use super::sampler::{SAMPLE_KEYS, Sampler};
use super::{ColdStore, Engine, Fetches, LaneBusy};
use crate::keyspace::{LANE_COUNT, Leaving, Locator, Movable, Pool, Seen, Segment, lane_of};
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// Values leave once less than this part of the memory is free, so that writes need not wait for the disk.
const KEPT_FREE_DIVISOR: u64 = 16;
/// One round moves this part of the memory, within these bounds.
const ROUND_DIVISOR: u64 = 64;
const ROUND_BYTES_MIN: u64 = 64 << 10;
const ROUND_BYTES_MAX: u64 = 4 << 20;
/// A round moves the least used of so many times as many values.
const CHOICE_FACTOR: usize = 4;
/// A round looks at about so many entries at most.
const LOOKS_MAX: usize = 1 << 20;
/// A round that has found too little says nothing about this part of the memory that is written after it.
const NEWS_DIVISOR: u64 = 32;
/// What cannot be put off at once may go beyond the memory by this part of it. A member's container has room for twice as much.
const BEYOND_DIVISOR: u64 = 8;

/// The settings of a disk tier.
#[derive(Clone, Copy, Debug)]
pub struct TierConfig {
    /// By how much the data may exceed the memory.
    pub size_bytes: u64,
    /// Smaller values stay in memory.
    pub value_bytes_min: usize,
}

/// What an engine tells of its tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TierCounts {
    pub size_bytes: u64,
    pub values: u64,
    /// How much more memory the data would take without the tier.
    pub saved_bytes: u64,
    /// Memory is full of keys and of values that do not move.
    pub is_exhausted: bool,
    /// How often a command could not be put off, and held its lanes while a value was read.
    pub held_reads: u64,
}

/// The values that are to leave memory in one round.
#[derive(Debug, Default)]
pub struct Choice {
    pub values: Vec<Leaving>,
    /// There are fewer than were asked for.
    pub is_short: bool,
}

pub(super) struct Tier {
    pub(super) config: TierConfig,
    pub(super) store: Box<dyn ColdStore>,
    /// The disk takes no values.
    is_stopped: AtomicBool,
    /// No round would help while the memory in use is at most this; 0 if one would.
    exhausted_through: AtomicU64,
    /// The last round found too little to move.
    was_short: AtomicBool,
    /// The keys of cold values took most of the memory that the policy may free when a round last found too little to move.
    is_mostly_cold: AtomicBool,
    /// The clients whose requests wait for room.
    awaiting: Mutex<Vec<Waker>>,
    sampler: Mutex<Sampler>,
    pub(super) held_reads: AtomicU64,
}

impl Tier {
    /// Whether the next round will free memory.
    pub(super) fn makes_room(&self, used_bytes: u64) -> bool {
        !self.is_stopped() && !self.is_exhausted(used_bytes)
    }

    /// Whether other keys than cold ones should go where memory is short: a cold key makes next to no room there. Where cold keys themselves
    /// fill it, they take their turn, or each new key would be evicted before the oldest.
    pub(super) fn spares_cold(&self, used_bytes: u64) -> bool {
        self.is_stopped() || self.is_exhausted(used_bytes) && !self.is_mostly_cold.load(Ordering::Relaxed)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    fn is_exhausted(&self, used_bytes: u64) -> bool {
        (1..=self.exhausted_through.load(Ordering::Relaxed)).contains(&used_bytes)
    }

    pub(super) fn wake_after_round(&self, waker: Waker) {
        self.awaiting.lock().unwrap_or_else(PoisonError::into_inner).push(waker);
        self.store.hurry();
    }

    fn wake_all(&self) {
        let awaiting = std::mem::take(&mut *self.awaiting.lock().unwrap_or_else(PoisonError::into_inner));
        awaiting.into_iter().for_each(Waker::wake);
    }
}

impl Engine {
    /// Gives the engine a disk tier, for good. A second call does nothing.
    pub fn attach_tier(&self, config: TierConfig, store: Box<dyn ColdStore>) {
        self.tier.get_or_init(|| Tier {
            config,
            store,
            is_stopped: AtomicBool::new(false),
            exhausted_through: AtomicU64::new(0),
            was_short: AtomicBool::new(false),
            is_mostly_cold: AtomicBool::new(false),
            awaiting: Mutex::default(),
            sampler: Mutex::default(),
            held_reads: AtomicU64::new(0),
        });
    }

    #[inline]
    pub fn has_tier(&self) -> bool {
        self.tier.get().is_some()
    }

    /// Has a value read for a walk.
    pub(crate) fn fetch_for_walk(&self, locator: &Locator, fetches: &Fetches) {
        if let Some(tier) = self.tier.get() {
            fetches.want(&*tier.store, locator, false);
        }
    }

    pub fn tier_counts(&self) -> Option<TierCounts> {
        self.tier.get().map(|tier| TierCounts {
            size_bytes: tier.config.size_bytes,
            values: self.common.cold.values.load(Ordering::Relaxed),
            saved_bytes: self.common.cold.saved_bytes.load(Ordering::Relaxed),
            is_exhausted: tier.exhausted_through.load(Ordering::Relaxed) > 0 || self.is_tier_running_out(),
            held_reads: tier.held_reads.load(Ordering::Relaxed),
        })
    }

    /// What the data would take if all of it were in memory.
    pub fn data_bytes(&self) -> u64 {
        self.used_bytes().saturating_add(self.common.cold.saved_bytes.load(Ordering::Relaxed))
    }

    /// What counts against `maxmemory` for eviction. With a tier that is the data beyond the tier's size, or the memory in use if that is more and
    /// the tier cannot lower it.
    #[inline]
    pub fn counted_bytes(&self) -> u64 {
        let used = self.used_bytes();
        let Some(tier) = self.tier.get() else { return used };
        let beyond_tier = self.data_bytes().saturating_sub(tier.config.size_bytes);
        if tier.makes_room(used) { beyond_tier } else { beyond_tier.max(used) }
    }

    /// Whether data comes faster than it leaves memory. Whoever applies records or loads files should then wait: those are never refused.
    pub fn outruns_tier(&self) -> bool {
        let Some(tier) = self.tier.get() else { return false };
        let outruns = self.is_far_beyond_memory() && !tier.is_exhausted(self.used_bytes());
        if outruns {
            tier.store.hurry();
        }
        outruns
    }

    /// How many bytes the next round should move; 0 if there is room enough.
    pub fn bytes_to_cool(&self) -> usize {
        let limit = self.maxmemory_bytes();
        if limit == 0 || self.used_bytes() <= limit - limit / KEPT_FREE_DIVISOR {
            return 0;
        }
        (limit / ROUND_DIVISOR).clamp(ROUND_BYTES_MIN, ROUND_BYTES_MAX) as usize
    }

    /// Whether half of the memory that rounds keep free is gone. Writes then come faster than rounds at leisure make room.
    pub fn needs_round_soon(&self) -> bool {
        let limit = self.maxmemory_bytes();
        self.used_bytes() > limit - limit / KEPT_FREE_DIVISOR / 2
    }

    /// Whether memory is almost full of data that cannot move to the tier. Writes still fit.
    pub fn is_tier_running_out(&self) -> bool {
        self.tier.get().is_some_and(|tier| tier.was_short.load(Ordering::Relaxed)) && self.needs_round_soon()
    }

    /// Whether a write waits for the next round.
    pub fn awaits_round(&self) -> bool {
        let used = self.used_bytes();
        self.is_beyond_memory() && self.tier.get().is_some_and(|tier| !tier.is_exhausted(used))
    }

    /// Copies values that take about so much memory: the least used of a sample from all lanes.
    /// That takes milliseconds: `between` is called every few microseconds, with no lane held.
    pub fn choose_leaving(&self, bytes: usize, now: UnixMs, mut between: impl FnMut()) -> Choice {
        let Some(tier) = self.tier.get() else { return Choice::default() };
        let bytes_min = tier.config.value_bytes_min;
        let (mut found, mut found_bytes, mut seen, mut was_busy) = (Vec::<Movable>::new(), 0, Seen::default(), false);
        let mut sampler = tier.sampler.lock().unwrap_or_else(PoisonError::into_inner);
        let pool = Pool { db: Database::ZERO, is_volatile: false };
        for samples in 1.. {
            for number in 0..LANE_COUNT {
                between();
                let Ok(lane) = self.hold_unless_busy(number) else {
                    was_busy = true;
                    continue;
                };
                sampler.sample(&lane, (pool, LaneSlots::ALL), 0, |at, entry| {
                    let movable =
                        at.slot(number).and_then(|slot| lane.as_movable((slot, entry), bytes_min, now, &mut seen));
                    found_bytes += movable.map_or(0, |movable| movable.bytes);
                    found.extend(movable);
                });
            }
            let covered = if was_busy { samples * SAMPLE_KEYS } else { seen.entries };
            if covered >= sampler.pool_len().min(LOOKS_MAX) || found_bytes >= bytes.saturating_mul(CHOICE_FACTOR) {
                break;
            }
        }
        drop(sampler);
        // Among values that are used alike the hash decides, so that all slots give some.
        found.sort_unstable_by_key(|movable| (std::cmp::Reverse(movable.coldness), movable.hash));
        // The last sample may have met the first one's keys again.
        found.dedup_by_key(|movable| movable.hash);
        let found_bytes: usize = found.iter().map(|movable| movable.bytes).sum();
        let is_short = found_bytes < bytes && !was_busy;
        if is_short {
            tier.is_mostly_cold.store(seen.cold_bytes > seen.other_bytes, Ordering::Relaxed);
        }
        let mut chosen_bytes = 0;
        found.retain(|movable| {
            let is_wanted = chosen_bytes < bytes;
            chosen_bytes += movable.bytes;
            is_wanted
        });
        // In the order of a walk, which then reads neighbours one after the other.
        found.sort_unstable_by_key(|movable| (movable.slot, movable.hash));
        let copy = |movable: Movable| {
            between();
            self.hold_unless_busy(lane_of(movable.slot)).ok()?.copy_movable(movable, bytes_min)
        };
        let values = found.into_iter().filter_map(copy).map(Leaving::finish).collect();
        Choice { values, is_short }
    }

    /// Frees the memory of a value whose copy is on the disk, unless the value has changed meanwhile. Says whether it did.
    pub fn cool(&self, leaving: &Leaving, locator: Locator) -> bool {
        let lane = self.hold_unless_busy(lane_of(leaving.slot)).ok();
        lane.and_then(|mut lane| lane.cool(leaving, locator)).is_some()
    }

    /// Ends a round, also one that had nothing to do, and wakes those who wait for room. `is_short` is that of its [`Choice`].
    pub fn end_round(&self, is_short: bool) {
        let Some(tier) = self.tier.get() else { return };
        tier.was_short.store(is_short, Ordering::Relaxed);
        if !is_short {
            tier.exhausted_through.store(0, Ordering::Relaxed);
        } else if self.is_beyond_memory() {
            let through = self.used_bytes().saturating_add(self.maxmemory_bytes() / NEWS_DIVISOR);
            tier.exhausted_through.store(through, Ordering::Relaxed);
        }
        tier.wake_all();
    }

    /// Tells whether the disk takes values. While it does not, memory is made by eviction, as without a tier.
    pub fn set_tier_stopped(&self, is_stopped: bool) {
        if let Some(tier) = self.tier.get() {
            tier.is_stopped.store(is_stopped, Ordering::Relaxed);
            tier.wake_all();
        }
    }

    /// Whether the value of this slot and hash that was written at `locator` is still wanted there.
    pub fn is_cold_at(&self, slot: Slot, hash: u64, locator: &Locator) -> Result<bool, LaneBusy> {
        Ok(self.hold_unless_busy(lane_of(slot))?.names(slot, hash, locator))
    }

    /// The hash and the place of each value of a slot that lies in this segment. It looks at every key of the slot.
    pub fn cold_in(&self, slot: Slot, segment: &Segment) -> Result<Vec<(u64, Locator)>, LaneBusy> {
        Ok(self.hold_unless_busy(lane_of(slot))?.cold_in(slot, segment))
    }

    /// Tells that the bytes at `from` are at `to` as well, so that their segment can go.
    pub fn relocate(&self, slot: Slot, hash: u64, from: &Locator, to: Locator) -> Result<(), LaneBusy> {
        self.hold_unless_busy(lane_of(slot))?.relocate(slot, hash, from, to);
        Ok(())
    }

    pub(super) fn is_beyond_memory(&self) -> bool {
        (1..self.used_bytes()).contains(&self.maxmemory_bytes())
    }

    pub(super) fn is_far_beyond_memory(&self) -> bool {
        let limit = self.maxmemory_bytes();
        limit > 0 && self.used_bytes() > limit.saturating_add(limit / BEYOND_DIVISOR)
    }

    /// Whether a value can come back to memory without making another one leave soon.
    pub(super) fn has_memory_to_spare(&self) -> bool {
        let limit = self.maxmemory_bytes();
        limit == 0 || self.used_bytes() <= limit - 2 * (limit / KEPT_FREE_DIVISOR)
    }
}
