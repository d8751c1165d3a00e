//! S3-FIFO without physical queues: an eviction policy that resists scans and keys that are used only once.
//!
//! Source: Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023. A new key enters a small queue.
//! On reaching that queue's end, a key that was used moves to the main queue. Any other key is evicted, and enters the
//! main queue directly if it is written again soon. At the end of the main queue, a key that was used is requeued with
//! its use count decremented.
//!
//! Here each entry's [`Usage`] holds its queue and when it entered, and the oldest keys of a sample stand for the end
//! of a queue.

use super::usage::{Usage, UsageKind};
use super::{Key, Lane};
use crate::time::UnixMs;

/// The youngest keys of S3-FIFO's small queue, up to 1/`SMALL_DIVISOR` of a sample, are treated as not yet at the
/// queue's end, and are evicted last.
const SMALL_DIVISOR: usize = 20;
/// A rank is one of these bits plus the key's age. Keys that have not reached the end of the small queue have neither.
const SMALL_RANK: u64 = 1 << 61;
const MAIN_RANK: u64 = 1 << 60;
const GHOSTS_MIN: usize = 64;

/// Keys that were recently evicted from the small queue. Each is stored as 16 bits of its hash, at an index taken from
/// other bits.
#[derive(Debug, Default)]
pub(super) struct Ghosts(Vec<u16>);

impl Ghosts {
    /// Forgets that a key was recently evicted. Returns whether it was listed.
    pub(super) fn take(&mut self, hash: u64) -> bool {
        self.cell(hash).filter(|cell| **cell == fingerprint(hash)).map(|cell| *cell = 0).is_some()
    }

    /// Adds a key that is being evicted from a lane of `len` entries.
    fn insert(&mut self, hash: u64, len: usize) {
        if self.0.len() < len / 2 || self.0.is_empty() {
            self.0 = vec![0; (len / 2).next_power_of_two().max(GHOSTS_MIN)];
        }
        if let Some(cell) = self.cell(hash) {
            *cell = fingerprint(hash);
        }
    }

    /// Forgets all keys if the lane has shrunk to `len` entries, far fewer than there is room for.
    #[inline]
    pub(super) fn shrink_for(&mut self, len: usize) {
        if self.0.len() > GHOSTS_MIN + 4 * len {
            *self = Self::default();
        }
    }

    fn cell(&mut self, hash: u64) -> Option<&mut u16> {
        let len = self.0.len();
        self.0.get_mut((hash as usize).checked_rem(len)?)
    }
}

fn fingerprint(hash: u64) -> u16 {
    (hash >> 48) as u16 | 1
}

/// The eviction rank under S3-FIFO: keys of the small queue are evicted before those of the main queue, oldest first.
pub(super) fn queue_rank(usage: Usage, now: UnixMs) -> u64 {
    usage.idle_ms(UsageKind::Queue, now) | if usage.is_in_main_queue() { MAIN_RANK } else { SMALL_RANK }
}

/// Lowers the rank of the youngest sampled keys of S3-FIFO's small queue, so that they are evicted last.
pub(crate) fn protect_small_queue<T>(sample: &mut [T], rank: impl Fn(&mut T) -> &mut u64) {
    let protected = sample.len().div_ceil(SMALL_DIVISOR);
    let is_small = |rank: &&mut u64| (SMALL_RANK..2 * SMALL_RANK).contains(*rank);
    let mut small: Vec<&mut u64> = sample.iter_mut().map(rank).filter(is_small).collect();
    if small.len() > protected {
        small.select_nth_unstable(protected);
    }
    small.into_iter().take(protected).for_each(|rank| *rank -= SMALL_RANK);
}

impl Lane {
    /// Handles a key at the end of its queue. Returns whether it had been used, in which case it is requeued in the
    /// main queue.
    pub(crate) fn requeue(&mut self, key: &Key<'_>, now: UnixMs) -> bool {
        let Some(usage) = self.entry(key).map(|entry| entry.usage()) else { return false };
        match (usage.is_in_main_queue(), usage.queue_uses()) {
            (false, 0) => self.ghosts.insert(key.hash, self.len()),
            (true, 0) => {}
            (is_main, uses) => {
                let requeued = Usage::queued(now, true, if is_main { uses - 1 } else { 0 });
                self.set_usage(key, requeued);
                self.hints.record(key, UsageKind::Queue, usage, requeued, now);
            }
        }
        usage.queue_uses() > 0
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::Database;

    use super::*;
    use crate::keyspace::{Eviction, LaneShared, Seed, Tokens};
    use crate::record::Change;
    use crate::slots::LaneSlots;

    const SEED: Seed = Seed([1, 2]);

    #[test]
    fn a_ghost_is_found_once() {
        let mut ghosts = Ghosts::default();
        assert!(!ghosts.take(7 << 56));
        ghosts.insert(7 << 56, 1_000);
        assert_eq!([8 << 56, 7 << 56, 7 << 56].map(|hash| ghosts.take(hash)), [false, true, false]);
    }

    #[test]
    fn ghosts_take_room_in_proportion_to_the_keys_that_are_left() {
        let new_lane = || Lane::new(SEED, Eviction::NoEviction, 0, Tokens::default(), &LaneShared::default());
        let names: Vec<String> = (0..1_000).map(|number| format!("{{k}}{number}")).collect();
        let keys: Vec<Key<'_>> = names.iter().map(|name| Key::new(SEED, Database::ZERO, name.as_bytes())).collect();
        let [mut thinned, mut flushed] = [new_lane(), new_lane()];
        for lane in [&mut thinned, &mut flushed] {
            let put = Change::Put { value: b"v", expires_at: None };
            keys.iter().for_each(|key| lane.apply(key, &put, UnixMs(1)).unwrap());
            lane.ghosts.insert(7 << 56, keys.len());
        }
        keys[500..].iter().for_each(|key| thinned.remove(key));
        assert_eq!(thinned.ghosts.0.len(), 512);
        keys[10..].iter().for_each(|key| thinned.remove(key));
        flushed.flush(None, LaneSlots::ALL, UnixMs(1));
        assert_eq!((thinned.ghosts.0.capacity(), flushed.ghosts.0.capacity()), (0, 0));
    }
}
