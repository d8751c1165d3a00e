//! Chooses the lane for an eviction that is not tied to a written key.
//!
//! Served slots take turns, not lanes. Lanes hold unequal numbers of a shard's slots, and so get unequal shares of new
//! keys. Equal turns would drain the smaller lanes, and then evict their keys as soon as they are written.

use std::sync::atomic::{AtomicU16, Ordering};

use crate::keyspace::{LANE_COUNT, lane_of};
use crate::slots::SlotStates;

/// The slot whose turn is next. Threads that race may share a turn.
#[derive(Debug, Default)]
pub(super) struct EvictionTurns(AtomicU16);

impl EvictionTurns {
    /// The lane to try after `failures` attempts in a row have evicted nothing. `None` once every lane was tried.
    pub(super) fn next_lane(&self, slots: &SlotStates, failures: usize) -> Option<usize> {
        if let Some(number) = failures.checked_sub(LANE_COUNT) {
            return (number < LANE_COUNT).then_some(number);
        }
        let slot = slots.next_served(self.0.load(Ordering::Relaxed))?;
        self.0.store(slot.number() + 1, Ordering::Relaxed);
        Some(lane_of(slot))
    }
}
