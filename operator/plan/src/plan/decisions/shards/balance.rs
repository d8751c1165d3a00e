//! Computes the slot migrations that give the remaining shards equal shares. No slot moves unnecessarily, and each
//! migration takes a contiguous range, so that there are few migrations.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::{Ring, ShardId, Slot, SlotMove, SlotRange};

use crate::plan::facts::migrations::Migration;

/// The expected and desired number of slots of each shard.
pub(super) struct Balance<'a> {
    ring: &'a Ring,
    shares: BTreeMap<ShardId, Share>,
}

#[derive(Clone, Copy, Debug)]
struct Share {
    /// How many slots the shard will own once the migrations in progress have finished.
    expected: i32,
    wanted: i32,
}

impl Share {
    fn excess(self) -> i32 {
        self.expected - self.wanted
    }
}

impl<'a> Balance<'a> {
    /// Computes the shares. Shards that are not in `staying` should end up with no slots.
    pub(super) fn of(ring: &'a Ring, staying: &BTreeSet<ShardId>) -> Self {
        let mut shares: BTreeMap<ShardId, Share> = BTreeMap::new();
        for (id, shard) in &ring.shards {
            let owned: i32 = shard.slots.iter().map(length).sum();
            let sent: i32 = ring.moves.iter().filter(|moved| moved.from == *id).map(|moved| length(&moved.slots)).sum();
            let taken: i32 = ring.moves.iter().filter(|moved| moved.to == *id).map(|moved| length(&moved.slots)).sum();
            shares.insert(*id, Share { expected: owned - sent + taken, wanted: 0 });
        }
        // If the slots do not divide evenly, some shards get one more: first those that already have it, then those
        // that receive slots anyway.
        let even = SlotRange::split(u16::try_from(staying.len()).unwrap_or(u16::MAX));
        let least = even.last().map_or(0, length);
        let mut by_size: Vec<ShardId> = staying.iter().copied().collect();
        by_size.sort_by_key(|id| {
            let expected = shares.get(id).map_or(0, |share| share.expected);
            (expected == least, Reverse(expected), *id)
        });
        for (id, range) in by_size.iter().zip(&even) {
            if let Some(share) = shares.get_mut(id) {
                share.wanted = length(range);
            }
        }
        Self { ring, shares }
    }

    /// The migrations in progress that worsen the balance, because the number of shards has changed since they started.
    pub(super) fn to_abort(&self) -> impl Iterator<Item = &'a SlotMove> {
        self.ring.moves.iter().filter(|moved| {
            let (Some(from), Some(to)) = (self.shares.get(&moved.from), self.shares.get(&moved.to)) else {
                return true;
            };
            let length = length(&moved.slots);
            let distance = from.excess().abs() + to.excess().abs();
            // Between two shards that are being removed the distance stays the same, but the slots would have to
            // migrate again.
            to.wanted == 0 || distance > (from.excess() + length).abs() + (to.excess() - length).abs()
        })
    }

    /// The migrations that can start now. Each shard is the source of at most one migration at a time, and the target
    /// of at most one.
    pub(super) fn next(&self) -> Vec<Migration> {
        if self.to_abort().next().is_some() {
            return Vec::new();
        }
        let sends = |id: &ShardId| self.ring.moves.iter().any(|moved| moved.from == *id);
        let takes = |id: &ShardId| self.ring.moves.iter().any(|moved| moved.to == *id);
        let mut excess: Vec<(ShardId, i32)> = self.shares.iter().map(|(id, share)| (*id, share.excess())).collect();
        excess.sort_by_key(|(id, excess)| (Reverse(excess.abs()), *id));
        let sources = excess.iter().copied().filter(|(id, excess)| *excess > 0 && !sends(id));
        let targets = excess.iter().copied().filter(|(id, excess)| *excess < 0 && !takes(id));
        let pairs = sources.zip(targets);
        pairs.filter_map(|((from, excess), (to, lack))| self.run(from, to, excess.min(-lack))).collect()
    }

    /// The shards that still need slots after the migrations in progress, and how many.
    pub(super) fn deficits(&self) -> impl Iterator<Item = (ShardId, usize)> {
        let lacks = self.shares.iter().filter(|(_, share)| share.excess() < 0);
        lacks.map(|(id, share)| (*id, usize::try_from(-share.excess()).unwrap_or(0)))
    }

    /// The shards that still have too many slots after the migrations in progress, and how many.
    pub(super) fn surpluses(&self) -> impl Iterator<Item = (ShardId, usize)> {
        let givers = self.shares.iter().filter(|(_, share)| share.excess() > 0);
        givers.map(|(id, share)| (*id, usize::try_from(share.excess()).unwrap_or(0)))
    }

    /// A migration of up to `at_most` slots from the end of the source's longest range that is not already migrating.
    fn run(&self, from: ShardId, to: ShardId, at_most: i32) -> Option<Migration> {
        let owned = &self.ring.shards.get(&from)?.slots;
        let moving: Vec<SlotRange> = self.ring.moves.iter().map(|moved| moved.slots).collect();
        let slots = last_of_longest(SlotRange::difference(owned, &moving), usize::try_from(at_most).ok()?)?;
        Some(Migration { slots, from, to })
    }
}

/// Up to `at_most` slots from the end of the longest range.
pub(super) fn last_of_longest(runs: Vec<SlotRange>, at_most: usize) -> Option<SlotRange> {
    let run = runs.into_iter().max_by_key(length)?;
    let count = u16::try_from(at_most.min(run.count())).ok()?.max(1);
    Some(SlotRange { first: Slot::new(run.last.number() + 1 - count)?, last: run.last })
}

/// The number of slots in a range, signed because it is used to compute excesses and deficits.
fn length(range: &SlotRange) -> i32 {
    i32::try_from(range.count()).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::{
        Address, BootId, ClusterUuid, FeatureLevel, Formation, FoundingMember, Generation, MemberId, Placement,
        Presence, Settings, VoterId,
    };

    use super::*;

    /// A ring whose shards own consecutive ranges of `counts` slots.
    fn ring(counts: &[u16]) -> Ring {
        let numbers = (0_u16..).zip(counts);
        let member = |shard: u16| FoundingMember {
            shard: Some(ShardId(shard)),
            template: String::new(),
            placement: Placement::default(),
            presence: Presence {
                boot: BootId(u64::from(shard) + 1),
                voter: VoterId(u64::from(shard) + 1),
                address: Address { host: "h".into(), client_port: 1, peer_port: 2, http_port: 3 },
                feature_level: FeatureLevel::SUPPORTED,
                pod: None,
                disk: None,
            },
        };
        let mut first = 0;
        let slots = numbers.clone().map(|(shard, count)| {
            let range = SlotRange::new(first, first + count - 1).unwrap();
            first += count;
            (ShardId(shard), vec![range])
        });
        let formation = Formation {
            cluster: ClusterUuid(1),
            generation: Generation(1),
            settings: Settings { copies: 1, ..Settings::default() },
            shards: slots.collect(),
            members: numbers.map(|(shard, _)| (MemberId(u32::from(shard) + 1), member(shard))).collect(),
            next_serial: MemberId(99),
            users: BTreeMap::new(),
        };
        Ring::form(&formation).unwrap()
    }

    #[test]
    fn a_shard_that_has_its_share_does_not_receive_one_extra_slot() {
        // One of five shards has one slot fewer than the others, and it does not matter which.
        let ring = ring(&[3_277, 3_277, 4_369, 2_185, 3_276]);
        let moves = Balance::of(&ring, &ring.shards.keys().copied().collect()).next();
        let found: Vec<_> = moves.iter().map(|moved| (moved.from, moved.to, moved.slots.count())).collect();
        assert_eq!(found, [(ShardId(2), ShardId(3), 1_092)]);
    }

    #[test]
    fn a_migration_between_two_shards_that_are_being_removed_is_aborted() {
        let mut ring = ring(&[4_096, 4_096, 5_461, 2_731]);
        let slots = SlotRange::new(12_288, 13_652).unwrap();
        ring.moves.push(SlotMove { slots, from: ShardId(2), to: ShardId(3), begun: ring.epoch });
        let aborted = |staying| Balance::of(&ring, &(0..staying).map(ShardId).collect()).to_abort().count();
        assert_eq!((aborted(4), aborted(2)), (0, 1));
    }
}
