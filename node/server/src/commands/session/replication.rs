//! ROLE, WAIT and the replication section of INFO. All offsets are sequence numbers in the shard's log.

use std::fmt::Write as _;

use ringmaster_engine::ReplyBuf;
use ringmaster_replica::{Access, Admission, Ticket};
use ringmaster_ring::{Holder, MemberId, ReplicaStatus, Ring, Seq};
use ringmaster_runtime::control_plane::Replication;

use super::{Call, RequestOutcome, parse};
use crate::commands::diversion::Diversion;
use crate::routing;
use crate::state::thread::Thread;
use crate::state::topology::Topology;

impl Call<'_> {
    /// Whether the ring names this process as its shard's primary.
    pub(super) fn is_master(&self) -> bool {
        self.topology().is_some_and(|topology| routing::is_primary(self.thread, &topology))
    }

    /// The replication status. For a script it is derived from the ring, because the control plane may be waiting for a
    /// lane that the script holds.
    fn replication(&self) -> Replication {
        if !self.session.request.holds_lanes {
            return self.shared().control().replication();
        }
        let acknowledged = self.shared().engine.log().end();
        let mut copies = Vec::new();
        if let Some(topology) = self.topology()
            && let Some((shard, _)) = topology.my_shard()
        {
            let others = topology.listed_members(shard).filter(|(member, _)| *member != topology.me);
            copies.extend(others.filter_map(|(member, listed)| {
                let copy = Holder { member, boot: listed.boot()? };
                Some(ReplicaStatus { copy, acknowledged, lag_records: 0, in_sync: true, follows: true })
            }));
        }
        Replication { copies, sync: None, linked: true }
    }
}

/// `ROLE`.
pub(super) fn role(call: &Call<'_>, reply: &mut ReplyBuf) {
    let topology = call.topology();
    let replication = call.shared().control().replication();
    let offset = i64::try_from(call.shared().engine.log().end().seq.0).unwrap_or(i64::MAX);
    if call.is_master() {
        let copies = in_sync_replicas(call, topology.as_deref(), &replication);
        reply.array(3);
        reply.bulk(b"master");
        reply.integer(offset);
        reply.array(copies.len());
        for copy in copies {
            reply.array(3);
            reply.bulk(copy.host.as_bytes());
            reply.bulk(copy.port.to_string().as_bytes());
            reply.bulk(copy.acknowledged.to_string().as_bytes());
        }
        return;
    }
    let (host, port) = topology.as_deref().and_then(|topology| primary_address(call, topology)).unwrap_or_default();
    reply.array(5);
    reply.bulk(b"slave");
    reply.bulk(host.as_bytes());
    reply.integer(port.into());
    reply.bulk(link_state(&replication).as_bytes());
    reply.integer(offset);
}

/// `WAIT replicas timeout-ms`. A timeout of 0 waits forever.
pub(super) fn wait(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let (Some(copies), Some(timeout_ms)) = (parse::<usize>(call.arg(1)), parse::<i64>(call.arg(2))) else {
        reply.error("ERR value is not an integer or out of range");
        return RequestOutcome::Replied;
    };
    let Ok(timeout_ms) = u64::try_from(timeout_ms) else {
        reply.error("ERR timeout is negative");
        return RequestOutcome::Replied;
    };
    if !call.is_master()
        && let Some(slot) = call.session.forwarding.last.filter(|_| call.session.can_forward())
    {
        // The client's last writes were forwarded, so forward WAIT to the same primary.
        return RequestOutcome::Forward(Some(slot));
    }
    // A cluster client that wrote here gets the outcome of its writes, even if another member is the primary by now.
    if !call.is_master() && (call.session.last_write.is_none() || !call.thread.config.cluster_mode) {
        if !call.thread.config.cluster_mode {
            // The client does not know that there are several members, so forward WAIT to the primary.
            return Diversion::elsewhere(call.thread, call.session, None, Access::Write).apply(call.thread, reply);
        }
        reply.error(
            "ERR WAIT cannot be used with replica instances. Please also note that writes to replicas are just \
                     local and are not propagated.",
        );
        return RequestOutcome::Replied;
    }
    let has_used_pool =
        call.session.peer.is_proxied || !call.thread.config.cluster_mode && call.session.proxy.caller().is_some();
    let may_have_moved = call.session.peer.is_forwarded || call.session.client.has_sidecar();
    if has_used_pool || may_have_moved && call.session.last_write.is_none() {
        // WAIT must also cover the client's writes at earlier primaries and over pooled connections. A serving primary
        // has all of them in its log, so wait for the end of the log.
        let gate = &call.shared().gate;
        let log = call.shared().engine.log();
        if gate.may_execute(Access::Write, call.now) == Admission::Park {
            return RequestOutcome::Parked;
        }
        call.session.last_write = Some((gate.ticket(Access::Write), log.end().seq));
    }
    let until = (timeout_ms > 0).then(|| call.now.plus(std::time::Duration::from_millis(timeout_ms)));
    RequestOutcome::WaitReplicas { copies, until, disks: None }
}

/// The replication section of INFO, without its heading.
pub(super) fn section(call: &Call<'_>, out: &mut String) {
    let topology = call.topology();
    let replication = call.replication();
    let end = call.shared().engine.log().end();
    if call.is_master() {
        let copies = in_sync_replicas(call, topology.as_deref(), &replication);
        let _ = write!(out, "role:master\r\nconnected_slaves:{}\r\n", copies.len());
        for (number, copy) in copies.iter().enumerate() {
            let _ = write!(
                out,
                "slave{number}:ip={},port={},state=online,offset={},lag=0\r\n",
                copy.host, copy.port, copy.acknowledged
            );
        }
    } else {
        let (host, port) = topology.as_deref().and_then(|topology| primary_address(call, topology)).unwrap_or_default();
        let syncing = replication.sync.is_some();
        let up = link_state(&replication) == "connected";
        let _ = write!(
            out,
            "role:slave\r\nmaster_host:{host}\r\nmaster_port:{port}\r\nmaster_link_status:{}\r\nmaster_last_io_seconds_ago:{}\r\n\
             master_sync_in_progress:{}\r\nslave_read_repl_offset:{}\r\nslave_repl_offset:{}\r\n",
            if up { "up" } else { "down" },
            if up { 0 } else { -1 },
            u8::from(syncing),
            end.seq,
            end.seq,
        );
        if let Some(sync) = replication.sync {
            let left = sync.bytes_total.saturating_sub(sync.bytes_done);
            let _ = write!(
                out,
                "master_sync_total_bytes:{}\r\nmaster_sync_read_bytes:{}\r\nmaster_sync_left_bytes:{left}\r\n",
                sync.bytes_total, sync.bytes_done
            );
        }
        out.push_str("slave_read_only:1\r\nconnected_slaves:0\r\n");
    }
    let name = topology.as_deref().and_then(|topology| topology.my_shard().map(|(shard, _)| topology.shard_id(shard)));
    // Lettuce never reads from a replica that it has seen at offset 0. In Redis, pings advance the offset even without
    // writes.
    let follows = !call.is_master() && link_state(&replication) == "connected";
    let offset = if follows { end.seq.max(Seq(1)) } else { end.seq };
    let _ = write!(
        out,
        "master_failover_state:no-failover\r\nmaster_replid:{}\r\nmaster_repl_offset:{}\r\nshard_epoch:{}\r\n",
        name.unwrap_or_else(|| "0".repeat(40)),
        offset,
        end.epoch,
    );
}

/// How many replicas have a connection's last write and are still replicating. Replicas beyond the configured number
/// count only as far as the client has `asked` for them.
pub(crate) fn replicas_with_write(thread: &Thread, last_write: Option<(Ticket, Seq)>, asked: usize) -> usize {
    let seq = last_write.map_or(Seq(0), |(_, seq)| seq);
    let copies = thread.shared.control().replication().copies;
    let holding = copies.iter().filter(|copy| copy.follows && copy.acknowledged.seq >= seq).count();
    holding.min(configured_replicas(thread).max(asked))
}

/// The most replicas that clients are told of. A replacement adds one for a moment. If Redisson saw that, its locks
/// would wait for a replica that has left, and then send INFO to the former primary, which can fail the lock.
pub(super) fn configured_replicas(thread: &Thread) -> usize {
    thread.rings.newest().map_or(usize::MAX, |topology| usize::from(topology.ring.settings.copies).saturating_sub(1))
}

struct ReplicaInfo {
    host: String,
    port: u16,
    acknowledged: Seq,
}

/// The in-sync replicas, with their addresses if the ring has them. Others are omitted, because some clients read from
/// every listed replica, and WAIT for as many replicas as are listed. Of too many, those that depart are omitted.
fn in_sync_replicas(call: &Call<'_>, topology: Option<&Topology>, replication: &Replication) -> Vec<ReplicaInfo> {
    let mut in_sync: Vec<_> = replication.copies.iter().filter(|status| status.in_sync).collect();
    in_sync.sort_by_key(|status| !topology.is_some_and(|topology| is_departing(&topology.ring, status.copy.member)));
    let surplus = in_sync.len().saturating_sub(configured_replicas(call.thread));
    let copies = in_sync.into_iter().skip(surplus).map(|status| {
        let address = topology.and_then(|topology| address_of(call, topology, status.copy.member));
        let (host, port) = address.unwrap_or_default();
        ReplicaInfo { host, port, acknowledged: status.acknowledged.seq }
    });
    copies.collect()
}

fn is_departing(ring: &Ring, id: MemberId) -> bool {
    ring.members.get(&id).is_none_or(|member| member.leaving) || ring.spare_of(id).is_some()
}

/// A member's address. It must match the one in other replies, because clients compare them.
fn address_of(call: &Call<'_>, topology: &Topology, member: MemberId) -> Option<(String, u16)> {
    let address = topology.advertised_address(member, call.thread.tls_of(&call.session.client))?;
    Some((address.ip.to_owned(), address.port))
}

fn primary_address(call: &Call<'_>, topology: &Topology) -> Option<(String, u16)> {
    address_of(call, topology, topology.my_shard()?.1.primary.member)
}

/// The state of the replication stream, in the words of ROLE.
fn link_state(replication: &Replication) -> &'static str {
    match (replication.sync.is_some(), replication.linked) {
        (true, _) => "sync",
        (false, true) => "connected",
        (false, false) => "connect",
    }
}
