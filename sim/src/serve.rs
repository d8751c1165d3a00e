//! A member's serving side: it does what the production loop does, with frames instead of RESP on the wire.
//!
//! A connection's requests are executed in order and answered in order. The gate is asked twice: during the execution, whether the
//! request may run, and when its answer leaves, whether it may leave. A thread may be interrupted between any two instructions, so the time that
//! the first question names may be long past.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_cluster::control::Control;
use ringmaster_cluster::peer::{read_frame, write_frame};
use ringmaster_engine::{Ctx, Engine, Executed, Protocol, ReplyBuf, UnixMs, lookup, tag_of};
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
/// How often a process that does not know the ring yet looks whether it does.
const LOOKS_FOR_RING: Duration = Duration::from_millis(5);
/// How long a thread may be interrupted, in ms.
const NAP_MS: std::ops::Range<u64> = 1..1_000;
/// Any member has all shards flush the tag that follows.
pub(crate) const FLUSH_EVERYWHERE: &str = "FLUSHTAG";
/// The primary of a key's slot flushes the tag that is the key's name: its part in a FLUSHTAG, but exactly once.
pub(crate) const FLUSH_HERE: &str = "FLUSHTAG.HERE";

/// A command from a client. Its first argument is its name, its second its key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Ask {
    pub(crate) args: Vec<Vec<u8>>,
    pub(crate) db: u8,
    /// It is a read, and a replica may answer it.
    pub(crate) at_replica: bool,
}

/// What a client is told.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Told {
    /// It was executed, and this is its reply.
    Reply(Executing),
    /// Another member serves this key. Nothing was executed.
    Moved { host: String },
    /// Nobody is known to serve this key. Nothing was executed.
    Down,
    /// Too few copies are in sync. Nothing was executed.
    Refused,
    /// Whether a tag was flushed in all shards. If not, it may be in some.
    Flushed(bool),
}

/// An executed command, with what the ledger wants to know of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Executing {
    pub(crate) bytes: Vec<u8>,
    pub(crate) by: Holder,
    pub(crate) shard: ShardId,
    pub(crate) epoch: ShardEpoch,
    pub(crate) after: Seq,
    pub(crate) wrote: bool,
}

/// What the serving side shares with the rest of its process.
pub(crate) struct Serving {
    pub(crate) env: SimEnv,
    pub(crate) holder: Holder,
    pub(crate) shard: ShardId,
    pub(crate) engine: Arc<Engine>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) ring: Box<dyn Fn() -> Option<Arc<Ring>> + Send + Sync>,
    pub(crate) control: Arc<Control<SimEnv>>,
    /// Rung when the gate was published, or a flush has ended.
    pub(crate) bell: Arc<Notify>,
    /// Of 1,000 turns, so many are interrupted after the thread read the clock.
    pub(crate) naps_per_mille: u32,
    pub(crate) node: Arc<NodeParts>,
}

/// What is known of the clients of a process.
#[derive(Debug)]
pub(crate) struct Clients {
    env: SimEnv,
    used_at: Mutex<Option<Mono>>,
    /// Until when writes wait for a replica that is being filled.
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
    /// Serves until the process ends, once it knows the ring: before that it could not tell clients who serves them.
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

    /// The kernel may need the thread's core for something else.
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

    /// Whether a command may run now: the answer holds for as long as the slot's lane is held. The ring gives the slot to this shard already;
    /// where the slots' states do not, they are about to follow.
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

    /// Runs one command, or says why not. `looked_at` is the time as the thread knows it. None: not now.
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
                // The engine refuses slots that are not served before it asks for a permit, and the client has to learn where they are.
                if permit(ringmaster_engine::Access::Write) {
                    self.engine.flush_tag(&owner.slots, tag_of(key), &context)
                } else {
                    Executed::NotPermitted
                }
            }
            None => return Some(State::Told(Told::Down)),
        };
        match executed {
            Executed::Replied { after, wrote } => {
                let bytes = reply.as_bytes().to_vec();
                let (by, epoch) = (self.holder, ticket.epoch);
                let executing = Executing { bytes, by, shard, epoch, after, wrote };
                Some(State::Held { ticket: ticket.wrote(wrote), executing })
            }
            Executed::NotPermitted => match verdict.get() {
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
    /// Executed; the gate says when it may be answered.
    Held {
        ticket: Ticket,
        executing: Executing,
    },
    /// The shards are asked to flush a tag; this is the outcome.
    Flushing(Arc<OnceLock<bool>>),
    /// May be answered in its turn.
    Told(Told),
}

impl Item {
    /// A request before it can only be executed again where it would show this one's effect.
    fn wrote(&self) -> bool {
        matches!(&self.state, State::Held { executing, .. } if executing.wrote)
    }
}

/// The connection is over.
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
        let look = self.node.gate.look(self.node.env.now());
        for item in &mut self.queue {
            if let State::Held { ticket, .. } = &mut item.state {
                look.note_lease(ticket);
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
                            // The reads behind it, too, or they would show less than it does.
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
