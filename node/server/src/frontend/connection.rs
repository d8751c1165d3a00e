//! The event loop of one RESP client's connection.
//!
//! Each turn of the loop reads the available input, executes the requests, releases the replies that the gate allows,
//! and writes them together. Then it waits for the socket, for a request to close, and, if a request is parked or a
//! reply is held, for the gate.

mod ahead;
mod backlog;
mod moving;
mod request;
mod rerun;
mod sidecar;
mod socket;
mod source;
mod transfer;
mod waits;

use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::ParseLimits;
use ringmaster_replica::Mono;
use ringmaster_ring::Slot;
use ringmaster_runtime::env::boot_now;
use ringmaster_script::is_on_fiber;
use socket::Event;
pub(crate) use socket::let_others_execute;
use tokio::time::Sleep;

use crate::commands::blocked::BlockedRequest;
use crate::commands::moment::Moment;
use crate::commands::pending::Replies;
use crate::commands::session::following::SourceWait;
use crate::commands::session::{DiskWait, Identity, Session};
use crate::net::buffer_pool::LONG_BYTES;
use crate::net::input::Input;
use crate::net::stream::ClientStream;
use crate::proxy::pinned::{self, ResumedConnection};
use crate::proxy::pool::Pool;
use crate::proxy::sidecar::{Handover, Sidecar};
use crate::proxy::upstream::ENDED;
use crate::routing::redirect_loop::should_reconnect;
use crate::routing::scope::forwards_to_primary;
use crate::state::flush::{Flush, PendingFlush};
use crate::state::long_requests::Turn;
use crate::state::registry::{Client, Registration};
use crate::state::retirement::{closes_with_reply, closes_with_reset, is_close_due, pause_left};
use crate::state::ring_config;
use crate::state::thread::Thread;
use crate::state::wake::Waiter;

/// The clock is read again after this many requests.
const REQUESTS_PER_CLOCK_READ: u32 = 64;
/// A turn ends after this time, even if requests are left.
const TURN_MAX: Duration = Duration::from_millis(1);
/// A turn also ends once it has copied this many bytes of replies, so that they are sent while in the CPU cache.
const TURN_REPLY_BYTES_MAX: usize = 128 << 10;
/// How many turns in a row a connection may take before it yields to other connections.
const TURNS_MAX: u32 = 4;
/// After a protocol error: how long the client's remaining input is read and discarded, and the size of each read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);
const DISCARD_BYTES: usize = 16 << 10;
/// How long after its deadline a timer fires. Needed because timers and deadlines use different clocks.
const ALARM_SLACK: Duration = Duration::from_millis(1);

pub(crate) struct Connection {
    thread: Rc<Thread>,
    stream: ClientStream,
    registration: Registration,
    session: Session,
    input: Input,
    replies: Replies,
    front: Front,
    waiter: Rc<Waiter>,
    /// Whether the connection is registered with the thread's waiters, which wake it when the gate changes.
    waits: bool,
    alarm: Option<Pin<Box<Sleep>>>,
    /// When the current request began to wait for a change of the gate or the ring. `None` if it is not waiting, or is
    /// read-only.
    write_parked_since: Option<Mono>,
    /// If the front request has blocked before: its offset in the input, and its deadline.
    waits_until: Option<(u64, Option<Mono>)>,
    /// The member's role when the connection last checked it.
    role_seen: u64,
    /// The client subscribes or tracks keys here, but another member is now the primary, so the connection must be
    /// forwarded.
    follows_primary: bool,
    /// How many more bytes the client has sent than it has received, since it last had all its replies. See
    /// [`Connection::is_full`].
    surplus_bytes: usize,
    /// More requests may be read although the reply backlog is full.
    reads_ahead: bool,
    /// The turn of the last long request, while the connection holds its bytes.
    long_request: Option<Box<Turn>>,
    /// When the unsent replies first exceeded the soft output limit.
    lags_since_ms: Option<u64>,
    /// The client should reconnect to another member, so the connection is closed as soon as it is briefly idle.
    closes_when_idle: bool,
    /// No more input is read, and the connection is closed after its last reply.
    ending: bool,
    /// The last reply is a protocol error for a request that the client may still be sending.
    is_refused: bool,
    /// The client has closed its sending side. The requests that it has sent are still executed and answered.
    is_input_closed: bool,
    turns: u32,
    /// The last turn ended although there were more requests to execute.
    is_cut_short: bool,
    sidecar: Option<Rc<Sidecar>>,
    /// The offset of the request that another member's last marker has named.
    named_offset: u64,
    /// The sidecar will offer the input from this offset on to another member, once it has the replies before it.
    abandoned_at: Option<u64>,
    /// The forwarding member was told that this one is not the primary. Its subscriber still gets messages until this
    /// time, while the next primary takes over.
    pushes_until: Option<Mono>,
}

/// The state of the oldest request that was not executed yet.
#[derive(Debug)]
enum Front {
    /// The request has not arrived in full.
    Free,
    /// The request waits for a change of the gate or of the ring.
    Parked,
    /// The request is forwarded to another member once all earlier replies are sent. In cluster mode, that member is
    /// the primary of this slot.
    Elsewhere(Option<Slot>),
    /// Too many replies are pending. Some must be sent first.
    Full,
    /// The request is a WAIT or WAITAOF.
    Awaiting(WaitCommand),
    /// The request is blocked until data arrives.
    Blocked { len: usize, wait: Box<BlockedRequest> },
    /// The request waits for a reply from the migration source.
    AtSource { len: usize, wait: Box<SourceWait> },
    /// The previous request was a flush. Its reply waits until the slots that have migrated to other shards are flushed
    /// too.
    Flushing { flushing: Arc<PendingFlush>, flush: Flush, reply: Vec<u8> },
}

impl Front {
    /// Whether the request is waiting for replicas, data, the source or a flush.
    fn is_waiting(&self) -> bool {
        matches!(self, Self::Awaiting(_) | Self::Blocked { .. } | Self::AtSource { .. } | Self::Flushing { .. })
    }
}

/// Whether a retired member closes a connection, so that the client reconnects to another member.
enum RetirementClose {
    None,
    Now,
    /// More input has just arrived, and must be served first.
    HasMore,
}

/// A WAIT or WAITAOF: its length in bytes, and the number of replicas that it waits for.
#[derive(Clone, Copy, Debug)]
struct WaitCommand {
    len: usize,
    copies: usize,
    disks: Option<DiskWait>,
    since: Mono,
    until: Option<Mono>,
    /// How many replicas had the client's writes when this member last checked as the primary.
    known: usize,
}

impl Connection {
    pub(crate) fn new(thread: Rc<Thread>, stream: ClientStream, registration: Registration) -> Self {
        let role_seen = thread.shared.gate.role();
        Self {
            stream,
            session: Session::for_new_client(registration.client.clone(), &thread.shared.acl),
            waiter: Waiter::new(registration.client.clone()),
            registration,
            thread,
            input: Input::new(),
            replies: Replies::new(),
            front: Front::Free,
            waits: false,
            alarm: None,
            write_parked_since: None,
            waits_until: None,
            surplus_bytes: 0,
            reads_ahead: false,
            long_request: None,
            lags_since_ms: None,
            role_seen,
            closes_when_idle: false,
            follows_primary: false,
            ending: false,
            is_refused: false,
            is_input_closed: false,
            turns: 0,
            is_cut_short: false,
            sidecar: None,
            named_offset: 0,
            abandoned_at: None,
            pushes_until: None,
        }
    }

    /// Continues with input that was already read.
    pub(crate) fn with_input(self, input: Input) -> Self {
        Self { input, ..self }
    }

    /// Serves the client until either side closes the connection.
    pub(crate) async fn run(mut self: Box<Self>) {
        loop {
            // A session that ran a script in its last turn will probably run another, so start this turn on a fiber.
            let begins_on_fiber =
                std::mem::take(&mut self.session.turn.used_fiber) && !self.thread.fibers.are_exhausted();
            let mut flow = if begins_on_fiber { ControlFlow::Continue(()) } else { self.turn() };
            if flow.is_continue() && (begins_on_fiber || std::mem::take(&mut self.session.turn.needs_fiber)) {
                let thread = Rc::clone(&self.thread);
                // A suspended script still uses the connection, so the connection is moved to the fiber and back.
                let turned = thread.fibers.run(move || (self.turn(), self)).await;
                match turned {
                    Ok(turned) => (flow, self) = turned,
                    Err(error) => return tracing::error!(%error, "there is no stack for a script"),
                }
            }
            if flow.is_break() {
                break;
            }
            let has_request = self.closes_when_idle && self.close_if_idle();
            if has_request {
                continue;
            }
            let is_halted = matches!(self.front, Front::Full | Front::Elsewhere(_));
            let is_input_closed = self.is_input_closed && !self.is_cut_short && !is_halted && !self.waits_briefly();
            if (self.ending || is_input_closed) && self.replies.is_drained() && !self.keeps_pushing() {
                break;
            }
            if self.can_hand_over() {
                match Box::pin(self.hand_over()).await {
                    Handover::Stays | Handover::Carries => continue,
                    Handover::Done => break,
                }
            }
            let forward_to = match self.front {
                Front::Elsewhere(slot) => Some(slot),
                Front::Free if self.follows_primary => Some(None),
                _ => None,
            };
            if let Some(slot) = forward_to.filter(|_| self.replies.is_drained()) {
                match Box::pin(self.forward(slot)).await {
                    Some(returned) => self = returned,
                    None => return,
                }
                continue;
            }
            match self.check_retirement() {
                RetirementClose::None => {}
                RetirementClose::Now if closes_with_reset(self.client()) => break self.stream.reset_on_close(),
                RetirementClose::Now => break,
                RetirementClose::HasMore => continue,
            }
            if self.turns >= TURNS_MAX {
                self.turns = 0;
                tokio::task::yield_now().await;
            }
            if (1..LONG_BYTES).contains(&self.replies.writable_bytes()) {
                let_others_execute().await;
            }
            match std::future::poll_fn(|cx| self.poll_event(cx)).await {
                Event::Ready => self.turns = self.turns.saturating_add(1),
                Event::Closed => break,
            }
            if self.queue_prefetch() {
                let_others_execute().await;
                self.thread.prefetch_keys();
            }
        }
        self.waiter.stop();
        self.acknowledge_before_abandoned();
        if let Some(greeting) = self.session.greeting.take() {
            return self.continue_as_link(*greeting);
        }
        if let Some(caller) = self.session.proxy.caller().filter(|caller| !caller.is_idle()) {
            Pool::of_thread().withdraw(caller);
        }
        if self.session.sync.transfer.is_some() && self.replies.is_drained() {
            return Box::pin(self.send_rdb()).await;
        }
        if self.session.peer.marks_replies
            && self.replies.is_drained()
            && !matches!(self.front, Front::Flushing { .. } | Front::AtSource { .. })
        {
            // Tell the forwarding member that every executed request was answered. Otherwise it would assume that this
            // member has died. A failed write means that it has disconnected, and is ignored.
            let _ = self.stream.try_write(ENDED);
        }
        // Closing a socket with unread requests resets it, and the other member could lose the replies to many clients.
        if self.is_refused || self.session.peer.pooled.is_some() && self.replies.is_drained() {
            self.discard_input().await;
        }
    }

    /// Reads and discards the client's remaining input. If the connection were closed immediately, a client that is
    /// still sending a long request would only see the disconnect, and never the error reply.
    async fn discard_input(self: Box<Self>) {
        let Self { mut stream, registration, .. } = *self;
        stream.shutdown_write();
        // This does not starve other clients: tokio makes a task yield if it keeps reading.
        drop(tokio::time::timeout(DISCARD_TIMEOUT, stream.discard_to_end(DISCARD_BYTES)).await);
        drop(registration);
    }

    /// Forwards the remaining requests to another member. If the client's connection state cannot be transferred, the
    /// connection is closed and the client must reconnect. In cluster mode, the primary of `slot` executes only some
    /// requests, and then the connection is returned to be served here again.
    async fn forward(mut self: Box<Self>, slot: Option<Slot>) -> Option<Box<Self>> {
        self.checkpoint();
        let Self {
            thread, stream, registration, mut session, input, mut replies, waiter, waits_until, sidecar, ..
        } = *self;
        waiter.stop();
        registration.client.blocked.store(false, Ordering::Relaxed);
        let limits = limits(&thread, &session.identity);
        if session.peer.at_proxy_port && session.client.mail.bytes() > 0 {
            // If the forwarded request blocks, the messages that were held back may be delivered.
            session.client.poke();
        }
        let mut transfer = session.export_state(replies.buf().protocol(), !thread.config.cluster_mode)?;
        let watches = input.args().next().is_some_and(|name| name.eq_ignore_ascii_case(b"watch"));
        let temporary = slot.map(|slot| session.begin_forwarding(&thread, slot, watches));
        if temporary.is_none() {
            // From now on the primary lists this client, under the same id.
            registration.client.is_unlisted.store(true, Ordering::Relaxed);
            transfer.state.set_id(registration.client.public_id());
        }
        if let Some(sidecar) = &sidecar {
            transfer.state.set_sidecar(sidecar.has_handed_over());
            sidecar.mark_changed_if(std::mem::take(&mut session.is_changed));
        }
        let protocol = replies.buf().protocol();
        let offset = input.sent_offset(input.offset()).filter(|_| !session.is_queueing());
        let retained = temporary.is_some().then_some((session, replies));
        let pinned_thread = Rc::clone(&thread);
        let parts = pinned::Parts {
            thread: pinned_thread,
            stream,
            registration,
            input,
            limits,
            transfer,
            waits_until,
            temporary,
            sidecar: sidecar.clone(),
        };
        let mut running = pin!(pinned::run(parts));
        let renewing = std::future::poll_fn(|cx| {
            // A blocked request may outlast the ticket, and only the session knows what belongs into the next one.
            if let (Some(sidecar), Some(offset), Some((session, _))) = (&sidecar, offset, &retained) {
                sidecar.renew_ticket(offset, || session.snapshot(protocol));
            }
            running.as_mut().poll(cx)
        });
        let ResumedConnection { stream, registration, input, to_client, is_input_closed, waits_until, temporary } =
            renewing.await?;
        let (mut session, mut replies) = retained?;
        session.end_forwarding(temporary);
        session.is_changed |= watches;
        let mark = replies.mark();
        replies.buf().raw(&to_client);
        replies.hold_for_order(mark);
        let new = Self::new(thread, stream, registration);
        Some(Box::new(Self { session, replies, input, is_input_closed, waits_until, sidecar, ..new }))
    }

    /// Whether a connection that executes no more requests stays open for its messages. If so, sets a timer.
    fn keeps_pushing(&mut self) -> bool {
        let Some(left) = self.pushes_until.map(|until| until.since(boot_now())) else { return false };
        self.alarm = Some(Box::pin(tokio::time::sleep(left.saturating_add(ALARM_SLACK))));
        !left.is_zero()
    }

    /// Checks whether a proxied client of a retired member should reconnect to another member now. If that is due
    /// later, sets a timer to check again.
    fn check_retirement(&mut self) -> RetirementClose {
        let is_idle = matches!(self.front, Front::Free) && !self.session.is_queueing() && self.input.unparsed() == 0;
        if !self.session.peer.needs_proxy() || !is_idle {
            return RetirementClose::None;
        }
        if !self.replies.is_drained() {
            let Self { thread, session, input, replies, .. } = self;
            let is_last_reply =
                replies.held_count() == 0 && !session.is_listener() && session.forwarding.watched().is_none();
            if is_last_reply && closes_with_reply(thread, &session.client, input) {
                self.stream.cork();
                self.ending = true;
            }
            return RetirementClose::None;
        }
        if !is_close_due(&self.thread, &self.session.client, &mut self.alarm) {
            return RetirementClose::None;
        }
        if self.has_read_more() { RetirementClose::HasMore } else { RetirementClose::Now }
    }

    /// Reads once more, and returns whether input arrived while this thread was busy. If so, the client only seemed
    /// idle.
    fn has_read_more(&mut self) -> bool {
        let Ok(count @ 1..) = self.stream.try_read_buf(self.input.read_buffer()) else { return false };
        self.input.record_read(count);
        self.thread.record_read(self.client(), count);
        true
    }

    /// Closes the connection if its client has been idle long enough, or sets a timer to check again. Returns whether a
    /// request has arrived meanwhile.
    fn close_if_idle(&mut self) -> bool {
        if self.input.unparsed() > 0 || !matches!(self.front, Front::Free) {
            return false;
        }
        let idle = Duration::from_millis(self.client().idle_ms(self.thread.shared.clock.now_ms()));
        let left = pause_left(idle);
        if !left.is_zero() {
            self.alarm = Some(Box::pin(tokio::time::sleep(left)));
        } else if !self.ending && self.has_read_more() {
            return true;
        } else {
            self.session.end_subscriptions();
            self.ending = true;
        }
        false
    }

    /// Whether the front request waits for the disk tier, for a flush in other shards, or for the commit of a request
    /// that ran in place. All of these end soon.
    fn waits_briefly(&self) -> bool {
        match self.front {
            Front::Parked if self.session.peer.at_proxy_port && self.replies.awaits_gate() => true,
            Front::Parked => self.session.waits_for_tier() || self.session.pending.is_flushing_tag(),
            Front::Flushing { .. } => true,
            _ => false,
        }
    }

    fn client(&self) -> &Client {
        &self.registration.client
    }

    /// Makes as much progress as is possible without waiting. Breaks if the connection must be closed immediately.
    fn turn(&mut self) -> ControlFlow<()> {
        loop {
            self.replies.limit(self.output_limit().hard_bytes());
            // Hold back pushes while a request waits to be forwarded. The request is dispatched again in each turn, and
            // if that queued an invalidation each time, the earlier replies would never finish.
            let holds_mail = self.session.peer.at_proxy_port && matches!(self.front, Front::Elsewhere(_));
            // Clear the wakeup flag before checking its cause, so that a later wakeup leads to another check.
            if self.client().take_poke() && !holds_mail {
                self.take_mail();
                if self.client().take_shrink_request() {
                    self.input.shrink();
                    self.replies.shrink();
                }
            }
            if self.session.proxy.caller().is_some_and(|caller| caller.take_requeued()) {
                if self.is_input_closed {
                    // As elsewhere, a client that has closed its sending side counts as disconnected once its request
                    // has to wait.
                    return ControlFlow::Break(());
                }
                self.replies.resend_proxied(&self.thread);
            }
            ring_config::apply_if_new(&self.thread);
            let mut moment = Moment::read();
            let mut status = self.settle(moment)?;
            let has_work = !matches!(self.front, Front::Free) || self.input.unparsed() > 0;
            self.execute(moment);
            if holds_mail && !matches!(self.front, Front::Elsewhere(_)) {
                self.client().poke();
            }
            let was_behind_gate = matches!(self.front, Front::Parked) && self.replies.awaits_gate();
            if has_work {
                // Read the clock again: a lease may have expired during execution.
                moment = moment.refreshed();
                status = self.settle(moment)?;
            }
            self.input.forget(self.replies.input_needed_from());
            self.input.trim_presized();
            self.check_sizes()?;
            if self.session.turn.needs_fiber {
                return ControlFlow::Continue(());
            }
            // A parked request may only have waited for the replies before it.
            if was_behind_gate && !self.replies.awaits_gate() {
                continue;
            }
            if !self.prepare_to_wait(status, moment.now) {
                return ControlFlow::Continue(());
            }
        }
    }

    /// Collects the messages and invalidations that other threads have queued for this connection.
    fn take_mail(&mut self) {
        if let Front::Blocked { wait, .. } = &self.front
            && self.session.is_tracked()
        {
            // If the request was served, its reply comes before the invalidations that it caused.
            let moment = Moment::read();
            self.end_block(wait.poll(moment.now, false), moment);
        }
        let Self { thread, session, replies, .. } = self;
        let mark = replies.mark();
        session.client.take_mail(replies.buf());
        if session.is_tracked() && !session.peer.at_proxy_port {
            let role = thread.shared.gate.role();
            if std::mem::replace(&mut self.role_seen, role) != role {
                session.invalidate_all();
                session.client.take_mail(replies.buf());
            }
        }
        if session.is_subscribed() {
            if !session.may_keep_subscriptions(&thread.shared.acl) {
                session.client.request_close();
            }
            if thread.config.cluster_mode {
                self.closes_when_idle |= session.recheck_subscriptions(thread, replies.buf());
            }
        }
        self.closes_when_idle |= !session.is_subscribed() && should_reconnect(thread, &session.client);
        let listens = session.is_subscribed() || session.is_tracked();
        // A client that is connected through another member is moved to the new primary by that member.
        self.follows_primary = listens && !session.peer.is_forwarded && forwards_to_primary(thread);
        if replies.mark() > mark {
            replies.hold_for_order(mark);
        }
    }

    /// Executes the requests that have arrived, until one must wait.
    fn execute(&mut self, mut moment: Moment) {
        if let Front::Awaiting(awaited) = self.front
            && !self.finish_wait(awaited, moment.now)
        {
            return;
        }
        if let Front::Blocked { len, wait } = &self.front {
            let status = wait.poll(moment.now, self.must_withdraw(*len));
            if !self.end_block(status, moment) {
                return;
            }
        }
        if !self.finish_flush() || matches!(self.front, Front::AtSource { .. }) && !self.finish_at_source(moment.now) {
            return;
        }
        if self.sidecar.is_some() && !self.send_withheld() {
            self.front = Front::Parked;
            return;
        }
        let was_parked = matches!(self.front, Front::Parked);
        self.front = Front::Free;
        self.alarm = None;
        self.session.turn.time = Duration::ZERO;
        if self.input.unparsed() > 0 {
            self.replies.prepare();
        }
        let mut requests = 0;
        let bytes_before = self.replies.mark();
        while !self.ending {
            if self.replies.is_void() {
                // An invalidated reply is replaced by executing its request again, which must not observe the effects
                // of a later request.
                self.front = Front::Parked;
                return;
            }
            if self.is_full() {
                self.front = Front::Full;
                self.reads_ahead = self.may_read_ahead();
                return;
            }
            if self.input.must_parse_ahead() {
                self.parse_ahead();
            }
            match self.input.request() {
                Ok(None) => return,
                // A parked request may have started something, such as a change of the ring.
                Ok(Some(_)) if self.sidecar.is_some() && !(was_parked && requests == 0) && self.must_stop() => return,
                Ok(Some(_)) if self.session.turn.time > TURN_MAX => {
                    // Other connections go first.
                    self.is_cut_short = true;
                    self.turns = TURNS_MAX;
                    return;
                }
                Ok(Some(_)) if self.replies.mark().saturating_sub(bytes_before) >= TURN_REPLY_BYTES_MAX => {
                    self.is_cut_short = true;
                    return;
                }
                Ok(Some(len)) => {
                    if !self.execute_one(len, moment) {
                        let is_parked = matches!(self.front, Front::Parked) && !self.session.turn.needs_fiber;
                        let newly_parked = is_parked && !(was_parked && requests == 0);
                        if newly_parked && self.session.waits_for_tier() {
                            let ahead = self.input.located_ahead();
                            return self.thread.shared.engine.fetch_ahead(ahead, &self.session.fetches());
                        }
                        self.thread.counters.parked().add(newly_parked.into());
                        return;
                    }
                }
                Err(error) => {
                    self.thread.counters.protocol_errors().add(1);
                    let mark = self.replies.mark();
                    self.replies.buf().error(&format!("ERR {error}"));
                    self.replies.hold_for_order(mark);
                    (self.ending, self.is_refused) = (true, true);
                }
            }
            self.session.trim_fetches();
            requests += 1;
            // A script may have been suspended for a long time.
            if requests % REQUESTS_PER_CLOCK_READ == 0 || is_on_fiber() {
                moment = Moment::read();
            }
        }
    }
}

fn limits(thread: &Thread, identity: &Identity) -> ParseLimits {
    let limits = ParseLimits { bulk_bytes_max: thread.limits().argument_bytes_max, ..ParseLimits::AUTHENTICATED };
    if identity.has_authenticated() { limits } else { limits.unauthenticated() }
}
