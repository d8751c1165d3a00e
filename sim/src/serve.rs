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
const LOOKS_FOR_RING: Duration = Duration::from_millis(5);
/// How long a thread may be stalled, in ms.
const NAP_MS: std::ops::Range<u64> = 1..1_000;
/// Flushes a tag in all shards. Any member accepts this command.
pub(crate) const FLUSH_EVERYWHERE: &str = "FLUSHTAG";
/// Flushes the tag that equals a key's name, on the primary of that key's slot. This is one shard's share of a
/// FLUSHTAG, but executed exactly once.
pub(crate) const FLUSH_HERE: &str = "FLUSHTAG.HERE";

/// A command from a client. The first argument is the command's name, and the second is its key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Ask {
    pub(crate) args: Vec<Vec<u8>>,
    pub(crate) db: u8,
    /// The command is a read that a replica may answer.
    pub(crate) at_replica: bool,
}

/// The response to a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Told {
    /// The command was executed, with this reply.
    Reply(Executing),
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
pub(crate) struct Executing {
    pub(crate) bytes: Vec<u8>,
    pub(crate) by: Holder,
    pub(crate) shard: ShardId,
    pub(crate) epoch: ShardEpoch,
    pub(crate) after: Seq,
    pub(crate) wrote: bool,
}

/// The server's handles on the rest of its process.
pub(crate) struct Serving {
    pub(crate) env: SimEnv,
    pub(crate) holder: Holder,
    pub(crate) shard: ShardId,
    pub(crate) engine: Arc<Engine>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) ring: Box<dyn Fn() -> Option<Arc<Ring>> + Send + Sync>,
    pub(crate) control: Arc<Control<SimEnv>>,
    /// Notified when the gate's state is published, or a tag flush finishes.
    pub(crate) bell: Arc<Notify>,
    /// How many in 1,000 loop iterations are stalled after the thread reads the clock.
    pub(crate) naps_per_mille: u32,
    pub(crate) node: Arc<NodeParts>,
}

/// When clients last used a process, and whether their writes are throttled.
#[derive(Debug)]
pub(crate) struct Clients {
    env: SimEnv,
    used_at: Mutex<Option<Mono>>,
    /// Writes wait until this time, so that a syncing replica can catch up.
    writes_held_until: Mutex<Mono>,
}

impl Clients {
    pub(crate) fn new(env: SimEnv) -> Self {
        Self { env, used_at: Mutex::default(), writes_held_until: Mutex::default() }
    }

    pub(crate) fn hold_writes(&self, span: Duration) {
        *self.writes_held_until.lock() = self.env.now().plus(span);
    }
}

impl ClientStats for Clients {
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

impl Serving {
    /// Serves until the process ends. Waits for the ring first, because it is needed to redirect clients.
    pub(crate) async fn run(self: Arc<Self>) {
        while (self.ring)().is_none() {
            self.env.sleep(LOOKS_FOR_RING).await;
        }
        let Ok(mut listener) = self.env.listen(CLIENT_PORT).await else { return };
        while let Ok(stream) = listener.accept().await {
            self.env.spawn(Arc::clone(&self).serve(stream));
        }
    }

    async fn serve(self: Arc<Self>, stream: SimStream) {
        let (mut reading, writing) = split(stream);
        let (heard, mut asks) = mpsc::unbounded_channel();
        self.env.spawn(async move {
            while let Ok(ask) = read_frame::<Ask>(&mut reading).await {
                if heard.send(ask).is_err() {
                    return;
                }
            }
        });
        let mut connection = Connection { node: Arc::clone(&self), writing, queue: VecDeque::new() };
        loop {
            let mut rung = Box::pin(Arc::clone(&self.bell).notified_owned());
            rung.as_mut().enable();
            let looked_at = self.env.now();
            self.nap().await;
            while let Ok(ask) = asks.try_recv() {
                connection.take(ask);
            }
            connection.execute_what_may_run(looked_at);
            if connection.answer_what_may_leave().await.is_err() {
                return;
            }
            tokio::select! {
                biased;
                ask = asks.recv() => match ask {
                    Some(ask) => connection.take(ask),
                    None => return,
                },
                () = rung => {}
            }
        }
    }

    /// Sometimes stalls, as if the kernel had preempted the thread.
    async fn nap(&self) {
        if self.naps_per_mille > 0 && self.env.random() % 1_000 < u64::from(self.naps_per_mille) {
            let length_ms = NAP_MS.start + self.env.random() % (NAP_MS.end - NAP_MS.start);
            self.env.sleep(Duration::from_millis(length_ms)).await;
        }
    }

    fn moved(&self, ring: &Ring, shard: ShardId) -> Told {
        let primary = ring.shards.get(&shard).map(|shard| shard.primary.member);
        let member = primary.filter(|member| *member != self.holder.member).and_then(|id| ring.members.get(&id));
        match member.and_then(|member| member.present.as_ref()) {
            Some(presence) => Told::Moved { host: presence.address.host.clone() },
            None => Told::Down,
        }
    }

    /// Whether a command may run now. The result holds while the slot's lane is locked. The ring already assigns the
    /// slot to this shard, so if the engine's slot state disagrees, the command waits for it to catch up.
    fn admission(&self, access: Access, slot: Slot, looked_at: Mono) -> Admission {
        let said = self.gate.may_execute(access, looked_at);
        let waits = admission_to_slot(self.engine.slots(), Some(slot), access) != Admission::Yes;
        if said == Admission::Yes && waits { Admission::Park } else { said }
    }

    fn flush_everywhere(&self, db: u8, tag: &[u8]) -> State {
        let (control, bell, tag) = (Arc::clone(&self.control), Arc::clone(&self.bell), tag_of(tag));
        let outcome = Arc::new(OnceLock::new());
        let awaited = Arc::clone(&outcome);
        self.env.spawn(async move {
            let is_done = control.flush_tag(Database::from_byte(db), tag).await;
            outcome.get_or_init(|| is_done);
            bell.notify_waiters();
        });
        State::Flushing(awaited)
    }

    /// Executes or rejects one command. `cached_now` is the thread's last clock reading. Returns `None` if the command
    /// must wait.
    fn execute(&self, ask: &Ask, looked_at: Mono) -> Option<State> {
        let Some(ring) = (self.ring)() else { return Some(State::Told(Told::Down)) };
        let key = ask.args.get(1).map(Vec::as_slice).unwrap_or_default();
        let name = ask.args.first().map(Vec::as_slice).unwrap_or_default();
        if name == FLUSH_EVERYWHERE.as_bytes() {
            return Some(self.flush_everywhere(ask.db, key));
        }
        let slot = Slot::of_key(key);
        let Some((shard, owner)) = ring.shard_of_slot(slot) else { return Some(State::Told(Told::Down)) };
        if shard != self.shard {
            return Some(State::Told(self.moved(&ring, shard)));
        }
        let access = match name {
            b"GET" if ask.at_replica => Access::ReplicaRead,
            b"GET" => Access::Read,
            _ => Access::Write,
        };
        if access == Access::Write && looked_at < *self.node.clients.writes_held_until.lock() {
            return None;
        }
        let ticket = self.gate.ticket(access);
        let verdict = Cell::new(Admission::Park);
        let permit = |_| {
            verdict.set(self.admission(access, slot, looked_at));
            verdict.get() == Admission::Yes
        };
        let args: Vec<&[u8]> = ask.args.iter().map(Vec::as_slice).collect();
        let context = Ctx {
            now: UnixMs(self.env.wall_ms()),
            db: Database::from_byte(ask.db),
            touches: true,
            permit: &permit,
            fetches: None,
        };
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
            None => return Some(State::Told(Told::Down)),
        };
        match executed {
            ExecOutcome::Replied { after, wrote } => {
                let bytes = reply.as_bytes().to_vec();
                let (by, epoch) = (self.holder, ticket.epoch);
                let executing = Executing { bytes, by, shard, epoch, after, wrote };
                Some(State::Held { ticket: ticket.wrote(wrote), executing })
            }
            ExecOutcome::NotPermitted => match verdict.get() {
                Admission::Yes | Admission::Park => None,
                Admission::Elsewhere => Some(State::Told(self.moved(&ring, shard))),
                Admission::Refused => Some(State::Told(Told::Refused)),
            },
        }
    }
}

struct Connection {
    node: Arc<Serving>,
    writing: WriteHalf<SimStream>,
    queue: VecDeque<Item>,
}

struct Item {
    ask: Ask,
    state: State,
}

enum State {
    ToRun,
    /// Executed. The gate decides when the reply may be sent.
    Held {
        ticket: Ticket,
        executing: Executing,
    },
    /// A tag is being flushed in all shards. The cell receives the outcome.
    Flushing(Arc<OnceLock<bool>>),
    /// The response can be sent once all earlier ones are.
    Told(Told),
}

impl Item {
    /// Whether this request wrote. If so, an earlier request cannot be rerun, because it would see this write.
    fn wrote(&self) -> bool {
        matches!(&self.state, State::Held { executing, .. } if executing.wrote)
    }
}

/// The connection must be closed.
struct Over;

impl Connection {
    fn take(&mut self, ask: Ask) {
        *self.node.node.clients.used_at.lock() = Some(self.node.env.now());
        self.queue.push_back(Item { ask, state: State::ToRun });
    }

    fn execute_what_may_run(&mut self, looked_at: Mono) {
        for item in &mut self.queue {
            if matches!(item.state, State::ToRun) {
                match self.node.execute(&item.ask, looked_at) {
                    Some(state) => item.state = state,
                    None => return,
                }
            }
        }
    }

    async fn answer_what_may_leave(&mut self) -> Result<(), Over> {
        let look = self.node.gate.snapshot(self.node.env.now());
        for item in &mut self.queue {
            if let State::Held { ticket, .. } = &mut item.state {
                look.record_lease(ticket);
            }
        }
        while let Some(item) = self.queue.front_mut() {
            let told = match &item.state {
                State::ToRun => return Ok(()),
                State::Flushing(outcome) => match outcome.get() {
                    Some(is_done) => Told::Flushed(*is_done),
                    None => return Ok(()),
                },
                State::Told(told) => told.clone(),
                State::Held { ticket, executing } => {
                    match self.node.gate.answer(ticket, executing.after, self.node.env.now()) {
                        Answer::Send => Told::Reply(executing.clone()),
                        Answer::Wait => return Ok(()),
                        Answer::Close => return Err(Over),
                        Answer::Rerun => {
                            if self.queue.iter().any(Item::wrote) {
                                return Err(Over);
                            }
                            // Rerun the later reads too, or they would return older data than this one.
                            let held = self.queue.iter_mut().filter(|item| matches!(item.state, State::Held { .. }));
                            held.for_each(|item| item.state = State::ToRun);
                            self.execute_what_may_run(self.node.env.now());
                            continue;
                        }
                    }
                }
            };
            self.queue.pop_front();
            write_frame(&mut self.writing, &told).await.map_err(|_| Over)?;
            self.writing.flush().await.map_err(|_| Over)?;
        }
        Ok(())
    }
}
