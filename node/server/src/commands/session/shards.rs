//! CLUSTER SLOTS, CLUSTER SHARDS and CLUSTER NODES: three formats of the ring's shards.
//!
//! All three list the members that clients may use: primaries and in-sync replicas. SHARDS and NODES also list
//! unassigned stable addresses, as failed replicas. NODES also lists the member that replies.

use std::fmt::Write as _;

use ringmaster_engine::ReplyBuf;
use ringmaster_ring::{MemberId, Position, Shard, SlotRange};

use crate::state::client_quirks::Quirk;
use crate::state::registry::Client;
use crate::state::tls::Tls;
use crate::state::topology::{AdvertisedAddress, Topology};

/// `CLUSTER SLOTS`: for each slot range, its bounds and the host, port, ID and metadata of the primary and each
/// replica. As in Redis, failed replicas are omitted, since the format cannot mark them.
pub(super) fn slots(topology: &Topology, tls: Option<&Tls>, reply: &mut ReplyBuf) {
    let mut ranges: Vec<(SlotRange, usize)> = Vec::new();
    let mut shards: Vec<Vec<AdvertisedAddress<'_>>> = Vec::new();
    for (&id, shard) in &topology.ring.shards {
        let mut nodes = topology.advertised_addresses(id, tls);
        nodes.retain(|node| node.member.is_some());
        // The primary must be listed first, so a range is omitted if its primary has no address.
        nodes.sort_by_key(|node| !is_primary(shard, node));
        if nodes.first().is_some_and(|first| is_primary(shard, first)) {
            ranges.extend(shard.slots.iter().map(|range| (*range, shards.len())));
            shards.push(nodes);
        }
    }
    ranges.sort_by_key(|(range, _)| range.first);
    reply.array(ranges.len());
    for (range, shard) in ranges {
        let nodes = shards.get(shard).map(Vec::as_slice).unwrap_or_default();
        reply.array(nodes.len().saturating_add(2));
        reply.integer(range.first.number().into());
        reply.integer(range.last.number().into());
        for node in nodes {
            reply.array(4);
            reply.bulk(node.host().as_bytes());
            reply.integer(node.port.into());
            reply.bulk(node.id.as_bytes());
            reply.map(0);
        }
    }
}

/// `CLUSTER SHARDS`. `own_position` gives this member's offset. The offsets of others are not known exactly, and are
/// reported as 0.
pub(super) fn shards(topology: &Topology, tls: Option<&Tls>, own_position: Position, reply: &mut ReplyBuf) {
    reply.array(topology.ring.shards.len());
    for (&id, shard) in &topology.ring.shards {
        reply.map(2);
        reply.bulk(b"slots");
        reply.array(shard.slots.len().saturating_mul(2));
        for range in &shard.slots {
            reply.integer(range.first.number().into());
            reply.integer(range.last.number().into());
        }
        let all = topology.advertised_addresses(id, tls);
        reply.bulk(b"nodes");
        reply.array(all.len());
        for node in &all {
            let offset = if node.member == Some(topology.me) { own_position.seq.0 } else { 0 };
            reply.map(7);
            text(reply, "id", &node.id);
            reply.bulk(b"port");
            reply.integer(node.port.into());
            text(reply, "ip", node.ip);
            text(reply, "endpoint", node.host());
            text(reply, "role", if is_primary(shard, node) { "master" } else { "replica" });
            reply.bulk(b"replication-offset");
            reply.integer(i64::try_from(offset).unwrap_or(i64::MAX));
            text(reply, "health", if node.member.is_some() { "online" } else { "fail" });
        }
    }
}

/// `CLUSTER NODES`: one line for each member, and for each unassigned stable address.
pub(super) fn nodes(topology: &Topology, tls: Option<&Tls>, client: &Client) -> String {
    let mut listed: Vec<(&Shard, AdvertisedAddress<'_>)> = Vec::new();
    for (&id, shard) in &topology.ring.shards {
        listed.extend(topology.advertised_addresses(id, tls).into_iter().map(|node| (shard, node)));
    }
    let members = || listed.iter().filter_map(|(_, node)| node.member);
    let myself = members().find(|member| *member == topology.me);
    // A member that is not advertised to clients flags an advertised member as `myself`, as if a Service had routed the
    // request there. If it listed itself instead, it would get connections until it exits.
    let myself = myself.or_else(|| members().next().filter(|_| client.has_quirk(Quirk::NeedsMyselfLine)));
    let lines = listed.iter().map(|(shard, node)| node_line(topology, shard, node, myself.unwrap_or(topology.me)));
    lines.chain(myself.is_none().then(|| unlisted_line(topology, tls))).map(|line| line + "\n").collect()
}

/// The `myself` line of a member that clients should not use. All clients ignore a `noaddr` primary without slots.
fn unlisted_line(topology: &Topology, tls: Option<&Tls>) -> String {
    let address =
        topology.advertised_address(topology.me, tls).map_or_else(|| ":0@0".to_owned(), |node| format_address(&node));
    format!("{} {address} myself,master,noaddr - 0 0 0 connected", topology.node_id(topology.me))
}

/// One line of CLUSTER NODES: id, address, flags, primary, pings, epoch, link, slots.
pub(super) fn node_line(topology: &Topology, shard: &Shard, node: &AdvertisedAddress<'_>, myself: MemberId) -> String {
    let is_primary = is_primary(shard, node);
    let mine = if node.member == Some(myself) { "myself," } else { "" };
    let role = if is_primary { "master" } else { "slave" };
    let failed = if node.member.is_none() { ",fail" } else { "" };
    let follows = if is_primary { "-".to_owned() } else { topology.node_id(shard.primary.member) };
    let mut line = format!(
        "{} {} {mine}{role}{failed} {follows} 0 0 {} connected",
        node.id,
        format_address(node),
        // Unlike those of Redis, epochs of different shards are not comparable; clients do not compare them.
        shard.epoch,
    );
    if is_primary {
        for range in &shard.slots {
            // Writing to a string does not fail.
            let _ = if range.first == range.last {
                write!(line, " {}", range.first)
            } else {
                write!(line, " {}-{}", range.first, range.last)
            };
        }
    }
    line
}

/// Formats `ip:port@bus`, followed by the host name for clients that check it against a certificate.
fn format_address(node: &AdvertisedAddress<'_>) -> String {
    let AdvertisedAddress { ip, port, peer_port, name, .. } = node;
    let name = name.as_ref().map(|name| format!(",{name}"));
    format!("{ip}:{port}@{peer_port}{}", name.unwrap_or_default())
}

fn is_primary(shard: &Shard, node: &AdvertisedAddress<'_>) -> bool {
    node.member == Some(shard.primary.member)
}

fn text(reply: &mut ReplyBuf, name: &str, value: &str) {
    reply.bulk(name.as_bytes());
    reply.bulk(value.as_bytes());
}
