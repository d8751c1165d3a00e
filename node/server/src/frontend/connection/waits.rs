//! How a waiting request ends: one that waits for data, for replicas, or for the gate.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::Served;
use ringmaster_replica::{Access, Admission, Answer, Mono, TicketKind};
use tokio::time::Sleep;

use super::request::is_silent;
use super::{ALARM_SLACK, Awaited, Connection, Front};
use crate::commands::blocked::{Blocked, Standing, UNBLOCKED_BY_CLIENT};
use crate::commands::counting::count_end_of_wait;
use crate::commands::dispatch::Moment;
use crate::commands::pending::{Settled, Source};
use crate::commands::session::{RequestOutcome, copies_holding};
use crate::routing;
use crate::state::wake::Until;

/// The reply to a WAIT at a former primary that cannot say any more what became of the client's writes. The text is that of Redis.
const ROLE_LOST: &str = "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)";
/// When a WAIT looks at the replicas again: after `WAIT_LOOK` at first, later after one part in `WAIT_LOOK_PARTS` of the time that it has
/// waited, and after `WAIT_LOOK_MAX` at the latest. Each look takes the control plane's lock.
const WAIT_LOOK: Duration = Duration::from_millis(2);
const WAIT_LOOK_MAX: Duration = Duration::from_millis(100);
const WAIT_LOOK_PARTS: u32 = 8;

impl Connection {
    /// Acts on the state of a wait for data. Returns whether the next request may be executed, which may be this request again.
    pub(super) fn end_block(&mut self, standing: Standing, moment: Moment) -> bool {
        let Front::Blocked { len, wait } = std::mem::replace(&mut self.front, Front::Free) else { return true };
        let is_over = matches!(standing, Standing::Unblocked | Standing::Elsewhere | Standing::Served(_));
        if is_over {
            self.client().note_end_of_wait(self.thread.shared.ms_of(moment.now));
        }
        let silent = is_over && is_silent(self.session.reply_mode, &mut self.session);
        let mark = self.replies.mark();
        match standing {
            Standing::Waits => {
                if self.alarm.is_none() {
                    self.alarm = wait.deadline.map(|deadline| alarm_at(deadline, moment.now));
                }
                self.front = Front::Blocked { len, wait };
                return false;
            }
            Standing::Again => {
                self.ask_as_resolved(len, &wait);
                return true;
            }
            Standing::TimeOver => {
                // The request is executed once more, now without a wait. It may find data after all, and its reply waits for the writes
                // that it saw.
                self.waits_until = Some((self.input.offset(), Some(moment.now)));
                return true;
            }
            Standing::Unblocked => self.replies.buf().error(UNBLOCKED_BY_CLIENT),
            Standing::Elsewhere => match wait.redirect(&self.thread, &self.session, self.replies.buf()) {
                RequestOutcome::Parked | RequestOutcome::Forward(_) => {
                    self.ask_as_resolved(len, &wait);
                    return true;
                }
                RequestOutcome::Last => self.ending = true,
                _ => {}
            },
            Standing::Served(Served { reply, after, wrote }) => {
                count_end_of_wait(&self.thread, &self.session, &reply);
                // `wrote` is about the whole execution that served this request. A read has written none of it.
                let wrote = wrote && wait.ticket.kind == TicketKind::Write;
                // If this reply becomes void, the request is executed again in its resolved form.
                let len = if wrote { len } else { self.ask_as_resolved(len, &wait) };
                self.replies.buf().raw(if silent { &[] } else { &reply });
                let ticket = wait.ticket.wrote(wrote);
                let source = (!wrote).then(|| Source::Request { offset: self.input.offset(), db: self.session.db });
                self.replies.hold_for_gate(mark, (ticket, after), source, moment.now);
                if wrote {
                    self.session.wrote = Some((ticket, after));
                }
                self.waits_until = None;
                self.input.consume(len);
                return true;
            }
        }
        count_end_of_wait(&self.thread, &self.session, self.replies.buf().as_bytes().get(mark..).unwrap_or_default());
        if silent {
            self.replies.buf().truncate(mark);
        }
        self.replies.hold_for_order(mark);
        self.waits_until = None;
        self.input.consume(len);
        true
    }

    /// Gives the reply to a request that has flushed this shard, once slots that have left are flushed, too. Returns whether the next request may be
    /// executed.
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

    /// Puts the resolved form of the request in its place. Executed again, here or elsewhere, it misses nothing that came since the wait
    /// began. Returns the new length of the request.
    fn ask_as_resolved(&mut self, len: usize, wait: &Blocked) -> usize {
        let Some(request) = wait.resolved() else { return len };
        self.input.replace(len, request.wire());
        request.wire().len()
    }

    /// Replies to a WAIT if enough replicas hold what this connection wrote, or if its time is over. Otherwise sets the alarm for the next
    /// look. Returns whether the next request may be executed, which may be this request again.
    pub(super) fn finish_wait(&mut self, awaited: Awaited, now: Mono) -> bool {
        let Awaited { len, copies, since, until, known } = awaited;
        let is_time_over = until.is_some_and(|until| now >= until);
        let is_served_elsewhere = self.thread.shared.gate.may_execute(Access::Write, now) == Admission::Elsewhere;
        if is_served_elsewhere && !self.thread.config.cluster_mode {
            // The next primary answers. If the ring does not name it yet, it will soon.
            let is_named = !self.thread.rings.newest().is_some_and(|ring| routing::is_primary(&self.thread, &ring));
            self.front = if is_named { Front::Free } else { Front::Parked };
            return is_named;
        }
        let (known, answer) = if is_served_elsewhere && known >= copies {
            (known, Some(Ok(known)))
        } else if is_served_elsewhere {
            (known, self.replicas_of_successor(known, is_time_over, now))
        } else {
            let holding = copies_holding(&self.thread, self.session.wrote);
            (holding, (holding >= copies || is_time_over).then_some(Ok(holding)))
        };
        let Some(answer) = answer else {
            let pause = (now.since(since) / WAIT_LOOK_PARTS).clamp(WAIT_LOOK, WAIT_LOOK_MAX);
            let rest = until.map_or(pause, |until| until.since(now).min(pause));
            self.alarm = Some(Box::pin(tokio::time::sleep(rest)));
            self.front = Front::Awaiting(Awaited { known, ..awaited });
            return false;
        };
        let mark = self.replies.mark();
        match answer {
            Ok(holding) => self.replies.buf().count(holding),
            Err(error) => self.replies.buf().error(error),
        }
        self.replies.hold_for_order(mark);
        self.input.consume(len);
        self.front = Front::Free;
        true
    }

    /// What a former primary replies to a WAIT: how many replicas of its successor are sure to hold what this connection wrote. `known` is how many
    /// replicas held it when this member last was the primary. None if it is not known yet what became of the writes.
    fn replicas_of_successor(
        &self,
        known: usize,
        is_time_over: bool,
        now: Mono,
    ) -> Option<Result<usize, &'static str>> {
        let Some((ticket, after)) = self.session.wrote else { return Some(Err(ROLE_LOST)) };
        match self.thread.shared.gate.answer(&ticket, after, now) {
            // The successor and this member hold them. If the successor was among the known replicas, this member has taken its place.
            Answer::Send => Some(Ok(match self.thread.rings.newest() {
                // This member was let go when as many others as the ring wants held all that was committed.
                Some(topology) if topology.is_retired() => usize::from(topology.ring.settings.copies).saturating_sub(1),
                _ => known.max(1),
            })),
            Answer::Wait => is_time_over.then_some(Ok(known)),
            Answer::Rerun | Answer::Close => Some(Err(ROLE_LOST)),
        }
    }

    /// Notes at the thread's waiters what this connection waits for. If nothing was noted before, the gate may have changed unnoticed just
    /// now. Returns whether everything must be looked at once more for that reason.
    pub(super) fn prepare_to_wait(&mut self, settled: Settled) -> bool {
        let parked = matches!(self.front, Front::Parked | Front::Elsewhere(_));
        let until = match settled {
            Settled::Void(_) => Until::Changed,
            _ if parked => Until::Changed,
            Settled::Waiting(ticket, after) => Until::Answered(ticket, after),
            Settled::All | Settled::Unanswerable | Settled::Elsewhere | Settled::Lost => {
                self.waits = false;
                self.waiter.stop();
                let is_waiting = self.front.is_waiting() || matches!(settled, Settled::Elsewhere);
                self.client().blocked.store(is_waiting, Ordering::Relaxed);
                return false;
            }
        };
        let told_before = self.waits && self.waiter.is_waiting();
        let write_since = self.replies.write_waits_since().or(self.write_parked_since);
        self.thread.waiters.wait(&self.waiter, until, write_since);
        self.client().blocked.store(true, Ordering::Relaxed);
        self.waits = true;
        !told_before
    }
}

pub(super) fn alarm_at(deadline: Mono, now: Mono) -> Pin<Box<Sleep>> {
    Box::pin(tokio::time::sleep(deadline.since(now).saturating_add(ALARM_SLACK)))
}
