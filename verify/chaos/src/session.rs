//! A RESP client that routes pipelines, reconnects, and records its history. It never repeats a request by itself.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use ringmaster_differential::generate::keys_of;
use ringmaster_differential::reply::Reply;
use ringmaster_differential::target::{Command, encode};
use ringmaster_engine::Protocol;
use ringmaster_ring::{Ring, Shard, Slot};
use ringmaster_sidecar::nodes::Node;

use crate::cluster::{Connection, HANG_TIMEOUT, Topology, localhost, unless_disconnected, wait_for};
use crate::history::{short_list, short_reply};
use crate::request::{Outcome, Request, words};
use crate::scenario::NAME;
use crate::workloads::Client;

/// The pause after a broken connection or a redirect.
const BACKOFF: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The client port: in cluster mode, of each key's primary or its node at a sidecar. Otherwise of a sidecar, or else
    /// of any copy.
    ClientPort,
    /// The proxy port of a sidecar, or else of any copy.
    ProxyPort,
    /// The proxy port of the in-sync copy with this index, modulo their number.
    Copy(usize),
    /// The Service's address, as returned by the Sentinel port.
    Sentinel,
    /// Like `ClientPort`, but in cluster mode the session connects to replicas and sends `READONLY`.
    Replica,
}

pub struct Session<'a> {
    client: &'a Client<'a>,
    route: Route,
    pub protocol: Protocol,
    /// As in a client library, the topology is refreshed only after an error.
    topology: Arc<Topology>,
    connections: BTreeMap<SocketAddr, Connection>,
    /// The requests that await replies, each with the addresses that it was sent to. `None` stands for a failed connect.
    pending: Vec<(Request, Vec<Option<SocketAddr>>)>,
    /// The slot of the last key. Requests without a key are routed by this slot too.
    slot: Slot,
}

/// The result of waiting for a push.
pub enum PushEvent {
    Push(Reply),
    Timeout,
    Disconnect,
}

impl<'a> Session<'a> {
    pub fn new(client: &'a Client<'a>, route: Route, protocol: Protocol) -> Self {
        Self {
            client,
            route,
            protocol,
            topology: client.cluster.topology(),
            connections: BTreeMap::new(),
            pending: Vec::new(),
            slot: Slot::FIRST,
        }
    }

    /// Whether the session has one connection per shard, so that requests are ordered only within a slot.
    pub fn is_cluster_client(&self) -> bool {
        self.client.cluster.scenario.cluster_mode && matches!(self.route, Route::Replica | Route::ClientPort)
    }

    /// The slot of all keys, if the tenant is a bucket on one shard.
    pub fn bucket_slot(&self) -> Option<Slot> {
        self.topology.ring.buckets.buckets.get(self.client.tenant.name)?.database().slot()
    }

    /// The ring from which this session routes its requests. It may be outdated.
    pub fn ring(&self) -> &Ring {
        &self.topology.ring
    }

    pub fn call(&mut self, request: Request) -> anyhow::Result<Outcome> {
        Ok(self.pipeline(vec![request])?.remove(0))
    }

    /// Repeats an idempotent request until it is executed.
    pub fn retry(&mut self, request: &Request) -> anyhow::Result<Reply> {
        wait_for(&request.to_string(), || Ok(self.call(request.clone())?.reply()?.cloned()))
    }

    pub fn pipeline(&mut self, requests: Vec<Request>) -> anyhow::Result<Vec<Outcome>> {
        self.send(requests)?;
        self.receive()
    }

    pub fn send(&mut self, requests: Vec<Request>) -> anyhow::Result<()> {
        let mut output: BTreeMap<SocketAddr, Vec<Command>> = BTreeMap::new();
        for request in requests {
            let mut addresses = Vec::new();
            for address in self.destinations(&request)? {
                addresses.push(address.map(|address| self.open(address)).transpose()?.flatten());
            }
            addresses.iter().flatten().for_each(|address| output.entry(*address).or_default().extend(request.framed()));
            self.pending.push((request, addresses));
        }
        for (address, connection) in &mut self.connections {
            if let Some(commands) = output.get(address) {
                self.client.history.record(format_args!("{:?} {address}: sends {}", self.route, commands.len()));
                // Reading the replies reveals a broken connection.
                unless_disconnected(write(&mut connection.stream, commands))?;
            }
        }
        Ok(())
    }

    /// The outcomes of all requests that were sent.
    pub fn receive(&mut self) -> anyhow::Result<Vec<Outcome>> {
        let mut outcomes = Vec::new();
        let mut is_misrouted = false;
        for (request, addresses) in std::mem::take(&mut self.pending) {
            let mut parts = Vec::new();
            for address in addresses {
                let replies = address.map(|address| self.read_replies(address, &request)).transpose()?.flatten();
                let is_oom = replies.iter().flatten().any(mentions_oom);
                ensure!(!is_oom || self.client.tenant.may_get_oom, "OOM, although there is room or keys to evict");
                let outcome = match replies.and_then(|mut replies| replies.pop()) {
                    Some(reply) => request.outcome(reply),
                    None if address.is_some() => Outcome::InDoubt,
                    None => Outcome::Refused,
                };
                is_misrouted |= !is_oom && !matches!(outcome, Outcome::Executed(_));
                parts.push(outcome);
            }
            parts.dedup();
            let outcome = if parts.len() == 1 { parts.remove(0) } else { Outcome::InDoubt };
            self.client.count(&outcome);
            outcomes.push(outcome);
        }
        if is_misrouted {
            std::thread::sleep(BACKOFF);
            self.reconnect();
        }
        Ok(outcomes)
    }

    /// Closes all connections. The next request opens new ones.
    pub fn reconnect(&mut self) {
        *self = Self { slot: self.slot, ..Self::new(self.client, self.route, self.protocol) };
    }

    /// Waits for a push that follows the last reply. The session must use RESP3, and keys of one slot.
    pub fn next_push(&mut self, timeout: Duration) -> anyhow::Result<PushEvent> {
        let mut push = None;
        if let Some(connection) = self.connections.values_mut().next() {
            connection.socket.set_read_timeout(Some(timeout))?;
            let is_silent = connection.stream.fill_buf().is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            connection.socket.set_read_timeout(Some(HANG_TIMEOUT))?;
            if is_silent {
                return Ok(PushEvent::Timeout);
            }
            push = unless_disconnected(Reply::read(&mut connection.stream))?;
        }
        let Some(push) = push else {
            self.reconnect();
            return Ok(PushEvent::Disconnect);
        };
        self.client.history.record(format_args!("{:?}: push {}", self.route, short_reply(&push)));
        Ok(PushEvent::Push(push))
    }

    fn destinations(&mut self, request: &Request) -> anyhow::Result<Vec<Option<SocketAddr>>> {
        if !self.is_cluster_client() {
            return Ok(vec![self.server_port()?.map(localhost)]);
        }
        let is_for_all = request.commands()[0][0] == b"FLUSHDB" && self.bucket_slot().is_none();
        let key = request.commands().iter().flat_map(keys_of).next();
        self.slot = self.bucket_slot().or(key.map(Slot::of_key)).unwrap_or(self.slot);
        let cluster = self.client.cluster;
        if let Some(sidecars) = cluster.sidecars.as_ref().filter(|_| self.route == Route::ClientPort) {
            if self.bucket_slot().is_some() {
                return Ok(vec![Some(localhost(sidecars.client.port))]);
            }
            // Scaling leaves these nodes as they are. With one shard, they are those of a cluster that was scaled in.
            let count = u8::try_from(cluster.scenario.shards.max(2))?;
            let chosen = Node::all(count).filter(|(_, slots)| is_for_all || slots.contains(self.slot));
            return Ok(chosen.map(|(node, _)| Some((node.ip(), sidecars.client.port).into())).collect());
        }
        let ring = &self.topology.ring;
        let address_in = |shard: &Shard| {
            let replica = shard.in_sync.keys().find(|member| **member != shard.primary.member);
            let member = replica.filter(|_| self.route == Route::Replica).unwrap_or(&shard.primary.member);
            self.topology.process(*member).map(|process| localhost(process.client_port))
        };
        if is_for_all {
            return Ok(ring.shards.values().filter(|shard| !shard.slots.is_empty()).map(address_in).collect());
        }
        Ok(vec![ring.shard_of_slot(self.slot).and_then(|(_, shard)| address_in(shard))])
    }

    /// The port to use if the session is not a cluster client.
    fn server_port(&self) -> anyhow::Result<Option<u16>> {
        let cluster = self.client.cluster;
        let ask_sentinel = |port: u16| -> anyhow::Result<Option<u16>> {
            let mut sentinel = cluster.connect(port)?;
            write(&mut sentinel.stream, &[words(&format!("SENTINEL get-master-addr-by-name {NAME}"))])?;
            let address = Reply::read(&mut sentinel.stream)?;
            Ok(address.elements().get(1).and_then(|port| String::from_utf8_lossy(port.text()).parse().ok()))
        };
        Ok(match (self.connections.keys().next(), self.route) {
            (Some(address), _) => Some(address.port()),
            (None, Route::Sentinel) => {
                unless_disconnected(cluster.ports.sentinel.map_or(Ok(None), ask_sentinel))?.flatten()
            }
            (None, Route::ClientPort) if let Some(sidecars) = &cluster.sidecars => Some(sidecars.client.port),
            (None, Route::ProxyPort) if let Some(sidecars) = &cluster.sidecars => Some(sidecars.proxy.port),
            (None, Route::ProxyPort) => self.topology.any_copy().map(|process| process.proxy_port),
            (None, Route::Copy(index)) => self.topology.copy(index).map(|process| process.proxy_port),
            (None, _) => self.topology.any_copy().map(|process| process.client_port),
        })
    }

    /// Returns the address if the session is connected to it afterwards.
    fn open(&mut self, address: SocketAddr) -> anyhow::Result<Option<SocketAddr>> {
        if !self.connections.contains_key(&address) {
            let Some(connection) = unless_disconnected(self.log_in(address))?.flatten() else { return Ok(None) };
            self.connections.insert(address, connection);
        }
        Ok(Some(address))
    }

    /// `None` if the member refuses the login, as it does until it has received the ring.
    fn log_in(&self, address: SocketAddr) -> anyhow::Result<Option<Connection>> {
        let Client { cluster, tenant, database, history, .. } = self.client;
        let version = if self.protocol == Protocol::Resp3 { 3 } else { 2 };
        let mut commands = vec![words(&format!("HELLO {version} AUTH {0} {0}", tenant.name))];
        commands.push(words(&format!("SELECT {database}")));
        commands.extend((self.route == Route::Replica && self.is_cluster_client()).then(|| words("READONLY")));
        history.record(format_args!("{:?} {address}: connects", self.route));
        let mut connection = cluster.connect_to(address)?;
        write(&mut connection.stream, &commands)?;
        for _ in &commands {
            if let Reply::Error(error) = Reply::read(&mut connection.stream)? {
                history.record(error);
                return Ok(None);
            }
        }
        Ok(Some(connection))
    }

    /// `None` if the connection broke before the last reply.
    fn read_replies(&mut self, address: SocketAddr, request: &Request) -> anyhow::Result<Option<Vec<Reply>>> {
        let count = match request {
            Request::Single(_) => 1,
            Request::Transaction(commands) => commands.len() + 2,
        };
        let mut replies = Vec::new();
        while let Some(connection) = self.connections.get_mut(&address).filter(|_| replies.len() < count) {
            let reply = unless_disconnected(Reply::read(&mut connection.stream));
            match reply.map_err(|error| error.context(format!("{request} at {address}")))? {
                Some(Reply::Push(parts)) if parts[0].text() != b"subscribe" => {}
                Some(reply) => replies.push(reply),
                None => drop(self.connections.remove(&address)),
            }
        }
        let is_complete = replies.len() == count;
        replies.dedup();
        let summary = short_list(&replies, " ", short_reply);
        let end = if is_complete { "" } else { "(disconnected)" };
        self.client.history.record(format_args!("{:?} {address}: {request} -> {summary}{end}", self.route));
        Ok(is_complete.then_some(replies))
    }
}

pub fn write(stream: &mut BufReader<impl Write>, commands: &[Command]) -> anyhow::Result<()> {
    let mut wire = Vec::new();
    commands.iter().for_each(|command| encode(command, &mut wire));
    Ok(stream.get_mut().write_all(&wire)?)
}

fn mentions_oom(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if text.contains("OOM ")) || reply.elements().iter().any(mentions_oom)
}
