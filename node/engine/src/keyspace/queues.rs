//! S3-FIFO, a policy that scans and keys of a single use do not harm, without queues.
//!
//! Source: Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023. A new entry enters a small queue. At that queue's end
//! it goes on to the main queue if it was used meanwhile, and leaves the cache if not; its name is remembered for a while, and who comes
//! back enters the main queue at once. At the end of the main queue an entry that was used begins again, with one use less.
//!
//! Here an entry notes which queue it is in and when it entered, in the 32 bits that every policy has ([`Usage`]), and the oldest of a few
//! that are drawn stands for the end of a queue. So the policy costs no memory but the names, no work when a key is read but for its first
//! uses, and hits about as often as with real queues: `bench/run eviction` compares it.

use ringmaster_ring::Database;

use super::entry::Entry;
use super::evict::DRAWS_MAX;
use super::usage::{QueueState, Usage};
use super::{Key, Lane, Spared};
use crate::slots::LaneSlots;

/// How many entries are drawn at a time.
const SAMPLES: usize = 8;
/// How often entries are drawn for one that goes: each time one that was used gets its second chance.
const CHANCES_MAX: usize = 16;
/// The small queue holds this part of the entries.
const SMALL_DIVISOR: u32 = 10;
/// The fewest names for which there is room.
const NAMES_MIN: usize = 64;

/// What a lane knows of its queues.
#[derive(Debug, Default)]
pub(super) struct Queues {
    /// How many entries have come in. One that enters a queue notes it.
    entered: u32,
    /// Names that left the cache from the small queue: of each a few bits of its hash, at a place that others of its bits name. 0 for none.
    /// There is a place for every second entry at least.
    gone: Vec<u16>,
}

impl Queues {
    /// Where a new entry of this hash enters.
    pub(super) fn enter(&mut self, hash: u64) -> Usage {
        self.entered = self.entered.wrapping_add(1);
        let is_main = match self.place(hash) {
            Some(place) if *place == name_of(hash) => {
                *place = 0;
                true
            }
            _ => false,
        };
        Usage::queued(QueueState { is_main, uses: 0, entered: self.entered })
    }

    /// The greater, the sooner an entry would leave: first by its uses, then by its age.
    pub(super) fn idleness(&self, place: QueueState) -> u32 {
        !(u32::from(place.uses) << 30) & (3 << 30) | place.age(self.entered)
    }

    /// Notes the name of one that leaves a lane of so many entries.
    fn remember(&mut self, hash: u64, len: usize) {
        if self.gone.len() < len / 2 || self.gone.is_empty() {
            self.gone = vec![0; (len / 2).next_power_of_two().max(NAMES_MIN)];
        }
        if let Some(place) = self.place(hash) {
            *place = name_of(hash);
        }
    }

    fn place(&mut self, hash: u64) -> Option<&mut u16> {
        let places = self.gone.len();
        self.gone.get_mut((hash as usize).checked_rem(places)?)
    }
}

fn name_of(hash: u64) -> u16 {
    (hash >> 48) as u16 | 1
}

impl Lane {
    /// The key of some of the slots that leaves next, other than `spared`.
    pub(super) fn find_unused(
        &mut self,
        db: Database,
        among: LaneSlots,
        spared: Spared<'_, '_>,
    ) -> Option<(Database, Box<[u8]>)> {
        let mut rng = self.rng.clone();
        let small_max = u32::try_from(self.len()).unwrap_or(u32::MAX) / SMALL_DIVISOR;
        let mut found = None;
        for _ in 0..CHANCES_MAX {
            let entered = self.queues.entered;
            // First who is beyond the end of the small queue, then the main queue, and the oldest there.
            let rank = |entry: &&Entry| {
                let place = entry.usage().place();
                let age = place.age(entered);
                (!place.is_main && age > small_max, place.is_main, age)
            };
            let may_go = |entry: &&Entry| !spared.has(entry);
            let drawn =
                (0..DRAWS_MAX).filter_map(|_| self.sample_pool(db, among, &mut rng)).filter(may_go).take(SAMPLES);
            let Some(oldest) = drawn.max_by_key(rank) else { break };
            let (db, bytes, place) = (oldest.db(), Box::<[u8]>::from(oldest.key()), oldest.usage().place());
            let key = Key::new(self.seed, db, &bytes);
            if place.uses == 0 {
                if !place.is_main {
                    self.queues.remember(key.hash, self.len());
                }
                found = Some((db, bytes));
                break;
            }
            let uses = if place.is_main { place.uses - 1 } else { 0 };
            self.set_usage(&key, Usage::queued(QueueState { is_main: true, uses, entered }));
            found = Some((db, bytes));
        }
        self.rng = rng;
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_back_soon_enters_the_main_queue_once() {
        let mut queues = Queues::default();
        assert!(!queues.enter(7 << 56).place().is_main);
        queues.remember(7 << 56, 1_000);
        assert!(!queues.enter(8 << 56).place().is_main);
        assert!(queues.enter(7 << 56).place().is_main);
        assert!(!queues.enter(7 << 56).place().is_main);
    }
}
