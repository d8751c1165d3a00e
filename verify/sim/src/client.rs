//! Simulated clients. They write counters and registers, follow redirects, and record every outcome in the ledger.
//!
//! A client uses one shard at a time, with one or more requests in flight on one connection. It finds the members by
//! name, as through DNS, and learns from redirects which member serves each shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_cluster::peer::{read_frame, write_frame};
use ringmaster_replica::Mono;
use ringmaster_ring::{Acks, Ring, ShardId, Slot};
use ringmaster_runtime::env::{Env, within};
use tokio::io::AsyncWriteExt;

use crate::env::{Directory, SimEnv};
use crate::ledger::{Action, KeyKind, Ledger, Operation};
use crate::net::SimStream;
use crate::scenario::{FaultProfile, ROUNDS, Scenario};
use crate::serve::{CLIENT_PORT, Execution, ReadFrom, Request, Response};
use crate::trace::Trace;

/// The name that resolves to all members, like a headless Service.
pub const MEMBERS: &str = "members";

const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
const REPLY_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How many counters each shard has. All clients share them.
const COUNTERS: u64 = 3;
/// The average number of rounds in a client's burst. A fault during a burst hits many requests, and the pauses between
/// bursts are cheap to simulate.
const BURST_ROUNDS: u64 = 10;
/// One round in this many ends with a read at a random member, which must not be stale.
const ROUNDS_PER_LEASED_READ: u64 = 2;
/// The longest pause within a burst, and between two bursts.
const PAUSE_MS: u64 = 8;
const BURST_GAP_MS: u64 = 300;
/// How many times the client sends requests that are not executed, before it abandons them.
const ATTEMPTS_MAX: u32 = 40;

/// The current phase of the clients' workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Mode {
    Wait = 0,
    Work = 1,
    /// Reads every key of the ledger once, then waits.
    FinalRead = 2,
}

/// State shared by all clients of a run.
#[derive(Debug)]
pub struct Workload {
    pub ledger: Mutex<Ledger>,
    pub directory: Directory,
    pub trace: Trace,
    pipeline_max: u64,
    /// Whether clients also read from replicas. Set with `acks: inSync`, where a value read from a replica is never
    /// lost.
    reads_replicas: bool,
    replica_rounds: u64,
    /// The ring by which clients choose keys for each shard, normally as it was first formed.
    ring: Mutex<Option<Arc<Ring>>>,
    mode: AtomicU8,
    /// How many clients have finished their final reads, and how many are idle.
    finished: Mutex<u32>,
    idle_clients: Mutex<u32>,
}

impl Workload {
    #[must_use]
    pub fn new(directory: Directory, trace: Trace, scenario: &Scenario) -> Arc<Self> {
        let Scenario { profile, acks, pipeline_max, replica_rounds, .. } = *scenario;
        Arc::new(Self {
            ledger: Mutex::new(Ledger::new(acks == Acks::Primary && profile != FaultProfile::Planned)),
            directory,
            trace,
            pipeline_max,
            reads_replicas: acks == Acks::InSync,
            replica_rounds,
            ring: Mutex::default(),
            mode: AtomicU8::new(Mode::Wait as u8),
            finished: Mutex::default(),
            idle_clients: Mutex::default(),
        })
    }

    /// Sets the ring by which clients choose their keys. Clients wait until it is set.
    pub fn set_ring(&self, ring: Arc<Ring>) {
        *self.ring.lock() = Some(ring);
    }

    pub fn set_mode(&self, mode: Mode) {
        self.mode.store(mode as u8, Ordering::Release);
    }

    /// How many clients have no request in flight.
    #[must_use]
    pub fn idle_clients(&self) -> u32 {
        *self.idle_clients.lock()
    }

    /// How many clients have finished their final reads.
    #[must_use]
    pub fn finished(&self) -> u32 {
        *self.finished.lock()
    }

    pub(crate) fn record_finished(&self) {
        *self.finished.lock() += 1;
    }

    pub(crate) fn mode(&self) -> Mode {
        match self.mode.load(Ordering::Acquire) {
            1 => Mode::Work,
            2 => Mode::FinalRead,
            _ => Mode::Wait,
        }
    }
}

/// One client.
pub struct Client {
    env: SimEnv,
    workload: Arc<Workload>,
    number: u32,
    clients: u32,
    connections: BTreeMap<String, SimStream>,
    /// The member that last served each shard.
    servers: BTreeMap<ShardId, String>,
    /// This client's register key for each shard and number of data losses (see [`Ledger::era`]): how many times the
    /// key was abandoned, and the last number written.
    registers: BTreeMap<(ShardId, u32), (u32, u64)>,
}

/// An operation that has started and has no reply yet.
struct PendingOp {
    operation: Operation,
    request: Request,
    began: Mono,
    /// For a write to this client's register: the register's key in `Client::registers`.
    register: Option<(ShardId, u32)>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Client {
    #[must_use]
    pub fn new(env: SimEnv, workload: Arc<Workload>, number: u32, clients: u32) -> Self {
        let (connections, servers, registers) = Default::default();
        Self { env, workload, number, clients, connections, servers, registers }
    }

    /// Sends requests as the workload's current phase requires, until the process ends.
    pub async fn run(mut self) {
        let mut is_idle = false;
        let mut finished = false;
        loop {
            let ring = self.workload.ring.lock().clone();
            match (self.workload.mode(), ring) {
                (Mode::Work, Some(ring)) => {
                    if std::mem::take(&mut is_idle) {
                        *self.workload.idle_clients.lock() -= 1;
                    }
                    self.run_round(&ring).await;
                    let pause =
                        self.random_below(if self.random_below(BURST_ROUNDS) == 0 { BURST_GAP_MS } else { PAUSE_MS });
                    self.env.sleep(Duration::from_millis(pause)).await;
                }
                (Mode::FinalRead, Some(_)) if !finished => {
                    self.read_final_values().await;
                    finished = true;
                    self.workload.record_finished();
                }
                _ => {
                    if !std::mem::replace(&mut is_idle, true) {
                        *self.workload.idle_clients.lock() += 1;
                    }
                    self.env.sleep(Duration::from_millis(5)).await;
                }
            }
        }
    }

    /// Runs one or more operations on one shard.
    async fn run_round(&mut self, ring: &Ring) {
        let shards: Vec<ShardId> = ring.shards.keys().copied().collect();
        let picked = usize::try_from(self.random_below(shards.len() as u64)).unwrap_or(0);
        let Some(shard) = shards.get(picked).copied() else { return };
        if self.workload.reads_replicas && self.random_below(ROUNDS) < self.workload.replica_rounds {
            return self.read_from_replica(ring, shard).await;
        }
        let count = 1 + self.random_below(self.workload.pipeline_max);
        let mut ops: Vec<PendingOp> = Vec::new();
        for _ in 0..count {
            // At most one register write per batch. Otherwise the first might be redirected and the second not, which
            // would reorder them.
            let may_set = ops.iter().all(|op| op.register.is_none());
            ops.extend(self.random_op(ring, shard, may_set));
        }
        self.run_ops(ops, shard).await;
        if self.random_below(ROUNDS_PER_LEASED_READ) == 0 {
            self.read_from_any_copy(ring, shard).await;
        }
    }

    /// Reads a counter from a random member. The ledger checks the value like one from the primary.
    async fn read_from_any_copy(&mut self, ring: &Ring, shard: ShardId) {
        let Some(key) = self.random_counter(ring, shard) else { return };
        let operation = self.workload.ledger.lock().begin(&key, KeyKind::Counter, shard, Action::Get);
        let request = Request { read_from: ReadFrom::AnyCopy, ..request_for(&operation) };
        let op = PendingOp { operation, request, began: self.env.now(), register: None };
        match self.ask_any_member(&op.request).await {
            Some(executed) => drop(self.finish(&op, &executed)),
            None => self.workload.ledger.lock().cancel(&op.operation),
        }
    }

    /// Reads a counter from a random member, as a READONLY client would.
    async fn read_from_replica(&mut self, ring: &Ring, shard: ShardId) {
        let Some(key) = self.random_counter(ring, shard) else { return };
        let earlier_reads = self.workload.ledger.lock().replica_reads(&key);
        let args = vec![b"GET".to_vec(), key.clone().into_bytes()];
        let request = Request { args, db: 0, read_from: ReadFrom::Replica };
        if let Some(Execution { bytes, by, .. }) = self.ask_any_member(&request).await
            && let Some(value) = parse_value(&bytes, Action::Get)
        {
            self.workload
                .trace
                .log(format_args!("client {} {key} = {value} by {} as a replica", self.number, by.member));
            self.workload.ledger.lock().record_replica_read(&key, value, by, &earlier_reads);
        }
    }

    fn random_counter(&self, ring: &Ring, shard: ShardId) -> Option<String> {
        let era = self.workload.ledger.lock().era(shard);
        key_in_shard(ring, shard, &format!("c{}:{era}", self.random_below(COUNTERS)))
    }

    /// Sends a read to a random member. Returns `None` unless that member answers it promptly.
    async fn ask_any_member(&mut self, request: &Request) -> Option<Execution> {
        let server = self.any_member()?;
        let mut stream = self.connection(&server).await?;
        write_frame(&mut stream, request).await.ok()?;
        stream.flush().await.ok()?;
        let response = within(&self.env, CONNECT_TIMEOUT, read_frame::<Response>(&mut stream)).await?.ok()?;
        self.connections.insert(server, stream);
        if let Response::Reply(executed) = response { Some(executed) } else { None }
    }

    fn random_op(&mut self, ring: &Ring, shard: ShardId, may_set: bool) -> Option<PendingOp> {
        let era = self.workload.ledger.lock().era(shard);
        let (kind, name, action) = match self.random_below(10) {
            4..7 if may_set => {
                let (abandoned, last) = self.registers.entry((shard, era)).or_default();
                *last += 1;
                (KeyKind::Register, format!("r{}.{abandoned}", self.number), Action::write(*last))
            }
            0..7 => (KeyKind::Counter, format!("c{}", self.random_below(COUNTERS)), Action::Increment),
            7..9 => {
                let writer = u32::try_from(self.random_below(u64::from(self.clients))).unwrap_or(0);
                (KeyKind::Register, format!("r{writer}.0"), Action::Get)
            }
            _ => (KeyKind::Counter, format!("c{}", self.random_below(COUNTERS)), Action::Get),
        };
        let key = key_in_shard(ring, shard, &format!("{name}:{era}"))?;
        let operation = self.workload.ledger.lock().begin(&key, kind, shard, action);
        let register = matches!(action, Action::Set(_) | Action::Delete(_)).then_some((shard, era));
        Some(PendingOp { request: request_for(&operation), operation, began: self.env.now(), register })
    }

    /// Reads this client's share of all keys, retrying until each read succeeds.
    async fn read_final_values(&mut self) {
        let keys = self.workload.ledger.lock().keys();
        let mine = keys
            .into_iter()
            .enumerate()
            .filter(|(index, _)| *index as u64 % u64::from(self.clients) == u64::from(self.number));
        for (_, (key, shard, kind)) in mine.collect::<Vec<_>>() {
            // Skip a key whose data was declared lost meanwhile: the ledger no longer has it.
            while self.workload.ledger.lock().has_key(&key) {
                let operation = self.workload.ledger.lock().begin(&key, kind, shard, Action::Get);
                let op =
                    PendingOp { request: request_for(&operation), operation, began: self.env.now(), register: None };
                if let Some(value) = self.run_ops(vec![op], shard).await {
                    self.workload.ledger.lock().check_final_value(&key, value);
                    break;
                }
                self.env.sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Sends the operations on one connection, and retries those that were not executed. Returns the value in the last
    /// reply, if any.
    async fn run_ops(&mut self, mut ops: Vec<PendingOp>, shard: ShardId) -> Option<u64> {
        let mut value = None;
        for _ in 0..ATTEMPTS_MAX {
            let Some(server) = self.server_of(shard) else { break };
            let Some(mut stream) = self.connection(&server).await else {
                if self.servers.remove(&shard).is_some() {
                    self.workload.ledger.lock().record_refused();
                }
                self.env.sleep(Duration::from_millis(10)).await;
                continue;
            };
            let responses = self.call(&mut stream, &ops).await;
            if responses.len() == ops.len() {
                self.connections.insert(server, stream);
            } else {
                self.servers.remove(&shard);
            }
            let mut pause_ms = 0;
            let mut unexecuted = Vec::new();
            let mut responses = responses.into_iter();
            let mut sent = std::mem::take(&mut ops).into_iter();
            while let Some(op) = sent.next() {
                match responses.next() {
                    None | Some(Response::Flushed(_)) => self.record_unknown(&op),
                    Some(Response::Reply(executed)) => {
                        value = self.finish(&op, &executed);
                        if let Some(seen) = value {
                            // Later requests on this connection were executed later, so they must see this value.
                            let same_key = |later: &&mut PendingOp| later.operation.key == op.operation.key;
                            sent.as_mut_slice().iter_mut().filter(same_key).for_each(|e| e.operation.raise_floor(seen));
                        }
                    }
                    Some(Response::Moved { host }) => {
                        self.workload.ledger.lock().record_redirect();
                        self.servers.insert(shard, host);
                        unexecuted.push(op);
                    }
                    Some(error @ (Response::Down | Response::Refused)) => {
                        self.workload.trace.log(format_args!("client {} {} {error:?}", self.number, op.operation.key));
                        self.workload.ledger.lock().record_error();
                        if matches!(error, Response::Down) {
                            self.servers.remove(&shard);
                        }
                        pause_ms = 15;
                        unexecuted.push(op);
                    }
                }
            }
            ops = unexecuted;
            if ops.is_empty() || self.workload.mode() == Mode::Wait {
                break;
            }
            self.env.sleep(Duration::from_millis(pause_ms)).await;
            let ledger = self.workload.ledger.lock();
            ops.iter_mut().for_each(|op| ledger.retry(&mut op.operation));
        }
        let mut ledger = self.workload.ledger.lock();
        for op in &ops {
            ledger.record_wait(self.env.now().since(op.began));
            ledger.cancel(&op.operation);
        }
        value
    }

    /// Records an operation's reply in the ledger. Returns the value in the reply.
    fn finish(&mut self, op: &PendingOp, executed: &Execution) -> Option<u64> {
        let PendingOp { operation, began, .. } = op;
        let Some(value) = parse_value(&executed.bytes, operation.action) else {
            self.record_unknown(op);
            return None;
        };
        let Execution { by, epoch, after, .. } = executed;
        self.workload.trace.log(format_args!(
            "client {} {} {:?} = {value} by {} at {epoch}:{after}",
            self.number, operation.key, operation.action, by.member
        ));
        let mut ledger = self.workload.ledger.lock();
        ledger.record_wait(self.env.now().since(*began));
        Some(ledger.complete(operation, value, executed))
    }

    /// Records an operation that was sent but got no usable reply.
    fn record_unknown(&mut self, op: &PendingOp) {
        let PendingOp { operation, register, .. } = op;
        self.workload
            .trace
            .log(format_args!("client {} {} {:?} unknown", self.number, operation.key, operation.action));
        let mut ledger = self.workload.ledger.lock();
        ledger.record_error();
        ledger.record_unknown(operation);
        if let Some(register) = register.as_ref().and_then(|id| self.registers.get_mut(id)) {
            *register = (register.0 + 1, 0);
        }
    }

    fn server_of(&mut self, shard: ShardId) -> Option<String> {
        if let Some(server) = self.servers.get(&shard) {
            return Some(server.clone());
        }
        self.any_member()
    }

    fn any_member(&self) -> Option<String> {
        let members = self.workload.directory.lock().get(MEMBERS).cloned().unwrap_or_default();
        let picked = usize::try_from(self.random_below(members.len() as u64)).unwrap_or(0);
        members.get(picked).cloned()
    }

    async fn connection(&mut self, server: &str) -> Option<SimStream> {
        if let Some(open) = self.connections.remove(server).filter(SimStream::is_open) {
            return Some(open);
        }
        within(&self.env, CONNECT_TIMEOUT, self.env.connect(server, CLIENT_PORT)).await?.ok()
    }

    /// Sends all requests, then reads the responses. Returns fewer responses than requests if the connection breaks or
    /// times out.
    async fn call(&self, stream: &mut SimStream, ops: &[PendingOp]) -> Vec<Response> {
        let mut responses = Vec::new();
        for (index, op) in ops.iter().enumerate() {
            if index > 0 && self.random_below(4) == 0 {
                self.env.sleep(Duration::from_millis(1 + self.random_below(3))).await;
            }
            if write_frame(stream, &op.request).await.is_err() || stream.flush().await.is_err() {
                break;
            }
        }
        while responses.len() < ops.len()
            && let Some(Ok(response)) = within(&self.env, REPLY_TIMEOUT, read_frame::<Response>(stream)).await
        {
            responses.push(response);
        }
        responses
    }

    fn random_below(&self, bound: u64) -> u64 {
        self.env.random().checked_rem(bound).unwrap_or(0)
    }
}

fn request_for(operation: &Operation) -> Request {
    let key = operation.key.clone().into_bytes();
    let args = match operation.action {
        Action::Increment => vec![b"INCR".to_vec(), key],
        Action::Set(number) => vec![b"SET".to_vec(), key, number.to_string().into_bytes()],
        Action::Delete(_) => vec![b"DEL".to_vec(), key],
        Action::Get => vec![b"GET".to_vec(), key],
    };
    Request { args, db: 0, read_from: ReadFrom::Primary }
}

/// Finds a key that starts with `name` and hashes to the shard.
fn key_in_shard(ring: &Ring, shard: ShardId, name: &str) -> Option<String> {
    (0..1_000)
        .map(|salt| format!("{name}#{salt}"))
        .find(|key| ring.shard_of_slot(Slot::of_key(key.as_bytes())).is_some_and(|(owner, _)| owner == shard))
}

/// The number in a reply: what an increment or a read returned, what was set, or how many keys were deleted.
fn parse_value(reply: &[u8], action: Action) -> Option<u64> {
    let text = std::str::from_utf8(reply).ok()?;
    let mut lines = text.split("\r\n");
    let head = lines.next()?;
    match (action, head.split_at_checked(1)?) {
        (Action::Set(number), ("+", "OK")) => Some(number),
        (Action::Increment | Action::Delete(_), (":", number)) => number.parse().ok(),
        (Action::Get, ("$", "-1")) => Some(0),
        (Action::Get, ("$", _)) => lines.next()?.parse().ok(),
        _ => None,
    }
}
