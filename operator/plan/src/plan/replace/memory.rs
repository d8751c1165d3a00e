//! Whether a shard holds more than a member of the present specification has room for, after somebody asked for less memory.

use ringmaster_ring::ShardId;

use crate::Bytes;
use crate::plan::disks;
use crate::plan::draft::Draft;
use crate::plan::view::View;

/// What a new member must hold as soon as it is in sync, and an eighth more, where the specification names less; 0 where it
/// names enough. The member keeps this size once there is less data.
pub(super) fn to_make_room_for(view: &View<'_>, shard: Option<ShardId>) -> Bytes {
    let used = used_bytes(view, shard);
    match exceeds(view, used) {
        true => Bytes(used.0.saturating_add(used.0 / 8)).round_up_to_mebibytes(),
        false => Bytes(0),
    }
}

/// How much of a shard's data the disk tier of the present specification has no room for: the most that any of its members says.
fn used_bytes(view: &View<'_>, shard: Option<ShardId>) -> Bytes {
    let of_shard = view.observed.statuses.values().filter(|status| shard.is_some() && status.shard == shard);
    let Bytes(tier_bytes) = view.spec.tier().unwrap_or_default();
    let for_memory = |status| match disks::tier(status) {
        // What is in its memory now cannot move to any tier.
        Some(tier) if tier.is_exhausted => {
            disks::data_bytes(status).0.saturating_sub(tier_bytes).max(status.used_bytes)
        }
        Some(_) => disks::data_bytes(status).0.saturating_sub(tier_bytes),
        // Nobody knows how much of this could move.
        None => status.used_bytes,
    };
    Bytes(of_shard.map(for_memory).max().unwrap_or(0))
}

/// Whether this is more than a member of the present specification holds. A copy may have more for a moment than its primary.
fn exceeds(view: &View<'_>, used: Bytes) -> bool {
    let max = view.spec.memory_max;
    used.0 > max.0.saturating_add(max.0 / 8)
}

/// Whether a shard has outgrown the present specification. A roll waits then, since its new members would have the former
/// size once more. A member that somebody waits for is replaced by one that holds what there is.
pub(super) fn is_exceeded(view: &View<'_>, shard: Option<ShardId>, draft: &mut Draft) -> bool {
    let Some(shard) = shard else { return false };
    let used = used_bytes(view, Some(shard));
    let exceeds = exceeds(view, used);
    let (used, max) = (used.round_up_to_mebibytes(), view.spec.memory_max);
    let has_tier =
        view.observed.statuses.values().any(|status| status.shard == Some(shard) && disks::tier(status).is_some());
    if exceeds && has_tier {
        draft.block(
            "DataExceedsMemory",
            format!(
                "shard {shard} needs {used} of memory with this storage.tier, but memory.max is {max}: its members are replaced once it holds less data. Delete keys, or raise tier.size or memory.max"
            ),
        );
    } else if exceeds {
        draft.block(
            "DataExceedsMemory",
            format!(
                "shard {shard} holds {used}, but memory.max is now {max}: its members are replaced once enough keys have been evicted or have expired. If the policy evicts nothing, delete keys or raise memory.max"
            ),
        );
    }
    exceeds
}
