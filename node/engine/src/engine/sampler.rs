//! Samples keys across all lanes, so that every key of a pool (a bucket, or all keys outside buckets) is equally
//! likely.
//!
//! Each lane contributes in proportion to its keys, so hash tags and uneven slots bias nothing.

use super::LaneGuard;
use crate::keyspace::{Entry, Hand, LANE_COUNT, Pool};
use crate::slots::LaneSlots;

/// About how many keys one sample has. A smaller pool is sampled whole.
pub(super) const SAMPLE_KEYS: usize = 1_024;
/// When only keys with an expiry are sampled and they are rare, the sample shrinks so that it skips at most this many
/// other keys, but not below `SAMPLE_KEYS_MIN`.
const SCANNED_KEYS_MAX: usize = 1 << 18;
const SAMPLE_KEYS_MIN: usize = 64;
const FRACTION_BITS: u32 = 24;

#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// Empty until the first sample.
    lanes: Vec<SampledLane>,
    /// The sums of `pool_len` and `all_len` over all lanes.
    pool_len: usize,
    all_len: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct SampledLane {
    /// How many keys of the pool, and how many keys in total, the lane had when it was last sampled.
    pool_len: usize,
    all_len: usize,
    /// The fraction of a key carried over from earlier samples, in fixed point.
    credit: u64,
    hand: Hand,
}

impl Sampler {
    /// How many keys the pool had when its lanes were last sampled.
    pub(super) fn pool_len(&self) -> usize {
        self.pool_len
    }

    pub(super) fn pool_len_in(&self, number: usize) -> usize {
        self.lanes.get(number).map_or(0, |lane| lane.pool_len)
    }

    /// Visits one lane's share of the next sample. `skipped` is the number of keys in lanes that the sample leaves out.
    pub(super) fn sample(
        &mut self,
        lane: &LaneGuard<'_>,
        (pool, slots): (Pool, LaneSlots),
        skipped: usize,
        visit: impl FnMut(Hand, &Entry),
    ) {
        self.lanes.resize(LANE_COUNT, SampledLane::default());
        let Some(sampled) = self.lanes.get_mut(lane.number) else { return };
        let len = lane.pool_len(pool, slots);
        self.pool_len = self.pool_len - std::mem::replace(&mut sampled.pool_len, len) + len;
        self.all_len = self.all_len - std::mem::replace(&mut sampled.all_len, lane.len()) + lane.len();
        if len == 0 {
            return;
        }
        let keys = if pool.is_volatile { SCANNED_KEYS_MAX * self.pool_len / self.all_len } else { SAMPLE_KEYS };
        let share = ((len as u64) << FRACTION_BITS).div_ceil(self.pool_len.saturating_sub(skipped).max(len) as u64);
        sampled.credit += share * keys.clamp(SAMPLE_KEYS_MIN, SAMPLE_KEYS) as u64;
        let count = len.min((sampled.credit >> FRACTION_BITS) as usize);
        sampled.credit %= 1 << FRACTION_BITS;
        if count > 0 {
            lane.sample_pool(pool, slots, &mut sampled.hand, count, visit);
        }
    }
}
