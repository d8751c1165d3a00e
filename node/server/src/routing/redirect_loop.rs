//! Detects clients that a redirect would send back to this member.
//!
//! An unassigned stable address routes to the shard's primary (docs/internals/adr/0009), on a separate port by which
//! the primary recognizes those clients. Once a spare gets that address and takes over, they would be redirected to the
//! address that they already use, and would retry on their existing connection until they give up. The same holds for
//! the clients of a retired member, once the primary has its address. So these connections are closed, and new ones
//! reach the primary.
//!
//! The decision uses the newest ring.

use ringmaster_ring::MemberId;

use crate::state::registry::Client;
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// Whether a client that is redirected to `primary` may retry on its existing connection to this member.
pub(crate) fn would_loop(thread: &Thread, topology: &Topology, client: &Client, primary: MemberId) -> bool {
    let ring = &topology.ring;
    let (Some(me), Some((shard, address, _))) = (ring.members.get(&topology.me), ring.stable_address_of(primary))
    else {
        return false;
    };
    let is_at_unassigned = thread.config.guest_port == Some(client.laddr.port());
    let had_address = !me.is_active() && me.stable_address == Some(address);
    primary != topology.me
        && me.shard == Some(shard)
        && (is_at_unassigned || had_address || thread.shared.retirement.closes_at_redirect(client))
}

/// Whether a client should reconnect now, because its address routes to the shard's current primary instead.
pub(crate) fn should_reconnect(thread: &Thread, client: &Client) -> bool {
    let Some(topology) = thread.rings.newest() else { return false };
    let ring = &topology.ring;
    let shard = ring.members.get(&topology.me).and_then(|me| ring.shards.get(&me.shard?));
    shard.is_some_and(|shard| would_loop(thread, &topology, client, shard.primary.member))
}
