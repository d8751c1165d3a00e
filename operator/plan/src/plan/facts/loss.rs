//! Detects shards whose copies are all lost and rings that cannot elect a leader again, and names the ways out.

use std::collections::BTreeSet;

use ringmaster_ring::{BootId, MemberId, MemberStatus, RecoveryOutlook, Ring, ShardId, VoterId};

use super::members::holds_data;
use super::view::View;
use super::{disks, shards};
use crate::names;

/// The shards whose data is lost: every process that held it is proven dead, and left no usable disk. A shard without
/// slots has nothing to lose.
pub(crate) fn lost_shards(ring: &Ring) -> impl Iterator<Item = ShardId> {
    shards::with_slots(ring).map(|(id, _)| id).filter(|id| ring.recovery_outlook(*id) == Some(RecoveryOutlook::Lost))
}

/// For this long, a ring without a leader may still be in an election.
const LEADERLESS_S: i64 = 10;

/// Whether a ring that members still have has lost all data and can never elect a leader again. This requires that no
/// unreachable member could bring back a vote or a copy.
pub(crate) fn is_total_loss(view: &View<'_>, ring: &Ring) -> bool {
    let is_spent = |status: &MemberStatus| {
        // A leader that has lost its majority still calls itself the leader.
        !holds_data(status) && !could_win_election(view, &status.electorates)
    };
    view.lacks_quorum(ring)
        && view.observed.volumes.is_empty()
        && all_respond(view)
        && view.observed.statuses.values().all(is_spent)
        && shards::with_slots(ring).all(|(id, _)| has_no_copy(view, ring, id))
        && view.last_status.is_unavailable_for(LEADERLESS_S)
}

/// Whether every in-sync copy of a shard is proven gone, and left no disk. A ring without a quorum cannot record this
/// itself.
pub(crate) fn has_no_copy(view: &View<'_>, ring: &Ring, shard: ShardId) -> bool {
    let is_gone = |(id, boot): (&MemberId, &BootId)| match view.status(*id) {
        Some(status) => status.presence.boot != *boot && !holds_data(status),
        None => view.node_name(*id).is_none(),
    };
    let has_disk = |id| view.observed.volumes.contains_key(&id) || disks::with_data(view).any(|other| other == id);
    ring.shards.get(&shard).is_some_and(|shard| shard.in_sync.iter().all(is_gone))
        && !ring.members_of(shard).any(|(id, _)| has_disk(id))
}

/// Whether every pod that may run has responded.
pub(crate) fn all_respond(view: &View<'_>) -> bool {
    let may_run =
        |id: &&MemberId| view.pod(**id).is_some_and(|pod| pod.node.is_some() && !view.has_never_run(**id, pod));
    view.observed.workloads.keys().filter(may_run).all(|id| view.status(*id).is_some())
}

/// Whether the responding members are a majority of the voters that a member's log names.
pub(crate) fn could_win_election(view: &View<'_>, electorates: &[BTreeSet<VoterId>]) -> bool {
    let present: BTreeSet<VoterId> = view.observed.statuses.values().map(|status| status.presence.voter).collect();
    let has_majority = |voters: &BTreeSet<VoterId>| voters.intersection(&present).count() * 2 > voters.len();
    !electorates.is_empty() && electorates.iter().all(has_majority)
}

/// How long members may be without a ring before that indicates a problem. Connected voters elect a leader within
/// seconds, and a kubelet reports a restart about as quickly.
pub(crate) const NO_RING_TIMEOUT_S: i64 = 60;

pub(crate) fn is_ring_overdue(view: &View<'_>, id: MemberId) -> bool {
    view.without_ring_since(id).is_some_and(|since| view.seconds_since(since) >= NO_RING_TIMEOUT_S)
}

/// The end of a message that tells the user how to recover the cluster.
pub(crate) fn recover_hint(view: &View<'_>) -> String {
    let name = &view.spec.name;
    let namespace = &view.spec.namespace;
    format!(
        "`kubectl exec -n ringmaster-system deploy/ringmaster -- /ringmaster recover {name} -n {namespace}` shows what is left, and recovers the cluster from it"
    )
}

/// The end of a message that tells the user how to discard all data and start again.
pub(crate) fn start_empty_hint(view: &View<'_>) -> String {
    let namespace = &view.spec.namespace;
    let label = names::LABEL_CLUSTER;
    let uid = &view.spec.uid;
    let kinds = if view.observed.volumes.is_empty() { "pods" } else { "pvc,pods" };
    format!(
        "`kubectl delete {kinds} -n {namespace} -l {label}={uid} --force` discards all data and starts a new, empty ring"
    )
}
