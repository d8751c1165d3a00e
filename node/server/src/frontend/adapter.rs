//! Executes Redis commands for a memcached or HTTP client, on whichever member owns their keys.
//!
//! The adapter holds one batch of requests until each has a reply. This member executes the requests for its own slots,
//! under the gate, and proxies the others over pooled connections. Requests for one slot are executed in order. No
//! request waits forever or closes the client's connection: if it times out, or its outcome is unknown, it gets an
//! error reply.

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

pub(crate) use reply::{Refusal, ScanPage, Values};
use ringmaster_engine::{Flags, KeyLocation, Protocol, ReplyBuf, lookup};
use ringmaster_replica::{Answer, Mono, Ticket, TicketKind};
use ringmaster_ring::{Feature, Holder, RingEpoch, Seq, ShardId, Slot};

use crate::commands::dispatch;
use crate::commands::moment::Moment;
use crate::commands::proxying::client_settings;
use crate::commands::session::{RequestOutcome, Session};
use crate::proxy::merge::Join;
use crate::proxy::pool::Pool;
use crate::proxy::proxied::{Caller, Part, Progress, ProxiedRequest, SHARD_GONE, Target, slot_of_shard};
use crate::proxy::upstream::RETRY;
use crate::routing::{ClientMode, Route, route};
use crate::state::following::follows;
use crate::state::registry::{Client, MemoryUsage};
use crate::state::thread::Thread;
use crate::state::topology::Topology;
use crate::state::wake::{WaitCondition, Waiter};

const NOT_EXECUTED: &str =
    "TRYAGAIN the request waited too long for the key's primary or for its bucket's rate, and was not executed";
const UNKNOWN: &str = "TRYAGAIN the key's primary has not confirmed the request, which may have been executed";
const UNFINISHED: &str = "TRYAGAIN the request has waited too long, and may have been executed in part";
const TOO_EARLY: &str = "TRYAGAIN this port serves data once all members have a version that knows it";
const FOLLOWING: &str = "FOLLOWING this port is not available until the cut-over";

/// A batch is full once its requests and replies take this many bytes.
const BATCH_BYTES: usize = 1 << 20;
/// The initial and the maximum number of requests in a batch. The size of other members' replies is not known in
/// advance, so the limit grows only while replies are short.
const BATCH_STEPS_FIRST: usize = 32;
const BATCH_STEPS_MAX: usize = 512;
/// The maximum number of requests in flight once a batch has hit its bucket's rate limit.
const THROTTLED_STEPS: usize = 8;
/// Large values take time to transfer, so each request byte adds this many nanoseconds to the batch's timeout.
const TIMEOUT_NS_PER_BYTE: u64 = 50;
/// Buffers that grew beyond this are freed after their batch.
const RETAINED_BYTES_MAX: usize = 64 << 10;
/// About how many bytes a connection takes besides its buffers.
const FIXED_BYTES: usize = 2 << 10;

/// The member that executes a request.
#[derive(Clone, Copy, Debug)]
enum Executor {
    /// This member, because any member can execute the request. Such a request is the only one in its batch.
    Local,
    /// The primary of a slot. The request accesses a key in that slot, and never blocks.
    Key(Slot),
    /// The primary of a shard. The request is proxied even if the primary is this member, because some commands need a
    /// full RESP connection. The slot only keeps such requests in order, and may migrate to another shard meanwhile.
    Shard(ShardId, Slot),
}

/// A request's arguments, and the location of its key if that was already looked up.
type Request<'a> = (&'a [&'a [u8]], Option<KeyLocation>);

/// The client's connection must be closed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disconnect;

pub(crate) struct Adapter {
    pub(crate) thread: Rc<Thread>,
    pub(crate) session: Session,
    /// If the next batch exceeds its bucket's rate limit, it is rejected instead of delayed.
    pub(crate) rejects_when_throttled: bool,
    /// How long a batch waits while none of its requests gets a reply.
    timeout: Duration,
    caller: Rc<Caller>,
    waiter: Rc<Waiter>,
    steps: Vec<Step>,
    steps_max: usize,
    replies: ReplyBuf,
    /// The arguments of requests that may be executed later or retried: their concatenated bytes, and the end offset of
    /// each.
    arg_bytes: Vec<u8>,
    arg_ends: Vec<usize>,
    /// When the batch began, and the ring's epoch at that time.
    began: Option<(Moment, Option<RingEpoch>)>,
    /// A request could not start immediately, so later requests must take care not to overtake it.
    has_backlog: bool,
    /// The client's bucket has a rate limit. Another member may then reject one request and execute the next, so each
    /// slot has only one request in flight.
    has_rate_limit: bool,
    /// When the batch may resume, if it has hit the rate limit.
    resumes_at: Option<Mono>,
    /// The total size of the batch's requests.
    request_bytes: usize,
    /// The connection's memory use besides the batch.
    others_bytes: usize,
}

/// One request of a batch.
struct Step {
    executor: Executor,
    /// The indices of the request's arguments in `arg_ends`.
    args: Range<usize>,
    is_read: bool,
    was_lost: bool,
    state: State,
}

enum State {
    /// The request has not been executed yet.
    Queued,
    /// This member has executed the request, and the gate decides whether the reply may be sent.
    Gated {
        ticket: Ticket,
        after: Seq,
        reply: Range<usize>,
    },
    Proxied {
        proxied: Rc<ProxiedRequest>,
        to: Holder,
    },
    Replied(Range<usize>),
}

impl Executor {
    fn slot(self) -> Option<Slot> {
        match self {
            Self::Local => None,
            Self::Key(slot) | Self::Shard(_, slot) => Some(slot),
        }
    }
}

impl Adapter {
    pub(crate) fn new(thread: Rc<Thread>, client: &Arc<Client>, timeout: Duration) -> Self {
        let mut session = Session::for_new_client(Arc::clone(client), &thread.shared.acl);
        // If another member is the primary, the dispatcher reports that to the adapter instead of redirecting or
        // forwarding the client.
        session.peer.is_forwarded = true;
        Self {
            session,
            rejects_when_throttled: false,
            timeout,
            caller: Caller::new(Arc::clone(client)),
            waiter: Waiter::new(Arc::clone(client)),
            thread,
            steps: Vec::new(),
            steps_max: BATCH_STEPS_FIRST,
            replies: ReplyBuf::new(Protocol::Resp2),
            arg_bytes: Vec::new(),
            arg_ends: Vec::new(),
            began: None,
            has_backlog: false,
            has_rate_limit: false,
            resumes_at: None,
            request_bytes: 0,
            others_bytes: 0,
        }
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.session.identity.is_authenticated(&self.thread.shared.acl)
    }

    /// Adds a request to the batch, and returns its step numbers: one for each member that executes it. The caller must
    /// not await between the requests of one batch.
    pub(crate) fn add(&mut self, args: &[&[u8]]) -> Range<usize> {
        let spec = args.first().and_then(|name| lookup(name));
        let executor = match spec.map(|spec| route(ClientMode::Proxy { is_sharded: true }, self.session.db, spec, args))
        {
            Some(Route::AllShards(_)) => return self.add_for_all_shards(args),
            Some(Route::Primary(slot)) => Executor::Key(slot),
            _ => Executor::Local,
        };
        self.add_request(executor, (args, None))..self.steps.len()
    }

    /// Like [`Self::add`], for a request whose first argument is `key`.
    pub(crate) fn add_for_key(&mut self, key: KeyLocation, args: &[&[u8]]) -> usize {
        self.add_request(Executor::Key(key.slot()), (args, Some(key)))
    }

    fn add_request(&mut self, executor: Executor, request @ (args, _): Request<'_>) -> usize {
        let topology = self.thread.rings.newest();
        let ring = topology.as_ref().map(|topology| topology.ring.epoch);
        if self.began.is_none() {
            let db = self.session.identity.bucket().map(|bucket| bucket.db);
            // Throttled requests wait here. At the primary they would keep waiting after their client got a timeout
            // error, and use up the quota of later requests.
            self.session.peer.rejects_when_throttled = db.is_some();
            let mut buckets =
                topology.iter().filter(|_| db.is_some()).flat_map(|topology| topology.ring.buckets.buckets.values());
            self.has_rate_limit =
                buckets.any(|bucket| Some(bucket.database()) == db && bucket.requests_per_s.is_some());
        }
        let (moment, first_ring) = *self.began.get_or_insert_with(|| (Moment::read(), ring));
        let is_in_flight =
            |step: &Step| step.executor.slot() == executor.slot() && matches!(step.state, State::Proxied { .. });
        self.has_backlog |= ring != first_ring || self.has_rate_limit && self.steps.iter().any(is_in_flight);
        self.request_bytes += args.iter().map(|arg| arg.len()).sum::<usize>();
        let state =
            if self.has_backlog { State::Queued } else { self.begin(executor, request, topology.as_deref(), moment) };
        self.has_backlog |= matches!(state, State::Queued);
        let has_written = matches!(state, State::Gated { ticket, .. } if ticket.kind == TicketKind::Write);
        let first = self.arg_ends.len();
        if !has_written && !matches!(state, State::Replied(_)) {
            for arg in args {
                self.arg_bytes.extend_from_slice(arg);
                self.arg_ends.push(self.arg_bytes.len());
            }
        }
        let is_read = args.first().and_then(|name| lookup(name)).is_some_and(|spec| spec.flags.has(Flags::READONLY));
        self.steps.push(Step { executor, args: first..self.arg_ends.len(), is_read, was_lost: false, state });
        self.steps.len() - 1
    }

    /// Adds a request for the primary of each shard, and returns the step numbers.
    fn add_for_all_shards(&mut self, args: &[&[u8]]) -> Range<usize> {
        let topology = self.thread.rings.newest();
        let shards = topology.iter().flat_map(|topology| &topology.ring.shards);
        let first = self.steps.len();
        for (id, range) in shards.filter_map(|(id, shard)| Some((*id, shard.slots.first()?))) {
            self.add_request(Executor::Shard(id, range.first), (args, None));
        }
        if self.steps.len() == first {
            // There are no shards yet. Waiting would not help: the shards of a later ring would not get the request.
            let state = self.fail(NOT_EXECUTED);
            self.steps.push(Step { executor: Executor::Local, args: 0..0, is_read: true, was_lost: false, state });
        }
        first..self.steps.len()
    }

    pub(crate) fn is_full(&self) -> bool {
        // The reply sizes of queued requests are unknown too, so keep the batch small.
        let steps_max = if self.has_backlog { self.steps_max.min(BATCH_STEPS_FIRST) } else { self.steps_max };
        self.steps.len() >= steps_max || self.request_bytes + self.replies.len() >= BATCH_BYTES
    }

    /// Waits until each request of the batch has a reply.
    pub(crate) async fn complete(&mut self) -> Result<(), Disconnect> {
        let client = Arc::clone(&self.session.client);
        let (mut pending_before, mut deadline, mut is_listed) = (usize::MAX, Mono::ZERO, false);
        let outcome = loop {
            // Clear the wakeup flag before checking its cause, so that no wakeup is lost.
            client.take_poke();
            // Read the clock again: a lease may have expired during execution.
            let moment = Moment::read();
            let waits = self.advance(moment);
            if client.should_close() {
                break Err(Disconnect);
            }
            if waits.pending == 0 {
                break Ok(());
            }
            if waits.pending < std::mem::replace(&mut pending_before, waits.pending) {
                let for_size = Duration::from_nanos(TIMEOUT_NS_PER_BYTE.saturating_mul(self.request_bytes as u64));
                deadline = moment.now.plus(self.timeout.saturating_add(for_size));
            } else if moment.now >= deadline {
                self.fail_unanswered();
                break Ok(());
            }
            client.blocked.store(true, Ordering::Relaxed);
            let was_listed = is_listed && self.waiter.is_waiting();
            is_listed = waits.gate.is_some();
            if let Some(until) = waits.gate {
                let writes = matches!(until, WaitCondition::Answered(ticket, _) if ticket.kind == TicketKind::Write);
                let since = self.began.filter(|_| writes).map(|(began, _)| began.now);
                self.thread.waiters.wait(&self.waiter, until, since);
                if !was_listed {
                    // The gate may have changed just before the waiter was registered.
                    continue;
                }
            }
            self.record_memory(self.others_bytes, 0);
            let left = deadline.since(moment.now);
            // Poll while requests are queued: a new ring or the end of a pause lets them start without changing the
            // gate.
            let mut alarm = pin!(tokio::time::sleep(if waits.has_queued { left.min(RETRY) } else { left }));
            poll_fn(|cx| {
                client.register(cx.waker());
                let is_woken = client.should_close() || client.is_poked() || is_listed && !self.waiter.is_waiting();
                if is_woken { Poll::Ready(()) } else { alarm.as_mut().poll(cx) }
            })
            .await;
        };
        self.rejects_when_throttled = false;
        self.session.clear_fetches();
        self.waiter.stop();
        client.blocked.store(false, Ordering::Relaxed);
        outcome
    }

    /// The reply to one request, after [`Self::complete`].
    pub(crate) fn reply(&self, number: usize) -> Result<Values<'_>, Refusal<'_>> {
        reply::read(self.reply_bytes(number)?)
    }

    /// Like [`Self::reply`], for SCAN.
    pub(crate) fn scan_page(&self, number: usize) -> Result<ScanPage, Refusal<'_>> {
        reply::read_scan_page(self.reply_bytes(number)?)
    }

    fn reply_bytes(&self, number: usize) -> Result<&[u8], Refusal<'_>> {
        match self.steps.get(number).map(|step| &step.state) {
            Some(State::Replied(range)) => Ok(self.replies.as_bytes().get(range.clone()).unwrap_or_default()),
            _ => Err(Refusal(UNKNOWN.as_bytes())),
        }
    }

    /// Executes one request as a batch of its own.
    pub(crate) async fn call(&mut self, args: &[&[u8]]) -> Result<Result<Values<'_>, Refusal<'_>>, Disconnect> {
        self.clear();
        let number = self.add(args).start;
        self.complete().await?;
        Ok(self.reply(number))
    }

    /// Discards the batch, and adapts the size of the next one to the size of the replies.
    pub(crate) fn clear(&mut self) {
        if self.replies.len() > 2 * BATCH_BYTES {
            self.steps_max = (self.steps_max / 2).max(1);
        } else if self.steps.len() >= self.steps_max && self.replies.len() < BATCH_BYTES / 2 {
            self.steps_max = (self.steps_max * 2).min(BATCH_STEPS_MAX);
        }
        self.steps.clear();
        self.arg_ends.clear();
        self.arg_bytes.clear();
        self.replies.clear();
        (self.began, self.has_backlog, self.resumes_at, self.request_bytes) = (None, false, None, 0);
        if self.arg_bytes.capacity().max(self.replies.capacity()) > RETAINED_BYTES_MAX {
            self.shrink();
        }
    }

    /// Frees the buffers after [`Self::clear`].
    pub(crate) fn shrink(&mut self) {
        (self.steps, self.arg_ends, self.arg_bytes) = Default::default();
        self.replies.shrink();
    }

    /// Counts the batch and the connection's other buffers (`others_bytes`) against the memory limit for all clients.
    /// `free_bytes` of those are unused capacity.
    pub(crate) fn record_memory(&mut self, others_bytes: usize, free_bytes: usize) {
        self.others_bytes = others_bytes;
        let steps = self.steps.capacity() * size_of::<Step>();
        let own = FIXED_BYTES + steps + self.arg_bytes.capacity() + self.replies.capacity() + self.caller.held_bytes();
        let usage = MemoryUsage { query_free: free_bytes, total: own + others_bytes, ..MemoryUsage::default() };
        self.session.client.record_memory(usage);
        self.thread.shared.registry.enforce_memory_limit(self.thread.limits().memory_bytes_max);
    }

    /// Executes a request here, or proxies it to the responsible member.
    fn begin(
        &mut self,
        executor: Executor,
        request @ (args, _): Request<'_>,
        topology: Option<&Topology>,
        moment: Moment,
    ) -> State {
        let slot = match (executor, topology) {
            (Executor::Local, _) => return self.execute(request, moment),
            (Executor::Key(slot), _) | (Executor::Shard(_, slot), None) => Some(slot),
            (Executor::Shard(shard, _), Some(topology)) => slot_of_shard(&topology.ring, shard),
        };
        let Some(slot) = slot else { return self.fail(SHARD_GONE) };
        let Some((topology, primary)) = topology.and_then(|topology| Some((topology, topology.primary_of(slot)?)))
        else {
            return State::Queued;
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
        shared.clock.record_use(moment.now);
        if let Some(spec) = args.first().and_then(|name| lookup(name)) {
            self.session.client.record_command(spec, shared.clock.ms_of(moment.now));
        }
        let settings = client_settings(&self.thread, &mut self.session, Protocol::Resp2);
        // Passed as a write, so that only the adapter retries it: this member may be the next primary.
        let proxied =
            ProxiedRequest::new(&self.caller, &settings, vec![Part::new(Target::Slot(slot), args, false)], Join::ONE);
        Pool::of_thread().send(&self.thread, Some(topology), &proxied);
        State::Proxied { proxied, to: primary }
    }

    fn execute(&mut self, request @ (args, _): Request<'_>, moment: Moment) -> State {
        let Self { thread, session, replies, .. } = self;
        let mark = replies.len();
        session.request.bytes = args.iter().map(|arg| arg.len()).sum();
        match dispatch::request(thread, session, request, moment, replies) {
            RequestOutcome::Replied => self.take_reply(mark, moment.now),
            RequestOutcome::Gated { ticket, after, .. } => State::Gated { ticket, after, reply: mark..replies.len() },
            // The request is parked, or another member has become the primary.
            _ => {
                replies.truncate(mark);
                State::Queued
            }
        }
    }

    /// Returns the next state of the request whose reply starts at `mark` and ends the buffer. A throttled request is
    /// queued again, unless `rejects_when_throttled` is set.
    fn take_reply(&mut self, mark: usize, now: Mono) -> State {
        let reply = self.replies.as_bytes().get(mark..).unwrap_or_default();
        let wait =
            if reply.starts_with(b"-") { reply::read(reply).err().and_then(Refusal::throttled_for) } else { None };
        let Some(wait) = wait.filter(|_| !self.rejects_when_throttled) else {
            return State::Replied(mark..self.replies.len());
        };
        self.resumes_at = Some(now.plus(wait));
        self.replies.truncate(mark);
        State::Queued
    }

    fn fail(&mut self, error: &str) -> State {
        let mark = self.replies.len();
        self.replies.error(error);
        State::Replied(mark..self.replies.len())
    }

    /// Makes as much progress as is possible without waiting.
    fn advance(&mut self, moment: Moment) -> BatchWait {
        let mut steps = std::mem::take(&mut self.steps);
        self.take_replies(&mut steps, moment.now);
        let mut waits = BatchWait::default();
        if steps.iter().any(|step| matches!(step.state, State::Queued)) && self.begin_queued(&mut steps, moment) {
            self.take_replies(&mut steps, moment.refreshed().now);
        }
        for step in &steps {
            match step.state {
                State::Replied(_) => continue,
                State::Queued => (waits.has_queued, waits.gate) = (true, Some(WaitCondition::Changed)),
                State::Gated { ticket, after, .. } => {
                    waits.gate = waits.gate.or(Some(WaitCondition::Answered(ticket, after)))
                }
                State::Proxied { .. } => {}
            }
            waits.pending += 1;
        }
        self.steps = steps;
        waits
    }

    /// Collects the replies that may be sent, and queues the requests that must be retried.
    fn take_replies(&mut self, mut steps: &mut [Step], now: Mono) {
        let thread = Rc::clone(&self.thread);
        let snapshot = thread.shared.gate.snapshot(now);
        while let Some((step, rest)) = std::mem::take(&mut steps).split_first_mut() {
            let slot = step.executor.slot();
            // A retried request must not observe the effects of a later one.
            let is_overtaken = || {
                rest.iter().any(|later| {
                    later.executor.slot() == slot && !later.is_read && !matches!(later.state, State::Queued)
                })
            };
            let next = match &mut step.state {
                State::Queued | State::Replied(_) => None,
                State::Gated { ticket, after, reply } => match snapshot.answer(ticket, *after) {
                    Answer::Send => {
                        if let Some((began, _)) = self.began.filter(|_| ticket.kind == TicketKind::Write) {
                            thread.counters.longest_writes.record(began.now, now);
                        }
                        Some(State::Replied(reply.clone()))
                    }
                    Answer::Wait => {
                        snapshot.record_lease(ticket);
                        None
                    }
                    Answer::Close => Some(self.fail(UNKNOWN)),
                    Answer::Rerun if is_overtaken() => Some(self.fail(NOT_EXECUTED)),
                    Answer::Rerun => {
                        thread.counters.rerun().add(1);
                        Some(State::Queued)
                    }
                },
                State::Proxied { proxied, .. } => match proxied.progress() {
                    Progress::Answered => {
                        let mark = self.replies.len();
                        self.replies.raw(&proxied.reply());
                        match self.take_reply(mark, now) {
                            State::Queued if is_overtaken() => Some(self.fail(NOT_EXECUTED)),
                            next => Some(next),
                        }
                    }
                    // Retry only once: this read's oversized reply may be the reason why the connection was closed.
                    Progress::Lost if step.is_read && !step.was_lost && !is_overtaken() => {
                        step.was_lost = true;
                        Some(State::Queued)
                    }
                    Progress::Lost => Some(self.fail(UNKNOWN)),
                    Progress::InFlight => proxied.take_unsent().next().map(|_| State::Queued),
                },
            };
            if let Some(next) = next {
                step.state = next;
            }
            steps = rest;
        }
    }

    /// Starts the queued requests that cannot overtake an earlier request for their slot. Returns whether any started.
    fn begin_queued(&mut self, steps: &mut [Step], moment: Moment) -> bool {
        let topology = self.thread.rings.newest();
        let (arg_bytes, arg_ends) = (std::mem::take(&mut self.arg_bytes), std::mem::take(&mut self.arg_ends));
        // For each slot, the member to which its earlier requests were sent. `None` if later requests must wait.
        let mut earlier: BTreeMap<Option<Slot>, Option<Holder>> = BTreeMap::new();
        let mut has_begun = false;
        let mut in_flight = steps.iter().filter(|step| matches!(step.state, State::Proxied { .. })).count();
        for step in steps {
            if self.resumes_at.is_some_and(|at| moment.now < at || in_flight >= THROTTLED_STEPS)
                || self.exceeds_limits()
            {
                break;
            }
            let slot = step.executor.slot();
            let primary = || topology.as_ref()?.primary_of(slot?);
            if matches!(step.state, State::Queued)
                && earlier.get(&slot).is_none_or(|to| to.is_some() && *to == primary())
            {
                let start =
                    |number: usize| number.checked_sub(1).and_then(|last| arg_ends.get(last).copied()).unwrap_or(0);
                let arg = |number: usize| arg_bytes.get(start(number)..start(number + 1)).unwrap_or_default();
                let args: Vec<&[u8]> = step.args.clone().map(arg).collect();
                step.state = self.begin(step.executor, (&args, None), topology.as_deref(), moment);
                has_begun |= !matches!(step.state, State::Queued);
                in_flight += usize::from(matches!(step.state, State::Proxied { .. }));
            }
            match step.state {
                State::Queued => drop(earlier.insert(slot, None)),
                State::Proxied { .. } if self.has_rate_limit => drop(earlier.insert(slot, None)),
                State::Proxied { to, .. } => drop(earlier.entry(slot).or_insert(Some(to))),
                State::Gated { .. } | State::Replied(_) => {}
            }
        }
        (self.arg_bytes, self.arg_ends) = (arg_bytes, arg_ends);
        has_begun
    }

    /// Enforces the client's memory limits, and returns whether the connection must be closed. Delayed requests may
    /// have replies of any size, which count against the same limits as a RESP client's.
    fn exceeds_limits(&mut self) -> bool {
        if self.replies.len() > BATCH_BYTES {
            self.record_memory(self.others_bytes, 0);
            if self.replies.len() > self.thread.limits().replies.hard_bytes() {
                self.session.client.request_close();
            }
        }
        self.session.client.should_close()
    }

    /// Sets an error reply for each request that has none.
    fn fail_unanswered(&mut self) {
        self.session.pending.abandon_tag_flush();
        Pool::of_thread().withdraw(&self.caller);
        let mut steps = std::mem::take(&mut self.steps);
        for step in &mut steps {
            match step.state {
                State::Replied(_) => {}
                State::Queued if matches!(step.executor, Executor::Local) => step.state = self.fail(UNFINISHED),
                State::Queued => step.state = self.fail(NOT_EXECUTED),
                State::Gated { .. } | State::Proxied { .. } => step.state = self.fail(UNKNOWN),
            }
        }
        self.steps = steps;
    }
}

/// What the requests of a batch wait for.
#[derive(Default)]
struct BatchWait {
    /// The number of requests without a reply.
    pending: usize,
    has_queued: bool,
    gate: Option<WaitCondition>,
}
