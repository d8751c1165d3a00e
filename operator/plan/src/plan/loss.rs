//! Detects and reports shards whose copies are all lost, unreachable, or partitioned from the other members.

use std::collections::BTreeSet;

use ringmaster_ring::{
    BootId, LONG_LEASE, MemberId, MemberStatus, OnDataLoss, RecoveryOutlook, Ring, ShardId, VoterId,
};

use super::draft::Draft;
use super::view::View;
use super::{disks, recovery, shards, stale};
use crate::names::PEER_PORT;

/// The reason reported while a cluster waits after a total loss, because `onDataLoss` is `Wait`.
pub(super) const EVERY_COPY_LOST: &str = "EveryCopyLost";

/// The shards whose data is lost: every process that held it is proven dead, and left no usable disk. A shard without
/// slots has nothing to lose.
pub(super) fn lost_shards(ring: &Ring) -> impl Iterator<Item = ShardId> {
    shards::with_slots(ring).map(|(id, _)| id).filter(|id| ring.recovery_outlook(*id) == Some(RecoveryOutlook::Lost))
}

/// For this long, a ring without a leader may still be in an election.
const LEADERLESS_S: i64 = 10;

/// Whether a ring that members still have has lost all data and can never elect a leader again. This requires that no
/// unreachable member could bring back a vote or a copy.
pub(super) fn is_total_loss(view: &View<'_>, ring: &Ring) -> bool {
    let is_spent = |status: &MemberStatus| {
        // A leader that has lost its majority still calls itself the leader.
        !recovery::holds_data(status) && !could_win_election(view, &status.electorates)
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
pub(super) fn has_no_copy(view: &View<'_>, ring: &Ring, shard: ShardId) -> bool {
    let is_gone = |(id, boot): (&MemberId, &BootId)| match view.status(*id) {
        Some(status) => status.presence.boot != *boot && !recovery::holds_data(status),
        None => view.node_name(*id).is_none(),
    };
    let has_disk = |id| view.observed.volumes.contains_key(&id) || disks::with_data(view).any(|other| other == id);
    ring.shards.get(&shard).is_some_and(|shard| shard.in_sync.iter().all(is_gone))
        && !ring.members_of(shard).any(|(id, _)| has_disk(id))
}

/// Whether every pod that may run has responded.
pub(super) fn all_respond(view: &View<'_>) -> bool {
    let may_run =
        |id: &&MemberId| view.pod(**id).is_some_and(|pod| pod.node.is_some() && !view.has_never_run(**id, pod));
    view.observed.workloads.keys().filter(may_run).all(|id| view.status(*id).is_some())
}

/// Whether the responding members are a majority of the voters that a member's log names.
pub(super) fn could_win_election(view: &View<'_>, electorates: &[BTreeSet<VoterId>]) -> bool {
    let present: BTreeSet<VoterId> = view.observed.statuses.values().map(|status| status.presence.voter).collect();
    let has_majority = |voters: &BTreeSet<VoterId>| voters.intersection(&present).count() * 2 > voters.len();
    !electorates.is_empty() && electorates.iter().all(has_majority)
}

pub(super) fn report(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    report_lost(view, ring, draft);
    report_long_leases(ring, draft);
    report_lost_nodes(view, ring, draft);
    report_partitioned(view, ring, draft);
}

/// Reports shards that could resume, but must wait because their former copies may still be running.
fn report_long_leases(ring: &Ring, draft: &mut Draft) {
    for (id, shard) in shards::with_slots(ring) {
        let would_resume = match ring.recovery_outlook(id) {
            Some(RecoveryOutlook::Lost) => ring.settings.on_data_loss != OnDataLoss::Wait,
            outlook => matches!(outlook, Some(RecoveryOutlook::Recovers(_))),
        };
        if would_resume && ring.may_have_long_lease(shard) && shard.withdrawn_copy().is_none() {
            await_long_lease(&format!("all copies of shard {id}"), draft);
        }
    }
}

pub(super) fn await_long_lease(lost: &str, draft: &mut Draft) {
    let seconds = LONG_LEASE.as_secs();
    draft.activities.push(format!(
        "waiting up to {seconds} s for a lease to expire, because the former pods of {lost} may still be running"
    ));
}

/// A primary that can reach the other members gets its lease, or a successor, within seconds.
const UNAVAILABLE_TIMEOUT_S: i64 = 30;

/// Reports primaries that respond to the operator but do not serve. They get no lease while partitioned from the other
/// members, and no other check reports that.
fn report_partitioned(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    if !view.last_status.is_unavailable_for(UNAVAILABLE_TIMEOUT_S) {
        return;
    }
    for (id, shard) in ring.shards.iter().filter(|(id, _)| !view.is_serving(ring, **id)) {
        let primary = shard.primary;
        let answers = view.status(primary.member).is_some_and(|status| status.presence.boot == primary.boot);
        if answers && shard.in_sync.len() >= usize::from(ring.settings.min_in_sync) {
            draft.block(
                "PrimaryOutOfTouch",
                format!(
                    "shard {id} is unavailable although its primary {} is running: check that it can reach the other members on port {PEER_PORT}",
                    view.name(primary.member)
                ),
            );
        }
    }
}

/// Reports shards whose copies are all on unreachable nodes. The copies may come back with their data, and only
/// Kubernetes can confirm that they will not.
fn report_lost_nodes(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    let lost: Vec<ShardId> = lost_shards(ring).collect();
    for (id, shard) in ring.shards.iter().filter(|(id, _)| !lost.contains(id)) {
        let is_cut_off = |member| view.status(member).is_none() && view.is_on_lost_node(member);
        if !shard.in_sync.keys().all(|member| is_cut_off(*member)) {
            continue;
        }
        let nodes: BTreeSet<&str> = shard.in_sync.keys().filter_map(|member| view.node_name(*member)).collect();
        let nodes = nodes.into_iter().collect::<Vec<_>>().join(", ");
        draft.block(
            "LastCopyCutOff",
            format!(
                "all copies of shard {id} are on nodes that are not ready ({nodes}), and the shard is waiting for them. If the nodes are permanently lost, delete their Node objects; consistency.onDataLoss then applies"
            ),
        );
    }
}

/// Reports lost shards that wait for the user's decision, or for a member that may have a stale copy.
fn report_lost(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    for shard in lost_shards(ring) {
        if ring.settings.on_data_loss == OnDataLoss::Wait {
            let choices = stale::choices(view, ring, shard);
            let lost = if stale::may_remain(view, ring, shard) { "in-sync copies" } else { "copies" };
            draft.block(
                EVERY_COPY_LOST,
                format!(
                    "all {lost} of shard {shard} were lost, and the shard is waiting because consistency.onDataLoss is Wait: {choices}"
                ),
            );
        } else if let Some(names) = stale::silent(view, ring, shard) {
            let seconds = ring.settings.disk_wait().as_secs();
            draft.block(
                "WaitingForStaleCopy",
                format!(
                    "all in-sync copies of shard {shard} were lost, and the shard waits up to {seconds} s for {names}, which may have a stale copy. Set consistency.onDataLoss to Wait to give it more time"
                ),
            );
        }
    }
}
