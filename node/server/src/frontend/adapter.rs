//! Executes Redis commands for a memcached or HTTP client, on whichever member owns their keys.
//!
//! The adapter holds one batch of requests until each has a reply. A primary executes the requests for its own slots,
//! and a replica some of the reads. The others are proxied over pooled connections. Requests for one slot are executed
//! in order. No request waits forever: if it times out, or its outcome is unknown, it gets an error reply. Only a named
//! request ends the connection instead, so that its sidecar offers it again.

mod progress;
mod reply;

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use reply::{Refusal, ScanPage, Values};
use ringmaster_engine::{Flags, KeyLocation, Protocol, ReplyBuf, RequestName, lookup};
use ringmaster_replica::{Mono, Ticket, TicketKind};
use ringmaster_ring::{Feature, Holder, RingEpoch, Seq, ShardId, Slot};

use crate::commands::moment::Moment;
use crate::commands::proxying::client_settings;
use crate::commands::session::{RequestOutcome, Session};
use crate::commands::{dispatch, doubt};
use crate::proxy::merge::Join;
use crate::proxy::pool::Pool;
use crate::proxy::proxied::{Caller, Part, ProxiedRequest, SHARD_GONE, Target, slot_of_shard};
use crate::proxy::upstream::UNANSWERABLE;
use crate::routing::{ClientMode, Route, route};
use crate::state::following::follows;
use crate::state::registry::{Client, MemoryUsage};
use crate::state::thread::Thread;
use crate::state::topology::Topology;
use crate::state::wake::Waiter;

const NOT_EXECUTED: &str =
    "TRYAGAIN the request waited too long for the key's primary or for its bucket's rate, and was not executed";
const UNKNOWN: &str = "TRYAGAIN the key's primary has not confirmed the request, which may have been executed";
const FOLLOWING: &str = "FOLLOWING this port is not available until the cut-over";

/// A batch is full once its requests and replies take this many bytes.
const BATCH_BYTES: usize = 1 << 20;
/// The initial and the maximum number of requests in a batch. The size of other members' replies is not known in
/// advance, so the limit grows only while replies are short.
const BATCH_STEPS_FIRST: usize = 32;
const BATCH_STEPS_MAX: usize = 512;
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
    /// A member that only adds its statistics. The request is not retried.
    Optional(Holder),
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
    /// The client has a sidecar that hides failovers from it, so a batch waits for one.
    pub(crate) outlasts_failover: bool,
    /// The outcome of a named request is unknown.
    pub(crate) is_abandoned: bool,
    /// A lost member may have executed requests of the batch.
    is_in_doubt: bool,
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
    /// A primary has handed a request back because it would hold up others. The rest of the batch then uses private
    /// connections, again with one request in flight for each slot.
    is_stalled: bool,
    /// A request for this member's shard was proxied, and a read from its own copy could overtake it.
    has_proxied_own_slot: bool,
    /// A read from this replica's copy waits for a commit. It may have to be retried, so no request may overtake it.
    awaits_commit: bool,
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
    name: Option<Box<RequestName>>,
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

impl State {
    /// Whether this member has answered a read as a replica, and the gate has yet to approve the reply.
    fn awaits_commit(&self) -> bool {
        matches!(self, Self::Gated { ticket, .. } if ticket.kind == TicketKind::ReplicaRead)
    }
}

impl Executor {
    fn slot(self) -> Option<Slot> {
        match self {
            Self::Local | Self::Optional(_) => None,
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
            outlasts_failover: false,
            is_abandoned: false,
            is_in_doubt: false,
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
            is_stalled: false,
            has_proxied_own_slot: false,
            awaits_commit: false,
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

    /// Like [`Self::add`], for a request whose first argument is `key`. It gets the name that the session has for it.
    pub(crate) fn add_for_key(&mut self, key: KeyLocation, args: &[&[u8]]) -> usize {
        self.is_in_doubt |= self.session.request.is_in_doubt();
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
        let name = self.session.request.name.take().map(Box::new);
        self.steps.push(Step { executor, args: first..self.arg_ends.len(), is_read, was_lost: false, name, state });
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
            self.steps.push(Step {
                executor: Executor::Local,
                args: 0..0,
                is_read: true,
                was_lost: false,
                name: None,
                state,
            });
        }
        first..self.steps.len()
    }

    /// Adds a request for each replica that has statistics of its own, and returns the step numbers.
    pub(crate) fn add_for_replicas(&mut self, args: &[&[u8]]) -> Range<usize> {
        let first = self.steps.len();
        if let Some(topology) = self.thread.rings.newest() {
            let is_replica = |member: &Holder| topology.ring.shards.values().all(|shard| shard.primary != *member);
            for replica in topology.counting_members().filter(is_replica) {
                self.add_request(Executor::Optional(replica), (args, None));
            }
        }
        first..self.steps.len()
    }

    pub(crate) fn is_full(&self) -> bool {
        // The reply sizes of queued requests are unknown too, so keep the batch small.
        let steps_max = if self.has_backlog { self.steps_max.min(BATCH_STEPS_FIRST) } else { self.steps_max };
        self.steps.len() >= steps_max || self.request_bytes + self.replies.len() >= BATCH_BYTES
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
        (self.is_stalled, self.has_proxied_own_slot, self.awaits_commit, self.is_in_doubt) = Default::default();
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
            (Executor::Optional(member), _) => return self.proxy(Target::Optional(member), member, args, topology),
            (Executor::Key(slot), _) | (Executor::Shard(_, slot), None) => Some(slot),
            (Executor::Shard(shard, _), Some(topology)) => slot_of_shard(&topology.ring, shard),
        };
        let Some(slot) = slot else { return self.fail(SHARD_GONE) };
        let Some((topology, primary)) = topology.and_then(|topology| Some((topology, topology.primary_of(slot)?)))
        else {
            return State::Queued;
        };
        if follows(&topology.ring) {
            return self.fail(FOLLOWING);
        }
        let is_own_key = matches!(executor, Executor::Key(_)) && topology.is_mine(slot);
        if is_own_key && primary == self.thread.shared.holder {
            return self.execute(request, moment);
        }
        let spec = args.first().and_then(|name| lookup(name));
        if is_own_key && !self.has_proxied_own_slot && spec.is_some_and(|spec| spec.suits_any_copy(args)) {
            match self.read_own_copy(request, moment) {
                State::Queued => {}
                state => return state,
            }
        }
        if topology.is_mine(slot) {
            if self.awaits_commit {
                return State::Queued;
            }
            self.has_proxied_own_slot = true;
        }
        let clock = &self.thread.shared.clock;
        clock.record_use(moment.now);
        if let Some(spec) = spec {
            self.session.client.record_command(spec, clock.ms_of(moment.now));
        }
        self.proxy(Target::Slot(slot), primary, args, Some(topology))
    }

    fn proxy(&mut self, target: Target, to: Holder, args: &[&[u8]], topology: Option<&Topology>) -> State {
        let settings = client_settings(&self.thread, &mut self.session, Protocol::Resp2);
        // Passed as a write, so that only the adapter retries it: this member may be the next primary.
        let part = Part::new(target, args, false);
        part.is_private.set(self.is_stalled);
        if args.first().is_some_and(|name| *name == b"FLUSHDB") || self.thread.shared.traffic.is_sampled() {
            part.names_client.set(topology.is_some_and(|topology| topology.ring.has(Feature::NamedClients)));
        }
        let proxied = ProxiedRequest::new(&self.caller, &settings, vec![part], Join::ONE);
        proxied.name.set(self.session.request.name);
        Pool::of_thread().send(&self.thread, topology, &proxied);
        State::Proxied { proxied, to }
    }

    /// Tries to answer a read as a replica. A bucket's rate limit is enforced by the primary alone.
    fn read_own_copy(&mut self, request: Request<'_>, moment: Moment) -> State {
        if self.has_rate_limit {
            return State::Queued;
        }
        (self.session.request.tries_own_copy, self.session.request.follows_gated_reply) = (true, self.awaits_commit);
        let state = self.execute(request, moment);
        (self.session.request.tries_own_copy, self.session.request.follows_gated_reply) = (false, false);
        self.awaits_commit |= state.awaits_commit();
        state
    }

    fn execute(&mut self, request @ (args, _): Request<'_>, moment: Moment) -> State {
        let Self { thread, session, replies, .. } = self;
        let mark = replies.len();
        session.request.bytes = args.iter().map(|arg| arg.len()).sum();
        let mut outcome = dispatch::request(thread, session, request, moment, replies);
        if session.request.is_in_doubt() {
            outcome = doubt::distrust_error(thread, session, outcome, (replies, mark));
        }
        match outcome {
            RequestOutcome::Close if replies.as_bytes().get(mark..) == Some(UNANSWERABLE) => {
                session.client.request_close();
                self.has_backlog = true;
                self.fail(UNKNOWN)
            }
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

    /// Handles a request whose outcome is unknown. A named one ends the connection, or only its link.
    fn lose(&mut self, is_named: bool, is_offered_again: bool) -> State {
        if is_named {
            self.is_abandoned |= is_offered_again;
            self.session.client.request_close();
        }
        self.fail(UNKNOWN)
    }

    fn fail(&mut self, error: &str) -> State {
        let mark = self.replies.len();
        self.replies.error(if self.is_in_doubt { UNKNOWN } else { error });
        State::Replied(mark..self.replies.len())
    }
}
