//! A session whose client has a sidecar: when it gets a new ticket, and when it moves to another member (ADR 0050).
//!
//! The loop that serves the connection knows the session's state. It reports each point at which its output ends with a
//! whole reply ([`Sidecar::checkpoint`]), and asks before each request whether to stop for a move.

mod seeking;

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::time::Duration;

use ringmaster_engine::{ParseLimits, RequestName};
use ringmaster_replica::Mono;
use ringmaster_runtime::env::{boot_now, wall_now_ms};
use ringmaster_sidecar::frames::{Greeting, Kind};
use tokio::time::{Instant, Sleep};

use self::seeking::Seeking;
use super::naming::{Naming, keeps_receipts, may_write};
use super::pinned::time_left::with_deadline;
use super::ticket::{self, Signer, Snapshot, Ticket};
use crate::net::input::Input;
use crate::net::link::{Link, News, OVERLAP};
use crate::state::refusals::Refusal;
use crate::state::registry::{Client, MemoryUsage};
use crate::state::thread::Thread;

/// How often a connection is woken while something is due later.
const TICK: Duration = Duration::from_millis(250);
/// How long a move waits for the EXEC of a client that watches keys.
const WATCH_PATIENCE: Duration = Duration::from_secs(3);
/// A session that could not be moved, or got no ticket, is tried again after this time.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How many bytes of tickets a session gets in that time. A first one and small ones are always issued.
const TICKET_BUDGET_BYTES: usize = 256 << 10;
const SMALL_TICKET_BYTES: usize = 1 << 10;
/// A former member that carries nothing for this long, and does not end its link, counts as lost.
const CARRY_TIMEOUT: Duration = Duration::from_secs(3);
/// In tests that move every connection: how long an idle one stays.
const TEST_IDLE_MS: u64 = 500;

pub(crate) struct Sidecar {
    link: Rc<Link>,
    thread: Rc<Thread>,
    client: Arc<Client>,
    /// The kind of port, to which tickets are bound.
    port: String,
    pub(crate) naming: Option<Naming>,
    state: RefCell<State>,
}

struct State {
    /// When the member sent `Move`.
    asked: Option<Mono>,
    /// No move starts before this time.
    stays_until: Mono,
    ties: Ties,
    /// The session's state may differ from that in the last ticket.
    is_changed: bool,
    issued: Option<Issued>,
    /// The former member waits for `Release`.
    owes_release: bool,
    merge: Merge,
    seeking: Seeking,
    is_abandoned: bool,
    timer: Pin<Box<Sleep>>,
    is_ticking: bool,
}

/// The last attempt to issue a ticket.
#[derive(Clone, Copy)]
struct Issued {
    /// When the current [`RETRY_INTERVAL`] began, and how much of its budget is spent.
    at: Mono,
    spent_bytes: usize,
    offset: u64,
    /// The ticket's length without an open transaction. `None` if the session cannot be resumed.
    bytes: Option<usize>,
    is_transient: bool,
}

/// How far the merging of the former member's messages has come.
#[derive(Clone, Copy)]
enum Merge {
    Over,
    Carrying { until: Mono },
    DroppingCopies { until: Mono },
}

/// The state for which a move waits a moment.
#[derive(Clone, Copy, Default)]
pub(crate) struct Ties {
    pub(crate) is_watching: bool,
    pub(crate) is_subscribed: bool,
}

/// What became of a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handover {
    /// The session cannot move, and is served as before.
    Stays,
    /// Only messages are written from now on. No input arrives, and its end is the signal to stop.
    Carries,
    Done,
}

impl Sidecar {
    /// `ticket` is the one with which the session has begun, and `has_former` says whether messages are carried to it.
    pub(crate) fn new(
        (link, thread, client): (Rc<Link>, Rc<Thread>, Arc<Client>),
        port: String,
        naming: Option<Naming>,
        ticket: Option<&Ticket>,
        has_former: bool,
    ) -> Self {
        let carried =
            ticket.filter(|ticket| has_former && ticket.is_move && !ticket.snapshot.state.subscriptions().is_empty());
        if let Some(Ticket { snapshot, delivered, .. }) = carried {
            client.mail.carry.begin_merge(snapshot.state.subscriptions().clone(), delivered);
        }
        if thread.config.moves_after_requests.is_some() {
            client.mail.carry.record_deliveries();
        }
        client.can_move.store(true, Ordering::Relaxed);
        let state = State {
            asked: None,
            stays_until: Mono::ZERO,
            ties: Ties::default(),
            is_changed: ticket.is_some(),
            issued: None,
            owes_release: has_former,
            merge: carried.map_or(Merge::Over, |_| Merge::Carrying { until: boot_now().plus(CARRY_TIMEOUT) }),
            seeking: Seeking::default(),
            is_abandoned: false,
            timer: Box::pin(tokio::time::sleep(ticket::LIFETIME / 2)),
            is_ticking: false,
        };
        Self { link, thread, client, port, naming, state: RefCell::new(state) }
    }

    /// Acts on the sidecar's frames and on timers, and flushes the link. Call it after each poll of the connection.
    pub(crate) fn poll(&self, cx: &mut Context<'_>) {
        let state = &mut *self.state.borrow_mut();
        let News { is_ready, carried, has_carry_ended } = self.link.take_news();
        if is_ready || !carried.is_empty() || has_carry_ended {
            self.merge(state, &carried, has_carry_ended);
            self.client.poke();
        }
        if self.thread.shared.retirement.moves_clients() && !self.client.mail.carry.is_merging() {
            self.ask(state);
        }
        if self.naming.is_some() && self.link.receipts_from().is_none() {
            promise_receipts_if_kept(&self.thread, &self.link);
        }
        loop {
            let is_busy = state.asked.is_some()
                || self.link.is_ready()
                || state.is_changed
                || !matches!(state.merge, Merge::Over);
            if !state.is_ticking && (is_busy || self.thread.config.moves_after_requests.is_some()) {
                state.is_ticking = true;
                state.timer.as_mut().reset(Instant::now() + TICK);
            }
            if state.timer.as_mut().poll(cx).is_pending() {
                break;
            }
            self.tick(state);
        }
        // A failure shows when the link is read.
        if self.link.poll_flush(cx).is_pending()
            && let Merge::DroppingCopies { until } = &mut state.merge
            && !self.thread.shared.retirement.moves_clients()
        {
            // Copies may wait behind the output that the client has not read.
            *until = boot_now().plus(OVERLAP);
        }
    }

    /// Records whether a request may have changed the session's state.
    pub(crate) fn mark_changed_if(&self, is_changed: bool) {
        self.state.borrow_mut().is_changed |= is_changed;
    }

    /// Whether the session needs a new ticket before the next `Ack`.
    pub(crate) fn is_changed(&self) -> bool {
        self.state.borrow().is_changed
    }

    /// Whether the session's writes leave receipts.
    pub(crate) fn names_requests(&self) -> bool {
        self.naming.is_some() && self.link.receipts_from().is_some()
    }

    /// The name of the input's current request, of `len` bytes, if it needs one.
    pub(crate) fn name_request(&self, input: &Input, len: usize) -> Option<RequestName> {
        self.naming.as_ref()?.name(input.sent_offset(input.offset())?, may_write(input), input.unparsed() > len)
    }

    /// Records that the input's current request has blocked at its primary.
    pub(crate) fn record_wait(&self, input: &Input) {
        if let Some((naming, offset)) = self.naming.as_ref().zip(input.sent_offset(input.offset())) {
            naming.record_wait(offset);
        }
    }

    /// Puts the input in doubt up to its last write, which begins at `offset`.
    pub(crate) fn doubt_through(&self, offset: u64) -> Result<(), Refusal> {
        let naming = self.naming.as_ref().filter(|naming| naming.has_receipts());
        naming.map(|naming| naming.doubt_through(offset)).ok_or(Refusal::NoReceipts)
    }

    /// Issues a ticket that is due, if nothing has happened since the checkpoint at `offset`.
    pub(crate) fn renew_ticket(&self, offset: u64, snapshot: impl FnOnce() -> Option<Snapshot>) {
        if self.link.rests_at(offset) {
            self.checkpoint(offset, 0, Some(snapshot));
        }
    }

    /// Records that the output so far ends with a whole reply, and answers the input up to `offset`. `snapshot` is
    /// `None` if the state at that offset is not known, and returns `None` if it cannot be transferred.
    /// `transaction_bytes` is the approximate size of an open transaction.
    pub(crate) fn checkpoint(
        &self,
        offset: u64,
        transaction_bytes: usize,
        snapshot: Option<impl FnOnce() -> Option<Snapshot>>,
    ) {
        let state = &mut *self.state.borrow_mut();
        if self.link.has_handed_over() {
            return;
        }
        state.is_changed |= state.issued.is_some_and(|issued| issued.is_transient && issued.offset != offset);
        if !state.is_changed {
            if state.issued.is_none_or(|issued| issued.bytes.is_some()) {
                self.link.acknowledge(offset, None);
            }
            return;
        }
        let now = boot_now();
        let recent = state.issued.filter(|issued| now.since(issued.at) < RETRY_INTERVAL);
        let Some(snapshot) = snapshot.filter(|_| recent.is_none_or(|recent| recent.may_renew(transaction_bytes)))
        else {
            return;
        };
        let snapshot = snapshot();
        let is_transient = snapshot.as_ref().is_some_and(Snapshot::is_transient);
        let listens = snapshot.as_ref().is_some_and(|snapshot| snapshot.state.listens());
        let queued_bytes = snapshot.as_ref().map_or(0, |snapshot| snapshot.transaction.len());
        let ticket = snapshot.and_then(|snapshot| self.sign(snapshot, false, wall_now_ms()));
        let len = ticket.as_ref().map(Vec::len);
        state.is_changed = false;
        state.issued = Some(Issued {
            at: recent.map_or(now, |recent| recent.at),
            spent_bytes: recent.map_or(0, |recent| recent.spent_bytes)
                + len.filter(|len| *len > SMALL_TICKET_BYTES).unwrap_or(0),
            offset,
            bytes: len.map(|len| len.saturating_sub(queued_bytes)),
            is_transient,
        });
        if let Some(ticket) = ticket {
            self.link.send(Kind::Listens, &[listens.into()]);
            self.link.acknowledge(offset, Some(&ticket));
        }
    }

    /// Records that this member receives the client's messages, so that the former one can stop soon.
    pub(crate) fn release_former(&self) {
        if std::mem::take(&mut self.state.borrow_mut().owes_release) {
            self.link.send(Kind::Release, &[]);
        }
    }

    /// Whether to start no request from `offset` on, because the session is about to move. `executed` is the number of
    /// requests so far, if another one has arrived. Without `ties`, the last ones hold.
    pub(crate) fn must_stop(&self, offset: Option<u64>, ties: Option<Ties>, executed: Option<u64>) -> bool {
        let state = &mut *self.state.borrow_mut();
        state.ties = ties.unwrap_or(state.ties);
        if self.is_in_doubt_from(offset) {
            return false;
        }
        if let Some(requests_max) = self.thread.config.moves_after_requests
            && !self.thread.shared.retirement.moves_clients()
        {
            return self.stops_for_test(state, executed.is_some_and(|executed| executed >= requests_max));
        }
        let Some(asked) = state.asked.filter(|_| self.link.is_ready() && !self.link.has_handed_over()) else {
            return false;
        };
        // The ticket lists a subscriber's messages since `asked`, for a next member that lags behind.
        let Ties { is_watching, is_subscribed } = state.ties;
        let patience = [(is_watching, WATCH_PATIENCE), (is_subscribed, OVERLAP)].into_iter().find(|(holds, _)| *holds);
        boot_now() >= asked.plus(patience.map_or(Duration::ZERO, |(_, patience)| patience)).max(state.stays_until)
    }

    /// Whether the sidecar has opened its link to the next member.
    pub(crate) fn is_ready(&self) -> bool {
        self.link.is_ready()
    }

    pub(crate) fn has_handed_over(&self) -> bool {
        self.link.has_handed_over()
    }

    /// The ticket for a move. If there is none, the session stays, and is closed like one without a sidecar.
    pub(crate) fn ticket_for_move(&self, snapshot: Option<Snapshot>) -> Option<Vec<u8>> {
        let is_suggested = self.state.borrow().asked.is_none();
        let issued_ms = wall_now_ms().saturating_sub(if is_suggested { seeking::TICKET_AGE_MS } else { 0 });
        let ticket = snapshot.and_then(|snapshot| self.sign(snapshot, true, issued_ms));
        self.client.can_move.store(ticket.is_some(), Ordering::Relaxed);
        match ticket {
            Some(_) => self.client.mail.carry.leave(),
            None => self.state.borrow_mut().stays_until = boot_now().plus(RETRY_INTERVAL),
        }
        ticket
    }

    /// Hands the session over, with the input that was not executed. Every started request must be answered.
    pub(crate) async fn hand_over(&self, ticket: &[u8], unexecuted: &[u8]) -> Handover {
        self.client.is_unlisted.store(true, Ordering::Relaxed);
        let can_queue = |bytes| self.thread.limits().can_queue(0, bytes, self.thread.shared.registry.memory_bytes());
        let mut returning = pin!(self.link.hand_over(ticket, unexecuted, can_queue));
        let counted = poll_fn(|cx| {
            let polled = returning.as_mut().poll(cx);
            count_as_client_memory(&self.thread, &self.link, &self.client);
            polled
        });
        let is_returned = tokio::select! {
            returned = counted => returned.is_ok(),
            () = self.client.close_requested() => false,
        };
        if is_returned && self.state.borrow().ties.is_subscribed { Handover::Carries } else { Handover::Done }
    }

    /// Lets the link end without `End`, so that the sidecar offers the session to another member.
    pub(crate) fn abandon(&self) {
        self.state.borrow_mut().is_abandoned = true;
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.state.borrow().is_abandoned
    }

    fn is_in_doubt_from(&self, offset: Option<u64>) -> bool {
        self.naming.as_ref().is_some_and(|naming| !naming.is_certain_from(offset.unwrap_or(0)))
    }

    fn ask(&self, state: &mut State) {
        if state.asked.is_none() {
            state.asked = Some(boot_now());
            self.client.mail.carry.record_deliveries();
            self.link.send(Kind::Move, &[]);
        }
    }

    /// Stops at once, and only then asks the sidecar, so that a test knows where in a pipeline the session moves.
    #[cold]
    fn stops_for_test(&self, state: &mut State, has_had_enough: bool) -> bool {
        let now = boot_now();
        let is_due = has_had_enough || self.client.idle_ms(self.thread.shared.clock.ms_of(now)) >= TEST_IDLE_MS;
        let is_tied = state.ties.is_watching || self.client.mail.carry.is_merging() || now < state.stays_until;
        let stops = is_due && !is_tied && !self.link.is_closed() && !self.link.has_handed_over();
        if stops {
            self.ask(state);
        }
        stops
    }

    fn merge(&self, state: &mut State, carried: &[u8], has_ended: bool) {
        let Merge::Carrying { until } = &mut state.merge else { return };
        let carry = &self.client.mail.carry;
        let now = boot_now();
        if !carry.receive(carried).is_ok_and(|bytes| bytes <= self.thread.shared.pubsub.backlog_bytes_max()) {
            self.client.request_close();
        }
        if !carried.is_empty() || state.owes_release {
            *until = now.plus(CARRY_TIMEOUT);
        }
        if has_ended || now >= *until {
            carry.end_carry();
            state.merge = Merge::DroppingCopies { until: now.plus(OVERLAP) };
        }
    }

    fn tick(&self, state: &mut State) {
        let now = boot_now();
        // A sidecar gives up a retired member that is silent, and its `Ping` may be behind input that is not read yet.
        if self.thread.shared.retirement.moves_clients() {
            self.link.send_heartbeat();
        }
        self.withdraw_suggestion(state);
        self.merge(state, &[], false);
        if matches!(state.merge, Merge::DroppingCopies { until } if now >= until) {
            self.client.mail.carry.end_merge();
            state.merge = Merge::Over;
        }
        let age = state.issued.map_or(Duration::ZERO, |issued| now.since(issued.at));
        state.is_changed |= age >= ticket::LIFETIME / 2;
        state.is_ticking = false;
        state.timer.as_mut().reset(Instant::now() + (ticket::LIFETIME / 2).saturating_sub(age).max(TICK));
        self.client.poke();
    }

    fn sign(&self, snapshot: Snapshot, is_move: bool, issued_ms: u64) -> Option<Vec<u8>> {
        let delivered = if is_move { self.client.mail.carry.delivered() } else { Vec::new() };
        let ticket = Ticket { issued_ms, is_move, client_id: self.client.public_id(), snapshot, delivered };
        Signer::of(&self.thread, &self.port)?.sign(&ticket)
    }
}

impl Issued {
    fn may_renew(self, transaction_bytes: usize) -> bool {
        let next = self.bytes.map(|bytes| bytes + transaction_bytes);
        next.is_some_and(|next| next <= SMALL_TICKET_BYTES || self.spent_bytes + next <= TICKET_BUDGET_BYTES)
    }
}

pub(crate) fn promise_receipts_if_kept(thread: &Thread, link: &Link) {
    if thread.rings.newest().is_some_and(|topology| keeps_receipts(&topology.ring)) {
        link.promise_receipts();
    }
}

/// Counts a link's buffers as all of its client's memory, while no connection does.
pub(crate) fn count_as_client_memory(thread: &Thread, link: &Link, client: &Client) {
    client.record_memory(MemoryUsage { total: link.held_bytes(), ..MemoryUsage::default() });
    thread.shared.registry.enforce_memory_limit(thread.limits().memory_bytes_max);
}

/// The greeting in the words of a connection's first line, if it is one and this member does not refuse sidecars.
pub(crate) fn greeting_in(thread: &Thread, client: &Client, words: &[&[u8]]) -> Option<Greeting> {
    Greeting::parse(words).filter(|_| thread.shared.secrets.is_some() && !client.has_sidecar())
}

/// Takes the input that was not executed. If its first request has blocked until the deadline in `waits_until`, that
/// request's timeout is replaced by the time that is left.
pub(crate) fn take_unexecuted(
    input: &mut Input,
    waits_until: Option<(u64, Option<Mono>)>,
    limits: &ParseLimits,
) -> Vec<u8> {
    input.parse_ahead(limits);
    if let (Some((offset, Some(until))), Ok(Some(len))) = (waits_until, input.request())
        && offset == input.offset()
        && let Some(request) = input.kept_from(offset).and_then(|bytes| with_deadline(until, boot_now(), bytes, limits))
    {
        input.replace(len, request.wire());
    }
    let input = std::mem::replace(input, Input::new());
    input.kept_from(input.offset()).unwrap_or_default().to_vec()
}
