//! Clients that a redirection would lead back to this member.
//!
//! An address that stays leads to the shard's primary while no member is there (docs/internals/adr/0009), and by a port of its own. So the primary knows these
//! clients: they are *guests*. Once a spare is there and takes over, they would be redirected to the address by which they came, and ask again
//! on the connection that they have, until they give up. So would the clients of a retired member, once the primary is where that one was. Their
//! connections end, and the next ones lead to the primary.
//!
//! Owns which connections these are. In: the newest ring.

use ringmaster_ring::MemberId;

use crate::state::registry::Client;
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// Whether a client that is redirected to `primary` may come back to this member on the connection that it has.
pub(crate) fn leads_back(thread: &Thread, topology: &Topology, client: &Client, primary: MemberId) -> bool {
    let ring = &topology.ring;
    let (Some(me), Some((shard, place, _))) = (ring.members.get(&topology.me), ring.reached_at(primary)) else {
        return false;
    };
    let is_guest = thread.config.guest_port == Some(client.laddr.port());
    let was_there = !me.is_active() && me.place == Some(place);
    primary != topology.me
        && me.shard == Some(shard)
        && (is_guest || was_there || thread.shared.retirement.ends_at_redirect(client))
}

/// Whether a client had better connect again at once: its address leads to the present primary of this member's shard by now.
pub(crate) fn is_to_connect_again(thread: &Thread, client: &Client) -> bool {
    let Some(topology) = thread.rings.newest() else { return false };
    let ring = &topology.ring;
    let shard = ring.members.get(&topology.me).and_then(|me| ring.shards.get(&me.shard?));
    shard.is_some_and(|shard| leads_back(thread, &topology, client, shard.primary.member))
}
