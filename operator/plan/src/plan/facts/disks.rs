//! Evaluates the members' disk reports: which disks hold data, which have stopped writing, and which members need a new
//! one.

use ringmaster_ring::{
    MemberId, MemberStatus, OnDataLoss, Position, RecoveryOutlook, Ring, ShardId, StorageCause, StorageProblem,
    StorageState, StorageStatus,
};

use super::members::is_loading;
use super::view::View;
use super::volumes;

pub(crate) fn storage<'a>(view: &View<'a>, id: MemberId) -> Option<&'a StorageStatus> {
    view.status(id)?.storage.as_ref()
}

pub(crate) fn problem<'a>(view: &View<'a>, id: MemberId) -> Option<&'a StorageProblem> {
    storage(view, id)?.problem.as_ref()
}

/// The members that have found data on their disks, or are still reading.
pub(crate) fn with_data<'a>(view: &View<'a>) -> impl Iterator<Item = MemberId> + use<'a> {
    let has_data = |status: &MemberStatus| {
        let found = status.presence.disk.as_ref().is_some_and(|disk| disk.position > Position::default());
        found || is_loading(status)
    };
    view.observed.statuses.iter().filter(move |(_, status)| has_data(status)).map(|(id, _)| *id)
}

/// Whether a member needs a new disk. Files of another member or a newer version are left for the user to handle,
/// because a replacement deletes the volume.
pub(crate) fn is_lost(view: &View<'_>, id: MemberId) -> bool {
    let is_beyond_repair = |problem: &StorageProblem| match problem.cause {
        StorageCause::Damaged | StorageCause::ReadOnly | StorageCause::Failing => true,
        StorageCause::Full | StorageCause::Slow | StorageCause::IoError => false,
        StorageCause::Foreign | StorageCause::LaterVersion => false,
    };
    volumes::is_deleted(view, id) || problem(view, id).is_some_and(is_beyond_repair)
}

/// Whether this member's volume may hold its shard's only data, and the shard must wait for it. A spare would have no
/// source to sync from, and might occupy the only node that can mount the volume.
pub(crate) fn is_awaited(ring: &Ring, id: MemberId) -> bool {
    let Some((shard, _)) = ring.shard_of_member(id) else { return false };
    ring.on_data_loss(shard) == OnDataLoss::Wait
        && matches!(ring.recovery_outlook(shard), Some(RecoveryOutlook::AwaitsDisks { members, best: None }) if members.contains(&id))
}

/// An in-sync copy of the shard that has any disk problem. A slot migration commits only once every disk of the target
/// shard has the data.
pub(crate) fn copy_with_problem(view: &View<'_>, ring: &Ring, shard: ShardId) -> Option<MemberId> {
    ring.members_of(shard).map(|(id, _)| id).find(|id| view.is_in_sync(ring, *id) && problem(view, *id).is_some())
}

/// An in-sync copy of the shard whose disk will not resume writing soon. A migration to this shard would be interrupted
/// repeatedly and never commit.
pub(crate) fn copy_with_failure(view: &View<'_>, ring: &Ring, shard: ShardId) -> Option<MemberId> {
    let has_stopped = |id| problem(view, id).is_some_and(|problem| problem.cause != StorageCause::Slow);
    ring.members_of(shard).map(|(id, _)| id).find(|id| view.is_in_sync(ring, *id) && has_stopped(*id))
}

/// Whether a member's disk holds a complete copy and receives every new write.
pub(crate) fn is_writing(view: &View<'_>, id: MemberId) -> bool {
    storage(view, id).is_some_and(|storage| storage.state == StorageState::Writing)
}
