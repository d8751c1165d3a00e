//! Executes one request and, depending on the outcome, queues its reply or makes the connection wait.

use std::time::Duration;

use ringmaster_engine::{Flags, ReplyBuf, lookup};
use ringmaster_replica::TicketKind;

use super::waits::alarm_at;
use super::{ALARM_SLACK, Connection, Front, WaitCommand};
use crate::commands::moment::Moment;
use crate::commands::pending::RerunSource;
use crate::commands::session::RequestOutcome;
use crate::commands::{audit, dispatch, doubt};
use crate::net::link::OVERLAP;
use crate::proxy::connection_state::ReplyMode;
use crate::proxy::naming::may_write;
use crate::proxy::upstream::{NOT_PRIMARY, UNANSWERABLE};
use crate::state::flush::PendingFlush;
use crate::state::thread::Thread;

/// A request of up to this many arguments is executed without an allocation.
const ARGS_INLINE: usize = 16;

impl Connection {
    /// Executes the request at the front of the input, of `len` bytes. Returns whether the next request may follow.
    pub(super) fn execute_one(&mut self, len: usize, moment: Moment) -> bool {
        if self.session.peer.needs_proxy() {
            self.announce_move(moment.now);
        }
        if self.sidecar.is_some() || self.session.peer.marks_replies {
            self.name_request(len);
        }
        let Self { thread, session, input, replies, waits_until, .. } = self;
        // A request that has blocked before keeps its first deadline. Any other request gets its full timeout, whatever
        // the previous request's deadline was.
        session.request.may_wait = waits_until
            .is_none_or(|(offset, until)| offset != input.offset() || until.is_none_or(|until| moment.now < until));
        session.request.has_blocked = waits_until.is_some_and(|(offset, _)| offset == input.offset());
        let mark = replies.mark();
        replies.request_offset = input.offset();
        let mode = session.reply_mode;
        let db = session.db;
        let located = input.located();
        (session.request.bytes, session.request.follows_gated_reply) = (len, replies.awaits_gate());
        let outcome = with_args(input.args(), |args| match args {
            [] => None,
            args => Some(dispatch::request(thread, session, (args, located), moment, replies.buf())),
        });
        let Some(mut outcome) = outcome else {
            // An empty line, as when a user presses return in a terminal. It gets no reply.
            input.consume(len);
            return true;
        };
        if session.request.is_in_doubt() && may_write(input) {
            outcome = doubt::distrust_error(thread, session, outcome, (replies.buf(), mark));
        }
        if session.peer.is_shared() {
            replace_if_too_large(thread, replies.buf(), mark);
        }
        let waits = matches!(
            outcome,
            RequestOutcome::Parked | RequestOutcome::WaitReplicas { .. } | RequestOutcome::Blocked(_)
        );
        let is_over = !waits && !matches!(outcome, RequestOutcome::Forward(_) | RequestOutcome::AtSource(_));
        let silent = is_over && is_silent(mode, &mut session.reply_mode);
        let since = self.write_parked_since.unwrap_or(moment.now);
        if self.write_parked_since.is_some() && !matches!(outcome, RequestOutcome::Parked) {
            // Record the wait here, because a redirected write gets no gated reply that would record it.
            thread.counters.longest_writes.record(since, moment.now);
            self.write_parked_since = None;
        }
        if matches!(outcome, RequestOutcome::Close) {
            self.ending = true;
            let is_returned = session.is_subscribed() && replies.buf().as_bytes().get(mark..) == Some(NOT_PRIMARY);
            self.pushes_until = is_returned.then(|| moment.now.plus(2 * OVERLAP));
        }
        if let Some(flush) =
            session.request.flushed.take().inspect(|flush| audit::log_flush(&thread.shared, session, flush))
            && thread.config.cluster_mode
            && let RequestOutcome::Gated { ticket, after, .. } = outcome
            && let Some(flushing) =
                PendingFlush::of_moved_slots(thread.shared.control(), flush.databases(), &session.client)
        {
            let reply = replies.buf().as_bytes().get(mark..).filter(|_| !silent).unwrap_or_default().to_vec();
            replies.buf().truncate(mark);
            // Record the flush as a write, so that an earlier read is not executed again after it.
            replies.hold_for_gate(mark, (ticket, after), None, since);
            self.front = Front::Flushing { flushing, flush, reply };
            self.surplus_bytes = self.surplus_bytes.saturating_add(len);
            input.consume(len);
            return false;
        }
        if let Some(barrier) = session.take_subscribe_barrier() {
            replies.hold_for_barrier(replies.mark(), barrier);
        }
        let is_proxied = matches!(outcome, RequestOutcome::Proxied(_));
        match outcome {
            RequestOutcome::Parked => {
                let paused_until_ms = std::mem::take(&mut session.request.paused_until_ms);
                if paused_until_ms > 0 {
                    let rest_ms = paused_until_ms.saturating_sub(thread.shared.clock.ms_of(moment.now));
                    let rest = Duration::from_millis(rest_ms).saturating_add(ALARM_SLACK);
                    self.alarm = Some(Box::pin(tokio::time::sleep(rest)));
                }
                // Transactions and scripts may write, too.
                let may_write = |name: &[u8]| lookup(name).is_some_and(|spec| !spec.flags.has(Flags::READONLY));
                self.write_parked_since = input.args().next().is_some_and(may_write).then_some(since);
                self.front = Front::Parked;
                return false;
            }
            RequestOutcome::Forward(slot) => {
                self.front = Front::Elsewhere(slot);
                return false;
            }
            RequestOutcome::WaitReplicas { copies, until, disks } => {
                let awaited = WaitCommand { len, copies, disks, since: moment.now, until, known: 0 };
                self.front = Front::Awaiting(awaited);
                return self.finish_wait(awaited, moment.now);
            }
            RequestOutcome::Blocked(Some(mut wait)) => {
                let offset = input.offset();
                match *waits_until {
                    // The request keeps the deadline of its first wait.
                    Some((began, until)) if began == offset => wait.deadline = until,
                    _ => *waits_until = Some((offset, wait.deadline)),
                }
                self.sidecar.iter().for_each(|sidecar| sidecar.record_wait(input));
                self.alarm = wait.deadline.map(|deadline| alarm_at(deadline, moment.now));
                self.front = Front::Blocked { len, wait };
                return false;
            }
            RequestOutcome::Blocked(None) => {}
            RequestOutcome::AtSource(wait) => {
                self.wait_for_source(len, wait);
                return false;
            }
            RequestOutcome::Confirmed(at_members) => {
                if let Some(at_source) = session.barrier_at_source(&thread.shared) {
                    replies.hold_for_barrier(replies.mark(), at_source);
                }
                match at_members {
                    Some(barrier) => {
                        session.proxy.subscribe_barrier = Some(barrier.clone());
                        replies.hold_for_barrier(mark, barrier);
                    }
                    None => replies.hold_for_order(mark),
                }
            }
            RequestOutcome::Proxied(proxied) => {
                self.ending |= session.proxy.closes_after_reply;
                replies.hold_for_proxied(proxied, silent);
            }
            RequestOutcome::Replied | RequestOutcome::Close if silent => replies.buf().truncate(mark),
            RequestOutcome::Gated { ticket, after, .. } if silent => {
                replies.buf().truncate(mark);
                // The write has no reply, but is still recorded, so that an earlier read is not executed again after
                // it.
                if ticket.kind == TicketKind::Write {
                    replies.hold_for_gate(mark, (ticket, after), None, since);
                }
            }
            // A request without a reply must not keep the reads around it from being executed elsewhere.
            RequestOutcome::Replied if replies.mark() == mark => {}
            RequestOutcome::Replied | RequestOutcome::Close => replies.hold_for_order(mark),
            RequestOutcome::Gated { ticket, after, rerun } => {
                let source = rerun.map(|kind| RerunSource::new(kind, db, session));
                replies.hold_for_gate(mark, (ticket, after), source, since);
            }
        }
        self.surplus_bytes = self.surplus_bytes.saturating_add(len);
        self.input.consume(len);
        if self.session.peer.needs_proxy() {
            self.seek_primary(len, is_proxied);
        }
        true
    }
}

/// Replaces a reply that exceeds the output limit by a mark, so that only its own client is disconnected.
#[inline]
fn replace_if_too_large(thread: &Thread, replies: &mut ReplyBuf, mark: usize) {
    if replies.bytes_from(mark) > thread.limits().replies.hard_bytes() {
        thread.counters.slow_readers().add(1);
        replies.truncate(mark);
        replies.raw(UNANSWERABLE);
    }
}

/// Whether `CLIENT REPLY` suppresses the reply to a request. `before` is the reply mode before the request.
pub(super) fn is_silent(before: ReplyMode, mode: &mut ReplyMode) -> bool {
    match (before, *mode) {
        (_, ReplyMode::SkipNext) => {
            *mode = ReplyMode::Skip;
            true
        }
        (ReplyMode::Skip, ReplyMode::Skip) => {
            *mode = ReplyMode::On;
            true
        }
        (_, ReplyMode::Off) => true,
        _ => false,
    }
}

/// Calls `f` with the arguments as a slice, which is on the stack if there are few.
pub(super) fn with_args<'a, T>(args: impl ExactSizeIterator<Item = &'a [u8]>, f: impl FnOnce(&[&[u8]]) -> T) -> T {
    let count = args.len();
    if count > ARGS_INLINE {
        return f(&args.collect::<Vec<_>>());
    }
    let mut few: [&[u8]; ARGS_INLINE] = [&[]; ARGS_INLINE];
    few.iter_mut().zip(args).for_each(|(target, arg)| *target = arg);
    f(few.get(..count).unwrap_or_default())
}
