//! Keeps a `OneShard` bucket out of slot migrations whose target has no room for its quota.

use std::collections::BTreeSet;

use ringmaster_ring::{Bucket, Ring, ShardId, SlotRange};

use super::balance::last_of_longest;
use crate::Bytes;
use crate::buckets::{quota_capacity, reserved_bytes};
use crate::plan::facts::migrations::Migration;

/// The migration to start instead of `wanted`: the same one, one with other slots, or one that moves the bucket's slot
/// to a different shard.
///
/// # Errors
/// The name of a bucket that has to leave its shard, and fits in no other.
pub(super) fn fit<'r>(
    ring: &'r Ring,
    staying: &BTreeSet<ShardId>,
    memory_max: Bytes,
    wanted: Migration,
) -> Result<Migration, &'r str> {
    let (spread, whole): (Vec<&Bucket>, Vec<&Bucket>) =
        ring.buckets.buckets.values().partition(|bucket| bucket.placement.is_spread());
    let spread_bytes = spread.iter().map(|bucket| bucket.memory_bytes).fold(0, u64::saturating_add);
    let room = quota_capacity(memory_max).saturating_sub(spread_bytes / staying.len().max(1) as u64);
    let free = |shard| room.saturating_sub(reserved_bytes(ring, shard, whole.iter().copied()));
    let with_slots = ring.buckets.buckets.iter().filter_map(|(name, it)| Some((name, it, it.database().slot()?)));
    let mut at_source: Vec<_> = with_slots.filter(|(_, _, slot)| ring.holds_slot(wanted.from, *slot)).collect();
    at_source.sort_by_key(|(_, _, slot)| !wanted.slots.contains(*slot));
    let mut left = free(wanted.to);
    let mut too_large = Vec::new();
    for (name, bucket, slot) in at_source {
        match left.checked_sub(bucket.memory_bytes) {
            Some(rest) => left = rest,
            None => too_large.push((name.as_str(), bucket.memory_bytes, SlotRange { first: slot, last: slot })),
        }
    }
    let Some(&(name, bytes, slots)) = too_large.iter().find(|(_, _, slots)| wanted.slots.contains(slots.first)) else {
        return Ok(wanted);
    };
    let kept: Vec<SlotRange> = too_large.iter().map(|(_, _, slots)| *slots).collect();
    let others = ring.shards.get(&wanted.from).map(|source| SlotRange::difference(&source.slots, &kept));
    if let Some(slots) = others.and_then(|others| last_of_longest(others, wanted.slots.count())) {
        return Ok(Migration { slots, ..wanted });
    }
    // The receiving shard then has one slot too many, and later passes on a different one.
    let targets = staying.iter().copied().filter(|shard| *shard != wanted.from && free(*shard) >= bytes);
    targets.max_by_key(|shard| free(*shard)).map(|to| Migration { slots, to, ..wanted }).ok_or(name)
}
