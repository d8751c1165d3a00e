//! Queries on one member that need only the ring, the member's own report, or its pod.

use ringmaster_ring::{Holder, Member, MemberId, MemberStatus, Position, Ring, StorageState, SyncProgress, TierStatus};

use crate::observed::Pod;
use crate::{Bytes, Observed};

/// The member that a spare replaces, as long as that member is active.
pub(crate) fn replaced_by(ring: &Ring, spare: &Member) -> Option<MemberId> {
    let replaced = spare.replaces.as_ref()?.member;
    ring.members.get(&replaced).filter(|m| m.is_active()).map(|_| replaced)
}

pub(crate) fn holder(id: MemberId, member: &Member) -> Option<Holder> {
    member.boot().map(|boot| Holder { member: id, boot })
}

/// A member's process, if its pod no longer exists and the ring does not know that yet. An unreachable process is not
/// necessarily gone.
///
/// The proof must be newer than the process's registration in the ring. Pods are listed after the ring is read, so a
/// missing or different pod is valid proof. A container status from the kubelet may be older, so it is not.
pub(crate) fn gone_process(observed: &Observed, ring: &Ring, id: MemberId) -> Option<Holder> {
    let member = ring.members.get(&id)?;
    let present = member.present.as_ref().filter(|present| member.gone != Some(present.boot))?;
    let pod = observed.workloads.get(&id).and_then(|workload| workload.pod.as_ref());
    let is_another = |pod: &Pod| present.pod.as_ref().is_some_and(|of_process| *of_process != pod.uid);
    // A responding process registers itself, unless a process in a deleted pod has superseded it. In that case it waits
    // for this proof, and then restarts.
    let may_be_displaced = |status: &MemberStatus| {
        status.presence.pod != present.pod && status.ring_epoch >= Some(ring.epoch) && pod.is_some_and(is_another)
    };
    if observed.statuses.get(&id).is_some_and(|status| !may_be_displaced(status)) {
        return None;
    }
    // An unscheduled pod must also be a different pod, because a pod never leaves its node.
    pod.is_none_or(|pod| pod.node.is_none() || is_another(pod)).then_some(Holder { member: id, boot: present.boot })
}

pub(crate) fn holds_data(status: &MemberStatus) -> bool {
    status.position > Position::default()
}

pub(crate) fn tier(status: &MemberStatus) -> Option<TierStatus> {
    status.storage.as_ref()?.tier
}

/// What a member's data would take if all of it were in memory.
pub(crate) fn data_bytes(status: &MemberStatus) -> Bytes {
    Bytes(status.used_bytes.saturating_add(tier(status).map_or(0, |tier| tier.used_bytes)))
}

pub(crate) fn is_loading(status: &MemberStatus) -> bool {
    status.storage.as_ref().is_some_and(|storage| storage.state == StorageState::Loading)
}

/// Whether a member is loading its data from disk or writing a full snapshot, and so cannot join the in-sync set yet.
pub(super) fn is_busy(status: &MemberStatus) -> bool {
    let has_data = status.sync.is_none() && status.position > Position::default();
    let writes_snapshot = status.storage.as_ref().is_some_and(|storage| storage.state == StorageState::Snapshotting);
    is_loading(status) || has_data && writes_snapshot
}

/// The time that a sync still needs at its current rate, at least a second. `None` while no data arrives.
pub(super) fn seconds_left(sync: SyncProgress) -> Option<u64> {
    Some(sync.bytes_total.saturating_sub(sync.bytes_done).checked_div(sync.bytes_per_second)?.max(1))
}
