//! One client's connection, from its first byte to its last.
//!
//! Owns the loop: read what has arrived, execute the requests, release the replies that may leave, write them at once, wait. The connection
//! waits for its socket, for the gate if a request is parked or a reply is held, and for a request to close.

mod ahead;
mod moving;
mod request;
mod rerun;
mod socket;
mod source;
mod transfer;
mod waits;

use std::ops::ControlFlow;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::ParseLimits;
use ringmaster_replica::Mono;
use ringmaster_ring::Slot;
use ringmaster_script::is_on_fiber;
use socket::Event;
pub(crate) use socket::let_others_execute;
use tokio::time::Sleep;

use crate::commands::blocked::Blocked;
use crate::commands::dispatch::Moment;
use crate::commands::pending::Replies;
use crate::commands::session::Session;
use crate::commands::session::following::SourceWait;
use crate::net::buffer_pool::LONG_BYTES;
use crate::net::input::Input;
use crate::net::stream::ClientStream;
use crate::proxy::pinned::{self, Returned};
use crate::proxy::source::relay::IN_FLIGHT_MAX;
use crate::proxy::upstream::ENDED;
use crate::routing::redirect_loop::is_to_connect_again;
use crate::routing::scope::{is_for_primary, listeners_follow};
use crate::state::flush::{Flush, Flushing};
use crate::state::limits::OutputLimit;
use crate::state::registry::{Client, Holdings, Registration};
use crate::state::retirement::{ends_with_reply, ends_with_reset, kept_now, pause_left};
use crate::state::thread::Thread;
use crate::state::wake::Waiter;

/// No further request is executed while this many replies are held.
const HELD_MAX: usize = 4_096;
/// The time is read again after this many requests.
const REQUESTS_A_MOMENT: u32 = 64;
/// A turn ends after this time, although requests are left.
const TURN_MAX: Duration = Duration::from_millis(1);
/// How many turns in a row one connection takes before other connections have theirs.
const TURNS_MAX: u32 = 4;
/// How long a client whose request was refused may go on sending it, and how much of that is read at a time.
const HEARD_FOR: Duration = Duration::from_secs(10);
const HEARD_BYTES: usize = 16 << 10;
/// How much later than its deadline an alarm rings: the timer and the clock that deadlines are compared with are not the same.
const ALARM_SLACK: Duration = Duration::from_millis(1);
/// About how many bytes a connection takes besides its buffers.
const FIXED_BYTES: usize = 2 << 10;

pub(crate) struct Connection {
    thread: Rc<Thread>,
    stream: ClientStream,
    registration: Registration,
    session: Session,
    input: Input,
    replies: Replies,
    front: Front,
    waiter: Rc<Waiter>,
    /// Whether the connection relies on its waiter to be woken.
    waits: bool,
    alarm: Option<Pin<Box<Sleep>>>,
    /// Since when the request at the front is parked, if it may write.
    write_parked_since: Option<Mono>,
    /// If the front request has begun to wait for data: its offset in the input, and until when it waits.
    waits_until: Option<(u64, Option<Mono>)>,
    /// The member's role when the connection last looked.
    role_seen: u64,
    /// The client listens here, and another member is the primary by now.
    moves_on: bool,
    /// How many more bytes the client has sent than it was given. See [`Connection::is_full`].
    sent_more: usize,
    /// While replies wait to be sent, more requests may be read.
    reads_ahead: bool,
    /// Since when more replies than the soft limit allows wait to be sent.
    lags_since_ms: Option<u64>,
    /// The client is to look for another member: the connection ends in its next pause.
    lets_go: bool,
    /// Nothing more is read: the connection ends with its last reply.
    ending: bool,
    /// The last reply says what is wrong with a request that the client may still be sending.
    is_refused: bool,
    /// The peer sends nothing more. The requests that it has sent are executed and answered.
    has_said_all: bool,
    turns: u32,
    /// The last turn ended although there were more requests to execute.
    is_cut_short: bool,
}

/// The state of the oldest request that was not executed yet.
#[derive(Debug)]
enum Front {
    /// The request has not arrived in full.
    Free,
    /// The request waits for a change of the gate or of the ring.
    Parked,
    /// Another member is to execute the request, once all replies before it have left: the primary of this slot, with cluster mode on.
    Elsewhere(Option<Slot>),
    /// Too many replies wait: some must leave first.
    Full,
    /// The request is a WAIT.
    Awaiting(Awaited),
    /// The request waits for data.
    Blocked { len: usize, wait: Box<Blocked> },
    /// The request waits for the source that the cluster follows.
    AtSource { len: usize, wait: Box<SourceWait> },
    /// The request before it was executed, and flushes slots that have left this shard. Its reply waits for that.
    Flushing { flushing: Arc<Flushing>, flush: Flush, reply: Vec<u8> },
}

impl Front {
    /// Whether the request is a command that waits: for replicas, or for data.
    fn is_waiting(&self) -> bool {
        matches!(self, Self::Awaiting(_) | Self::Blocked { .. } | Self::AtSource { .. } | Self::Flushing { .. })
    }
}

/// Whether a connection ends so that its client looks for another member.
enum Farewell {
    None,
    Now,
    /// Not before what has just come.
    HasMore,
}

/// A WAIT: its length in bytes, and the number of replicas that it waits for.
#[derive(Clone, Copy, Debug)]
struct Awaited {
    len: usize,
    copies: usize,
    since: Mono,
    until: Option<Mono>,
    /// How many replicas held the client's writes when this member last looked as the primary.
    known: usize,
}

impl Connection {
    pub(crate) fn new(thread: Rc<Thread>, stream: ClientStream, registration: Registration) -> Self {
        let role_seen = thread.shared.gate.role();
        Self {
            stream,
            session: Session::connected(registration.client.clone(), &thread.shared.acl),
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
            sent_more: 0,
            reads_ahead: false,
            lags_since_ms: None,
            role_seen,
            lets_go: false,
            moves_on: false,
            ending: false,
            is_refused: false,
            has_said_all: false,
            turns: 0,
            is_cut_short: false,
        }
    }

    /// Serves the client until either side ends it.
    pub(crate) async fn run(mut self: Box<Self>) {
        loop {
            // A session that has had a script executed will have the next one executed, too: it needs a fiber from the start.
            let begins_on_fiber = std::mem::take(&mut self.session.runs_scripts) && !self.thread.fibers.are_taken();
            let mut goes_on = if begins_on_fiber { ControlFlow::Continue(()) } else { self.turn() };
            if goes_on.is_continue() && (begins_on_fiber || std::mem::take(&mut self.session.needs_fiber)) {
                let thread = Rc::clone(&self.thread);
                // A script that is suspended half-way still uses the connection, so the connection moves to the fiber and back.
                let turned = thread.fibers.run(move || (self.turn(), self)).await;
                match turned {
                    Ok(turned) => (goes_on, self) = turned,
                    Err(error) => return tracing::error!(%error, "there is no stack for a script"),
                }
            }
            if goes_on.is_break() {
                break;
            }
            let has_request = self.lets_go && self.end_in_pause();
            if has_request {
                continue;
            }
            let is_halted = matches!(self.front, Front::Full | Front::Elsewhere(_));
            let has_said_all = self.has_said_all && !self.is_cut_short && !is_halted && !self.waits_briefly();
            if (self.ending || has_said_all) && self.replies.are_done() {
                break;
            }
            let goes_to = match self.front {
                Front::Elsewhere(slot) => Some(slot),
                Front::Free if self.moves_on => Some(None),
                _ => None,
            };
            if let Some(slot) = goes_to.filter(|_| self.replies.are_done()) {
                match Box::pin(self.forward(slot)).await {
                    Some(returned) => self = returned,
                    None => return,
                }
                continue;
            }
            match self.look_for_farewell() {
                Farewell::None => {}
                Farewell::Now if ends_with_reset(self.client()) => break self.stream.reset_on_close(),
                Farewell::Now => break,
                Farewell::HasMore => continue,
            }
            if self.turns >= TURNS_MAX {
                self.turns = 0;
                tokio::task::yield_now().await;
            }
            if (1..LONG_BYTES).contains(&self.replies.writable().len()) {
                let_others_execute().await;
            }
            match std::future::poll_fn(|cx| self.poll_event(cx)).await {
                Event::Go => self.turns = self.turns.saturating_add(1),
                Event::Gone => break,
            }
            if self.notes_its_key() {
                let_others_execute().await;
                self.thread.prefetch_noted();
            }
        }
        self.waiter.stop();
        if self.session.sync.transfer.is_some() && self.replies.are_done() {
            return Box::pin(self.send_rdb()).await;
        }
        if self.session.marks_replies
            && self.replies.are_done()
            && !matches!(self.front, Front::Flushing { .. } | Front::AtSource { .. })
        {
            // All that was executed is answered. Otherwise the member that forwards the client's requests would take this one for dead. If it has gone, nobody
            // has to know.
            let _ = self.stream.try_write(ENDED);
        }
        if self.is_refused {
            self.hear_out().await;
        }
    }

    /// Reads the rest of what the client has to say, and forgets it. If the connection were closed at once, a client that is still sending a long
    /// request would learn of that alone, and never read why.
    async fn hear_out(self: Box<Self>) {
        let Self { mut stream, registration, .. } = *self;
        stream.end_writing();
        // Other clients have their turns: tokio ends a task's turn that reads on and on.
        drop(tokio::time::timeout(HEARD_FOR, stream.read_to_end(HEARD_BYTES)).await);
        drop(registration);
    }

    /// Has another member execute the remaining requests. Some of what a client has set here cannot be carried over: then the client has to
    /// connect again. With cluster mode on, that member is the primary of a slot and executes some requests, and then this one goes on.
    async fn forward(self: Box<Self>, slot: Option<Slot>) -> Option<Box<Self>> {
        let Self { thread, stream, registration, mut session, input, mut replies, waiter, waits_until, .. } = *self;
        waiter.stop();
        registration.client.blocked.store(false, Ordering::Relaxed);
        let limits = limits(&thread, &session);
        if session.at_proxy_port && session.client.mail.bytes() > 0 {
            // A request that blocks lets the held mail pass.
            session.client.poke();
        }
        let carried = session.carry(replies.buf().protocol())?;
        let watches = input.args().next().is_some_and(|name| name.eq_ignore_ascii_case(b"watch"));
        let detour = slot.map(|slot| session.detour(&thread, slot, watches));
        let stays = detour.is_some().then_some((session, replies));
        let lent = Rc::clone(&thread);
        let parts = pinned::Parts { thread: lent, stream, registration, input, limits, carried, waits_until, detour };
        let Returned { stream, registration, input, to_client, has_said_all, waits_until, detour } =
            pinned::run(parts).await?;
        let (mut session, mut replies) = stays?;
        session.come_back(detour);
        let mark = replies.mark();
        replies.buf().raw(&to_client);
        replies.hold_for_order(mark);
        let new = Self::new(thread, stream, registration);
        Some(Box::new(Self { session, replies, input, has_said_all, waits_until, ..new }))
    }

    /// Whether the client of a retired member's proxy port is to connect to another member now. If it is to do that later, the connection looks again then.
    fn look_for_farewell(&mut self) -> Farewell {
        let is_idle = matches!(self.front, Front::Free) && !self.session.is_queueing() && self.input.unparsed() == 0;
        if !self.session.at_proxy_port || !is_idle {
            return Farewell::None;
        }
        if !self.replies.are_done() {
            let Self { thread, session, input, replies, .. } = self;
            let is_last_reply = replies.held() == 0 && !session.listens() && session.detoured.watched().is_none();
            if is_last_reply && ends_with_reply(thread, &session.client, input) {
                self.stream.cork();
                self.ending = true;
            }
            return Farewell::None;
        }
        match kept_now(&self.thread, self.client()) {
            None => Farewell::None,
            Some(Duration::ZERO) if self.has_read_more() => Farewell::HasMore,
            Some(Duration::ZERO) => Farewell::Now,
            Some(kept) => {
                self.alarm = Some(Box::pin(tokio::time::sleep(kept)));
                Farewell::None
            }
        }
    }

    /// Whether the next request has come while this thread was busy. Then its client only seems to be silent.
    fn has_read_more(&mut self) -> bool {
        let Ok(count @ 1..) = self.stream.try_read_buf(self.input.room()) else { return false };
        self.input.note_read(count);
        true
    }

    /// Ends the connection if its client is in a pause. Otherwise it looks again later. Says whether a request has come meanwhile.
    fn end_in_pause(&mut self) -> bool {
        if self.input.unparsed() > 0 || !matches!(self.front, Front::Free) {
            return false;
        }
        let silent = Duration::from_millis(self.client().idle_ms(self.thread.shared.now_ms()));
        let left = pause_left(silent);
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

    /// Whether the front request waits for the disk tier or for a flush in other shards. Both end soon.
    fn waits_briefly(&self) -> bool {
        match self.front {
            Front::Parked => self.session.waits_for_tier() || self.session.is_flushing_tag(),
            Front::Flushing { .. } => true,
            _ => false,
        }
    }

    fn client(&self) -> &Client {
        &self.registration.client
    }

    /// Does all that can be done without waiting. Breaks if the connection must be closed as it is.
    fn turn(&mut self) -> ControlFlow<()> {
        loop {
            self.replies.limit(self.output_limit().hard_bytes());
            // A request that waits for a pinned connection is dispatched again in each turn. If that sends the client an
            // invalidation each time, the replies before the request would never be done.
            let holds_mail = self.session.at_proxy_port && matches!(self.front, Front::Elsewhere(_));
            // The poke is taken before the connection looks at its cause. A later poke then leads to another look.
            if self.client().take_poke() && !holds_mail {
                self.take_mail();
                if self.client().take_wish_to_shrink() {
                    self.input.shrink();
                    self.replies.shrink();
                }
            }
            if self.session.shares.caller().is_some_and(|caller| caller.take_returned()) {
                if self.has_said_all {
                    // Whose request has to wait is taken for gone, as elsewhere.
                    return ControlFlow::Break(());
                }
                self.replies.ask_again(&self.thread);
            }
            let moment = Moment::read();
            self.settle(moment)?;
            self.execute(moment);
            if holds_mail && !matches!(self.front, Front::Elsewhere(_)) {
                self.client().poke();
            }
            // The time is read anew: a lease may have run out during the execution.
            let settled = self.settle(moment.later())?;
            self.input.forget(self.replies.input_kept_from());
            self.check_sizes()?;
            if self.session.needs_fiber {
                return ControlFlow::Continue(());
            }
            if !self.prepare_to_wait(settled) {
                return ControlFlow::Continue(());
            }
        }
    }

    /// Takes over what other threads have for this connection.
    fn take_mail(&mut self) {
        if let Front::Blocked { wait, .. } = &self.front
            && self.session.is_tracked()
        {
            // If the request was served, its reply comes before the invalidations that it caused.
            let moment = Moment::read();
            self.end_block(wait.look(moment.now), moment);
        }
        let Self { thread, session, replies, .. } = self;
        let mark = replies.mark();
        session.client.take_mail(replies.buf());
        if session.is_tracked() && !session.at_proxy_port {
            let role = thread.shared.gate.role();
            if std::mem::replace(&mut self.role_seen, role) != role {
                session.forget_tracked();
                session.client.take_mail(replies.buf());
            }
        }
        if session.is_subscribed() {
            if !session.may_keep_subscriptions(&thread.shared.acl) {
                session.client.ask_to_close();
            }
            if !listeners_follow(thread) {
                self.lets_go |= session.review_subscriptions(thread, replies.buf());
            }
        }
        self.lets_go |= !session.is_subscribed() && is_to_connect_again(thread, &session.client);
        let listens = session.is_subscribed() || session.is_tracked();
        // Who is connected through another member is called away by that one.
        self.moves_on = listens && !session.is_forwarded && listeners_follow(thread) && is_for_primary(thread);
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
        if let Front::Blocked { wait, .. } = &self.front {
            let standing = wait.look(moment.now);
            if !self.end_block(standing, moment) {
                return;
            }
        }
        if !self.finish_flush() || matches!(self.front, Front::AtSource { .. }) && !self.finish_at_source(moment.now) {
            return;
        }
        let was_parked = matches!(self.front, Front::Parked);
        self.front = Front::Free;
        self.alarm = None;
        self.session.spent = Duration::ZERO;
        if self.input.unparsed() > 0 {
            self.replies.prepare();
        }
        let mut requests = 0;
        while !self.ending {
            if self.replies.is_void() {
                // The void reply is made by executing its request again. That execution must not show anything that a later request did.
                self.front = Front::Parked;
                return;
            }
            if self.is_full() {
                self.front = Front::Full;
                self.reads_ahead = self.may_read_ahead();
                return;
            }
            if self.input.must_look_ahead() {
                self.look_ahead();
            }
            match self.input.request() {
                Ok(None) => return,
                Ok(Some(_)) if self.session.spent > TURN_MAX => {
                    // Other connections go first.
                    self.is_cut_short = true;
                    self.turns = TURNS_MAX;
                    return;
                }
                Ok(Some(len)) => {
                    if !self.execute_one(len, moment) {
                        let is_parked = matches!(self.front, Front::Parked) && !self.session.needs_fiber;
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
            self.session.forget_large_fetched();
            requests += 1;
            // A script may have been suspended for long.
            if requests % REQUESTS_A_MOMENT == 0 || is_on_fiber() {
                moment = Moment::read();
            }
        }
    }

    /// Whether some replies must leave before the next request is executed.
    ///
    /// Many clients send a pipeline as a whole before they read the first reply. So what waits for a client may be as long as what it has sent
    /// beyond what it was given: no short requests make this member hold long replies, however long the pipeline is.
    fn is_full(&self) -> bool {
        let bytes_max = self.thread.config.reply_backlog_bytes_max.max(self.sent_more);
        let shares = &self.session.shares;
        let bytes = self.replies.bytes().saturating_add(shares.held_bytes());
        let awaits_replies =
            self.session.at_proxy_port && shares.caller().is_some_and(|caller| caller.is_window_full());
        awaits_replies
            || bytes >= bytes_max
            || self.replies.held() >= if self.session.relay.is_some() { IN_FLIGHT_MAX } else { HELD_MAX }
    }

    /// Whether more requests may be read while too many replies wait to be sent.
    fn may_read_ahead(&mut self) -> bool {
        let waiting = self.input.count_waiting(&limits(&self.thread, &self.session));
        let together_bytes = self.thread.shared.registry.memory_bytes();
        self.thread.limits().may_wait(waiting, self.input.unparsed(), together_bytes)
    }

    /// Breaks if the client holds more of the member's memory than it may. If all clients together hold too much, other clients may be
    /// closed.
    fn check_sizes(&mut self) -> ControlFlow<()> {
        let (limits, output) = (self.thread.limits(), self.output_limit());
        let (query, query_held, replies) = (self.input.bytes(), self.input.held_bytes(), self.replies.bytes());
        let multi = self.session.held_bytes().saturating_add(self.session.shares.held_bytes());
        let blocked = if let Front::Blocked { wait, .. } = &self.front { wait.held_bytes() } else { 0 };
        let held = query_held.saturating_add(self.replies.capacity()).saturating_add(multi).saturating_add(blocked);
        let total = FIXED_BYTES.saturating_add(self.stream.held_bytes()).saturating_add(held);
        let query_free = query_held.saturating_sub(query);
        self.client().note_holdings(Holdings { query, query_free, multi, replies, total });
        self.thread.shared.registry.keep_within(limits.memory_bytes_max);
        if self.input.unparsed() > limits.query_bytes_max {
            self.thread.counters.protocol_errors().add(1);
            return ControlFlow::Break(());
        }
        let lags = output.is_soft_exceeded(replies);
        if !lags {
            self.lags_since_ms = None;
        }
        if replies > output.hard_bytes() || lags && self.lags_for_more_than(output.soft_s) {
            self.thread.counters.slow_readers().add(1);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    fn output_limit(&self) -> OutputLimit {
        let limits = self.thread.limits();
        if self.session.listens() { limits.messages } else { limits.replies }
    }

    fn lags_for_more_than(&mut self, limit_s: u64) -> bool {
        let now_ms = self.thread.shared.now_ms();
        let since_ms = *self.lags_since_ms.get_or_insert(now_ms);
        now_ms.saturating_sub(since_ms) > limit_s.saturating_mul(1_000)
    }
}

fn limits(thread: &Thread, session: &Session) -> ParseLimits {
    let limits = ParseLimits { bulk_bytes_max: thread.limits().argument_bytes_max, ..ParseLimits::AUTHENTICATED };
    if session.has_authenticated() { limits } else { limits.unauthenticated() }
}
