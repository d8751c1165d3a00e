//! Has Redis commands executed for a client that speaks another protocol, whichever member has their keys.
//!
//! Owns one batch of requests until each has a reply. This member executes those of its own slots, under the gate. The others go by the connections that
//! clients share. Requests for one slot are executed in their order. Nothing waits for ever, and nothing closes the client's connection: a request
//! that gets no reply in time, or whose fate is unknown, has an error for its reply.

mod reply;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

pub(crate) use reply::{Refusal, Values};
use ringmaster_engine::{Flags, Located, Protocol, ReplyBuf, lookup};
use ringmaster_replica::{Answer, Mono, Ticket, TicketKind};
use ringmaster_ring::{Feature, Holder, RingEpoch, Seq, ShardId, Slot};

use crate::commands::dispatch::{self, Moment};
use crate::commands::proxying::terms_of;
use crate::commands::session::{RequestOutcome, Session};
use crate::proxy::exchange::{Caller, Exchange, Part, Progress, SHARD_GONE, Target, slot_of_shard};
use crate::proxy::merge::Join;
use crate::proxy::pool::Pool;
use crate::proxy::upstream::RETRY;
use crate::routing::{Entry, Route, route};
use crate::state::following::follows;
use crate::state::registry::{Client, Holdings};
use crate::state::thread::Thread;
use crate::state::topology::Topology;
use crate::state::wake::{Until, Waiter};

const NOT_EXECUTED: &str =
    "TRYAGAIN the request waited too long for the key's primary or for its bucket's rate, and was not executed";
const UNKNOWN: &str = "TRYAGAIN the key's primary has not confirmed the request, which may have been executed";
const UNFINISHED: &str = "TRYAGAIN the request has waited too long, and may have been executed in part";
const TOO_EARLY: &str = "TRYAGAIN this port serves data once all members have a version that knows it";
const FOLLOWING: &str = "FOLLOWING this port is not available until the cut-over";

/// A batch is full with so many bytes of requests and replies.
const BATCH_BYTES: usize = 1 << 20;
/// How many requests a batch takes at first, and at most. Nobody knows how long the replies of other members will be, so it grows while they are short.
const BATCH_STEPS_FIRST: usize = 32;
const BATCH_STEPS_MAX: usize = 512;
/// So many requests are under way at a time in a batch that has met the rate of its bucket.
const THROTTLED_STEPS: usize = 8;
/// Large values need time to travel: each byte of a batch adds so many nanoseconds to its patience.
const NS_A_BYTE: u64 = 50;
/// Buffers that grew beyond this are freed after their batch.
const KEPT_BYTES: usize = 64 << 10;
/// About how many bytes a connection takes besides its buffers.
const FIXED_BYTES: usize = 2 << 10;

/// Who executes a request.
#[derive(Clone, Copy, Debug)]
enum Executor {
    /// This member, since any member can. Such a request is alone in its batch.
    Here,
    /// The primary of a slot. The request is about a key of it, and never waits for data.
    Key(Slot),
    /// The primary of a shard, on a connection also if that leads to this member: some commands need all that a RESP connection can do. The slot
    /// keeps such requests in their order, and may leave the shard meanwhile.
    Shard(ShardId, Slot),
}

/// The arguments of a request, and the place of the first one if it was located as a key.
type Request<'a> = (&'a [&'a [u8]], Option<Located>);

/// The client's connection is to end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Closed;

pub(crate) struct Adapter {
    pub(crate) thread: Rc<Thread>,
    pub(crate) session: Session,
    /// The next batch is refused beyond the rate of its bucket, instead of waiting.
    pub(crate) is_impatient: bool,
    /// How long a batch waits while none of its requests gets a reply.
    patience: Duration,
    caller: Rc<Caller>,
    waiter: Rc<Waiter>,
    steps: Vec<Step>,
    steps_max: usize,
    replies: ReplyBuf,
    /// The arguments of the requests that may have to be executed later, or again: their bytes, and where each one ends.
    kept: Vec<u8>,
    ends: Vec<usize>,
    /// When the batch began, and by which ring.
    began: Option<(Moment, Option<RingEpoch>)>,
    /// Some request could not begin at once. Those behind it have to look at their order.
    is_behind: bool,
    /// The client's bucket has a rate. Another member may then refuse a request and execute the next one, so a slot has one under way at a time.
    has_rate: bool,
    /// If the batch has met that rate: when it may go on.
    resumes_at: Option<Mono>,
    /// How long its requests are together.
    request_bytes: usize,
    /// What the connection holds besides the batch.
    others_bytes: usize,
}

/// One request of a batch.
struct Step {
    executor: Executor,
    /// Its arguments in `ends`.
    args: Range<usize>,
    is_read: bool,
    was_lost: bool,
    state: State,
}

enum State {
    /// It was not executed.
    Due,
    /// This member has executed it, and the gate says whether its reply holds.
    Gated {
        ticket: Ticket,
        after: Seq,
        reply: Range<usize>,
    },
    Asked {
        exchange: Rc<Exchange>,
        to: Holder,
    },
    Replied(Range<usize>),
}

impl Executor {
    fn slot(self) -> Option<Slot> {
        match self {
            Self::Here => None,
            Self::Key(slot) | Self::Shard(_, slot) => Some(slot),
        }
    }
}

impl Adapter {
    pub(crate) fn new(thread: Rc<Thread>, client: &Arc<Client>, patience: Duration) -> Self {
        let mut session = Session::connected(Arc::clone(client), &thread.shared.acl);
        // It is told when another member is the primary, and is neither redirected nor lent.
        session.is_forwarded = true;
        Self {
            session,
            is_impatient: false,
            patience,
            caller: Caller::new(Arc::clone(client)),
            waiter: Waiter::new(Arc::clone(client)),
            thread,
            steps: Vec::new(),
            steps_max: BATCH_STEPS_FIRST,
            replies: ReplyBuf::new(Protocol::Resp2),
            kept: Vec::new(),
            ends: Vec::new(),
            began: None,
            is_behind: false,
            has_rate: false,
            resumes_at: None,
            request_bytes: 0,
            others_bytes: 0,
        }
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.session.is_authenticated(&self.thread.shared.acl)
    }

    /// Adds a request to the batch, and returns its numbers: one for each member that executes it. Nothing may be awaited
    /// between the requests of one batch.
    pub(crate) fn add(&mut self, args: &[&[u8]]) -> Range<usize> {
        let spec = args.first().and_then(|name| lookup(name));
        let executor = match spec.map(|spec| route(Entry::Proxy { is_sharded: true }, self.session.db, spec, args)) {
            Some(Route::AllShards(_)) => return self.add_for_all_shards(args),
            Some(Route::Primary(slot)) => Executor::Key(slot),
            _ => Executor::Here,
        };
        self.add_request(executor, (args, None))..self.steps.len()
    }

    /// The same for a request whose first argument is this key.
    pub(crate) fn add_for_key(&mut self, key: Located, args: &[&[u8]]) -> usize {
        self.add_request(Executor::Key(key.slot()), (args, Some(key)))
    }

    fn add_request(&mut self, executor: Executor, request @ (args, _): Request<'_>) -> usize {
        let topology = self.thread.rings.newest();
        let ring = topology.as_ref().map(|topology| topology.ring.epoch);
        if self.began.is_none() {
            let db = self.session.bucket().map(|bucket| bucket.db);
            // Requests wait for the rate here. At the primary they would go on waiting after their client was told an error, and take the turns of later ones.
            self.session.is_impatient = db.is_some();
            let mut buckets =
                topology.iter().filter(|_| db.is_some()).flat_map(|topology| topology.ring.buckets.buckets.values());
            self.has_rate = buckets.any(|bucket| Some(bucket.database()) == db && bucket.requests_per_s.is_some());
        }
        let (moment, first_ring) = *self.began.get_or_insert_with(|| (Moment::read(), ring));
        let is_under_way =
            |step: &Step| step.executor.slot() == executor.slot() && matches!(step.state, State::Asked { .. });
        self.is_behind |= ring != first_ring || self.has_rate && self.steps.iter().any(is_under_way);
        self.request_bytes += args.iter().map(|arg| arg.len()).sum::<usize>();
        let state =
            if self.is_behind { State::Due } else { self.begin(executor, request, topology.as_deref(), moment) };
        self.is_behind |= matches!(state, State::Due);
        let has_written = matches!(state, State::Gated { ticket, .. } if ticket.kind == TicketKind::Write);
        let first = self.ends.len();
        if !has_written && !matches!(state, State::Replied(_)) {
            for arg in args {
                self.kept.extend_from_slice(arg);
                self.ends.push(self.kept.len());
            }
        }
        let is_read = args.first().and_then(|name| lookup(name)).is_some_and(|spec| spec.flags.has(Flags::READONLY));
        self.steps.push(Step { executor, args: first..self.ends.len(), is_read, was_lost: false, state });
        self.steps.len() - 1
    }

    /// Adds a request for the primary of each shard, and returns their numbers.
    fn add_for_all_shards(&mut self, args: &[&[u8]]) -> Range<usize> {
        let topology = self.thread.rings.newest();
        let shards = topology.iter().flat_map(|topology| &topology.ring.shards);
        let first = self.steps.len();
        for (id, range) in shards.filter_map(|(id, shard)| Some((*id, shard.slots.first()?))) {
            self.add_request(Executor::Shard(id, range.first), (args, None));
        }
        if self.steps.len() == first {
            // A ring that comes later has shards which would not be asked.
            let state = self.fail(NOT_EXECUTED);
            self.steps.push(Step { executor: Executor::Here, args: 0..0, is_read: true, was_lost: false, state });
        }
        first..self.steps.len()
    }

    pub(crate) fn is_full(&self) -> bool {
        // The replies of requests that have to wait are not known either.
        let steps_max = if self.is_behind { self.steps_max.min(BATCH_STEPS_FIRST) } else { self.steps_max };
        self.steps.len() >= steps_max || self.request_bytes + self.replies.len() >= BATCH_BYTES
    }

    /// Waits until each request of the batch has a reply.
    pub(crate) async fn settle(&mut self) -> Result<(), Closed> {
        let client = Arc::clone(&self.session.client);
        let (mut open_before, mut deadline, mut is_listed) = (usize::MAX, Mono::ZERO, false);
        let outcome = loop {
            // The poke is taken before the look at its cause.
            client.take_poke();
            // The time is read anew: a lease may have run out during the execution.
            let moment = Moment::read();
            let waits = self.advance(moment);
            if client.is_to_close() {
                break Err(Closed);
            }
            if waits.open == 0 {
                break Ok(());
            }
            if waits.open < std::mem::replace(&mut open_before, waits.open) {
                let for_size = Duration::from_nanos(NS_A_BYTE.saturating_mul(self.request_bytes as u64));
                deadline = moment.now.plus(self.patience.saturating_add(for_size));
            } else if moment.now >= deadline {
                self.give_up();
                break Ok(());
            }
            client.blocked.store(true, Ordering::Relaxed);
            let was_listed = is_listed && self.waiter.is_waiting();
            is_listed = waits.gate.is_some();
            if let Some(until) = waits.gate {
                let writes = matches!(until, Until::Answered(ticket, _) if ticket.kind == TicketKind::Write);
                let since = self.began.filter(|_| writes).map(|(began, _)| began.now);
                self.thread.waiters.wait(&self.waiter, until, since);
                if !was_listed {
                    // The gate may have changed just before the waiter was listed.
                    continue;
                }
            }
            self.note_holdings(self.others_bytes, 0);
            let left = deadline.since(moment.now);
            // Not all that lets a request begin changes the gate: a new ring does not, nor the end of a pause.
            let mut alarm = pin!(tokio::time::sleep(if waits.has_due { left.min(RETRY) } else { left }));
            poll_fn(|cx| {
                client.register(cx.waker());
                let is_woken = client.is_to_close() || client.is_poked() || is_listed && !self.waiter.is_waiting();
                if is_woken { Poll::Ready(()) } else { alarm.as_mut().poll(cx) }
            })
            .await;
        };
        self.is_impatient = false;
        self.session.forget_fetched();
        self.waiter.stop();
        client.blocked.store(false, Ordering::Relaxed);
        outcome
    }

    /// The reply to a request of a settled batch.
    pub(crate) fn reply(&self, number: usize) -> Result<Values<'_>, Refusal<'_>> {
        match self.steps.get(number).map(|step| &step.state) {
            Some(State::Replied(range)) => reply::read(self.replies.as_bytes().get(range.clone()).unwrap_or_default()),
            _ => Err(Refusal(UNKNOWN.as_bytes())),
        }
    }

    /// Executes one request as a batch of its own.
    pub(crate) async fn ask(&mut self, args: &[&[u8]]) -> Result<Result<Values<'_>, Refusal<'_>>, Closed> {
        self.clear();
        let number = self.add(args).start;
        self.settle().await?;
        Ok(self.reply(number))
    }

    /// Forgets the batch.
    pub(crate) fn clear(&mut self) {
        if self.replies.len() > 2 * BATCH_BYTES {
            self.steps_max = (self.steps_max / 2).max(1);
        } else if self.steps.len() >= self.steps_max && self.replies.len() < BATCH_BYTES / 2 {
            self.steps_max = (self.steps_max * 2).min(BATCH_STEPS_MAX);
        }
        self.steps.clear();
        self.ends.clear();
        self.kept.clear();
        self.replies.clear();
        (self.began, self.is_behind, self.resumes_at, self.request_bytes) = (None, false, None, 0);
        if self.kept.capacity().max(self.replies.capacity()) > KEPT_BYTES {
            self.shrink();
        }
    }

    /// Frees the buffers of a batch that was forgotten.
    pub(crate) fn shrink(&mut self) {
        (self.steps, self.ends, self.kept) = Default::default();
        self.replies.shrink();
    }

    /// Counts the batch and what else the connection holds against the memory of all clients. `free_bytes` of it are room that it could give back.
    pub(crate) fn note_holdings(&mut self, others_bytes: usize, free_bytes: usize) {
        self.others_bytes = others_bytes;
        let steps = self.steps.capacity() * size_of::<Step>();
        let own = FIXED_BYTES + steps + self.kept.capacity() + self.replies.capacity() + self.caller.held_bytes();
        let holdings = Holdings { query_free: free_bytes, total: own + others_bytes, ..Holdings::default() };
        self.session.client.note_holdings(holdings);
        self.thread.shared.registry.keep_within(self.thread.limits().memory_bytes_max);
    }

    /// Executes a request, or sends it to the member that does.
    fn begin(
        &mut self,
        executor: Executor,
        request @ (args, _): Request<'_>,
        topology: Option<&Topology>,
        moment: Moment,
    ) -> State {
        let slot = match (executor, topology) {
            (Executor::Here, _) => return self.execute(request, moment),
            (Executor::Key(slot), _) | (Executor::Shard(_, slot), None) => Some(slot),
            (Executor::Shard(shard, _), Some(topology)) => slot_of_shard(&topology.ring, shard),
        };
        let Some(slot) = slot else { return self.fail(SHARD_GONE) };
        let Some((topology, primary)) = topology.and_then(|topology| Some((topology, topology.primary_of(slot)?)))
        else {
            return State::Due;
        };
        if !topology.ring.has(Feature::OtherProtocols) {
            return self.fail(TOO_EARLY);
        }
        if follows(&topology.ring) {
            return self.fail(FOLLOWING);
        }
        let shared = &self.thread.shared;
        if primary == shared.holder && matches!(executor, Executor::Key(_)) {
            return self.execute(request, moment);
        }
        shared.note_use(moment.now);
        if let Some(spec) = args.first().and_then(|name| lookup(name)) {
            self.session.client.note_command(spec, shared.ms_of(moment.now));
        }
        let terms = terms_of(&mut self.session, Protocol::Resp2, false);
        // The exchange repeats nothing by itself: this member may be the next primary.
        let exchange = Exchange::new(&self.caller, &terms, vec![Part::new(Target::Slot(slot), args, false)], Join::ONE);
        Pool::of_thread().send(&self.thread, Some(topology), &exchange);
        State::Asked { exchange, to: primary }
    }

    fn execute(&mut self, request @ (args, _): Request<'_>, moment: Moment) -> State {
        let Self { thread, session, replies, .. } = self;
        let mark = replies.len();
        session.request_bytes = args.iter().map(|arg| arg.len()).sum();
        match dispatch::request(thread, session, request, moment, replies) {
            RequestOutcome::Replied => self.take_reply(mark, moment.now),
            RequestOutcome::Gated { ticket, after, .. } => State::Gated { ticket, after, reply: mark..replies.len() },
            // It is parked, or another member has become the primary.
            _ => {
                replies.truncate(mark);
                State::Due
            }
        }
    }

    /// What becomes of the request whose reply is at the end of the buffer, from `mark` on.
    fn take_reply(&mut self, mark: usize, now: Mono) -> State {
        let reply = self.replies.as_bytes().get(mark..).unwrap_or_default();
        let wait =
            if reply.starts_with(b"-") { reply::read(reply).err().and_then(Refusal::throttled_for) } else { None };
        let Some(wait) = wait.filter(|_| !self.is_impatient) else { return State::Replied(mark..self.replies.len()) };
        self.resumes_at = Some(now.plus(wait));
        self.replies.truncate(mark);
        State::Due
    }

    fn fail(&mut self, error: &str) -> State {
        let mark = self.replies.len();
        self.replies.error(error);
        State::Replied(mark..self.replies.len())
    }

    /// Does all that can be done without waiting.
    fn advance(&mut self, moment: Moment) -> Waits {
        let mut steps = std::mem::take(&mut self.steps);
        self.take_replies(&mut steps, moment.now);
        let mut waits = Waits::default();
        if steps.iter().any(|step| matches!(step.state, State::Due)) && self.begin_due(&mut steps, moment) {
            self.take_replies(&mut steps, moment.later().now);
        }
        for step in &steps {
            match step.state {
                State::Replied(_) => continue,
                State::Due => (waits.has_due, waits.gate) = (true, Some(Until::Changed)),
                State::Gated { ticket, after, .. } => waits.gate = waits.gate.or(Some(Until::Answered(ticket, after))),
                State::Asked { .. } => {}
            }
            waits.open += 1;
        }
        self.steps = steps;
        waits
    }

    /// Takes the replies that may leave, and finds the requests that are to be executed again.
    fn take_replies(&mut self, mut steps: &mut [Step], now: Mono) {
        let thread = Rc::clone(&self.thread);
        let look = thread.shared.gate.look(now);
        while let Some((step, behind)) = std::mem::take(&mut steps).split_first_mut() {
            let slot = step.executor.slot();
            // A request that is executed again must not show what a later one did.
            let is_overtaken = || {
                behind
                    .iter()
                    .any(|later| later.executor.slot() == slot && !later.is_read && !matches!(later.state, State::Due))
            };
            let next = match &mut step.state {
                State::Due | State::Replied(_) => None,
                State::Gated { ticket, after, reply } => match look.answer(ticket, *after) {
                    Answer::Send => {
                        if let Some((began, _)) = self.began.filter(|_| ticket.kind == TicketKind::Write) {
                            thread.counters.longest_writes.note(began.now, now);
                        }
                        Some(State::Replied(reply.clone()))
                    }
                    Answer::Wait => {
                        look.note_lease(ticket);
                        None
                    }
                    Answer::Close => Some(self.fail(UNKNOWN)),
                    Answer::Rerun if is_overtaken() => Some(self.fail(NOT_EXECUTED)),
                    Answer::Rerun => {
                        thread.counters.rerun().add(1);
                        Some(State::Due)
                    }
                },
                State::Asked { exchange, .. } => match exchange.progress() {
                    Progress::Answered => {
                        let mark = self.replies.len();
                        self.replies.raw(&exchange.reply());
                        match self.take_reply(mark, now) {
                            State::Due if is_overtaken() => Some(self.fail(NOT_EXECUTED)),
                            next => Some(next),
                        }
                    }
                    // Once only: its reply may be what ends the connection.
                    Progress::Lost if step.is_read && !step.was_lost && !is_overtaken() => {
                        step.was_lost = true;
                        Some(State::Due)
                    }
                    Progress::Lost => Some(self.fail(UNKNOWN)),
                    Progress::UnderWay => exchange.take_unsent().next().map(|_| State::Due),
                },
            };
            if let Some(next) = next {
                step.state = next;
            }
            steps = behind;
        }
    }

    /// Begins the requests that cannot overtake another one of their slot. Returns whether there were any.
    fn begin_due(&mut self, steps: &mut [Step], moment: Moment) -> bool {
        let topology = self.thread.rings.newest();
        let (kept, ends) = (std::mem::take(&mut self.kept), std::mem::take(&mut self.ends));
        // For each slot the member that has its earlier requests. `None` if one of them is still due.
        let mut earlier: BTreeMap<Option<Slot>, Option<Holder>> = BTreeMap::new();
        let mut has_begun = false;
        let mut under_way = steps.iter().filter(|step| matches!(step.state, State::Asked { .. })).count();
        for step in steps {
            if self.resumes_at.is_some_and(|at| moment.now < at || under_way >= THROTTLED_STEPS)
                || self.holds_too_much()
            {
                break;
            }
            let slot = step.executor.slot();
            let primary = || topology.as_ref()?.primary_of(slot?);
            if matches!(step.state, State::Due) && earlier.get(&slot).is_none_or(|to| to.is_some() && *to == primary())
            {
                let start = |number: usize| number.checked_sub(1).and_then(|last| ends.get(last).copied()).unwrap_or(0);
                let arg = |number: usize| kept.get(start(number)..start(number + 1)).unwrap_or_default();
                let args: Vec<&[u8]> = step.args.clone().map(arg).collect();
                step.state = self.begin(step.executor, (&args, None), topology.as_deref(), moment);
                has_begun |= !matches!(step.state, State::Due);
                under_way += usize::from(matches!(step.state, State::Asked { .. }));
            }
            match step.state {
                State::Due => drop(earlier.insert(slot, None)),
                State::Asked { .. } if self.has_rate => drop(earlier.insert(slot, None)),
                State::Asked { to, .. } => drop(earlier.entry(slot).or_insert(Some(to))),
                State::Gated { .. } | State::Replied(_) => {}
            }
        }
        (self.kept, self.ends) = (kept, ends);
        has_begun
    }

    /// Whether the connection is to end. Requests that had to wait may have replies of any length, which count as those of a RESP client do.
    fn holds_too_much(&mut self) -> bool {
        if self.replies.len() > BATCH_BYTES {
            self.note_holdings(self.others_bytes, 0);
            if self.replies.len() > self.thread.limits().replies.hard_bytes() {
                self.session.client.ask_to_close();
            }
        }
        self.session.client.is_to_close()
    }

    /// Gives an error to each request that has no reply.
    fn give_up(&mut self) {
        self.session.give_up_flush_of_tag();
        Pool::of_thread().withdraw(&self.caller);
        let mut steps = std::mem::take(&mut self.steps);
        for step in &mut steps {
            match step.state {
                State::Replied(_) => {}
                State::Due if matches!(step.executor, Executor::Here) => step.state = self.fail(UNFINISHED),
                State::Due => step.state = self.fail(NOT_EXECUTED),
                State::Gated { .. } | State::Asked { .. } => step.state = self.fail(UNKNOWN),
            }
        }
        self.steps = steps;
    }
}

/// What the requests of a batch wait for.
#[derive(Default)]
struct Waits {
    /// How many have no reply.
    open: usize,
    has_due: bool,
    gate: Option<Until>,
}
