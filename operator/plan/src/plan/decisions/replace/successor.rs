//! Chooses the successor of a departing primary, and when it takes over: clients should have known it for a while.
//!
//! A client that learns of its new primary only from a redirection may lose the connection soon after. go-redis (9.23)
//! closes the connections to every node that its recent topologies did not list, a minute after each reload, and
//! resends the commands that were in flight.

use ringmaster_ring::{MemberId, Ring, Shard, ShardId};

use crate::plan::facts::members::replaced_by;
use crate::plan::facts::view::View;
use crate::plan::facts::{reasons, tls};

/// Clients that refresh the topology every 10 s, as the guide advises, know a member after this time. A whole minute
/// would delay every drain.
const KNOWN_AFTER_S: i64 = 12;
/// With cluster mode off, clients know only the Service, which routes to a ready pod after this time.
const IN_SERVICE_AFTER_S: i64 = 3;
/// If a pod will be killed sooner than this, there is no time for clients to discover its successor.
const IMMINENT_KILL_S: i64 = 60;

#[derive(Debug)]
pub(super) enum Successor {
    Ready(MemberId),
    /// This member takes over once clients have had time to discover it.
    Pending(MemberId),
}

/// Chooses the member that the primary of `shard` hands over to: a replica that is not being replaced or, if there is
/// none, the primary's `spare`.
pub(super) fn of_primary(view: &View<'_>, ring: &Ring, id: ShardId, shard: &Shard, spare: MemberId) -> Successor {
    let replicas = view.regular_members(ring, Some(id)).filter(|(member, _)| *member != shard.primary.member);
    let stays = replicas.filter(|(member, replica)| {
        view.is_in_sync(ring, *member)
            && !replica.check.differs
            && ring.spare_of(*member).is_none()
            && replaced_by(ring, replica).is_none()
            && reasons::reason(view, ring, *member, replica).is_none()
    });
    let stays: Vec<MemberId> = stays.map(|(member, _)| member).collect();
    let ready_since = |member: MemberId| view.pod(member)?.ready_since;
    let primaries_beside = |member: MemberId| {
        let node = view.node_name(member);
        ring.members.keys().filter(|other| ring.is_primary(**other) && view.node_name(**other) == node).count()
    };
    let known = stays.iter().copied().filter(|member| is_known(view, *member));
    if let Some(replica) = known.min_by_key(|member| (primaries_beside(*member), ready_since(*member), *member)) {
        return Successor::Ready(replica);
    }
    if is_known(view, spare) || is_kill_imminent(view, ring, shard.primary.member) {
        return Successor::Ready(spare);
    }
    // The member that has been ready for longest is known first. One that is not ready yet comes last.
    let next = stays.into_iter().chain([spare]).min_by_key(|member| {
        let since = ready_since(*member);
        (since.is_none(), since, *member)
    });
    Successor::Pending(next.unwrap_or(spare))
}

/// Whether clients have had time to discover a member, and can resolve its name.
pub(super) fn is_known(view: &View<'_>, member: MemberId) -> bool {
    let ready_since = view.pod(member).and_then(|pod| pod.ready_since);
    let is_quick = !view.spec.cluster_mode && view.ring.is_some_and(|ring| ring.settings.quick_linger);
    let known_after_s = if is_quick { IN_SERVICE_AFTER_S } else { KNOWN_AFTER_S };
    ready_since.is_some_and(|since| view.seconds_since(since) >= known_after_s) && !tls::is_dns_pending(view, member)
}

/// Whether the primary is terminating and may be killed soon.
fn is_kill_imminent(view: &View<'_>, ring: &Ring, primary: MemberId) -> bool {
    let is_leaving = ring.members.get(&primary).is_some_and(|member| reasons::is_leaving(view, primary, member));
    let killed_at = view.pod(primary).and_then(|pod| pod.killed_at);
    is_leaving && killed_at.is_none_or(|at| -view.seconds_since(at) < IMMINENT_KILL_S)
}
