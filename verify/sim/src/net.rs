//! The simulated network, with connections that behave like TCP as far as a program can tell.
//!
//! Owns all bytes in flight. In: the writes of processes, and the scenario's faults of links, processes and machines.
//! Out: bytes, delivered in order or not at all. A peer gets a reset if the process is dead but its machine is up, and
//! no response if the machine or the link is down. A cut link holds packets back, as retransmission would, and delivers
//! them once it heals.
//!
//! Each direction of a connection is a queue of packets with due times. Packets arrive only in [`Net::deliver`], once
//! per tick, in an order that depends only on the seed.

mod sockets;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::Waker;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

pub use self::sockets::{SimListener, SimStream};
use crate::trace::Trace;

/// Identifies a machine, which has one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId(pub u32);

impl HostId {
    /// The host's address.
    #[must_use]
    pub fn name(self) -> String {
        format!("h{}", self.0)
    }

    /// The host with this address.
    #[must_use]
    pub fn of_name(name: &str) -> Option<Self> {
        name.strip_prefix('h')?.parse().ok().map(Self)
    }
}

impl std::fmt::Display for HostId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "h{}", self.0)
    }
}

/// Identifies one run of a process on a machine. The sockets of earlier runs are dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProcessId(pub u64);

/// How many bytes may be in flight or unread in one direction of a connection.
const WINDOW_BYTES: usize = 256 << 10;
/// The delay before the sender retransmits after a failed delivery, in ms.
const RETRANSMIT_MS: std::ops::Range<u64> = 10..60;

/// How long packets take.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    /// The maximum latency of a normal packet.
    pub usual_ms_max: u64,
    /// How many packets in 1,000 get an extra delay.
    pub slow_per_mille: u32,
    /// The maximum extra delay.
    pub slow_ms_max: u64,
}

impl Default for Latency {
    fn default() -> Self {
        Self { usual_ms_max: 1, slow_per_mille: 5, slow_ms_max: 20 }
    }
}

/// Traffic counters. A message is one write to a connection, or one step of opening or closing it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub messages: u64,
    pub bytes: u64,
}

/// The network of one simulation run. Clones share it.
#[derive(Clone)]
pub struct Net {
    network: Arc<Mutex<Network>>,
}

impl std::fmt::Debug for Net {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Net").finish_non_exhaustive()
    }
}

struct Network {
    now_ms: u64,
    random: StdRng,
    trace: Trace,
    latency: Latency,
    hosts: BTreeMap<HostId, Host>,
    connections: BTreeMap<u64, Connection>,
    next_connection: u64,
    /// The scheduled deliveries. Maps (due time, scheduling order) to (connection, receiving side).
    due: BTreeMap<(u64, u64), (u64, Side)>,
    next_due: u64,
    /// Links, as (from, to), on which no packet arrives.
    cuts: BTreeSet<(HostId, HostId)>,
    /// A set of machines that can reach only each other and one other host.
    island: Option<(BTreeSet<HostId>, HostId)>,
    /// Traffic by destination port.
    traffic: BTreeMap<u16, Traffic>,
    /// Machines that cannot open connections.
    outbound_blocked: BTreeSet<HostId>,
    /// The extra delay on each link, in ms.
    delays: BTreeMap<(HostId, HostId), u64>,
    /// Tasks to wake at the next delivery, so that no task is woken during another process's turn.
    wakers: Vec<Waker>,
}

#[derive(Default)]
struct Host {
    /// Whether the machine's kernel responds to packets.
    is_up: bool,
    process: Option<ProcessId>,
    listeners: BTreeMap<u16, ListenSocket>,
}

#[derive(Default)]
struct ListenSocket {
    /// Incoming connections that are not accepted yet.
    backlog: VecDeque<u64>,
    waker: Option<Waker>,
}

/// The side of a connection that opened it, or the side that accepted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    Caller,
    Callee,
}

impl Side {
    fn other(self) -> Self {
        match self {
            Self::Caller => Self::Callee,
            Self::Callee => Self::Caller,
        }
    }
}

struct Connection {
    port: u16,
    caller: Endpoint,
    callee: Endpoint,
}

/// One side of a connection, with the packets in flight to it.
struct Endpoint {
    host: HostId,
    /// `None` until the callee's kernel has received the connection.
    process: Option<ProcessId>,
    state: EndpointState,
    /// The packets on their way to this endpoint, in order, each with its earliest arrival time.
    in_flight: VecDeque<(u64, Packet)>,
    in_flight_bytes: usize,
    /// Whether a delivery of `in_flight` is scheduled.
    scheduled: bool,
    received: VecDeque<u8>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndpointState {
    /// The handshake is not complete.
    Opening,
    Open,
    /// The peer will send no more data.
    PeerClosed,
    /// The peer refused or reset the connection.
    Reset,
    /// This side's process dropped the connection, or died.
    Closed,
}

#[derive(Debug)]
enum Packet {
    Syn,
    SynAck,
    Data(Vec<u8>),
    Fin,
    Reset,
}

impl Packet {
    fn trace(&self, trace: &Trace, connection: u64, to: Side) {
        let (kind, bytes) = match self {
            Self::Syn => (0, &[][..]),
            Self::SynAck => (1, &[][..]),
            Self::Data(bytes) => (2, bytes.as_slice()),
            Self::Fin => (3, &[][..]),
            Self::Reset => (4, &[][..]),
        };
        let side = if to == Side::Caller { 0 } else { 8 };
        trace.record_packet(connection, kind | side, bytes);
    }
}

impl Connection {
    fn end(&mut self, side: Side) -> &mut Endpoint {
        match side {
            Side::Caller => &mut self.caller,
            Side::Callee => &mut self.callee,
        }
    }

    fn is_closed(&self) -> bool {
        let closed = |end: &Endpoint| end.state == EndpointState::Closed;
        closed(&self.caller) && closed(&self.callee)
    }
}

impl Endpoint {
    fn new(host: HostId, process: Option<ProcessId>, state: EndpointState) -> Self {
        Self {
            host,
            process,
            state,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            scheduled: false,
            received: VecDeque::new(),
            reader: None,
            writer: None,
        }
    }

    fn backlog_bytes(&self) -> usize {
        self.in_flight_bytes + self.received.len()
    }
}

impl Net {
    #[must_use]
    pub fn new(seed: u64, latency: Latency, trace: Trace) -> Self {
        let network = Network {
            now_ms: 0,
            random: StdRng::seed_from_u64(seed),
            trace,
            latency,
            hosts: BTreeMap::new(),
            connections: BTreeMap::new(),
            next_connection: 0,
            due: BTreeMap::new(),
            next_due: 0,
            cuts: BTreeSet::new(),
            island: None,
            traffic: BTreeMap::new(),
            outbound_blocked: BTreeSet::new(),
            delays: BTreeMap::new(),
            wakers: Vec::new(),
        };
        Self { network: Arc::new(Mutex::new(network)) }
    }

    // ---- scenario actions

    /// Delivers the packets that are due at `now_ms`, and wakes the tasks that wait for them.
    pub fn deliver(&self, now_ms: u64) {
        let wakers = {
            let mut network = self.network.lock();
            network.now_ms = now_ms;
            while let Some(entry) = network.due.first_entry() {
                if entry.key().0 > now_ms {
                    break;
                }
                let (id, side) = entry.remove();
                network.deliver_to(id, side);
            }
            std::mem::take(&mut network.wakers)
        };
        for waker in wakers {
            waker.wake();
        }
    }

    /// Switches a machine on.
    pub fn host_up(&self, host: HostId) {
        self.network.lock().hosts.entry(host).or_default().is_up = true;
    }

    /// Registers a new process on a machine that is up.
    pub fn process_started(&self, host: HostId, process: ProcessId) {
        let mut network = self.network.lock();
        let host = network.hosts.entry(host).or_default();
        host.process = Some(process);
        host.listeners.clear();
    }

    /// Kills the process on a machine. The kernel resets its connections.
    pub fn process_died(&self, host: HostId) {
        self.network.lock().kill(host, true);
    }

    /// Powers off a machine and its process. Peers get no reset.
    pub fn host_down(&self, host: HostId) {
        let mut network = self.network.lock();
        network.kill(host, false);
        network.hosts.entry(host).or_default().is_up = false;
    }

    /// Nothing arrives at `to` from `from` until the cut is healed.
    pub fn cut(&self, from: HostId, to: HostId) {
        self.network.lock().cuts.insert((from, to));
    }

    /// Cuts these hosts off from all others but `except`, including those that start later.
    pub fn cut_off(&self, hosts: BTreeSet<HostId>, except: HostId) {
        self.network.lock().island = Some((hosts, except));
    }

    /// The traffic on connections to this port since the last call.
    #[must_use]
    pub fn take_traffic(&self, port: u16) -> Traffic {
        self.network.lock().traffic.remove(&port).unwrap_or_default()
    }

    /// Adds `ms` of latency to packets from `from` to `to`.
    pub fn delay(&self, from: HostId, to: HostId, ms: u64) {
        self.network.lock().delays.insert((from, to), ms);
    }

    /// Removes every cut and delay.
    pub fn heal(&self) {
        let mut network = self.network.lock();
        network.cuts.clear();
        network.island = None;
        network.outbound_blocked.clear();
        network.delays.clear();
    }

    /// Resets every connection between two machines. Both sides see the reset, and packets in flight are lost.
    pub fn break_connections(&self, one: HostId, other: HostId) {
        self.network
            .lock()
            .reset_matching(|caller, callee| (caller, callee) == (one, other) || (callee, caller) == (one, other));
    }

    /// Blocks this machine's outgoing connections until the network heals, and resets those that it has open. Incoming
    /// connections still work.
    pub fn block_outbound(&self, host: HostId) {
        let mut network = self.network.lock();
        network.outbound_blocked.insert(host);
        network.reset_matching(|caller, _| caller == host);
    }

    /// Whether packets from one host arrive at the other.
    #[must_use]
    pub fn can_reach(&self, from: HostId, to: HostId) -> bool {
        !self.network.lock().cuts.contains(&(from, to))
    }
}

impl Network {
    /// Queues a packet for the side `to` of a connection.
    fn send(&mut self, id: u64, to: Side, packet: Packet) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        packet.trace(&self.trace, id, to);
        let traffic = self.traffic.entry(connection.port).or_default();
        traffic.messages += 1;
        let from_host = connection.end(to.other()).host;
        let end = connection.end(to);
        let Latency { usual_ms_max, slow_per_mille, slow_ms_max } = self.latency;
        let mut latency_ms = self.random.gen_range(1..=usual_ms_max.max(1));
        if self.random.gen_range(0..1_000) < slow_per_mille {
            latency_ms += self.random.gen_range(0..=slow_ms_max);
        }
        latency_ms += self.delays.get(&(from_host, end.host)).copied().unwrap_or(0);
        let last = end.in_flight.back().map_or(0, |(due, _)| *due);
        let due = (self.now_ms + latency_ms).max(last);
        if let Packet::Data(bytes) = &packet {
            end.in_flight_bytes += bytes.len();
            traffic.bytes += bytes.len() as u64;
        }
        end.in_flight.push_back((due, packet));
        if !end.scheduled {
            end.scheduled = true;
            self.due.insert((due, self.next_due), (id, to));
            self.next_due += 1;
        }
    }

    /// Delivers the due packets to `side`, or schedules a retransmission if the link is down.
    fn deliver_to(&mut self, id: u64, side: Side) {
        let now = self.now_ms;
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let from = connection.end(side.other()).host;
        let port = connection.port;
        let end = connection.end(side);
        end.scheduled = false;
        let host = self.hosts.entry(end.host).or_default();
        let is_blocked =
            self.outbound_blocked.contains(&from) && matches!(end.in_flight.front(), Some((_, Packet::Syn)));
        let is_cut_off = self.island.as_ref().is_some_and(|(hosts, except)| {
            hosts.contains(&from) != hosts.contains(&end.host) && ![from, end.host].contains(except)
        });
        if self.cuts.contains(&(from, end.host)) || is_cut_off || is_blocked || !host.is_up {
            let retry_at = now + self.random.gen_range(RETRANSMIT_MS);
            end.scheduled = true;
            self.due.insert((retry_at, self.next_due), (id, side));
            self.next_due += 1;
            return;
        }
        let mut replies = Vec::new();
        while let Some((due, packet)) = end.in_flight.pop_front() {
            if due > now {
                end.in_flight.push_front((due, packet));
                end.scheduled = true;
                self.due.insert((due, self.next_due), (id, side));
                self.next_due += 1;
                break;
            }
            match packet {
                Packet::Syn => match host.listeners.get_mut(&port).filter(|_| host.process.is_some()) {
                    Some(listening) => {
                        end.state = EndpointState::Open;
                        end.process = host.process;
                        listening.backlog.push_back(id);
                        self.wakers.extend(listening.waker.take());
                        replies.push(Packet::SynAck);
                    }
                    None => {
                        end.state = EndpointState::Closed;
                        replies.push(Packet::Reset);
                    }
                },
                Packet::SynAck if end.state == EndpointState::Opening => end.state = EndpointState::Open,
                Packet::SynAck if end.state == EndpointState::Closed => replies.push(Packet::Reset),
                Packet::SynAck => {}
                Packet::Data(bytes) => {
                    end.in_flight_bytes -= bytes.len();
                    match end.state {
                        EndpointState::Closed => replies.push(Packet::Reset),
                        _ => end.received.extend(bytes),
                    }
                }
                Packet::Fin if end.state == EndpointState::Open => end.state = EndpointState::PeerClosed,
                Packet::Fin => {}
                Packet::Reset if end.state != EndpointState::Closed => {
                    end.state = EndpointState::Reset;
                    end.received.clear();
                }
                Packet::Reset => {}
            }
            self.wakers.extend(end.reader.take());
            self.wakers.extend(end.writer.take());
        }
        let is_peer_closed = connection.end(side.other()).state == EndpointState::Closed;
        for reply in replies {
            // A peer that has already closed its side needs no reset.
            if !(is_peer_closed && matches!(reply, Packet::Reset)) {
                self.send(id, side.other(), reply);
            }
        }
        self.remove_if_closed(id);
    }

    fn reset_matching(&mut self, is_broken: impl Fn(HostId, HostId) -> bool) {
        let Self { connections, wakers, .. } = self;
        let broken = |connection: &&mut Connection| is_broken(connection.caller.host, connection.callee.host);
        for connection in connections.values_mut().filter(broken) {
            for end in [&mut connection.caller, &mut connection.callee] {
                end.state = match end.state {
                    // This side has not received the connection yet, or has already closed it.
                    EndpointState::Opening if end.process.is_none() => EndpointState::Closed,
                    EndpointState::Closed => EndpointState::Closed,
                    _ => EndpointState::Reset,
                };
                end.in_flight.clear();
                end.in_flight_bytes = 0;
                end.received.clear();
                wakers.extend(end.reader.take());
                wakers.extend(end.writer.take());
            }
        }
        connections.retain(|_, connection| !connection.is_closed());
    }

    fn remove_if_closed(&mut self, id: u64) {
        if self.connections.get(&id).is_some_and(Connection::is_closed) {
            self.connections.remove(&id);
        }
    }

    fn kill(&mut self, host: HostId, is_host_up: bool) {
        let state = self.hosts.entry(host).or_default();
        let Some(process) = state.process.take() else { return };
        state.listeners.clear();
        let ids: Vec<u64> = self.connections.keys().copied().collect();
        for id in ids {
            for side in [Side::Caller, Side::Callee] {
                let Some(connection) = self.connections.get_mut(&id) else { continue };
                let end = connection.end(side);
                if end.process != Some(process) || end.host != host || end.state == EndpointState::Closed {
                    continue;
                }
                end.state = EndpointState::Closed;
                end.received.clear();
                (end.reader, end.writer) = (None, None);
                if is_host_up {
                    // Data already written to the kernel may or may not be sent before the reset.
                    if self.random.gen_bool(0.5) {
                        let peer = connection.end(side.other());
                        peer.in_flight.retain(|(_, packet)| !matches!(packet, Packet::Data(_)));
                        peer.in_flight_bytes = 0;
                    }
                    self.send(id, side.other(), Packet::Reset);
                } else {
                    let peer = connection.end(side.other());
                    peer.in_flight.clear();
                    peer.in_flight_bytes = 0;
                }
            }
            self.remove_if_closed(id);
        }
    }

    /// Closes one side of a connection, because its process dropped the stream.
    fn close(&mut self, process: ProcessId, id: u64, side: Side) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let end = connection.end(side);
        if end.process != Some(process) || end.state == EndpointState::Closed {
            return;
        }
        let was = std::mem::replace(&mut end.state, EndpointState::Closed);
        let unread = !end.received.is_empty();
        end.received.clear();
        (end.reader, end.writer) = (None, None);
        match was {
            EndpointState::Open | EndpointState::PeerClosed if unread => self.send(id, side.other(), Packet::Reset),
            EndpointState::Open | EndpointState::PeerClosed => self.send(id, side.other(), Packet::Fin),
            EndpointState::Opening => {
                // If the callee has not received the SYN yet, it never learns of the connection.
                let callee = connection.end(side.other());
                if callee.state == EndpointState::Opening {
                    self.connections.remove(&id);
                    return;
                }
                self.send(id, side.other(), Packet::Reset);
            }
            EndpointState::Reset | EndpointState::Closed => {}
        }
        self.remove_if_closed(id);
    }
}
