//! Takes samples across all lanes, in which every key of a pool is equally likely.
//!
//! Each lane contributes in proportion to its keys, so hash tags and uneven slots bias nothing.

use super::HeldLane;
use crate::keyspace::{Entry, Hand, LANE_COUNT, Pool};
use crate::slots::LaneSlots;

/// About how many keys one sample has. A smaller pool is sampled whole.
pub(super) const SAMPLE_KEYS: usize = 1_024;
/// Where few keys have an expiry, a sample of those shrinks until it passes at most this many others, within a bound.
const PASSED_KEYS_MAX: usize = 1 << 18;
const SAMPLE_KEYS_MIN: usize = 64;
const FRACTION_BITS: u32 = 24;

#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// Empty until the first sample.
    lanes: Vec<SampledLane>,
    /// The sums over the lanes.
    pool_len: usize,
    all_len: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct SampledLane {
    /// How many keys of the pool, and how many in all, the lane had at its last visit.
    pool_len: usize,
    all_len: usize,
    /// The fraction of a key that earlier samples left over.
    credit: u64,
    hand: Hand,
}

impl Sampler {
    /// How many keys the pool had at the last visits to its lanes.
    pub(super) fn pool_len(&self) -> usize {
        self.pool_len
    }

    pub(super) fn pool_len_in(&self, number: usize) -> usize {
        self.lanes.get(number).map_or(0, |lane| lane.pool_len)
    }

    /// Visits a lane's part of the next sample. `skipped` is the number of keys in lanes that the sample leaves out.
    pub(super) fn sample(
        &mut self,
        lane: &HeldLane<'_>,
        (pool, among): (Pool, LaneSlots),
        skipped: usize,
        visit: impl FnMut(Hand, &Entry),
    ) {
        self.lanes.resize(LANE_COUNT, SampledLane::default());
        let Some(sampled) = self.lanes.get_mut(lane.number) else { return };
        let len = lane.pool_len(pool, among);
        self.pool_len = self.pool_len - std::mem::replace(&mut sampled.pool_len, len) + len;
        self.all_len = self.all_len - std::mem::replace(&mut sampled.all_len, lane.len()) + lane.len();
        if len == 0 {
            return;
        }
        let keys = if pool.is_volatile { PASSED_KEYS_MAX * self.pool_len / self.all_len } else { SAMPLE_KEYS };
        let share = ((len as u64) << FRACTION_BITS).div_ceil(self.pool_len.saturating_sub(skipped).max(len) as u64);
        sampled.credit += share * keys.clamp(SAMPLE_KEYS_MIN, SAMPLE_KEYS) as u64;
        let count = len.min((sampled.credit >> FRACTION_BITS) as usize);
        sampled.credit %= 1 << FRACTION_BITS;
        if count > 0 {
            lane.sample_pool(pool, among, &mut sampled.hand, count, visit);
        }
    }
}
