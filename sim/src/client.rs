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
use crate::ledger::{Deed, Kind, Ledger, Operation};
use crate::net::SimStream;
use crate::scenario::{ROUNDS, Scenario, Weather};
use crate::serve::{Ask, CLIENT_PORT, Executing, Told};
use crate::trace::Trace;

/// The name that resolves to all members, like a headless Service.
pub const MEMBERS: &str = "members";

const CONNECT_LIMIT: Duration = Duration::from_millis(300);
const ANSWER_LIMIT: Duration = Duration::from_millis(2_500);
/// How many counters each shard has. All clients share them.
const COUNTERS: u64 = 3;
/// The average number of rounds in a client's burst. A fault during a burst hits many requests, and the pauses between
/// bursts are cheap to simulate.
const BURST: u64 = 10;
/// The longest pause within a burst, and between two bursts.
const PAUSE_MS: u64 = 8;
const REST_MS: u64 = 300;
/// How many times the client sends requests that are not executed, before it abandons them.
const HOPS_MAX: u32 = 40;

/// The current phase of the clients' workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Mode {
    Wait = 0,
    Work = 1,
    /// Reads every key of the ledger once, then waits.
    Settle = 2,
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
    asks_replicas: bool,
    replica_rounds: u64,
    /// The ring by which clients choose keys for each shard, normally as it was first formed.
    shards: Mutex<Option<Arc<Ring>>>,
    mode: AtomicU8,
    /// How many clients have finished their final reads, and how many are idle.
    settled: Mutex<u32>,
    resting: Mutex<u32>,
}

impl Workload {
    #[must_use]
    pub fn new(directory: Directory, trace: Trace, scenario: &Scenario) -> Arc<Self> {
        let Scenario { weather, acks, pipeline_max, replica_rounds, .. } = *scenario;
        Arc::new(Self {
            ledger: Mutex::new(Ledger::new(acks == Acks::Primary && weather != Weather::Planned)),
            directory,
            trace,
            pipeline_max,
            asks_replicas: acks == Acks::InSync,
            replica_rounds,
            shards: Mutex::default(),
            mode: AtomicU8::new(Mode::Wait as u8),
            settled: Mutex::default(),
            resting: Mutex::default(),
        })
    }

    /// Sets the ring by which clients choose their keys. Clients wait until it is set.
    pub fn set_ring(&self, ring: Arc<Ring>) {
        *self.shards.lock() = Some(ring);
    }

    pub fn set_mode(&self, mode: Mode) {
        self.mode.store(mode as u8, Ordering::Release);
    }

    /// How many clients have no request in flight.
    #[must_use]
    pub fn resting(&self) -> u32 {
        *self.resting.lock()
    }

    /// How many clients have finished their final reads.
    #[must_use]
    pub fn settled(&self) -> u32 {
        *self.settled.lock()
    }

    pub(crate) fn note_settled(&self) {
        *self.settled.lock() += 1;
    }

    pub(crate) fn mode(&self) -> Mode {
        match self.mode.load(Ordering::Acquire) {
            1 => Mode::Work,
            2 => Mode::Settle,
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
    /// This client's register for each shard and era (see [`Ledger::era`]): how many times it was abandoned, and the
    /// last number written.
    registers: BTreeMap<(ShardId, u32), (u32, u64)>,
}

/// An operation that has started and has no reply yet.
struct Errand {
    operation: Operation,
    ask: Ask,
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

    /// Follows the workload's mode until the process ends.
    pub async fn run(mut self) {
        let mut rested = false;
        let mut settled = false;
        loop {
            let ring = self.workload.shards.lock().clone();
            match (self.workload.mode(), ring) {
                (Mode::Work, Some(ring)) => {
                    if std::mem::take(&mut rested) {
                        *self.workload.resting.lock() -= 1;
                    }
                    self.work(&ring).await;
                    let pause = self.below(if self.below(BURST) == 0 { REST_MS } else { PAUSE_MS });
                    self.env.sleep(Duration::from_millis(pause)).await;
                }
                (Mode::Settle, Some(_)) if !settled => {
                    self.settle().await;
                    settled = true;
                    self.workload.note_settled();
                }
                _ => {
                    if !std::mem::replace(&mut rested, true) {
                        *self.workload.resting.lock() += 1;
                    }
                    self.env.sleep(Duration::from_millis(5)).await;
                }
            }
        }
    }

    /// Runs one or more operations on one shard.
    async fn work(&mut self, ring: &Ring) {
        let shards: Vec<ShardId> = ring.shards.keys().copied().collect();
        let picked = usize::try_from(self.below(shards.len() as u64)).unwrap_or(0);
        let Some(shard) = shards.get(picked).copied() else { return };
        if self.workload.asks_replicas && self.below(ROUNDS) < self.workload.replica_rounds {
            return self.ask_replica(ring, shard).await;
        }
        let count = 1 + self.below(self.workload.pipeline_max);
        let mut errands: Vec<Errand> = Vec::new();
        for _ in 0..count {
            // At most one register write per batch. Otherwise the first might be redirected and the second not, which
            // would reorder them.
            let may_set = errands.iter().all(|errand| errand.register.is_none());
            errands.extend(self.draw(ring, shard, may_set));
        }
        self.run_errands(errands, shard).await;
    }

    /// Reads a counter from a random member, as a READONLY client would.
    async fn ask_replica(&mut self, ring: &Ring, shard: ShardId) {
        let era = self.workload.ledger.lock().era(shard);
        let Some(key) = key_in_shard(ring, shard, &format!("c{}:{era}", self.below(COUNTERS))) else { return };
        let Some(server) = self.any_member() else { return };
        let Some(mut stream) = self.connection(&server).await else { return };
        let shown = self.workload.ledger.lock().shown(&key);
        let ask = Ask { args: vec![b"GET".to_vec(), key.clone().into_bytes()], db: 0, at_replica: true };
        if write_frame(&mut stream, &ask).await.is_err() || stream.flush().await.is_err() {
            return;
        }
        let Some(Ok(told)) = within(&self.env, CONNECT_LIMIT, read_frame::<Told>(&mut stream)).await else { return };
        self.connections.insert(server, stream);
        if let Told::Reply(Executing { bytes, by, .. }) = told
            && let Some(value) = value_of(&bytes, Deed::Get)
        {
            self.workload
                .trace
                .line(format_args!("client {} {key} = {value} by {} as a replica", self.number, by.member));
            self.workload.ledger.lock().see_at_replica(&key, value, by, &shown);
        }
    }

    fn draw(&mut self, ring: &Ring, shard: ShardId, may_set: bool) -> Option<Errand> {
        let era = self.workload.ledger.lock().era(shard);
        let (kind, name, deed) = match self.below(10) {
            4..7 if may_set => {
                let (tries, last) = self.registers.entry((shard, era)).or_default();
                *last += 1;
                (Kind::Register, format!("r{}.{tries}", self.number), Deed::write(*last))
            }
            0..7 => (Kind::Counter, format!("c{}", self.below(COUNTERS)), Deed::Increment),
            7..9 => {
                let of = u32::try_from(self.below(u64::from(self.clients))).unwrap_or(0);
                (Kind::Register, format!("r{of}.0"), Deed::Get)
            }
            _ => (Kind::Counter, format!("c{}", self.below(COUNTERS)), Deed::Get),
        };
        let key = key_in_shard(ring, shard, &format!("{name}:{era}"))?;
        let operation = self.workload.ledger.lock().begin(&key, kind, shard, deed);
        let register = matches!(deed, Deed::Set(_) | Deed::Delete(_)).then_some((shard, era));
        Some(Errand { ask: ask_of(&operation), operation, began: self.env.now(), register })
    }

    /// Reads this client's share of all keys, retrying until each read succeeds.
    async fn settle(&mut self) {
        let keys = self.workload.ledger.lock().keys();
        let mine = keys
            .into_iter()
            .enumerate()
            .filter(|(index, _)| *index as u64 % u64::from(self.clients) == u64::from(self.number));
        for (_, (key, shard, kind)) in mine.collect::<Vec<_>>() {
            // Skip a key whose data was declared lost meanwhile: the ledger no longer has it.
            while self.workload.ledger.lock().knows(&key) {
                let operation = self.workload.ledger.lock().begin(&key, kind, shard, Deed::Get);
                let errand = Errand { ask: ask_of(&operation), operation, began: self.env.now(), register: None };
                if let Some(value) = self.run_errands(vec![errand], shard).await {
                    self.workload.ledger.lock().settle(&key, value);
                    break;
                }
                self.env.sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Sends the operations on one connection, and retries those that were not executed. Returns the value in the last
    /// reply, if any.
    async fn run_errands(&mut self, mut errands: Vec<Errand>, shard: ShardId) -> Option<u64> {
        let mut value = None;
        for _ in 0..HOPS_MAX {
            let Some(server) = self.server_of(shard) else { break };
            let Some(mut stream) = self.connection(&server).await else {
                if self.servers.remove(&shard).is_some() {
                    self.workload.ledger.lock().note_refused();
                }
                self.env.sleep(Duration::from_millis(10)).await;
                continue;
            };
            let answers = self.call(&mut stream, &errands).await;
            if answers.len() == errands.len() {
                self.connections.insert(server, stream);
            } else {
                self.servers.remove(&shard);
            }
            let mut pause_ms = 0;
            let mut unexecuted = Vec::new();
            let mut answers = answers.into_iter();
            let mut sent = std::mem::take(&mut errands).into_iter();
            while let Some(errand) = sent.next() {
                match answers.next() {
                    None | Some(Told::Flushed(_)) => self.give_up(&errand),
                    Some(Told::Reply(executed)) => {
                        value = self.finish(&errand, &executed);
                        if let Some(seen) = value {
                            // Later requests on this connection were executed later, so they must see this value.
                            let same_key = |later: &&mut Errand| later.operation.key == errand.operation.key;
                            sent.as_mut_slice().iter_mut().filter(same_key).for_each(|e| e.operation.follows(seen));
                        }
                    }
                    Some(Told::Moved { host }) => {
                        self.workload.ledger.lock().note_redirect();
                        self.servers.insert(shard, host);
                        unexecuted.push(errand);
                    }
                    Some(Told::Down) => {
                        self.workload.ledger.lock().note_error();
                        self.servers.remove(&shard);
                        pause_ms = 15;
                        unexecuted.push(errand);
                    }
                    Some(Told::Refused) => {
                        self.workload.ledger.lock().note_error();
                        pause_ms = 15;
                        unexecuted.push(errand);
                    }
                }
            }
            errands = unexecuted;
            if errands.is_empty() || self.workload.mode() == Mode::Wait {
                break;
            }
            self.env.sleep(Duration::from_millis(pause_ms)).await;
            let ledger = self.workload.ledger.lock();
            errands.iter_mut().for_each(|errand| ledger.begin_again(&mut errand.operation));
        }
        let mut ledger = self.workload.ledger.lock();
        for errand in &errands {
            ledger.note_wait(self.env.now().since(errand.began));
            ledger.withdraw(&errand.operation);
        }
        value
    }

    /// Records an operation's reply in the ledger. Returns the value in the reply.
    fn finish(&mut self, errand: &Errand, executed: &Executing) -> Option<u64> {
        let Errand { operation, began, .. } = errand;
        let Some(value) = value_of(&executed.bytes, operation.deed) else {
            self.give_up(errand);
            return None;
        };
        let Executing { by, epoch, after, .. } = executed;
        self.workload.trace.line(format_args!(
            "client {} {} {:?} = {value} by {} at {epoch}:{after}",
            self.number, operation.key, operation.deed, by.member
        ));
        let mut ledger = self.workload.ledger.lock();
        ledger.note_wait(self.env.now().since(*began));
        Some(ledger.complete(operation, value, executed))
    }

    /// Records an operation that was sent but got no usable reply.
    fn give_up(&mut self, errand: &Errand) {
        let Errand { operation, register, .. } = errand;
        self.workload.trace.line(format_args!("client {} {} {:?} unknown", self.number, operation.key, operation.deed));
        let mut ledger = self.workload.ledger.lock();
        ledger.note_error();
        ledger.give_up(operation);
        if let Some(register) = register.as_ref().and_then(|place| self.registers.get_mut(place)) {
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
        let picked = usize::try_from(self.below(members.len() as u64)).unwrap_or(0);
        members.get(picked).cloned()
    }

    async fn connection(&mut self, server: &str) -> Option<SimStream> {
        if let Some(open) = self.connections.remove(server).filter(SimStream::is_open) {
            return Some(open);
        }
        within(&self.env, CONNECT_LIMIT, self.env.connect(server, CLIENT_PORT)).await?.ok()
    }

    /// Sends all requests, then reads the responses. Returns fewer responses than requests if the connection breaks or
    /// times out.
    async fn call(&self, stream: &mut SimStream, errands: &[Errand]) -> Vec<Told> {
        let mut answers = Vec::new();
        for (index, errand) in errands.iter().enumerate() {
            if index > 0 && self.below(4) == 0 {
                self.env.sleep(Duration::from_millis(1 + self.below(3))).await;
            }
            if write_frame(stream, &errand.ask).await.is_err() || stream.flush().await.is_err() {
                break;
            }
        }
        while answers.len() < errands.len()
            && let Some(Ok(told)) = within(&self.env, ANSWER_LIMIT, read_frame::<Told>(stream)).await
        {
            answers.push(told);
        }
        answers
    }

    fn below(&self, bound: u64) -> u64 {
        self.env.random().checked_rem(bound).unwrap_or(0)
    }
}

fn ask_of(operation: &Operation) -> Ask {
    let key = operation.key.clone().into_bytes();
    let args = match operation.deed {
        Deed::Increment => vec![b"INCR".to_vec(), key],
        Deed::Set(number) => vec![b"SET".to_vec(), key, number.to_string().into_bytes()],
        Deed::Delete(_) => vec![b"DEL".to_vec(), key],
        Deed::Get => vec![b"GET".to_vec(), key],
    };
    Ask { args, db: 0, at_replica: false }
}

/// Finds a key that starts with `name` and hashes to the shard.
fn key_in_shard(ring: &Ring, shard: ShardId, name: &str) -> Option<String> {
    (0..1_000)
        .map(|salt| format!("{name}#{salt}"))
        .find(|key| ring.shard_of_slot(Slot::of_key(key.as_bytes())).is_some_and(|(owner, _)| owner == shard))
}

/// The number in a reply: what an increment or a read returned, what was set, or how many keys were deleted.
fn value_of(reply: &[u8], deed: Deed) -> Option<u64> {
    let text = std::str::from_utf8(reply).ok()?;
    let mut lines = text.split("\r\n");
    let head = lines.next()?;
    match (deed, head.split_at_checked(1)?) {
        (Deed::Set(number), ("+", "OK")) => Some(number),
        (Deed::Increment | Deed::Delete(_), (":", number)) => number.parse().ok(),
        (Deed::Get, ("$", "-1")) => Some(0),
        (Deed::Get, ("$", _)) => lines.next()?.parse().ok(),
        _ => None,
    }
}
