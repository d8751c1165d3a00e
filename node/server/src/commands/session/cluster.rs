//! The CLUSTER command, which presents the ring in the format of Redis Cluster.
//!
//! Replies name members by the addresses at which clients reach them: stable addresses if the ring has them
//! (docs/internals/adr/0009), and for a TLS client the host names in the certificates.

mod slot_stats;

use std::rc::Rc;

use ringmaster_engine::{LaneBusy, ReplyBuf, Routing, text_of};
use ringmaster_ring::{MemberId, Position, Slot};

use super::{Call, client, parse, shards};
use crate::state::scripts::BUSY;
use crate::state::tls::Tls;
use crate::state::topology::Topology;

pub(super) fn cluster(call: &Call<'_>, reply: &mut ReplyBuf) {
    let tls = call.thread.tls_of(&call.session.client).filter(|_| call.session.sidecar_nodes.is_none());
    match call.subcommand().as_str() {
        "KEYSLOT" => reply.integer(call.session.db.slot_of(call.arg(2)).number().into()),
        _ if !call.sees_cluster() => reply.error(CLUSTER_MODE_OFF),
        "COUNTKEYSINSLOT" | "GETKEYSINSLOT" | "SLOT-STATS" if !call.is_cluster_client() => {
            reply.error(Routing::ONE_MEMBER);
        }
        "COUNTKEYSINSLOT" => match slot(call.arg(2)) {
            Some(slot) => match call.shared().engine.count_keys_in_slot(call.session.db, slot) {
                Ok(keys) => reply.integer(i64::try_from(keys).unwrap_or(i64::MAX)),
                Err(LaneBusy) => reply.error(BUSY),
            },
            None => reply.error("ERR Invalid slot"),
        },
        "GETKEYSINSLOT" => keys_in_slot(call, reply),
        "SLOT-STATS" => slot_stats::slot_stats(call, reply),
        "SLOTS" => with_ring(call, reply, |topology, reply| shards::slots(topology, tls, reply)),
        "SHARDS" => with_ring(call, reply, |topology, reply| {
            // Hide the log position from a bucket's clients, since it reflects the writes of all tenants.
            let end = call
                .session
                .identity
                .bucket()
                .map_or_else(|| call.shared().engine.log().end(), |_| Position::default());
            shards::shards(topology, tls, end, reply);
        }),
        "NODES" => with_ring(call, reply, |topology, reply| {
            reply.verbatim("txt", shards::nodes(topology, tls, &call.session.client).as_bytes());
        }),
        "REPLICAS" | "SLAVES" => with_ring(call, reply, |topology, reply| {
            replicas(topology, tls, call.arg(2), reply);
        }),
        "INFO" => reply.verbatim("txt", info(call).as_bytes()),
        "MYID" => {
            with_ring(call, reply, |topology, reply| reply.bulk(topology.node_id(topology.me).as_bytes()));
        }
        "MYSHARDID" => with_ring(call, reply, |topology, reply| match topology.my_shard() {
            Some((shard, _)) => reply.bulk(topology.shard_id(shard).as_bytes()),
            None => reply.error("ERR This member holds no shard"),
        }),
        "LINKS" => reply.array(0),
        "COUNT-FAILURE-REPORTS" => reply.integer(0),
        "FAILOVER" | "MEET" | "FORGET" | "REPLICATE" | "RESET" | "ADDSLOTS" | "ADDSLOTSRANGE" | "DELSLOTS"
        | "DELSLOTSRANGE" | "FLUSHSLOTS" | "SETSLOT" | "SET-CONFIG-EPOCH" | "BUMPEPOCH" | "SAVECONFIG" => {
            reply.error("ERR the ring decides who serves which slots: change the cluster's specification instead");
        }
        "HELP" => client::write_help("CLUSTER", HELP, reply),
        _ => call.wrong_arguments(reply),
    }
}

pub(super) const CLUSTER_MODE_OFF: &str = "ERR This instance has cluster support disabled";

const HELP: &[&str] = &[
    "COUNTKEYSINSLOT <slot>",
    "GETKEYSINSLOT <slot> <count>",
    "INFO",
    "KEYSLOT <key>",
    "MYID",
    "MYSHARDID",
    "NODES",
    "REPLICAS <node-id>",
    "SHARDS",
    "SLOT-STATS (SLOTSRANGE <first> <last> | ORDERBY <metric> [LIMIT <count>] [ASC|DESC])",
    "SLOTS",
];

/// The cluster as this client is shown it.
fn shown(call: &Call<'_>) -> Option<Rc<Topology>> {
    let topology = call.topology()?;
    let Some(mut nodes) = call.session.sidecar_nodes.as_deref().copied() else { return Some(topology) };
    if call.session.db.slot().is_some() {
        nodes.count = 1;
    }
    Some(Rc::new(nodes.topology(&topology)))
}

fn with_ring(call: &Call<'_>, reply: &mut ReplyBuf, write: impl FnOnce(&Topology, &mut ReplyBuf)) {
    match shown(call) {
        Some(topology) => match call.session.db.slot() {
            Some(slot) => write(&topology.narrowed_to(slot), reply),
            None => write(&topology, reply),
        },
        None => reply.error("CLUSTERDOWN The cluster is down"),
    }
}

fn slot(arg: &[u8]) -> Option<Slot> {
    parse::<u16>(arg).and_then(Slot::new)
}

fn keys_in_slot(call: &Call<'_>, reply: &mut ReplyBuf) {
    match (slot(call.arg(2)), parse::<usize>(call.arg(3))) {
        (Some(slot), Some(count)) => {
            let Ok(keys) = call.shared().engine.keys_in_slot(call.session.db, slot, count) else {
                return reply.error(BUSY);
            };
            reply.array(keys.len());
            keys.iter().for_each(|key| reply.bulk(key));
        }
        (None, _) => reply.error("ERR Invalid slot"),
        (_, None) => reply.error("ERR Invalid number of keys"),
    }
}

/// `CLUSTER REPLICAS node-id`: the lines of CLUSTER NODES for the other members of that primary's shard.
fn replicas(topology: &Topology, tls: Option<&Tls>, node_id: &[u8], reply: &mut ReplyBuf) {
    let primary_of = |id: &MemberId| topology.ring.shards.iter().find(|(_, shard)| shard.primary.member == *id);
    let Some(id) = topology.ring.members.keys().find(|id| topology.node_id(**id).as_bytes() == node_id) else {
        return reply.error(&format!("ERR Unknown node {}", text_of(node_id)));
    };
    let Some((shard_id, shard)) = primary_of(id) else {
        return reply.error("ERR The specified node is not a master");
    };
    let others =
        topology.advertised_addresses(*shard_id, tls).into_iter().filter(|address| address.member != Some(*id));
    let lines: Vec<String> = others.map(|address| shards::node_line(topology, shard, &address, topology.me)).collect();
    reply.array(lines.len());
    lines.iter().for_each(|line| reply.bulk(line.as_bytes()));
}

fn info(call: &Call<'_>) -> String {
    let topology = shown(call);
    let ring = topology.as_ref().map(|topology| &topology.ring);
    let assigned =
        topology.as_ref().map_or(0, |topology| Slot::all().filter(|s| topology.owner_of(*s).is_some()).count());
    let state = if assigned == usize::from(ringmaster_ring::SLOT_COUNT) { "ok" } else { "fail" };
    let listed =
        topology.as_ref().map_or(0, |topology| shards::nodes(topology, None, &call.session.client).lines().count());
    let size = ring.map_or(0, |ring| ring.shards.len());
    let epoch = ring.map_or(0, |ring| ring.epoch.0);
    let my_epoch =
        topology.as_ref().and_then(|topology| topology.my_shard().map(|(_, shard)| shard.epoch.0)).unwrap_or(0);
    format!(
        "cluster_enabled:1\r\ncluster_state:{state}\r\ncluster_slots_assigned:{assigned}\r\ncluster_slots_ok:{assigned}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{listed}\r\ncluster_size:{size}\r\n\
         cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{my_epoch}\r\ncluster_stats_messages_sent:0\r\n\
         cluster_stats_messages_received:0\r\ntotal_cluster_links_buffer_limit_exceeded:0\r\n"
    )
}
