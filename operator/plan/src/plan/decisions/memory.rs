//! Decides how much data the ring allows, and how much a new member needs room for, while `memory.max` changes.

use ringmaster_ring::{Member, MemberId, Ring, ShardId};

use super::draft::Draft;
use crate::Bytes;
use crate::plan::facts::members::{data_bytes, tier};
use crate::plan::facts::tls;
use crate::plan::facts::view::{Trust, View};

/// The data size that a new member needs if `memory.max` is too small for its shard: the current data plus an eighth.
/// Otherwise the former limit while a lower one is postponed, or 0. The member keeps this size even if the data shrinks.
pub(super) fn required_data_size(view: &View<'_>, shard: Option<ShardId>) -> Bytes {
    let used = used_bytes(view, shard);
    let postponed = shard.and(view.ring).and_then(|ring| postponed_limit(view, ring));
    match exceeds(used, postponed.unwrap_or(view.spec.memory_max)) {
        true => Bytes(used.0.saturating_add(used.0 / 8)).round_up_to_mebibytes(),
        false => postponed.unwrap_or_default(),
    }
}

/// The part of a shard's data that does not fit in the current spec's disk tier, as the maximum over its members'
/// reports.
fn used_bytes(view: &View<'_>, shard: Option<ShardId>) -> Bytes {
    let of_shard = view.observed.statuses.values().filter(|status| shard.is_some() && status.shard == shard);
    let Bytes(tier_bytes) = view.spec.tier().unwrap_or_default();
    let for_memory = |status| match tier(status) {
        // The data that is in its memory now cannot move to any tier.
        Some(tier) if tier.is_exhausted => data_bytes(status).0.saturating_sub(tier_bytes).max(status.used_bytes),
        Some(_) => data_bytes(status).0.saturating_sub(tier_bytes),
        // Without a tier, it is unknown how much of the data could move to one.
        None => status.used_bytes,
    };
    Bytes(of_shard.map(for_memory).max().unwrap_or(0))
}

/// Whether `used` is too much for a member with this `memory.max`. There is a margin, because a replica may briefly hold
/// more than its primary.
fn exceeds(used: Bytes, max: Bytes) -> bool {
    used.0 > max.0.saturating_add(max.0 / 8)
}

/// Whether a shard's data exceeds the current spec. A rolling update then waits, because its new members would need the
/// old size again. An urgent replacement gets a spare that is large enough.
pub(super) fn is_exceeded(view: &View<'_>, shard: Option<ShardId>, draft: &mut Draft) -> bool {
    let Some(shard) = shard else { return false };
    let used = used_bytes(view, Some(shard));
    let exceeds = exceeds(used, view.spec.memory_max);
    let used = used.round_up_to_mebibytes();
    let max = view.spec.memory_max;
    let has_tier = view.observed.statuses.values().any(|status| status.shard == Some(shard) && tier(status).is_some());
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

/// The `memory.max` that the ring should have. It is not raised while any member is sized for less, because a replica
/// must hold everything that its primary holds.
pub(super) fn allowed_memory(view: &View<'_>, ring: &Ring) -> u64 {
    let wanted = postponed_limit(view, ring).unwrap_or(view.spec.memory_max);
    let is_smaller = |(id, member): (&MemberId, &Member)| {
        let may_be = member.is_active() && member.shard.is_some() && view.is_outdated(member);
        may_be && view.member_spec(*id, &member.template).is_some_and(|spec| spec.memory_max < wanted)
    };
    let present = ring.settings.memory_bytes_max;
    present.filter(|present| *present < wanted.0 && ring.members.iter().any(is_smaller)).unwrap_or(wanted.0)
}

/// The ring's limit, while the spec has a lower one but its rolling update may not start. Lowering the limit evicts
/// keys, and frees nothing until the members are replaced.
pub(super) fn postponed_limit(view: &View<'_>, ring: &Ring) -> Option<Bytes> {
    let present = ring.settings.memory_bytes_max.map(Bytes).filter(|present| *present > view.spec.memory_max)?;
    let is_closed = view.spec.window.as_ref().is_some_and(|window| window.opens(view.now).is_some());
    (is_closed || tls::is_unusable(view) || view.trust == Trust::Refused).then_some(present)
}
