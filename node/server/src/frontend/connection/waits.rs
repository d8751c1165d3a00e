//! Completes requests that wait for data, for replicas, or for the gate.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::WaiterReply;
use ringmaster_replica::{Access, Admission, Answer, Mono, TicketKind};
use tokio::time::Sleep;

use super::request::is_silent;
use super::{ALARM_SLACK, Connection, Front, WaitCommand};
use crate::commands::blocked::{BlockedRequest, UNBLOCKED_BY_CLIENT, WaitStatus};
use crate::commands::counting::count_end_of_wait;
use crate::commands::logging::log_end_of_wait;
use crate::commands::moment::Moment;
use crate::commands::pending::{HoldStatus, RerunSource};
use crate::commands::session::{RequestOutcome, RerunKind, replicas_with_write};
use crate::routing;
use crate::state::wake::WaitCondition;

/// The reply to a WAIT at a former primary that can no longer determine the outcome of the client's writes. The text is
/// the same as in Redis.
const ROLE_LOST: &str = "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)";
/// A WAIT polls the replicas with backoff: the interval is the time waited so far, divided by `WAIT_POLL_DIVISOR` and
/// clamped to these bounds. Each poll takes the control plane's lock.
const WAIT_POLL_MIN: Duration = Duration::from_millis(2);
const WAIT_POLL_MAX: Duration = Duration::from_millis(100);
const WAIT_POLL_DIVISOR: u32 = 8;

impl Connection {
    /// Acts on the state of a blocked request. Returns whether the next request may be executed, which may be this
    /// request again.
    pub(super) fn end_block(&mut self, status: WaitStatus, moment: Moment) -> bool {
        let Front::Blocked { len, wait } = std::mem::replace(&mut self.front, Front::Free) else { return true };
        let is_over = matches!(status, WaitStatus::Unblocked | WaitStatus::Elsewhere | WaitStatus::Served(_));
        if is_over {
            self.client().record_end_of_wait(self.thread.shared.clock.ms_of(moment.now));
        }
        let silent = is_over && is_silent(self.session.reply_mode, &mut self.session.reply_mode);
        let mark = self.replies.mark();
        match status {
            WaitStatus::Waiting => {
                if self.alarm.is_none() {
                    self.alarm = wait.deadline.map(|deadline| alarm_at(deadline, moment.now));
                }
                self.front = Front::Blocked { len, wait };
                return false;
            }
            WaitStatus::Withdrawn if self.session.peer.marks_replies => return self.give_back(len, &wait),
            WaitStatus::Retry | WaitStatus::Withdrawn => {
                self.replace_with_resolved(len, &wait);
                return true;
            }
            WaitStatus::TimedOut => {
                // Execute the request once more, without blocking. It may find data after all, and its reply then waits
                // for the writes that it observed to commit.
                self.waits_until = Some((self.input.offset(), Some(moment.now)));
                return true;
            }
            WaitStatus::Unblocked => self.replies.buf().error(UNBLOCKED_BY_CLIENT),
            // The forwarding member would send the request to the next primary in its original form.
            WaitStatus::Elsewhere if self.is_for_sidecar() && self.input.unparsed() == len => {
                return self.give_back(len, &wait);
            }
            WaitStatus::Elsewhere => match wait.redirect(&self.thread, &self.session, self.replies.buf()) {
                RequestOutcome::Parked | RequestOutcome::Forward(_) => {
                    self.replace_with_resolved(len, &wait);
                    return true;
                }
                RequestOutcome::Close => self.ending = true,
                _ => {}
            },
            WaitStatus::Served(WaiterReply { reply, after, wrote }) => {
                count_end_of_wait(&self.thread, &self.session.client, &reply);
                log_end_of_wait(&self.thread, &self.session, self.input.args(), reply.len());
                // `wrote` describes the whole execution that served this request. If this request is a read, the write
                // was not its own.
                let wrote = wrote && wait.ticket.kind == TicketKind::Write;
                // If the gate invalidates this reply, the request is executed again in its resolved form.
                let len = if wrote { len } else { self.replace_with_resolved(len, &wait) };
                self.replies.buf().raw(if silent { &[] } else { &reply });
                let ticket = wait.ticket.wrote(wrote);
                let source = (!wrote).then(|| RerunSource::new(RerunKind::Request, self.session.db, &self.session));
                self.replies.hold_for_gate(mark, (ticket, after), source, moment.now);
                if wrote {
                    self.session.last_write = Some((ticket, after));
                }
                self.waits_until = None;
                self.input.consume(len);
                return true;
            }
        }
        count_end_of_wait(
            &self.thread,
            &self.session.client,
            self.replies.buf().as_bytes().get(mark..).unwrap_or_default(),
        );
        log_end_of_wait(&self.thread, &self.session, self.input.args(), self.replies.mark() - mark);
        if silent {
            self.replies.buf().truncate(mark);
        }
        self.replies.hold_for_order(mark);
        self.waits_until = None;
        self.input.consume(len);
        true
    }

    /// Replies to a flush once the slots that have migrated to other shards are flushed too. Returns whether the next
    /// request may be executed.
    pub(super) fn finish_flush(&mut self) -> bool {
        let Front::Flushing { flushing, flush, reply } = &self.front else { return true };
        let Some(is_done) = flushing.outcome() else { return false };
        let mark = self.replies.mark();
        match is_done {
            true => self.replies.buf().raw(reply),
            false if reply.is_empty() => {}
            false => self.replies.buf().error(flush.failure()),
        }
        self.replies.hold_for_order(mark);
        self.front = Front::Free;
        true
    }

    /// Replaces the request with its resolved form, such as an XREAD with an id instead of `$`. When it is executed
    /// again, on any member, it then misses nothing that arrived since it blocked. Returns the request's new length.
    fn replace_with_resolved(&mut self, len: usize, wait: &BlockedRequest) -> usize {
        let Some(request) = wait.resolved_request() else { return len };
        self.input.replace(len, request.wire());
        request.wire().len()
    }

    /// Replies to a WAIT or WAITAOF if enough replicas have this connection's writes, or if it has timed out. Otherwise
    /// sets the timer for the next poll. Returns whether the next request may be executed, which may be this request
    /// again.
    pub(super) fn finish_wait(&mut self, mut awaited: WaitCommand, now: Mono) -> bool {
        let WaitCommand { len, copies, disks, since, until, known: _ } = awaited;
        let is_timed_out = until.is_some_and(|until| now >= until);
        let is_served_elsewhere = self.thread.shared.gate.may_execute(Access::Write, now) == Admission::Elsewhere;
        // Only a primary knows its replicas' disks, but only this member knows whether the client's writes have survived.
        let fate = disks.map(|_| self.session.fate_of_last_write(&self.thread, now));
        if is_served_elsewhere && fate.map_or(!self.thread.config.cluster_mode, |fate| fate == Answer::Send) {
            // The next primary answers. If the ring does not name it yet, it will soon.
            let is_named = !self.thread.rings.newest().is_some_and(|ring| routing::is_primary(&self.thread, &ring));
            self.front = if is_named { Front::Free } else { Front::Parked };
            return is_named;
        }
        let mark = self.replies.mark();
        let has_replied = match disks {
            Some(_) if is_served_elsewhere && fate == Some(Answer::Wait) && !is_timed_out => false,
            Some(_) if is_served_elsewhere => {
                self.replies.buf().error(ROLE_LOST);
                // The client may write again, and this member then forwards those writes.
                self.session.last_write.take_if(|_| fate != Some(Answer::Wait));
                true
            }
            Some(disks) => disks.try_reply(&self.thread, copies, is_timed_out, self.replies.buf()),
            None => self.try_reply_to_wait(&mut awaited, is_served_elsewhere, is_timed_out, now),
        };
        if !has_replied {
            let pause = (now.since(since) / WAIT_POLL_DIVISOR).clamp(WAIT_POLL_MIN, WAIT_POLL_MAX);
            let rest = until.map_or(pause, |until| until.since(now).min(pause));
            self.alarm = Some(Box::pin(tokio::time::sleep(rest)));
            self.front = Front::Awaiting(awaited);
            return false;
        }
        log_end_of_wait(&self.thread, &self.session, self.input.args(), self.replies.mark() - mark);
        self.replies.hold_for_order(mark);
        self.input.consume(len);
        self.front = Front::Free;
        true
    }

    /// Writes the reply to a WAIT, if it is due. Returns whether it did.
    fn try_reply_to_wait(
        &mut self,
        WaitCommand { copies, known, .. }: &mut WaitCommand,
        is_served_elsewhere: bool,
        is_timed_out: bool,
        now: Mono,
    ) -> bool {
        let answer = if !is_served_elsewhere {
            *known = replicas_with_write(&self.thread, self.session.last_write, *copies);
            (known >= copies || is_timed_out).then_some(Ok(*known))
        } else if known >= copies {
            Some(Ok(*known))
        } else {
            self.replicas_of_successor(*known, is_timed_out, now)
        };
        match answer {
            Some(Ok(holding)) => self.replies.buf().count(holding),
            Some(Err(error)) => self.replies.buf().error(error),
            None => {}
        }
        answer.is_some()
    }

    /// A former primary's reply to a WAIT: how many replicas of its successor certainly have this connection's writes.
    /// `known` is how many replicas had them when this member last was the primary. Returns `None` while the outcome of
    /// the writes is unknown.
    fn replicas_of_successor(
        &self,
        known: usize,
        is_timed_out: bool,
        now: Mono,
    ) -> Option<Result<usize, &'static str>> {
        let Some((ticket, after)) = self.session.last_write else { return Some(Err(ROLE_LOST)) };
        match self.thread.shared.gate.answer(&ticket, after, now) {
            // The successor and this member have the writes. If the successor was one of the `known` replicas, this
            // member replaces it in the count.
            Answer::Send => Some(Ok(match self.thread.rings.newest() {
                // This member was retired only once the configured number of other copies had all committed writes.
                Some(topology) if topology.is_retired() => usize::from(topology.ring.settings.copies).saturating_sub(1),
                _ => known.max(1),
            })),
            Answer::Wait => is_timed_out.then_some(Ok(known)),
            Answer::Rerun | Answer::Close => Some(Err(ROLE_LOST)),
        }
    }

    /// Registers what this connection waits for with the thread's waiters. Returns true if the connection may have
    /// missed a change of the gate before it was registered, and so must check everything once more.
    pub(super) fn prepare_to_wait(&mut self, status: HoldStatus, now: Mono) -> bool {
        let parked = matches!(self.front, Front::Parked | Front::Elsewhere(_));
        let until = match status {
            HoldStatus::Void(_) => WaitCondition::Changed,
            _ if parked => WaitCondition::Changed,
            HoldStatus::Waiting(ticket, after) => WaitCondition::Answered(ticket, after),
            HoldStatus::NoneHeld | HoldStatus::Unanswerable | HoldStatus::Remote | HoldStatus::Lost { .. } => {
                self.waits = false;
                self.waiter.stop();
                let is_waiting = self.front.is_waiting() || matches!(status, HoldStatus::Remote);
                self.client().blocked.store(is_waiting, Ordering::Relaxed);
                return false;
            }
        };
        let was_registered = self.waits && self.waiter.is_waiting();
        let write_since = self.replies.write_waits_since().or(self.write_parked_since);
        self.thread.waiters.wait(&self.waiter, until, write_since);
        self.client().blocked.store(true, Ordering::Relaxed);
        self.waits = true;
        let still_waits = |ticket, after| self.thread.shared.gate.answer(&ticket, after, now) == Answer::Wait;
        !was_registered && !matches!(until, WaitCondition::Answered(ticket, after) if still_waits(ticket, after))
    }
}

pub(super) fn alarm_at(deadline: Mono, now: Mono) -> Pin<Box<Sleep>> {
    Box::pin(tokio::time::sleep(deadline.since(now).saturating_add(ALARM_SLACK)))
}
