//! CLUSTERSCAN, and SCAN over a whole cluster. This file picks the slots to scan here; the engine finds their keys.

use ringmaster_engine::{ClusterCursor, ReplyBuf, Routing, slot_of_scan};
use ringmaster_replica::Access;
use ringmaster_ring::Slot;

use super::cluster::CLUSTER_MODE_OFF;
use super::{Call, RequestOutcome, Session};
use crate::commands::diversion::Diversion;
use crate::commands::gated;
use crate::commands::moment::Moment;
use crate::routing;
use crate::state::thread::Thread;
use crate::state::topology::Topology;

pub(super) fn cluster_scan(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let thread = call.thread;
    if !thread.config.cluster_mode || call.session.peer.at_proxy_port {
        reply.error(if call.sees_cluster() { Routing::ONE_MEMBER } else { CLUSTER_MODE_OFF });
        return RequestOutcome::Replied;
    }
    let slot = match ClusterCursor::parse(call.arg(1)) {
        // Any member can return the first cursor of a scan.
        Ok(None) => None,
        Ok(Some(cursor)) => Some(cursor.slot),
        Err(error) => {
            reply.error(error);
            return RequestOutcome::Replied;
        }
    };
    if let Some(slot) = slot
        && !routing::is_own_slot(thread, slot)
    {
        return Diversion::to_primary(thread, call.session, slot).apply(thread, reply);
    }
    let last = slot.map_or(Slot::FIRST, |slot| range_end(call.topology().as_deref(), slot));
    let access = if slot.is_none() || call.session.readonly { Access::ReplicaRead } else { Access::Read };
    let args = call.args;
    let moment = call.moment();
    gated::run_gated(thread, call.session, access, slot, moment, reply, |ctx, reply| {
        thread.shared.engine.cluster_scan(args, last, ctx, reply).into()
    })
}

/// The last slot of this shard's contiguous range that contains `slot`. Beyond it, a scan continues on another shard.
fn range_end(topology: Option<&Topology>, slot: Slot) -> Slot {
    let shard = topology.and_then(Topology::my_shard);
    let range = shard.and_then(|(_, shard)| shard.slots.iter().find(|range| range.contains(slot)));
    range.map_or(slot, |range| range.last)
}

/// SCAN for a client that sees the cluster as one server. The slot in the cursor selects the shard that continues.
pub(crate) fn scan_all_shards(
    thread: &Thread,
    session: &mut Session,
    args: &[&[u8]],
    moment: Moment,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    let slot = session.db.slot().or_else(|| slot_of_scan(args.get(1)?));
    if let Some(slot) = slot
        && !routing::is_own_slot(thread, slot)
    {
        return Diversion::to_primary(thread, session, slot).apply(thread, reply);
    }
    let last = slot.map_or(Slot::LAST, |slot| range_end(thread.rings.newest().as_deref(), slot));
    gated::run_gated(thread, session, Access::Read, slot, moment, reply, |ctx, reply| {
        thread.shared.engine.scan_up_to(args, last, ctx, reply).into()
    })
}
