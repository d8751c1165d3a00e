//! Finds stale copies: complete copies outside the in-sync set, from which a lost shard can resume.

use ringmaster_ring::{Holder, MemberId, OnDataLoss, Position, Ring, ShardId};

use super::members::holder;
use super::view::View;
use crate::Timestamp;

/// Whether a member must stay as it is, because its shard has no in-sync copy left and may resume from this member.
pub(crate) fn is_kept(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let (Some((shard_id, shard)), Some(member)) = (ring.shard_of_member(id), ring.members.get(&id)) else {
        return false;
    };
    let may_have_copy = match view.status(id) {
        Some(status) => shard.may_resume_from(status.position),
        None => member.boot().is_some_and(|boot| !member.is_superseded(boot)),
    };
    may_have_copy && !ring.has_live_copy(shard) && ring.on_data_loss(shard_id) != OnDataLoss::StartEmpty
}

/// The most advanced stale copy of a shard that has no in-sync copy left, among the members that respond.
fn best(view: &View<'_>, ring: &Ring, shard: ShardId) -> Option<Holder> {
    let kept = ring.members_of(shard).filter(|(id, _)| is_kept(view, ring, *id));
    let copies = kept.filter_map(|(id, member)| Some((view.status(id)?.position, holder(id, member)?)));
    copies.max_by_key(|(position, _): &(Position, Holder)| *position).map(|(_, copy)| copy)
}

/// The names of the members that may have a stale copy of a shard, but do not respond. `None` if there are none.
pub(crate) fn silent(view: &View<'_>, ring: &Ring, shard: ShardId) -> Option<String> {
    let members = ring.members_of(shard).filter(|(id, _)| view.status(*id).is_none() && is_kept(view, ring, *id));
    Some(members.map(|(id, _)| view.name(id)).collect::<Vec<_>>().join(", ")).filter(|names| !names.is_empty())
}

/// Whether a shard that has no in-sync copy left may still resume with data.
pub(crate) fn may_remain(view: &View<'_>, ring: &Ring, shard: ShardId) -> bool {
    ring.members_of(shard).any(|(id, _)| is_kept(view, ring, id))
}

/// The ways in which a waiting shard can continue, as the end of a sentence.
pub(crate) fn choices(view: &View<'_>, ring: &Ring, id: ShardId) -> String {
    let offer = best(view, ring, id).map(|copy| {
        let missing = missing_writes(ring.shards.get(&id).and_then(|shard| shard.complete_until_ms(copy)));
        format!(", or to ResumeStale to resume from {}, which may lack {missing}", view.name(copy.member))
    });
    let warning =
        silent(view, ring, id).map(|names| format!(". First try to bring back {names}, which may have a stale copy"));
    format!(
        "set it to StartEmpty to restart the shard empty{}{}",
        offer.unwrap_or_default(),
        warning.unwrap_or_default()
    )
}

pub(crate) fn missing_writes(complete_until_ms: Option<u64>) -> String {
    match complete_until_ms.and_then(|ms| Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok()) {
        Some(at) => format!("writes acknowledged after {at}"),
        None => "writes of any age".to_owned(),
    }
}
