//! Checks that a shard has enough memory for the `OneShard` buckets, which store all their keys on it.

use ringmaster_ring::{Bucket, Ring, ShardId};

use super::blocker;
use crate::{Blocker, Bytes};

/// The maximum sum of the bucket quotas on one shard. Above it, members scale all quotas down.
pub(crate) const fn quota_capacity(memory_max: Bytes) -> u64 {
    memory_max.0 - memory_max.0 / 10
}

/// The part of these buckets' quotas that is reserved on a shard, including for slots that it is receiving.
pub(crate) fn reserved_bytes<'a>(ring: &Ring, shard: ShardId, buckets: impl IntoIterator<Item = &'a Bucket>) -> u64 {
    let part = |bucket: &Bucket| match bucket.database().slot() {
        Some(slot) if ring.holds_slot(shard, slot) => bucket.memory_bytes,
        Some(_) => 0,
        None => ring.share_of(shard, bucket.memory_bytes),
    };
    buckets.into_iter().map(part).fold(0, u64::saturating_add)
}

/// Rejects a new or enlarged bucket that would leave a `OneShard` bucket with less than its quota.
pub(super) fn check_shards(ring: &Ring, memory_max: Bytes, others: &[&Bucket], new: &Bucket) -> Result<(), Blocker> {
    for &shard in ring.shards.keys() {
        let is_here = |bucket: &Bucket| bucket.database().slot().is_some_and(|slot| ring.holds_slot(shard, slot));
        let left = quota_capacity(memory_max).saturating_sub(reserved_bytes(ring, shard, others.iter().copied()));
        let needed = reserved_bytes(ring, shard, [new]);
        if needed > left && others.iter().copied().chain([new]).any(is_here) {
            let needed = Bytes(needed).round_up_to_mebibytes();
            let left = Bytes(left >> 20 << 20);
            let why = format!(
                "the bucket needs {needed} in shard {shard}, which has {left} left for buckets: request less memory, or raise the cluster's memory.max"
            );
            return Err(blocker("NoRoom", why));
        }
    }
    Ok(())
}
