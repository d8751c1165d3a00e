//! Which shards exist, which of them stay, and which own slots.

use std::collections::BTreeSet;

use ringmaster_ring::{Ring, Shard, ShardId};

use crate::Spec;

/// The shards of the ring, and those whose first members are being created.
pub(crate) fn all(ring: &Ring) -> BTreeSet<ShardId> {
    let of_members = ring.members.values().filter(|member| member.is_active()).filter_map(|member| member.shard);
    ring.shards.keys().copied().chain(of_members).collect()
}

/// The shards to keep: the `spec.shards` shards with the lowest numbers.
pub(crate) fn staying(spec: &Spec, ring: &Ring) -> BTreeSet<ShardId> {
    all(ring).into_iter().take(usize::from(spec.shards)).collect()
}

/// Whether a shard that is still being created is no longer wanted. It has no data.
pub(super) fn is_abandoned(spec: &Spec, ring: &Ring, shard: ShardId) -> bool {
    !ring.shards.contains_key(&shard) && !staying(spec, ring).contains(&shard)
}

/// The shards that own slots, and so serve clients.
pub(crate) fn with_slots(ring: &Ring) -> impl Iterator<Item = (ShardId, &Shard)> {
    ring.shards.iter().filter(|(_, shard)| !shard.slots.is_empty()).map(|(id, shard)| (*id, shard))
}
