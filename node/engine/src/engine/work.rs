//! Counts the work that short records name: copies, gaps in strings, and swaps of databases
//! (docs/internals/adr/0048).
//!
//! Work is measured in bytes of ordinary records that take about as long to apply. Removals count nothing, because the
//! records that built the data have paid for them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::{Engine, LaneGuard, Txn};
use crate::commands::CommandError;
use crate::keyspace::{Entry, Kind};
use crate::log::LONG_RECORD_BYTES;

/// A string is filled or copied this many times faster than a record of its length is applied.
const STRING_DIVISOR: usize = 8;
const SWAP_BYTES_PER_KEY: usize = 16;
/// No element of a collection is smaller, so freeing one element for this many new bytes keeps up.
const ELEMENT_BYTES_MIN: usize = 8;

#[derive(Debug, Default)]
pub struct Work {
    bytes: AtomicU64,
    /// Rises with each record that is applied, and within a long one.
    steps: AtomicU64,
    /// A record is being applied, and waits for neither a lane nor the disk.
    is_computing: AtomicBool,
}

impl Work {
    /// The work of all records that this engine has written or applied, beyond their length.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether the application of records is advancing. `steps` is the caller's memory of its last call.
    pub fn advances(&self, steps: &mut u64) -> bool {
        let now = self.steps.load(Ordering::Relaxed);
        std::mem::replace(steps, now) != now || self.is_computing.load(Ordering::Relaxed)
    }

    pub(super) fn step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn set_computing(&self, is_computing: bool) {
        self.is_computing.store(is_computing, Ordering::Relaxed);
    }

    pub(super) fn while_waiting<T>(&self, wait: impl FnOnce() -> T) -> T {
        let was_computing = self.is_computing.swap(false, Ordering::Relaxed);
        let result = wait();
        self.set_computing(was_computing);
        result
    }

    pub(super) fn add_gap(&self, bytes: usize) {
        self.add(bytes / STRING_DIVISOR);
    }

    pub(super) fn add_copy(&self, entry: &Entry) {
        self.add(entry.bytes() / if entry.value().kind() == Kind::String { STRING_DIVISOR } else { 1 });
    }

    pub(super) fn add_swap<'l, 'e: 'l>(&self, lanes: impl Iterator<Item = &'l LaneGuard<'e>>) {
        self.add(lanes.map(|lane| lane.len() * SWAP_BYTES_PER_KEY).sum());
    }

    fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// The bytes that an execution or a record has allocated without carrying them, since they were last accounted for.
#[derive(Debug, Default)]
pub(super) struct Growth(usize);

impl Growth {
    /// Returns the bytes so far, and starts again, once they are worth accounting for.
    pub(super) fn add(&mut self, bytes: usize) -> Option<usize> {
        self.0 = self.0.saturating_add(bytes);
        (self.0 > LONG_RECORD_BYTES).then(|| std::mem::take(&mut self.0))
    }
}

impl Engine {
    /// Frees removed data in proportion to `bytes` that are about to be allocated, and counts the lanes' present size.
    /// No limit covers data that waits to be freed, and short records can produce it faster than the background thread
    /// frees it.
    #[cold]
    pub(super) fn make_way<'l, 'e: 'l>(&self, lanes: impl Iterator<Item = &'l mut LaneGuard<'e>>, bytes: usize) {
        let mut count = bytes / ELEMENT_BYTES_MIN;
        for lane in lanes {
            lane.sync_used_bytes();
            count = count.saturating_sub(lane.garbage.drop_some(count));
        }
        self.lanes.drop_some_garbage(count);
    }
}

impl Txn<'_> {
    /// Call this before a write beyond the end of a string, which fills a gap of `bytes` with zeros.
    #[inline]
    pub(crate) fn reserve_gap(&mut self, bytes: usize) -> Result<(), CommandError> {
        if bytes == 0 {
            return Ok(());
        }
        self.reserve_growth(bytes)?;
        self.engine.work.add_gap(bytes);
        Ok(())
    }

    /// Checks that there is memory for data that the record will not contain.
    pub(super) fn reserve_growth(&mut self, bytes: usize) -> Result<(), CommandError> {
        let Some(unchecked_bytes) = self.growth.add(bytes) else { return Ok(()) };
        let engine = self.engine;
        engine.make_way(self.all_held_mut(), unchecked_bytes);
        // Earlier commands of a transaction or script may already have taken the data beyond the limit.
        let excess_bytes = engine.counted_bytes().saturating_sub(engine.limits.maxmemory_bytes());
        if engine.lacks_memory(bytes as u64 + excess_bytes, engine.log.bytes_over_budget()) {
            // The next attempt is checked too, however small it is.
            self.growth = Growth(LONG_RECORD_BYTES);
            return Err(CommandError::OutOfMemory);
        }
        Ok(())
    }
}
