//! A member's client-facing server. It follows the production event loop, but uses serialized frames instead of RESP.
//!
//! A connection's requests are executed and answered in order. The gate is checked twice: whether a request may
//! execute, and later whether its reply may be sent. A thread may be preempted between any two instructions, so the
//! clock reading used for the first check may be long out of date.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_cluster::control::Control;
use ringmaster_cluster::peer::{read_frame, write_frame};
use ringmaster_engine::{Ctx, Engine, ExecOutcome, Protocol, ReplyBuf, UnixMs, lookup, tag_of};
use ringmaster_replica::{Access, Admission, Answer, Gate, Mono, Ticket};
use ringmaster_ring::{Database, Holder, Ring, Seq, ShardEpoch, ShardId, Slot};
use ringmaster_runtime::admission::admission_to_slot;
use ringmaster_runtime::env::{Env, Listener};
use ringmaster_runtime::stats::{ClientStats, Sample};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWriteExt, WriteHalf, split};
use tokio::sync::{Notify, mpsc};

use crate::env::SimEnv;
use crate::net::SimStream;
use crate::process::NodeParts;

/// The port on which members serve clients.
pub(crate) const CLIENT_PORT: u16 = 6379;
/// How often a starting process checks whether it has received the ring.
const RING_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a thread may be stalled, in ms.
const STALL_MS: std::ops::Range<u64> = 1..1_000;
/// Flushes a tag in all shards. Any member accepts this command.
pub(crate) const FLUSH_EVERYWHERE: &str = "FLUSHTAG";
/// Flushes the tag that equals a key's name, on the primary of that key's slot. This is one shard's share of a
/// FLUSHTAG, but executed exactly once.
pub(crate) const FLUSH_HERE: &str = "FLUSHTAG.HERE";

/// A command from a client. The first argument is the command's name, and the second is its key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) args: Vec<Vec<u8>>,
    pub(crate) db: u8,
    pub(crate) read_from: ReadFrom,
}

/// Which copies may answer a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReadFrom {
    Primary,
    /// Also a replica, whose answer may be stale, as after READONLY.
    Replica,
    /// Also a replica with a read lease.
    AnyCopy,
}

/// The response to a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// The command was executed, with this reply.
    Reply(Execution),
    /// Another member serves this key. Nothing was executed.
    Moved { host: String },
    /// No member is known to serve this key. Nothing was executed.
    Down,
    /// Too few copies are in sync. Nothing was executed.
    Refused,
    /// Whether a tag was flushed in all shards. If not, it may still have been flushed in some.
    Flushed(bool),
}

/// An executed command's reply, with the details that the ledger checks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Execution {
    pub(crate) bytes: Vec<u8>,
    pub(crate) by: Holder,
    pub(crate) shard: ShardId,
    pub(crate) epoch: ShardEpoch,
    pub(crate) after: Seq,
    pub(crate) wrote: bool,
}

/// The server's handles on the rest of its process.
pub(crate) struct Server {
    pub(crate) env: SimEnv,
    pub(crate) holder: Holder,
    pub(crate) shard: ShardId,
    pub(crate) engine: Arc<Engine>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) ring: Box<dyn Fn() -> Option<Arc<Ring>> + Send + Sync>,
    pub(crate) control: Arc<Control<SimEnv>>,
    /// Notified when the gate's state is published, or a tag flush finishes.
    pub(crate) wakeup: Arc<Notify>,
    /// How many in 1,000 loop iterations are stalled after the thread reads the clock.
    pub(crate) stalls_per_mille: u32,
    pub(crate) node: Arc<NodeParts>,
}

/// When clients last used a process, and whether their writes are throttled.
#[derive(Debug)]
pub(crate) struct ClientState {
    env: SimEnv,
    used_at: Mutex<Option<Mono>>,
    /// Writes wait until this time, so that a syncing replica can catch up.
    writes_held_until: Mutex<Mono>,
}

impl ClientState {
    pub(crate) fn new(env: SimEnv) -> Self {
        Self { env, used_at: Mutex::default(), writes_held_until: Mutex::default() }
    }

    pub(crate) fn hold_writes(&self, duration: Duration) {
        *self.writes_held_until.lock() = self.env.now().plus(duration);
    }
}

impl ClientStats for ClientState {
    fn clients(&self) -> u64 {
        0
    }

    fn last_use_ms(&self) -> Option<u64> {
        let ago = self.env.now().since((*self.used_at.lock())?);
        Some(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX))
    }

    fn samples(&self) -> Vec<Sample> {
        Vec::new()
    }
}

impl Server {
    /// Serves until the process ends. Waits for the ring first, because it is needed to redirect clients.
    pub(crate) async fn run(self: Arc<Self>) {
        while (self.ring)().is_none() {
            self.env.sleep(RING_POLL_INTERVAL).await;
        }
        let Ok(mut listener) = self.env.listen(CLIENT_PORT).await else { return };
        while let Ok(stream) = listener.accept().await {
            self.env.spawn(Arc::clone(&self).serve(stream));
        }
    }

    async fn serve(self: Arc<Self>, stream: SimStream) {
        let (mut reader, writer) = split(stream);
        let (sender, mut requests) = mpsc::unbounded_channel();
        self.env.spawn(async move {
            while let Ok(request) = read_frame::<Request>(&mut reader).await {
                if sender.send(request).is_err() {
                    return;
                }
            }
        });
        let mut connection = Connection { server: Arc::clone(&self), writer, queue: VecDeque::new() };
        loop {
            let mut notified = Box::pin(Arc::clone(&self.wakeup).notified_owned());
            notified.as_mut().enable();
            let cached_now = self.env.now();
            self.maybe_stall().await;
            while let Ok(request) = requests.try_recv() {
                connection.enqueue(request);
            }
            connection.execute_pending(cached_now);
            if connection.send_responses().await.is_err() {
                return;
            }
            tokio::select! {
                biased;
                request = requests.recv() => match request {
                    Some(request) => connection.enqueue(request),
                    None => return,
                },
                () = notified => {}
            }
        }
    }

    /// Sometimes stalls, as if the kernel had preempted the thread.
    async fn maybe_stall(&self) {
        if self.stalls_per_mille > 0 && self.env.random() % 1_000 < u64::from(self.stalls_per_mille) {
            let length_ms = STALL_MS.start + self.env.random() % (STALL_MS.end - STALL_MS.start);
            self.env.sleep(Duration::from_millis(length_ms)).await;
        }
    }

    fn redirect(&self, ring: &Ring, shard: ShardId) -> Response {
        let primary = ring.shards.get(&shard).map(|shard| shard.primary.member);
        let member = primary.filter(|member| *member != self.holder.member).and_then(|id| ring.members.get(&id));
        match member.and_then(|member| member.present.as_ref()) {
            Some(presence) => Response::Moved { host: presence.address.host.clone() },
            None => Response::Down,
        }
    }

    /// Whether a command may run now. The result stays valid while the slot's lane is locked. The ring already assigns
    /// the slot to this shard, so if the engine's slot state disagrees, the command waits for the engine to catch up.
    fn admission(&self, access: Access, slot: Slot, cached_now: Mono) -> Admission {
        let verdict = self.gate.may_store(access, cached_now);
        let waits = admission_to_slot(self.engine.slots(), Some(slot), access) != Admission::Yes;
        if verdict == Admission::Yes && waits { Admission::Park } else { verdict }
    }

    fn flush_everywhere(&self, db: u8, tag: &[u8]) -> State {
        let control = Arc::clone(&self.control);
        let wakeup = Arc::clone(&self.wakeup);
        let tag = tag_of(tag);
        let outcome = Arc::new(OnceLock::new());
        let awaited = Arc::clone(&outcome);
        self.env.spawn(async move {
            let is_done = control.flush_tag(Database::from_byte(db), tag).await;
            outcome.get_or_init(|| is_done);
            wakeup.notify_waiters();
        });
        State::Flushing(awaited)
    }

    /// Executes or rejects one command. `cached_now` is the thread's last clock reading. Returns `None` if the command
    /// must wait.
    fn execute(&self, request: &Request, cached_now: Mono) -> Option<State> {
        let Some(ring) = (self.ring)() else { return Some(State::Ready(Response::Down)) };
        let key = request.args.get(1).map(Vec::as_slice).unwrap_or_default();
        let name = request.args.first().map(Vec::as_slice).unwrap_or_default();
        if name == FLUSH_EVERYWHERE.as_bytes() {
            return Some(self.flush_everywhere(request.db, key));
        }
        let slot = Slot::of_key(key);
        let Some((shard, owner)) = ring.shard_of_slot(slot) else { return Some(State::Ready(Response::Down)) };
        if shard != self.shard {
            return Some(State::Ready(self.redirect(&ring, shard)));
        }
        let access = match (name, request.read_from) {
            (b"GET", ReadFrom::Primary) => Access::Read,
            (b"GET", ReadFrom::Replica) => Access::ReplicaRead,
            (b"GET", ReadFrom::AnyCopy) => Access::AnyCopyRead,
            _ => Access::Write,
        };
        if access == Access::AnyCopyRead {
            self.gate.record_reader();
        }
        if access == Access::Write && cached_now < *self.node.clients.writes_held_until.lock() {
            return None;
        }
        let ticket = self.gate.ticket(access);
        let verdict = Cell::new(Admission::Park);
        let permit = |_| {
            verdict.set(self.admission(access, slot, cached_now));
            verdict.get() == Admission::Yes
        };
        let args: Vec<&[u8]> = request.args.iter().map(Vec::as_slice).collect();
        let context = Ctx::new(UnixMs(self.env.wall_ms()), Database::from_byte(request.db), &permit);
        let mut reply = ReplyBuf::new(Protocol::Resp2);
        let executed = match lookup(name) {
            Some(spec) => self.engine.execute(spec, &args, &context, &mut reply),
            None if name == FLUSH_HERE.as_bytes() => {
                reply.ok();
                // The engine rejects unserved slots before it calls `permit`. Call it here first, so that the client
                // gets a redirect.
                if permit(ringmaster_engine::Access::Write) {
                    self.engine.flush_tag(&owner.slots, tag_of(key), &context)
                } else {
                    ExecOutcome::NotPermitted
                }
            }
            None => return Some(State::Ready(Response::Down)),
        };
        match executed {
            ExecOutcome::Replied { after, wrote } => {
                if access == Access::AnyCopyRead && !self.gate.is_primary() && after > self.gate.replica_mark() {
                    self.control.driver().await_commit(after);
                }
                let bytes = reply.as_bytes().to_vec();
                let by = self.holder;
                let epoch = ticket.epoch;
                let execution = Execution { bytes, by, shard, epoch, after, wrote };
                Some(State::Held { ticket: ticket.wrote(wrote), execution })
            }
            ExecOutcome::NotPermitted => match verdict.get() {
                Admission::Yes | Admission::Park => None,
                // The ring already names this process as primary, and the gate is about to catch up.
                Admission::Elsewhere if owner.primary == self.holder => None,
                Admission::Elsewhere => Some(State::Ready(self.redirect(&ring, shard))),
                Admission::Refused => Some(State::Ready(Response::Refused)),
            },
        }
    }
}

struct Connection {
    server: Arc<Server>,
    writer: WriteHalf<SimStream>,
    queue: VecDeque<QueuedRequest>,
}

struct QueuedRequest {
    request: Request,
    arrived_at: Mono,
    state: State,
}

enum State {
    Pending,
    /// Executed. The gate decides when the reply may be sent.
    Held {
        ticket: Ticket,
        execution: Execution,
    },
    /// A tag is being flushed in all shards. The cell receives the outcome.
    Flushing(Arc<OnceLock<bool>>),
    /// The response can be sent once all earlier ones are.
    Ready(Response),
}

impl QueuedRequest {
    /// Whether this request wrote. If so, an earlier request cannot be rerun, because it would see this write.
    fn wrote(&self) -> bool {
        matches!(&self.state, State::Held { execution, .. } if execution.wrote)
    }
}

/// The connection must be closed.
struct Disconnect;

impl Connection {
    fn enqueue(&mut self, request: Request) {
        let arrived_at = self.server.env.now();
        // The other reads go to random members, unlike a real client's, and would keep a retired member from exiting.
        if request.read_from == ReadFrom::Primary {
            *self.server.node.clients.used_at.lock() = Some(arrived_at);
        }
        self.queue.push_back(QueuedRequest { request, arrived_at, state: State::Pending });
    }

    fn execute_pending(&mut self, cached_now: Mono) {
        for item in &mut self.queue {
            if matches!(item.state, State::Pending) {
                // A read lease counts only by a time that is not older than the request (rule R1).
                let is_leased = item.request.read_from == ReadFrom::AnyCopy;
                let now = if is_leased { cached_now.max(item.arrived_at) } else { cached_now };
                match self.server.execute(&item.request, now) {
                    Some(state) => item.state = state,
                    None => return,
                }
            }
        }
    }

    async fn send_responses(&mut self) -> Result<(), Disconnect> {
        let snapshot = self.server.gate.snapshot(self.server.env.now());
        for item in &mut self.queue {
            if let State::Held { ticket, .. } = &mut item.state {
                snapshot.record_lease(ticket);
            }
        }
        while let Some(item) = self.queue.front_mut() {
            let response = match &item.state {
                State::Pending => return Ok(()),
                State::Flushing(outcome) => match outcome.get() {
                    Some(is_done) => Response::Flushed(*is_done),
                    None => return Ok(()),
                },
                State::Ready(response) => response.clone(),
                State::Held { ticket, execution } => {
                    match self.server.gate.answer(ticket, execution.after, self.server.env.now()) {
                        Answer::Send => Response::Reply(execution.clone()),
                        Answer::Wait => return Ok(()),
                        Answer::Close => return Err(Disconnect),
                        Answer::Rerun => {
                            if self.queue.iter().any(QueuedRequest::wrote) {
                                return Err(Disconnect);
                            }
                            // Rerun the later reads too, or they would return older data than this one.
                            let held = self.queue.iter_mut().filter(|item| matches!(item.state, State::Held { .. }));
                            held.for_each(|item| item.state = State::Pending);
                            self.execute_pending(self.server.env.now());
                            continue;
                        }
                    }
                }
            };
            self.queue.pop_front();
            write_frame(&mut self.writer, &response).await.map_err(|_| Disconnect)?;
            self.writer.flush().await.map_err(|_| Disconnect)?;
        }
        Ok(())
    }
}
