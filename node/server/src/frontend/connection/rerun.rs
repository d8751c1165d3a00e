//! Releases held replies, and executes a request again if the gate has invalidated its reply.

use std::ops::ControlFlow;

use ringmaster_engine::{Flags, Handler, ParseStatus, ReplyBuf, RequestParser, lookup};

use super::request::with_args;
use super::{Connection, Front, limits};
use crate::commands::data::execute_data;
use crate::commands::doubt;
use crate::commands::moment::Moment;
use crate::commands::pending::{HoldStatus, RerunSource};
use crate::commands::session::{Call, RequestOutcome, RerunKind, Session, execute_transaction};
use crate::state::thread::Thread;

/// The outcome of executing a request again.
enum Rerun {
    Done,
    Parked,
    Elsewhere,
    Unanswerable,
}

impl Connection {
    /// Releases the replies that the gate allows, and executes requests with invalidated replies again. Breaks if a
    /// request can never be answered.
    pub(super) fn settle(&mut self, moment: Moment) -> ControlFlow<(), HoldStatus> {
        loop {
            let Thread { shared, counters, .. } = &*self.thread;
            let status = self.replies.release_ready(&shared.gate, moment.now, &counters.longest_writes);
            shared.outbox.release();
            match status {
                HoldStatus::NoneHeld | HoldStatus::Waiting(..) | HoldStatus::Remote => {
                    return ControlFlow::Continue(status);
                }
                HoldStatus::Lost { is_given_up: false } if self.sidecar.is_some() => {}
                HoldStatus::Lost { .. } => {
                    counters.unanswerable().add(1);
                    self.replies.discard_held();
                    self.ending = true;
                    // A member that forwards for this client must not be told that the rest was not executed.
                    self.session.peer.marks_replies = false;
                    return ControlFlow::Continue(HoldStatus::NoneHeld);
                }
                HoldStatus::Void(ref source) => match self.execute_again(source, moment) {
                    Rerun::Done => continue,
                    Rerun::Parked => return ControlFlow::Continue(status),
                    Rerun::Unanswerable => return ControlFlow::Break(()),
                    // Without its original offset, a write would lose its name.
                    Rerun::Elsewhere if self.replies.holds_named() && self.first_held_sent_offset().is_none() => {}
                    Rerun::Elsewhere => {
                        // The other member can execute this request and the following ones, if none of them has changed
                        // anything here.
                        if let Some(offset) = self.replies.rewind_reads(self.session.db) {
                            self.input.rewind(offset);
                            self.front = Front::Free;
                            self.waits_until = None;
                            self.client().poke();
                            return ControlFlow::Continue(HoldStatus::NoneHeld);
                        }
                    }
                },
                HoldStatus::Unanswerable => {}
            }
            if self.abandon() {
                return ControlFlow::Continue(HoldStatus::NoneHeld);
            }
            self.thread.counters.unanswerable().add(1);
            return ControlFlow::Break(());
        }
    }

    /// Executes the request of the oldest held reply again and, if possible, replaces that reply.
    fn execute_again(&mut self, source: &RerunSource, moment: Moment) -> Rerun {
        let Self { thread, session, input, replies, ending, .. } = self;
        if session.peer.at_proxy_port {
            // Such a client is never redirected, so its request has to be routed again.
            return Rerun::Elsewhere;
        }
        let mut reply = ReplyBuf::new(replies.buf().protocol());
        let current_db = std::mem::replace(&mut session.db, source.db);
        let current_name = std::mem::replace(&mut session.request.name, source.name.as_deref().copied());
        session.request.is_rerun = true;
        let mut outcome = match &source.kind {
            RerunKind::Request => {
                let bytes = replies.first_held_offset().and_then(|offset| input.kept_from(offset)).unwrap_or_default();
                request_again(thread, session, bytes, moment, &mut reply)
            }
            RerunKind::Transaction(transaction) => {
                Some(execute_transaction(thread, session, transaction, false, moment, &mut reply))
            }
        };
        if session.request.is_in_doubt() {
            outcome = outcome.map(|outcome| doubt::distrust_error(thread, session, outcome, (&mut reply, 0)));
        }
        (session.db, session.request.name, session.request.is_rerun) = (current_db, current_name, false);
        match outcome {
            Some(RequestOutcome::Parked) => return Rerun::Parked,
            Some(RequestOutcome::Forward(_)) => return Rerun::Elsewhere,
            Some(RequestOutcome::Gated { ticket, after, .. }) => {
                replies.replace_front(reply.as_bytes(), Some((ticket, after)))
            }
            Some(RequestOutcome::Replied | RequestOutcome::Confirmed(_)) => {
                replies.replace_front(reply.as_bytes(), None)
            }
            Some(RequestOutcome::Close) if reply.is_empty() => return Rerun::Unanswerable,
            // Another member is the primary now, and this reply reports that to the forwarding member.
            Some(RequestOutcome::Close) => {
                replies.replace_front(reply.as_bytes(), None);
                *ending = true;
            }
            // Cannot happen: the request was executed before, so it parses and is a data command.
            Some(
                RequestOutcome::WaitReplicas { .. }
                | RequestOutcome::Blocked(_)
                | RequestOutcome::Proxied(_)
                | RequestOutcome::AtSource(_),
            )
            | None => {
                tracing::error!("a request that was executed cannot be executed again");
                replies.replace_front(b"-ERR the request could not be executed again\r\n", None);
            }
        }
        thread.counters.rerun().add(1);
        Rerun::Done
    }
}

/// Executes the data command or script at the start of `bytes`. Returns `None` if they start with anything else.
fn request_again(
    thread: &Thread,
    session: &mut Session,
    bytes: &[u8],
    moment: Moment,
    reply: &mut ReplyBuf,
) -> Option<RequestOutcome> {
    let mut parser = RequestParser::new();
    let Ok(ParseStatus::Complete { .. }) = parser.advance(bytes, &limits(thread, &session.identity)) else {
        return None;
    };
    // Later requests have already been executed, so this one must not block, and replies with the current data.
    let may_wait = std::mem::replace(&mut session.request.may_wait, false);
    let outcome = with_args(parser.args(bytes), |args| {
        let spec = args.first().and_then(|name| lookup(name))?;
        match spec.handler {
            Handler::Data(_) => Some(execute_data(thread, session, spec, (args, None), moment, reply)),
            Handler::Session(command) if spec.flags.has(Flags::SCRIPT) => {
                let Moment { now, wall } = moment;
                Some(Call { thread, session: &mut *session, spec, args, now, wall }.run(command, reply))
            }
            Handler::Session(_) => None,
        }
    });
    session.request.may_wait = may_wait;
    outcome
}
