//! A pinned connection: this member forwards one client's requests to the primary over a dedicated upstream connection.
//!
//! With cluster mode off, a client that is not cluster-aware may connect to any member, and stays connected while the
//! primary changes. Its connection is pinned for good at the first request that cannot use a pooled connection. In
//! cluster mode a connection is pinned only temporarily, such as just after a handover ([`TempForwarding`]).
//!
//! This module owns the client's socket from the first request that this member may not execute, until the connection
//! or the temporary forwarding ends. Replies are streamed to the client as they arrive, and each request is kept until
//! its reply has been passed on.
//!
//! A member that is no longer the primary replies MOVED to the first request that it has not executed, and executes
//! none after it. Those requests are then sent to the next primary, preceded by the client's connection state. A
//! transaction is resent as a whole. If a primary disappears without such a reply, the outcome of its requests is
//! unknown, and the client's connection is closed. A subscriber keeps receiving messages from the former primary until
//! the next one has its subscriptions.
//!
//! ```text
//! input:  sent, and in MULTI answered with QUEUED │ sent │ not yet sent │ incomplete
//!         └──────────── `sent[..answered]`        └──── `sent[..]` ────┘
//! ```

mod effects;
mod encryption;
mod listening;
mod overlap;
mod sidecar;
mod temp_forwarding;
pub(crate) mod time_left;

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use effects::{Effect, Request};
use overlap::Overlap;
use ringmaster_engine::{ParseLimits, Protocol};
use ringmaster_replica::Mono;
use ringmaster_ring::{Holder, Shard, Slot};
use ringmaster_runtime::env::boot_now;
use temp_forwarding::Failure;
pub(crate) use temp_forwarding::{ForwardingState, ResumedConnection, TempForwarding};
use tokio::time::Sleep;

use super::connection_state::{ConnectionState, ReplyMode};
use super::introduction::Introduction;
use super::naming::write_marker;
use super::sidecar::{Handover, Sidecar};
use super::upstream::{
    self, BACKLOG_BYTES_MAX, DIAL_TIMEOUT, Destination, READ_AHEAD_BYTES_MAX, RETRY, Reply, ReplyOptions,
    SESSION_STATE, Upstream, UpstreamError, UpstreamEvent, former_reply_timeout, free_if_empty, sleep_or_pending,
    tls_to_members,
};
use crate::net::input::Input;
use crate::net::requests::Requests;
use crate::net::stream::ClientStream;
use crate::state::mail::encode;
use crate::state::pubsub::Subscriptions;
use crate::state::pubsub::duplicates::Sender;
use crate::state::registry::{Client, MemoryUsage, Registration};
use crate::state::retirement::{closes_with_reply, closes_with_reset, is_close_due};
use crate::state::thread::Thread;
use crate::state::topology::{Topology, ring_changes};

/// How many requests may wait for their replies.
const SENT_MAX: usize = 4_096;
/// While no request waits, the pauses between attempts to reach the primary grow up to this.
const RETRY_MAX: Duration = Duration::from_millis(100);
/// The connect timeout for handover forwarding. If a NetworkPolicy blocks traffic between members, the connection never
/// succeeds.
const HANDOVER_DIAL_TIMEOUT: Duration = Duration::from_millis(100);

/// The parts of a connection that is about to be pinned. The input's current request is the first one to forward.
pub(crate) struct Parts {
    pub(crate) thread: Rc<Thread>,
    pub(crate) stream: ClientStream,
    pub(crate) registration: Registration,
    pub(crate) input: Input,
    pub(crate) limits: ParseLimits,
    pub(crate) transfer: SessionTransfer,
    /// If the current request has already blocked at this member: its offset in the input, and its deadline.
    pub(crate) waits_until: Option<(u64, Option<Mono>)>,
    /// Set if the connection is pinned only temporarily. `None` with cluster mode off.
    pub(crate) temporary: Option<TempForwarding>,
    pub(crate) sidecar: Option<Rc<Sidecar>>,
}

/// The session state that is transferred to the next member.
pub(crate) struct SessionTransfer {
    pub(crate) state: ConnectionState,
    /// Which replies the client wants.
    pub(crate) mode: ReplyMode,
    /// A transaction that the client began here. The client already has the replies to these requests.
    pub(crate) begun: Requests,
    /// One of its requests was refused.
    pub(crate) is_aborted: bool,
    /// One of its requests changes the connection's state.
    pub(crate) has_queued_state: bool,
    /// The client's subscriptions at this member. They end shortly after the primary has them.
    pub(crate) subscriptions: Option<Box<Subscriptions>>,
}

/// Forwards until either side closes the connection, or until this member resumes serving it. In that case, returns the
/// connection.
pub(crate) async fn run(parts: Parts) -> Option<ResumedConnection> {
    let Parts { thread, stream, registration, input, limits, transfer, waits_until, mut temporary, sidecar } = parts;
    let SessionTransfer { state, mode, begun, is_aborted, has_queued_state, subscriptions } = transfer;
    let in_transaction = begun.replies() > 0;
    let watches = state.has_lost_watch() || temporary.as_ref().is_some_and(|temporary| temporary.watches);
    let last_primary = subscriptions.as_ref().filter(|here| here.began_at_primary).map(|_| thread.shared.holder);
    let overlap = subscriptions.map(Overlap::with_member_itself);
    if temporary.as_ref().is_none_or(|temporary| temporary.is_first) {
        thread.counters.forwarded().add(1);
    }
    let upstream = temporary.as_mut().and_then(|temporary| temporary.reuse_connection(&state, &begun));
    let mut forward = PinnedConnection {
        client: Arc::clone(&registration.client),
        registration,
        thread,
        stream,
        input,
        limits,
        state,
        mode,
        begun,
        waits_until,
        to_client: Vec::new(),
        messages: VecDeque::new(),
        message_bytes: 0,
        sent: VecDeque::new(),
        answered: 0,
        unsent: 0,
        in_transaction,
        is_queueing: in_transaction,
        has_queued_state,
        may_have_changed: has_queued_state,
        awaits_report: false,
        last_primary,
        watches,
        ending: false,
        is_input_closed: false,
        reads_ahead: false,
        upstream,
        overlap,
        attempts: temporary.as_ref().map_or(0, |temporary| temporary.tries),
        reply_timeout: None,
        close_timer: None,
        temporary,
        sidecar: sidecar.map(|sidecar| sidecar::WithSidecar::new(sidecar, is_aborted)),
    };
    forward.take_mail();
    let mut rings = forward.thread.shared.rings.get().cloned();
    while forward.turn().is_continue() {
        if forward.can_hand_over() {
            if Box::pin(forward.hand_over()).await == Handover::Done {
                return None;
            }
            continue;
        }
        let unread_bytes = forward.unread_bytes();
        let event = tokio::select! {
            is_to_close = poked(&forward.client) => {
                if is_to_close {
                    return None;
                }
                Event::Mail
            }
            () = sleep_or_pending(&mut forward.reply_timeout) => {
                forward.abandon();
                return None;
            }
            () = sleep_or_pending(&mut forward.close_timer) => Event::Recheck,
            () = ring_changes(&mut rings) => Event::Recheck,
            ready = forward.stream.readable(), if forward.may_read() => Event::FromClient(ready),
            ready = forward.stream.writable(), if forward.may_write() => Event::Ready(ready),
            arrived = upstream::event(&mut forward.upstream, forward.to_client.len()) => Event::Upstream(arrived),
            arrived = former_event(&mut forward.overlap, unread_bytes) => Event::Former(arrived),
        };
        let flow = match event {
            Event::Recheck | Event::Ready(Ok(())) => ControlFlow::Continue(()),
            Event::Ready(Err(_)) | Event::FromClient(Err(_)) => ControlFlow::Break(()),
            Event::FromClient(Ok(())) => forward.read(),
            Event::Upstream(arrived) => forward.handle_upstream(arrived),
            Event::Former(arrived) => {
                forward.handle_former(arrived);
                ControlFlow::Continue(())
            }
            Event::Mail => {
                forward.take_mail();
                ControlFlow::Continue(())
            }
        };
        if flow.is_break() {
            // Before closing, write as many pending replies as the client's socket accepts without blocking.
            forward.write();
            return None;
        }
    }
    forward.into_resumed()
}

enum Event {
    Recheck,
    FromClient(io::Result<()>),
    Ready(io::Result<()>),
    Upstream(UpstreamEvent),
    /// An event on the connection to the former primary. `None` means that the overlap has timed out.
    Former(Option<UpstreamEvent>),
    /// This member was the primary, and has messages for the client.
    Mail,
}

struct PinnedConnection {
    client: Arc<Client>,
    registration: Registration,
    thread: Rc<Thread>,
    stream: ClientStream,
    input: Input,
    limits: ParseLimits,
    state: ConnectionState,
    mode: ReplyMode,
    /// A transaction that the client began at this member.
    begun: Requests,
    /// See [`Parts::waits_until`].
    waits_until: Option<(u64, Option<Mono>)>,
    to_client: Vec<u8>,
    /// Messages that are held back until the client has received the whole of a partly sent reply.
    messages: VecDeque<Vec<u8>>,
    message_bytes: usize,
    /// Requests whose replies have not been passed on. The requests of a transaction all stay until it is executed.
    sent: VecDeque<Request>,
    /// How many requests at the start of `sent` were answered within a transaction, with QUEUED or the like.
    answered: usize,
    /// The index in `sent` of the first request that has yet to be sent to this primary.
    unsent: usize,
    in_transaction: bool,
    /// Like `in_transaction`, but according to the requests that were read, whether or not they are answered.
    is_queueing: bool,
    /// The open transaction has a request that changes the connection's state.
    has_queued_state: bool,
    /// A request that was read since the last question for the session's state may change it.
    may_have_changed: bool,
    /// The primary has yet to report the state that the last reply has left.
    awaits_report: bool,
    /// The last primary that has had the client's subscriptions.
    last_primary: Option<Holder>,
    watches: bool,
    /// Nothing more is read.
    ending: bool,
    /// The client has closed its sending side, but may still wait for replies.
    is_input_closed: bool,
    /// More requests may be read although the client is not reading its replies.
    reads_ahead: bool,
    upstream: Option<Upstream>,
    overlap: Option<Overlap>,
    /// The number of attempts to reach the primary since the last success.
    attempts: u32,
    /// When to give up on a former primary that still has unanswered requests.
    reply_timeout: Option<Pin<Box<Sleep>>>,
    /// When a retired member may close the connection, if the client stays idle until then.
    close_timer: Option<Pin<Box<Sleep>>>,
    /// Set if the connection is pinned only temporarily. `None` with cluster mode off.
    temporary: Option<TempForwarding>,
    sidecar: Option<sidecar::WithSidecar>,
}

impl PinnedConnection {
    /// Makes as much progress as is possible without waiting. Breaks if the connection must be closed, or if this
    /// member resumes serving it.
    fn turn(&mut self) -> ControlFlow<()> {
        let topology = self.thread.rings.newest();
        let waits_for_tls = self.move_to_tls(topology.as_deref())?;
        if !waits_for_tls {
            self.take_requests();
        }
        let has_taken_all = self.unanswered() < SENT_MAX;
        let slot = self.temporary.as_ref().map(|temporary| temporary.slot);
        let primary = topology.as_deref().and_then(|topology| primary_of(topology, slot));
        // If the upstream connection is stored for its watched keys, other requests may go elsewhere meanwhile.
        let watches = self.watches && !self.temporary.as_ref().is_some_and(|temporary| temporary.is_dedicated);
        let is_quiet = self.sent.is_empty() && !watches && !self.in_transaction;
        let is_former =
            |upstream: &Upstream| primary.as_ref().is_some_and(|(holder, ..)| Some(*holder) != upstream.holder);
        if self.upstream.as_ref().is_some_and(is_former) {
            if self.awaits_primary() {
                let ring = topology.as_deref().map(|it| &*it.ring);
                let former = self.upstream.as_ref().and_then(|it| it.holder);
                self.reply_timeout
                    .get_or_insert_with(|| Box::pin(tokio::time::sleep(former_reply_timeout(ring, former))));
            } else {
                self.leave_primary(true)?;
            }
        } else {
            self.reply_timeout = None;
        }
        let is_last_reply = is_quiet && !self.to_client.is_empty() && self.temporary.is_none() && !self.state.listens();
        if is_last_reply && closes_with_reply(&self.thread, &self.client, &mut self.input) {
            self.stream.cork();
            self.ending = true;
        }
        if self.unread_bytes() >= BACKLOG_BYTES_MAX {
            self.overlap.iter_mut().for_each(Overlap::prolong);
        }
        if self.may_write() {
            self.write();
        }
        self.checkpoint();
        if self.should_resume(primary.as_ref().map(|(holder, ..)| *holder), is_quiet) {
            return ControlFlow::Break(());
        }
        if !self.to_client.is_empty() {
            let waiting = self.input.count_waiting(&self.limits);
            let all_clients_bytes = self.thread.shared.registry.memory_bytes();
            self.reads_ahead = self.thread.limits().can_queue(waiting, self.input.bytes(), all_clients_bytes);
        }
        // A client that waits for a reply, or for messages, is not idle.
        self.client.blocked.store(self.unanswered() > 0 || self.state.listens(), Ordering::Relaxed);
        self.publish_transaction();
        self.record_memory();
        // While messages are carried to another member, only the primary knows when it has sent the last one. It then
        // closes the connection.
        let has_all = self.is_input_closed && !(self.is_carrying() && self.upstream.is_some());
        self.close_timer = None;
        let is_answered = self.unanswered() == 0 && self.to_client.is_empty();
        // Without further input, no watch or transaction is completed. A temporary forwarding leaves that to the session.
        if is_answered && (is_quiet || self.temporary.is_none()) && (self.ending || has_all) {
            return ControlFlow::Break(());
        }
        if is_answered && is_quiet && self.input.unparsed() == 0 && self.should_disconnect() {
            // The client is between two requests, so close the connection and let it reconnect to another member. But
            // first check whether the next request has arrived while this thread was busy.
            self.read()?;
            if self.input.unparsed() > 0 {
                return self.turn();
            }
            if closes_with_reset(&self.client) {
                self.stream.reset_on_close();
            }
            return ControlFlow::Break(());
        }
        if self.upstream.is_none() && (!self.sent.is_empty() || self.state.listens()) {
            self.dial(primary);
        }
        if self.upstream.as_ref().is_some_and(Upstream::is_greeted) {
            let is_new = std::mem::take(&mut self.attempts) > 0;
            if let Some(temporary) = self.temporary.as_ref().filter(|_| is_new) {
                self.thread.shared.handovers.record_reachable(temporary.slot, true);
            }
            if let Some(overlap) = &mut self.overlap {
                overlap.end_soon();
            }
        }
        self.send()?;
        self.withdraw_if_moving();
        self.upstream.iter_mut().for_each(Upstream::flush);
        // At the proxy port, an EXEC later in the input needs the connection on which its keys are watched.
        let awaits_exec =
            self.temporary.is_some() && self.sent.back().is_some_and(|last| matches!(last.effect, Effect::Watches));
        if self.is_input_closed
            && !awaits_exec
            && has_taken_all
            && self.unsent >= self.sent.len()
            && let Some(upstream) = &mut self.upstream
        {
            upstream.finish();
        }
        ControlFlow::Continue(())
    }

    /// Whether the client of a retired member should reconnect to another member now. If that is due later, sets a
    /// timer to check again.
    fn should_disconnect(&mut self) -> bool {
        if let Some(temporary) = &self.temporary {
            self.close_timer = Some(Box::pin(tokio::time::sleep(temporary.time_left())));
            return false;
        }
        is_close_due(&self.thread, &self.client, &mut self.close_timer)
    }

    fn dial(&mut self, primary: Option<(Holder, String, u16)>) {
        // The keys were watched on an earlier connection.
        self.state.set_lost_watch(self.watches && self.temporary.is_none());
        let topology = self.thread.rings.newest();
        let resubscribes = self.state.is_subscribed() && self.temporary.is_none();
        let epoch = topology.as_ref().filter(|_| resubscribes).map(|topology| topology.ring.epoch);
        let is_next_primary = self.last_primary.zip(primary.as_ref()).is_some_and(|(last, (next, ..))| last != *next);
        self.state.skip_messages_before(epoch, is_next_primary);
        let Self { state, begun, answered, .. } = &*self;
        let pause = RETRY.saturating_mul(self.attempts);
        let pause = if self.sent.is_empty() { pause.min(RETRY_MAX) } else { pause.min(RETRY) };
        let introduction = Introduction { user: state.user().map(<[u8]>::to_vec), addr: self.client.addr.effective() };
        let secrets = self.thread.shared.secrets.as_ref();
        let introduction = primary.as_ref().zip(secrets).map(|((to, ..), secrets)| introduction.sign(*to, secrets));
        let tls = topology.and_then(|topology| {
            tls_to_members(self.thread.shared.tls.as_deref(), &topology.ring, self.stream.is_over_tls())
        });
        let is_handover = self.temporary.as_ref().is_some_and(|temporary| !temporary.is_dedicated);
        let connect_timeout = if is_handover { HANDOVER_DIAL_TIMEOUT } else { DIAL_TIMEOUT };
        let destination =
            Destination { primary, connect_timeout, tls, introduction, state, begun, answered: *answered };
        self.upstream = Some(Upstream::dial(destination, pause));
        self.attempts = self.attempts.saturating_add(1);
        self.unsent = 0;
        self.reply_timeout = None;
        if let Some(overlap) = &mut self.overlap {
            overlap.begin();
        }
    }

    /// Drops the connection to a primary that has no unanswered requests, so that the next request goes to the next
    /// primary. Breaks if the primary has state that cannot be transferred. The client must then reconnect and set up
    /// its state again.
    fn leave_primary(&mut self, is_connected: bool) -> ControlFlow<()> {
        if self.watches && self.fail_temporary(Failure::NotPrimary) {
            return ControlFlow::Continue(());
        }
        let former = self.upstream.take();
        let is_greeted = former.as_ref().is_some_and(Upstream::is_greeted);
        // The session of a client at the proxy port is at this member.
        let is_bound = self.state.is_bound() && !self.temporary.as_ref().is_some_and(|it| it.is_dedicated);
        if self.watches && self.thread.config.cluster_mode || is_greeted && is_bound {
            return ControlFlow::Break(());
        }
        self.awaits_report = false;
        if is_greeted {
            self.last_primary = former.as_ref().and_then(|former| former.holder);
        }
        if is_connected && is_greeted && self.state.is_subscribed() {
            self.overlap_with(former);
        }
        if is_greeted && !self.is_carrying() && self.state.tracks() && self.state.protocol() == Protocol::Resp3 {
            // Changes during the switch of primaries are not reported, so invalidate the client's whole cache.
            self.to_client.extend_from_slice(&encode(|push| {
                push.push(2);
                push.bulk(b"invalidate");
                push.null_array();
            }));
        }
        ControlFlow::Continue(())
    }

    /// Counts the connection's buffers as client memory, as for any other client.
    fn record_memory(&self) {
        let query = self.input.bytes().saturating_add(self.unwritten_bytes());
        let replies = self.unread_bytes();
        let connections = self.upstream.as_ref().map_or(0, Upstream::held_bytes);
        let connections = connections.saturating_add(self.overlap.as_ref().map_or(0, Overlap::held_bytes));
        let unread = self.to_client.capacity().saturating_add(self.message_bytes);
        let total = self.input.held_bytes().saturating_add(connections).saturating_add(unread);
        let total = total.saturating_add(self.stream.held_bytes());
        self.client.record_memory(MemoryUsage { query, query_free: 0, multi: 0, replies, total });
        self.thread.shared.registry.enforce_memory_limit(self.thread.limits().memory_bytes_max);
    }

    /// Whether more input may be read. A client that is not reading replies may have to finish sending its pipeline
    /// first.
    fn may_read(&self) -> bool {
        let is_ahead = self.unanswered() > 0 && self.input.bytes() >= READ_AHEAD_BYTES_MAX;
        let keeps_up = self.unanswered() < SENT_MAX && self.unwritten_bytes() < READ_AHEAD_BYTES_MAX && !is_ahead;
        let is_stuck = !self.to_client.is_empty();
        !self.ending && !self.is_input_closed && if is_stuck { self.reads_ahead } else { keeps_up }
    }

    /// The bytes of replies and messages that are not yet written to the client's socket.
    fn unread_bytes(&self) -> usize {
        self.to_client.len().saturating_add(self.message_bytes)
    }

    /// The bytes that are not yet written to the primary's socket.
    fn unwritten_bytes(&self) -> usize {
        self.upstream.as_ref().map_or(0, Upstream::unwritten_bytes)
    }

    /// The number of requests without any reply. A transaction's queued requests stay in `sent` until it is executed,
    /// but count as answered.
    fn unanswered(&self) -> usize {
        self.sent.len().saturating_sub(self.answered)
    }

    /// Whether the primary owes a reply or a report.
    fn awaits_primary(&self) -> bool {
        self.unsent > self.answered || self.awaits_report
    }

    fn read(&mut self) -> ControlFlow<()> {
        match self.stream.try_read_buf(self.input.read_buffer()) {
            Ok(count @ 1..) => {
                self.input.record_read(count);
                self.thread.record_read(&self.client, count);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Ok(0) | Err(_) => self.is_input_closed = true,
        }
        if self.input.bytes() > self.thread.limits().query_bytes_max {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    /// Writes to the client until its socket is full.
    fn write(&mut self) {
        while !self.to_client.is_empty() {
            let written = match self.stream.try_write(&self.to_client) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
                written => Poll::Ready(written),
            };
            match self.thread.record_write(&self.client, written) {
                Poll::Ready(Ok(count)) => drop(self.to_client.drain(..count)),
                Poll::Pending => break,
                // A client may close its connection without reading the replies. Its requests are still executed.
                Poll::Ready(Err(_)) => self.to_client.clear(),
            }
        }
        free_if_empty(&mut self.to_client);
    }

    /// Passes on the requests that this primary has not been sent yet.
    fn send(&mut self) -> ControlFlow<()> {
        let Some(requests) = self.upstream.as_mut().and_then(Upstream::requests) else {
            return ControlFlow::Continue(());
        };
        while requests.len() < READ_AHEAD_BYTES_MAX
            && let Some(request) = self.sent.get(self.unsent)
        {
            let Some(bytes) = self.input.kept_from(request.offset).and_then(|buffered| buffered.get(..request.len))
            else {
                return ControlFlow::Break(());
            };
            let in_time = match request.effect {
                Effect::Waits(Some(until)) => time_left::with_deadline(until, boot_now(), bytes, &self.limits),
                _ => None,
            };
            request.name.iter().for_each(|name| write_marker(name, requests));
            requests.extend_from_slice(in_time.as_ref().map_or(bytes, Requests::wire));
            if request.is_reported {
                requests.extend_from_slice(&[SESSION_STATE, b"\r\n"].concat());
            }
            self.unsent = self.unsent.saturating_add(1);
        }
        ControlFlow::Continue(())
    }

    /// Handles an event on the connection to the primary.
    fn handle_upstream(&mut self, event: UpstreamEvent) -> ControlFlow<()> {
        match event {
            UpstreamEvent::Nothing => {}
            UpstreamEvent::Unreachable if self.fail_temporary(Failure::Unreachable) => {}
            UpstreamEvent::Unreachable => self.upstream = None,
            // The primary closed the connection after its last reply, because this member had closed the sending side.
            UpstreamEvent::Closed if self.is_input_closed && self.temporary.is_none() => self.end_with_replies(),
            // The outcome of the unanswered requests is unknown.
            UpstreamEvent::Closed if self.awaits_primary() => {
                self.abandon();
                return ControlFlow::Break(());
            }
            // The client reads too slowly, and has exceeded the primary's output buffer limit.
            UpstreamEvent::Closed if self.to_client.len() >= BACKLOG_BYTES_MAX => return ControlFlow::Break(()),
            UpstreamEvent::Closed if !self.sent.is_empty() && self.fail_temporary(Failure::Unreachable) => {}
            UpstreamEvent::Closed => return self.leave_primary(false),
            UpstreamEvent::Bytes => return self.take_replies(),
        }
        ControlFlow::Continue(())
    }

    /// Closes the connection once the buffered replies are written to the client.
    fn end_with_replies(&mut self) {
        self.sent.clear();
        (self.answered, self.unsent) = (0, 0);
        (self.in_transaction, self.watches) = (false, false);
        self.upstream = None;
        self.ending = true;
    }

    fn take_replies(&mut self) -> ControlFlow<()> {
        let now_ms = self.thread.shared.clock.now_ms();
        loop {
            let wants = ReplyOptions {
                protocol: self.state.protocol(),
                is_silent: self.sent.get(self.answered).is_some_and(|request| request.is_silent),
            };
            let Some(upstream) = &mut self.upstream else { return ControlFlow::Continue(()) };
            match upstream.reply(&mut self.to_client, wants) {
                Ok(None) => return ControlFlow::Continue(()),
                Ok(Some(Reply::Answered { is_error })) => {
                    self.client.record_end_of_wait(now_ms);
                    self.record_reply(is_error);
                    self.pass_waiting_messages();
                }
                Ok(Some(Reply::Message(message))) => {
                    let is_greeted = upstream.is_greeted();
                    if !self
                        .state
                        .confirm(&message, |kind, name| self.client.mail.carry.unsubscribe(Some((kind, name))))
                    {
                        self.pass_message(Sender::Current, &message);
                    } else if is_greeted {
                        self.write_push(&message);
                        self.sidecar.iter_mut().for_each(sidecar::WithSidecar::record_confirmation);
                    }
                    // Drop the confirmation of a replayed subscription: the client has already received one.
                }
                Ok(Some(Reply::State(state))) => self.adopt(state),
                Ok(Some(Reply::Withdrawn(request))) => self.take_back(&request),
                Ok(Some(Reply::Moved)) if self.fail_temporary(Failure::NotPrimary) => return ControlFlow::Continue(()),
                Ok(Some(Reply::Moved | Reply::Stalled)) => {
                    self.attempts = self.attempts.max(1);
                    self.leave_primary(true)?;
                }
                Ok(Some(Reply::Ended)) if self.temporary.is_some() && self.sent.is_empty() => self.upstream = None,
                Ok(Some(Reply::Ended | Reply::Unanswerable)) => self.end_with_replies(),
                Err(error) => {
                    tracing::warn!(%error, "the primary of what this member forwards");
                    if matches!(error, UpstreamError::Greeting(_)) && self.fail_temporary(Failure::Refused) {
                        return ControlFlow::Continue(());
                    }
                    return ControlFlow::Break(());
                }
            }
        }
    }
}

/// The primary of a slot, or of the only shard, and its address.
fn primary_of(topology: &Topology, slot: Option<Slot>) -> Option<(Holder, String, u16)> {
    let holds = |shard: &&Shard| slot.is_none_or(|slot| shard.slots.iter().any(|range| range.contains(slot)));
    let shard = topology.ring.shards.values().find(holds)?;
    let address = &topology.ring.members.get(&shard.primary.member)?.present.as_ref()?.address;
    Some((shard.primary, address.host.clone(), address.client_port))
}

/// Completes when another thread wakes the client. Returns whether its connection must be closed.
async fn poked(client: &Client) -> bool {
    std::future::poll_fn(|cx| {
        client.register(cx.waker());
        match client.should_close() {
            true => Poll::Ready(true),
            false if client.take_poke() => Poll::Ready(false),
            false => Poll::Pending,
        }
    })
    .await
}

/// Waits for an event on the connection to the former primary. Returns `None` once the overlap has timed out.
async fn former_event(overlap: &mut Option<Overlap>, waiting_bytes: usize) -> Option<UpstreamEvent> {
    let Some(Overlap { upstream, ends, .. }) = overlap else { return std::future::pending().await };
    tokio::select! {
        arrived = upstream::event(upstream, waiting_bytes) => Some(arrived),
        () = sleep_or_pending(ends), if waiting_bytes < BACKLOG_BYTES_MAX => None,
    }
}
