//! Reports shards whose copies are all lost, unreachable, or partitioned from the other members.

use std::collections::BTreeSet;

use ringmaster_ring::{OnDataLoss, RecoveryOutlook, Ring, ShardId};

use crate::names::PEER_PORT;
use crate::plan::decisions::bootstrap::await_long_lease;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::loss::lost_shards;
use crate::plan::facts::view::View;
use crate::plan::facts::vocabulary::EVERY_COPY_LOST;
use crate::plan::facts::{shards, stale};

pub(crate) fn report(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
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
