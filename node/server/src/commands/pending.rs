//! One connection's replies, in order. Each is held back until it may be sent.
//!
//! [`Replies`] owns the bytes of all unsent replies, and tracks what each is waiting for. Commands encode replies into
//! it, and the connection takes bytes for the socket from it. The protocol's most important check is here: the gate
//! approves a reply at the time it is sent, not at the time it was produced.
//!
//! ```text
//! buf:  written │ ready to be written │ held[0] │ held[1] │ …
//! ```

use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};

use ringmaster_engine::{Protocol, ReplyBuf, RequestName};
use ringmaster_replica::{Answer, Gate, GateSnapshot, Mono, Ticket, TicketKind};
use ringmaster_ring::{Database, Seq};
use ringmaster_runtime::feed::Barrier;

use super::session::{RerunKind, Session};
use crate::net::buffer_pool::{self, LONG_BYTES};
use crate::net::stream::ClientStream;
use crate::proxy::pool::Pool;
use crate::proxy::proxied::{Progress, ProxiedRequest};
use crate::state::longest::LongestWrites;
use crate::state::thread::Thread;

/// Written bytes are dropped from the front of the buffer once there are this many.
const COMPACT_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct Replies {
    buf: ReplyBuf,
    /// How many bytes at the front of the buffer have been written to the socket.
    written: usize,
    /// How many bytes at the front of the buffer may be sent.
    ready: usize,
    held: VecDeque<HeldReply>,
    /// A reply was held for the gate since `held` was last empty.
    has_gated: bool,
    /// The size of the replies that were last written together.
    last_bytes: usize,
    /// The input offset of the request whose reply is held next.
    pub(crate) request_offset: u64,
}

/// One reply, or several consecutive ones, that may not be sent yet.
#[derive(Debug)]
struct HeldReply {
    bytes: usize,
    /// When the member started on the request. Set only for replies that wait for the gate.
    since: Mono,
    request_offset: u64,
    reason: HoldReason,
}

#[derive(Debug)]
enum HoldReason {
    /// The reply waits only for the replies before it.
    Order,
    /// The reply confirms subscriptions that other members have not registered yet.
    Barrier(Barrier),
    /// The reply waits for the gate's approval.
    Gate { ticket: Ticket, after: Seq, source: Option<RerunSource> },
    /// The reply is no longer valid, and its request or transaction must be executed again.
    Void { source: RerunSource },
    /// The reply comes from other members. If `silent`, the client has turned it off with CLIENT REPLY.
    Proxied { proxied: Rc<ProxiedRequest>, silent: bool },
}

/// The request or transaction that produced a reply, if it can be executed again.
#[derive(Clone, Debug)]
pub(crate) struct RerunSource {
    pub(crate) kind: RerunKind,
    /// The database in which it ran.
    pub(crate) db: Database,
    pub(crate) name: Option<Box<RequestName>>,
}

impl RerunSource {
    /// The session's current request, which ran in `db`.
    #[inline]
    pub(crate) fn new(kind: RerunKind, db: Database, session: &Session) -> Self {
        Self { kind, db, name: session.request.name.as_ref().map(|name| Box::new(*name)) }
    }
}

impl HeldReply {
    /// The source of a reply whose request can be executed again from the input.
    fn request_source(&self) -> Option<&RerunSource> {
        match &self.reason {
            HoldReason::Gate { source: Some(source), .. } | HoldReason::Void { source } => {
                matches!(source.kind, RerunKind::Request).then_some(source)
            }
            _ => None,
        }
    }
}

/// The status of the first held reply.
#[derive(Clone, Debug)]
pub(crate) enum HoldStatus {
    /// No reply is held.
    NoneHeld,
    /// The first reply is waiting for the gate.
    Waiting(Ticket, Seq),
    /// The first reply is no longer valid: execute its request or transaction again, and pass the result to
    /// [`Replies::replace_front`].
    Void(RerunSource),
    /// The first reply can never be sent: close the connection.
    Unanswerable,
    /// The first reply is waiting for other members. The client is woken when they respond.
    Remote,
    /// The first request was proxied, and has no reply. Close the connection after the replies before it.
    Lost {
        /// Another attempt could not answer it either.
        is_given_up: bool,
    },
}

impl Replies {
    pub(crate) fn new() -> Self {
        let mut buf = ReplyBuf::new(Protocol::Resp2);
        buf.set_sharing(true);
        Self { buf, written: 0, ready: 0, held: VecDeque::new(), has_gated: false, last_bytes: 0, request_offset: 0 }
    }

    /// Call before executing requests. Takes a pooled buffer if the last replies were large, as the next ones probably
    /// are too.
    pub(crate) fn prepare(&mut self) {
        if self.last_bytes >= LONG_BYTES && self.buf.capacity() == 0 {
            self.buf.reuse(buffer_pool::take_for_replies(self.last_bytes));
        }
    }

    /// The buffer to write the next reply to. Call one of the `hold_` methods afterwards: it says what the reply waits
    /// for.
    pub(crate) fn buf(&mut self) -> &mut ReplyBuf {
        &mut self.buf
    }

    /// The current length of the buffer. Read it before writing a reply, and pass it to a `hold_` method.
    pub(crate) fn mark(&self) -> usize {
        self.buf.len()
    }

    /// Holds the bytes written since `mark` until all earlier replies have been released.
    pub(crate) fn hold_for_order(&mut self, mark: usize) {
        let bytes = self.buf.len().saturating_sub(mark);
        match self.held.back_mut() {
            None => self.ready = self.buf.len(),
            Some(HeldReply { bytes: last, reason: HoldReason::Order, .. }) => *last = last.saturating_add(bytes),
            Some(_) => self.hold(bytes, Mono::ZERO, HoldReason::Order),
        }
    }

    /// Holds the bytes written since offset `mark` until the gate approves them and all earlier replies have been
    /// released. `since` is when the member started on the request.
    pub(crate) fn hold_for_gate(
        &mut self,
        mark: usize,
        (ticket, after): (Ticket, Seq),
        source: Option<RerunSource>,
        since: Mono,
    ) {
        let bytes = self.buf.len().saturating_sub(mark);
        self.hold(bytes, since, HoldReason::Gate { ticket, after, source });
        self.has_gated = true;
    }

    /// Whether a reply waits for the gate, or is held behind one that did.
    pub(crate) fn awaits_gate(&self) -> bool {
        self.has_gated
    }

    pub(crate) fn discard_held(&mut self) {
        self.held.clear();
        self.has_gated = false;
        self.buf.truncate(self.ready);
    }

    /// Holds the bytes written since `mark` until the barrier opens and all earlier replies have been released.
    pub(crate) fn hold_for_barrier(&mut self, mark: usize, barrier: Barrier) {
        let bytes = self.buf.len().saturating_sub(mark);
        self.hold(bytes, Mono::ZERO, HoldReason::Barrier(barrier));
    }

    /// Reserves the next position in the reply order for the reply to a proxied request.
    pub(crate) fn hold_for_proxied(&mut self, proxied: Rc<ProxiedRequest>, silent: bool) {
        self.hold(0, Mono::ZERO, HoldReason::Proxied { proxied, silent });
    }

    #[inline]
    fn hold(&mut self, bytes: usize, since: Mono, reason: HoldReason) {
        self.held.push_back(HeldReply { bytes, since, request_offset: self.request_offset, reason });
    }

    /// The input offset of the first request whose reply is held.
    pub(crate) fn first_held_offset(&self) -> Option<u64> {
        self.held.front().map(|held| held.request_offset)
    }

    /// Whether a named request could be executed again.
    pub(crate) fn holds_named(&self) -> bool {
        self.held.iter().filter_map(HeldReply::request_source).any(|source| source.name.is_some())
    }

    /// Resends the proxied requests that other members have not executed, in the client's order.
    pub(crate) fn resend_proxied(&self, thread: &Thread) {
        let topology = thread.rings.newest();
        for held in &self.held {
            if let HoldReason::Proxied { proxied, .. } = &held.reason {
                if proxied.progress() == Progress::Lost {
                    // Later requests must not take effect without this one.
                    return;
                }
                Pool::of_thread().send(thread, topology.as_deref(), proxied);
            }
        }
    }

    /// Whether all buffered replies have been written and no proxied request is outstanding.
    pub(crate) fn is_drained(&self) -> bool {
        self.bytes() == 0 && !self.held.iter().any(|held| matches!(held.reason, HoldReason::Proxied { .. }))
    }

    /// If the first held reply is for a write: when that write started.
    pub(crate) fn write_waits_since(&self) -> Option<Mono> {
        let front = self.held.front()?;
        matches!(front.reason, HoldReason::Gate { ticket, .. } if ticket.kind == TicketKind::Write)
            .then_some(front.since)
    }

    /// Releases held replies from the front for as long as they may be sent, and returns the status of the next one.
    pub(crate) fn release_ready(&mut self, gate: &Gate, now: Mono, longest_writes: &LongestWrites) -> HoldStatus {
        if self.held.is_empty() {
            return HoldStatus::NoneHeld;
        }
        let snapshot = gate.snapshot(now);
        while let Some(front) = self.held.front_mut() {
            match &mut front.reason {
                HoldReason::Barrier(barrier) if !barrier.is_open() => return HoldStatus::Remote,
                HoldReason::Order | HoldReason::Barrier(_) => {}
                HoldReason::Proxied { proxied, silent } => match proxied.progress() {
                    Progress::InFlight => return HoldStatus::Remote,
                    Progress::Lost => return HoldStatus::Lost { is_given_up: proxied.is_given_up() },
                    Progress::Answered => {
                        let reply = if *silent { Vec::new() } else { proxied.reply() };
                        front.bytes = reply.len();
                        self.buf.replace(self.ready..self.ready, &reply);
                    }
                },
                HoldReason::Void { source } => {
                    let source = source.clone();
                    return self.void_status(source);
                }
                HoldReason::Gate { ticket, after, source } => match snapshot.answer(ticket, *after) {
                    Answer::Send if ticket.kind == TicketKind::Write => longest_writes.record(front.since, now),
                    Answer::Send => {}
                    Answer::Wait => {
                        snapshot.record_lease(ticket);
                        let waiting = HoldStatus::Waiting(*ticket, *after);
                        self.record_lease_for_rest(&snapshot);
                        return waiting;
                    }
                    Answer::Close => return HoldStatus::Unanswerable,
                    Answer::Rerun => {
                        let Some(source) = source.take() else { return HoldStatus::Unanswerable };
                        front.reason = HoldReason::Void { source: source.clone() };
                        return self.void_status(source);
                    }
                },
            }
            self.ready = self.ready.saturating_add(front.bytes);
            self.held.pop_front();
        }
        self.has_gated = false;
        HoldStatus::NoneHeld
    }

    /// Records in the tickets of the later held reads that the primary's lease is valid now. The gate checks those
    /// replies only when they reach the front, and the lease may have expired by then.
    fn record_lease_for_rest(&mut self, snapshot: &GateSnapshot) {
        for held in self.held.iter_mut().skip(1) {
            if let HoldReason::Gate { ticket, .. } = &mut held.reason {
                snapshot.record_lease(ticket);
            }
        }
    }

    /// The status of a first reply that must be produced again from `source`. That is impossible if a later request
    /// wrote, because the new reply would reflect that write.
    fn void_status(&self, source: RerunSource) -> HoldStatus {
        let wrote = |held: &HeldReply| match held.reason {
            HoldReason::Gate { ticket, .. } => ticket.kind == TicketKind::Write,
            _ => false,
        };
        if self.held.iter().skip(1).any(wrote) { HoldStatus::Unanswerable } else { HoldStatus::Void(source) }
    }

    /// Whether the first held reply is still waiting for its request to be executed again.
    pub(crate) fn is_void(&self) -> bool {
        matches!(self.held.front(), Some(HeldReply { reason: HoldReason::Void { .. }, .. }))
    }

    /// Replaces the first held reply. If `ticket` is `None`, the new reply does not wait for the gate.
    pub(crate) fn replace_front(&mut self, reply: &[u8], ticket: Option<(Ticket, Seq)>) {
        let Some(front) = self.held.front_mut() else { return };
        let source = match std::mem::replace(&mut front.reason, HoldReason::Order) {
            HoldReason::Void { source } => Some(source),
            HoldReason::Gate { source, .. } => source,
            HoldReason::Order | HoldReason::Barrier(_) | HoldReason::Proxied { .. } => None,
        };
        self.buf.replace(self.ready..self.ready.saturating_add(front.bytes), reply);
        front.bytes = reply.len();
        if let Some((ticket, after)) = ticket {
            // The rerun may have written although the first run did not. A write is never executed again.
            let source = source.filter(|_| ticket.kind != TicketKind::Write);
            front.reason = HoldReason::Gate { ticket, after, source };
        }
    }

    /// Discards all held replies, if each is for a request that changed nothing and ran in `current_db`. Returns the
    /// input offset of the first of these requests.
    pub(crate) fn rewind_reads(&mut self, current_db: Database) -> Option<u64> {
        let first = self.first_held_offset()?;
        if !self.held.iter().all(|held| held.request_source().is_some_and(|source| source.db == current_db)) {
            return None;
        }
        self.discard_held();
        Some(first)
    }

    /// How many bytes of the buffer may be written to the socket now. Shared strings do not count.
    pub(crate) fn writable_bytes(&self) -> usize {
        self.ready.saturating_sub(self.written)
    }

    /// Writes some of the released replies to the client. Returns how many bytes.
    #[inline]
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>, stream: &mut ClientStream) -> Poll<io::Result<usize>> {
        let writable = self.written..self.ready;
        let written = match self.buf.shared_bytes() {
            0 => stream.poll_write(cx, self.buf.as_bytes().get(writable).unwrap_or_default()),
            _ => stream.poll_write_parts(cx, self.buf.parts(writable)),
        };
        written.map_ok(|count| {
            self.advance(count);
            count
        })
    }

    /// Drops the released replies as if they were written.
    pub(crate) fn discard_writable(&mut self) {
        let count = self.buf.parts(self.written..self.ready).map(<[u8]>::len).sum();
        self.advance(count);
    }

    fn advance(&mut self, count: usize) {
        self.written = self.buf.advance(self.written, count);
        if self.written == self.buf.len() {
            if std::mem::replace(&mut self.last_bytes, self.written).max(self.written) >= LONG_BYTES {
                buffer_pool::give_back_replies(self.buf.take());
            } else {
                self.buf.clear();
            }
            (self.written, self.ready) = (0, 0);
        } else if self.written >= COMPACT_BYTES && self.written.saturating_mul(2) >= self.buf.len() {
            self.buf.drop_front(self.written);
            self.ready = self.ready.saturating_sub(self.written);
            self.written = 0;
        }
    }

    /// Limits the unsent bytes. Replies beyond the limit are dropped, since the connection has to be closed anyway.
    pub(crate) fn limit(&mut self, bytes_max: usize) {
        self.buf.limit(bytes_max.saturating_add(self.written));
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.buf.held_bytes()
    }

    /// Frees buffers that hold nothing.
    pub(crate) fn shrink(&mut self) {
        if self.buf.is_empty() && self.held.is_empty() {
            self.buf.shrink();
            self.held.shrink_to_fit();
        }
    }

    /// How many bytes were not written yet, whether they are held or not.
    pub(crate) fn bytes(&self) -> usize {
        self.buf.len().saturating_sub(self.written).saturating_add(self.buf.shared_bytes())
    }

    pub(crate) fn held_count(&self) -> usize {
        self.held.len()
    }

    /// The offset of the first input byte that must be kept, because its request may have to be executed again.
    pub(crate) fn input_needed_from(&self) -> Option<u64> {
        self.held.iter().find(|held| held.request_source().is_some()).map(|held| held.request_offset)
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_replica::{Access, GateState, Phase};
    use ringmaster_ring::ShardEpoch;

    use super::*;

    const LEASED: Mono = Mono(100);

    fn primary() -> GateState {
        GateState { phase: Phase::Primary, epoch: ShardEpoch(1), lease_until: LEASED, ..GateState::default() }
    }

    fn hold(replies: &mut Replies, gate: &Gate, access: Access, after: u64) {
        let mark = replies.mark();
        replies.buf().count(1);
        let source = (access == Access::Read).then_some(RerunSource {
            kind: RerunKind::Request,
            db: Database::ZERO,
            name: None,
        });
        replies.hold_for_gate(mark, (gate.ticket(access), Seq(after)), source, Mono::ZERO);
    }

    /// The status of a read that ran on a primary, optionally followed by a write, and whose reply is first checked
    /// after another member has taken over.
    fn read_that_lost_its_lease(with_write: bool) -> HoldStatus {
        let gate = Gate::default();
        let mut replies = Replies::new();
        let _woken = gate.publish(&primary());
        hold(&mut replies, &gate, Access::Read, 1);
        if with_write {
            hold(&mut replies, &gate, Access::Write, 2);
        }
        let _woken = gate.publish(&GateState { phase: Phase::Replica, epoch: ShardEpoch(2), ..GateState::default() });
        replies.release_ready(&gate, LEASED, &LongestWrites::default())
    }

    #[test]
    fn a_read_is_not_rerun_if_a_write_followed_it() {
        assert!(matches!(read_that_lost_its_lease(false), HoldStatus::Void(_)));
        assert!(matches!(read_that_lost_its_lease(true), HoldStatus::Unanswerable));
    }

    #[test]
    fn queued_reads_stay_valid_when_the_role_is_lost() {
        let gate = Gate::default();
        let mut replies = Replies::new();
        let _woken = gate.publish(&primary());
        for (access, after) in [(Access::Write, 1), (Access::Read, 1), (Access::Write, 2)] {
            hold(&mut replies, &gate, access, after);
        }
        let longest = LongestWrites::default();
        assert!(matches!(replies.release_ready(&gate, Mono(0), &longest), HoldStatus::Waiting(..)));
        let replica =
            GateState { phase: Phase::Replica, epoch: ShardEpoch(2), replica_mark: Seq(2), ..GateState::default() };
        let _woken = gate.publish(&replica);
        assert!(matches!(replies.release_ready(&gate, LEASED, &longest), HoldStatus::NoneHeld));
        assert_eq!(&replies.buf.as_bytes()[..replies.writable_bytes()], b":1\r\n:1\r\n:1\r\n");
    }

    #[test]
    fn only_writes_are_timed_and_the_timing_ends_when_the_reply_is_released() {
        for (access, is_write) in [(Access::Read, false), (Access::Write, true)] {
            let gate = Gate::default();
            let mut replies = Replies::new();
            let longest = LongestWrites::default();
            let _woken = gate.publish(&primary());
            hold(&mut replies, &gate, access, 1);
            assert!(matches!(replies.release_ready(&gate, Mono(0), &longest), HoldStatus::Waiting(..)));
            assert_eq!((replies.write_waits_since().is_some(), longest.longest(Mono(0))), (is_write, None));
            let _woken = gate.publish(&GateState { committed: Seq(1), ..primary() });
            assert!(matches!(replies.release_ready(&gate, Mono(50), &longest), HoldStatus::NoneHeld));
            assert_eq!(longest.longest(Mono(50)).is_some(), is_write);
        }
    }
}
