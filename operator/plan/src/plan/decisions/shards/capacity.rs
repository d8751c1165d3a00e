//! Estimates whether the target of a slot migration has room for the data.
//!
//! Members report their total memory use, not the use per slot, so all slots of a shard are assumed to be equally
//! large.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use ringmaster_ring::{Ring, Shard, ShardId, Slot, SlotRange};

use super::balance::Balance;
use crate::crd::EvictionPolicy;
use crate::plan::facts::members::{data_bytes, tier};
use crate::plan::facts::migrations::Migration;
use crate::plan::facts::view::View;
use crate::{Bytes, Spec};

/// One migration may fill at most one in this many parts of a full shard's memory. Incoming data cannot be evicted
/// until the migration ends, so a migration as large as the memory would evict all of the target's own keys, however
/// hot.
const BATCH_DIVISOR: u64 = 8;
/// A shard that evicts nothing keeps one in this many parts of its memory free of migrated data, so that it can still
/// accept client writes. The members enforce the same limit.
const RESERVE_DIVISOR: u64 = 16;

/// The memory use and capacity of each shard. A shard is missing until its primary has reported its usage under the
/// current ring.
pub(super) struct Capacity {
    shards: BTreeMap<ShardId, ShardUsage>,
}

#[derive(Clone, Copy)]
struct ShardUsage {
    used: Bytes,
    slots: usize,
    max: Bytes,
    /// `max` without the free space of its tier.
    max_without_free_tier: Bytes,
    is_tier_exhausted: bool,
    evicts: EvictionScope,
}

/// Which keys a full shard evicts. Without such keys it refuses writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EvictionScope {
    Nothing,
    /// Members do not report how much of their data has a TTL, so only a migration can show whether there is room.
    KeysThatExpire,
    AnyKey,
}

impl From<EvictionPolicy> for EvictionScope {
    fn from(policy: EvictionPolicy) -> Self {
        use EvictionPolicy as Policy;
        match policy {
            Policy::Noeviction => Self::Nothing,
            Policy::VolatileLru | Policy::VolatileLfu | Policy::VolatileRandom | Policy::VolatileTtl => {
                Self::KeysThatExpire
            }
            Policy::AllkeysLru
            | Policy::AllkeysLfu
            | Policy::AllkeysS3Fifo
            | Policy::AllkeysDensity
            | Policy::AllkeysRandom => Self::AnyKey,
        }
    }
}

impl Capacity {
    pub(super) fn of(view: &View<'_>, ring: &Ring) -> Self {
        let shards = ring.shards.iter().filter_map(|(id, shard)| Some((*id, ShardUsage::of(view, ring, *id, shard)?)));
        Self { shards: shards.collect() }
    }

    /// The source or target of a migration that has not reported its usage, if any.
    pub(super) fn unknown(&self, moved: &Migration) -> Option<ShardId> {
        [moved.from, moved.to].into_iter().find(|shard| !self.shards.contains_key(shard))
    }

    /// The largest shortage among the shards that will receive slots and reject writes when full.
    pub(super) fn shortage(&self, balance: &Balance<'_>) -> Option<Shortage> {
        let short = balance.deficits().filter_map(|(shard, lacks)| {
            self.shards.get(&shard).filter(|target| target.evicts == EvictionScope::Nothing)?;
            self.shortage_for(shard, self.max_incoming_bytes(balance, lacks), false)
        });
        short.max_by_key(|short| (short.expected.0 - short.room.0, Reverse(short.shard)))
    }

    /// An upper estimate of the bytes in `slots` migrating slots, taken from the fullest sources. Which slots a shard
    /// gets is decided only when each migration starts.
    fn max_incoming_bytes(&self, balance: &Balance<'_>, mut slots: usize) -> u64 {
        let mut givers: Vec<(ShardId, usize)> = balance.surpluses().collect();
        givers.sort_by_key(|(giver, _)| Reverse(self.bytes_in(*giver, slots)));
        let mut bytes = 0_u64;
        for (giver, gives) in givers {
            bytes = bytes.saturating_add(self.bytes_in(giver, gives.min(slots)));
            slots = slots.saturating_sub(gives);
        }
        bytes
    }

    /// The shortage of a shard that receives `arriving` bytes, in addition to its own data that it may be unable to
    /// evict. `exhausts_tier` means that these bytes are known not to fit into its tier.
    pub(super) fn shortage_for(&self, shard: ShardId, arriving: u64, exhausts_tier: bool) -> Option<Shortage> {
        let mut target = *self.shards.get(&shard)?;
        if exhausts_tier {
            (target.max, target.is_tier_exhausted) = (target.max_without_free_tier, true);
        }
        let kept = if target.evicts == EvictionScope::AnyKey { 0 } else { target.used.0 };
        target.shortage(shard, kept.saturating_add(arriving))
    }

    /// The shortage of a migration in progress whose target is full.
    pub(super) fn shortage_of(&self, moved: &Migration) -> Option<Shortage> {
        let target = self.shards.get(&moved.to).filter(|target| target.is_full())?;
        // The data that has arrived is already counted in `used`. Assume that at least one more slot is to come.
        target.shortage(moved.to, target.used.0.saturating_add(self.bytes_in(moved.from, 1).max(1)))
    }

    /// Whether a shard refuses writes because its memory is full of data that cannot move to its tier.
    pub(super) fn refuses_writes(&self, shard: ShardId) -> bool {
        self.shards
            .get(&shard)
            .is_some_and(|it| it.is_tier_exhausted && it.evicts == EvictionScope::Nothing && it.used > it.max)
    }

    /// Whether the target must evict keys to make room for a migration.
    pub(super) fn evicts_for(&self, moved: &Migration) -> bool {
        let arriving = self.bytes_in(moved.from, moved.slots.count());
        let is_full = |target: &ShardUsage| target.used.0.saturating_add(arriving) > target.max.0;
        self.shards.get(&moved.to).is_some_and(|target| target.evicts != EvictionScope::Nothing && is_full(target))
    }

    /// Limits a migration to as many slots as its target should receive at a time.
    pub(super) fn limit(&self, moved: Migration) -> Migration {
        let Some(target) = self.shards.get(&moved.to).filter(|_| self.evicts_for(&moved)) else { return moved };
        let count = moved.slots.count();
        let of_one = self.bytes_in(moved.from, 1).max(1);
        let at_once = usize::try_from(target.max.0 / BATCH_DIVISOR / of_one).unwrap_or(count).clamp(1, count);
        let first = u16::try_from(at_once - 1).ok().and_then(|more| moved.slots.last.number().checked_sub(more));
        let first = first.and_then(Slot::new).unwrap_or(moved.slots.first);
        Migration { slots: SlotRange { first, ..moved.slots }, ..moved }
    }

    pub(super) fn used(&self, shard: ShardId) -> Option<u64> {
        self.shards.get(&shard).map(|contents| contents.used.0)
    }

    pub(super) fn bytes_in(&self, shard: ShardId, slots: usize) -> u64 {
        let Some(ShardUsage { used, slots: owned, .. }) = self.shards.get(&shard) else { return 0 };
        let slots = u64::try_from(slots).unwrap_or(u64::MAX);
        used.0.saturating_mul(slots) / u64::try_from(*owned).unwrap_or(u64::MAX).max(1)
    }
}

/// How much a shard that evicts nothing may hold after a migration.
pub(super) const fn room_without_eviction(max: Bytes) -> Bytes {
    Bytes(max.0 - max.0 / RESERVE_DIVISOR)
}

impl ShardUsage {
    const fn room(&self) -> Bytes {
        room_without_eviction(self.max)
    }

    fn shortage(&self, shard: ShardId, expected: u64) -> Option<Shortage> {
        let expected = Bytes(expected);
        let room = self.room();
        (expected > room).then_some(Shortage {
            shard,
            expected,
            room,
            evicts: self.evicts,
            is_tier_exhausted: self.is_tier_exhausted,
        })
    }

    /// Whether the shard is so full that it may have stopped accepting migrated data.
    fn is_full(&self) -> bool {
        match self.evicts {
            EvictionScope::Nothing => self.used >= self.room(),
            EvictionScope::KeysThatExpire => self.used > self.max,
            // Incoming data cannot be evicted, and may be too much by itself. The members stop accepting it at a
            // sixteenth above their limit.
            EvictionScope::AnyKey => self.used.0 > self.max.0.saturating_add(self.max.0 / RESERVE_DIVISOR / 2),
        }
    }

    fn of(view: &View<'_>, ring: &Ring, id: ShardId, shard: &Shard) -> Option<Self> {
        // A report from an older ring epoch may cover different slots.
        let status = view.status(shard.primary.member).filter(|status| status.ring_epoch >= Some(ring.epoch))?;
        // Every member must hold all of the shard's data, and some may still have an older spec.
        let outdated = ring.members_of(id).filter(|(_, member)| view.is_outdated(member));
        let former: Vec<Spec> = outdated.filter_map(|(id, member)| view.member_spec(id, &member.template)).collect();
        let member_specs = || former.iter().chain([view.spec]);
        // Count the tier only if the primary has one, and only as far as it has values that can move there.
        let (tier_size, tier_used, is_tier_exhausted) =
            tier(status).map_or((0, 0, false), |tier| (tier.size_bytes, tier.used_bytes, tier.is_exhausted));
        let max_with = |tier_bytes: u64| {
            member_specs().map(|spec| spec.data_max().min(Bytes(spec.memory_max.0.saturating_add(tier_bytes)))).min()
        };
        Some(Self {
            used: data_bytes(status),
            slots: shard.slots.iter().map(SlotRange::count).sum(),
            max: max_with(if is_tier_exhausted { tier_used } else { tier_size })?,
            max_without_free_tier: max_with(tier_used)?,
            is_tier_exhausted,
            evicts: member_specs().map(|spec| EvictionScope::from(spec.policy)).min()?,
        })
    }
}

/// A shard that would hold more than it has room for.
pub(super) struct Shortage {
    pub(super) shard: ShardId,
    pub(super) expected: Bytes,
    pub(super) room: Bytes,
    pub(super) evicts: EvictionScope,
    pub(super) is_tier_exhausted: bool,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, expected, room, evicts, is_tier_exhausted } = self;
        let expected = expected.round_up_to_mebibytes();
        let room = Bytes(room.0 >> 20 << 20);
        write!(f, "shard {shard} would hold {expected} and has room for {room}")?;
        if *is_tier_exhausted {
            f.write_str(" (keys, collections and small strings cannot move to the disk tier)")?;
        }
        match evicts {
            EvictionScope::KeysThatExpire => f.write_str(", and too few of its keys have a TTL"),
            EvictionScope::Nothing | EvictionScope::AnyKey => Ok(()),
        }
    }
}
