//! Which member takes over from a primary that is to go, and when: one that clients have known for a while.
//!
//! A client that learns of its new primary from a redirection alone may lose the connection soon after. go-redis (9.23)
//! closes the connections of every node that its last topologies did not name, a minute after each, and sends again
//! what was under way there.

use ringmaster_ring::{MemberId, Ring, Shard, ShardId};

use crate::plan::view::{View, replaced_by};
use crate::plan::{reasons, tls};

/// Clients that read the topology every 10 s, as the guide advises, know a member after this time. A whole minute would hold up each drain.
const KNOWN_AFTER_S: i64 = 12;
/// With cluster mode off, clients know only the Service, which leads to a ready pod after this time.
const IN_SERVICE_AFTER_S: i64 = 3;
/// If a pod is killed sooner than this, there is no time for clients to learn of its successor.
const HURRIES_BELOW_S: i64 = 60;

#[derive(Debug)]
pub(super) enum Successor {
    Takes(MemberId),
    /// This member takes over once clients have had the time to hear of it.
    BecomesKnown(MemberId),
}

/// The member that the primary of `shard` hands over to: a replica that stays or, if there is none, `spare`, which
/// takes the place of the primary.
pub(super) fn of_primary(view: &View<'_>, ring: &Ring, id: ShardId, shard: &Shard, spare: MemberId) -> Successor {
    let replicas = view.seats(ring, Some(id)).filter(|(member, _)| *member != shard.primary.member);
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
        return Successor::Takes(replica);
    }
    if is_known(view, spare) || hurries(view, ring, shard.primary.member) {
        return Successor::Takes(spare);
    }
    // The member that has been ready for longest is known first. One that is not ready yet comes last.
    let next = stays.into_iter().chain([spare]).min_by_key(|member| {
        let since = ready_since(*member);
        (since.is_none(), since, *member)
    });
    Successor::BecomesKnown(next.unwrap_or(spare))
}

/// Whether clients have had the time to hear of a member, and can find it.
pub(super) fn is_known(view: &View<'_>, member: MemberId) -> bool {
    let ready_since = view.pod(member).and_then(|pod| pod.ready_since);
    let is_quick = !view.spec.cluster_mode && view.ring.is_some_and(|ring| ring.settings.quick_linger);
    let known_after_s = if is_quick { IN_SERVICE_AFTER_S } else { KNOWN_AFTER_S };
    ready_since.is_some_and(|since| view.seconds_since(since) >= known_after_s) && !tls::is_name_in_doubt(view, member)
}

/// Whether the process of the primary was asked to end and may be killed soon.
fn hurries(view: &View<'_>, ring: &Ring, primary: MemberId) -> bool {
    let is_leaving = ring.members.get(&primary).is_some_and(|member| reasons::is_leaving(view, primary, member));
    let killed_at = view.pod(primary).and_then(|pod| pod.killed_at);
    is_leaving && killed_at.is_none_or(|at| -view.seconds_since(at) < HURRIES_BELOW_S)
}
