//! Counts commands for the statistics.
//!
//! A command is counted once, by the member that executes or refuses it. Forwarding it does not count, nor does a
//! discarded attempt. Commands inside transactions and scripts are counted like any other, but are not timed.

use std::time::Duration;

use ringmaster_engine::{CommandSpec, Flags, Handler, Lookups, Refusal, ReplyBuf, SessionCommand, lookup};
use ringmaster_ring::Database;

use super::session::{Peer, RequestOutcome, Session, is_internal};
use crate::proxy::upstream::{NOT_PRIMARY, STALLED};
use crate::state::Shared;
use crate::state::acl::CommandId;
use crate::state::registry::Client;
use crate::state::thread::Thread;
use crate::state::traffic::Execution;

/// The result of dispatching a request that was neither refused nor queued for a retry.
pub(crate) struct DispatchResult<'a> {
    pub(crate) id: CommandId,
    pub(crate) spec: &'static CommandSpec,
    pub(crate) args: &'a [&'a [u8]],
    pub(crate) outcome: &'a RequestOutcome,
    /// The reply without its shared strings, and its size with them.
    pub(crate) replied: &'a [u8],
    pub(crate) reply_bytes: usize,
    pub(crate) lookups: Lookups,
    /// `None` if the command was not timed.
    pub(crate) took: Option<Duration>,
    /// Whether traffic is being counted by slot or by key.
    pub(crate) is_observed: bool,
}

impl DispatchResult<'_> {
    #[inline]
    pub(crate) fn count(self, thread: &Thread, session: &Session) {
        let Some(command) = thread.counters.of_command(self.id) else { return };
        if session.request.has_blocked {
            return count_end_of_wait(thread, &session.client, self.replied);
        }
        if matches!(self.spec.handler, Handler::Session(SessionCommand::Multi | SessionCommand::Watch))
            && let Some(error) = error_in(self.replied)
        {
            return count_refusal(thread, session.db, self.id, error);
        }
        if !self.is_counted_here(session.peer) {
            return command.skip();
        }
        thread.counters.commands().add(1);
        thread.counters.add_lookups(session.db.bucket(), self.lookups);
        let error = error_in(self.replied).inspect(|error| count_failure(thread, session.db, error));
        command.count(error, self.took.map(|took| u64::try_from(took.as_nanos()).unwrap_or(u64::MAX)));
        if self.is_observed {
            let Self { id, spec, args, reply_bytes, took, .. } = self;
            let Shared { traffic, engine, .. } = &*thread.shared;
            traffic.count_call(&session.client, id, took.unwrap_or_default());
            // An error that was produced before the gate admitted the command, such as a redirect, has touched no key.
            if error.is_none() || matches!(self.outcome, RequestOutcome::Gated { .. }) {
                traffic.count(engine, Execution { db: session.db, spec, args, reply_bytes, took });
            }
        }
    }

    #[inline]
    fn is_counted_here(&self, peer: Peer) -> bool {
        match (self.outcome, self.spec.handler) {
            (RequestOutcome::Gated { .. }, _) => true,
            (RequestOutcome::Forward(_) | RequestOutcome::Proxied(_), _) => false,
            (RequestOutcome::Close, _) => self.replied != NOT_PRIMARY && self.replied != STALLED,
            // The primary receives this MULTI with the rest of the transaction, and counts it.
            (_, Handler::Session(SessionCommand::Multi)) => !peer.needs_proxy(),
            _ => !is_internal(self.spec, self.args),
        }
    }
}

#[inline]
fn error_in(reply: &[u8]) -> Option<&[u8]> {
    (reply.first() == Some(&b'-')).then_some(reply)
}

#[cold]
pub(crate) fn count_error(thread: &Thread, error: &[u8]) {
    thread.counters.errors().add(1);
    thread.shared.stats.record_error(error);
}

/// Counts a request's error, also as a refusal by a bucket's limit if it is one.
#[cold]
fn count_failure(thread: &Thread, db: Database, error: &[u8]) {
    count_error(thread, error);
    let refusal = match error.strip_prefix(b"-").unwrap_or(error).split(|byte| *byte == b' ').next() {
        Some(b"OOM") => Refusal::Memory,
        Some(b"EXECABORT") if error.windows(b": OOM ".len()).any(|part| part == b": OOM ") => Refusal::Memory,
        Some(b"THROTTLED") => Refusal::Rate,
        _ => return,
    };
    thread.shared.engine.buckets.count_refusal(db, refusal);
}

/// Counts a request that was refused before it ran.
#[cold]
pub(crate) fn count_refusal(thread: &Thread, db: Database, id: CommandId, error: &[u8]) {
    thread.counters.commands().add(1);
    count_failure(thread, db, error);
    if let Some(command) = thread.counters.of_command(id) {
        command.reject(error);
    }
}

/// Counts the failure of a blocking command, if its reply is an error. The call was counted when it blocked.
pub(crate) fn count_end_of_wait(thread: &Thread, client: &Client, reply: &[u8]) {
    let Some(error) = error_in(reply) else { return };
    count_error(thread, error);
    if let Some(command) = client.last_command().and_then(|id| thread.counters.of_command(id)) {
        command.failed.add(1);
    }
}

/// Counts a command that EXEC has executed.
pub(crate) fn count_queued(thread: &Thread, db: Database, args: &[&[u8]], reply: &[u8]) {
    let error = error_in(reply).inspect(|error| count_failure(thread, db, error));
    if let Some(spec) = args.first().and_then(|name| lookup(name)) {
        let id = CommandId::of_request(spec, args);
        NestedCalls { id, calls: 1, failed: error.is_some().into(), rejected: 0 }.count(thread);
    }
}

/// The calls of one command within a transaction or a script.
struct NestedCalls {
    id: CommandId,
    calls: u64,
    failed: u64,
    rejected: u64,
}

impl NestedCalls {
    fn count(&self, thread: &Thread) {
        let Some(command) = thread.counters.of_command(self.id) else { return };
        thread.counters.commands().add(self.calls + self.rejected);
        command.nested.add(self.calls);
        command.failed.add(self.failed);
        command.rejected.add(self.rejected);
    }
}

/// The commands that a script has called. They are counted when the script ends, because a script may be abandoned and
/// run again.
#[derive(Default)]
pub(crate) struct ScriptCalls {
    commands: Vec<NestedCalls>,
    lookups: Lookups,
    /// The start of the last error, which is not counted yet: it may become the script's own reply.
    last_error: Option<Vec<u8>>,
}

impl ScriptCalls {
    /// Records a call, whose reply begins at offset `mark`.
    pub(crate) fn record(&mut self, thread: &Thread, args: &[&[u8]], reply: &mut ReplyBuf, mark: usize) {
        const ERROR_BYTES_MAX: usize = 64;
        self.lookups = self.lookups.plus(reply.take_lookups());
        let error = reply.as_bytes().get(mark..).and_then(error_in);
        let start = error.map(|error| error.trim_ascii_end().iter().take(ERROR_BYTES_MAX).copied().collect());
        if let Some(earlier) = start.and_then(|start| self.last_error.replace(start)) {
            count_error(thread, &earlier);
        }
        let Some(spec) = args.first().and_then(|name| lookup(name)) else { return };
        let id = CommandId::of_request(spec, args);
        if !self.commands.iter().any(|command| command.id == id) {
            self.commands.push(NestedCalls { id, calls: 0, failed: 0, rejected: 0 });
        }
        let Some(command) = self.commands.iter_mut().find(|command| command.id == id) else { return };
        let is_refusal = |error: &[u8]| {
            !spec.accepts(args.len())
                || spec.check_subcommand(args).is_err()
                || spec.flags.has(Flags::NOSCRIPT)
                || error.starts_with(b"-ERR Write commands")
                || error.starts_with(b"-ERR ACL failure")
        };
        if error.is_some_and(is_refusal) {
            command.rejected += 1;
        } else {
            command.calls += 1;
            command.failed += u64::from(error.is_some());
        }
    }

    /// Counts the calls of a script that has ended, and whose reply begins at `mark`.
    pub(crate) fn count(self, thread: &Thread, reply: &mut ReplyBuf, mark: usize) {
        self.commands.iter().for_each(|command| command.count(thread));
        reply.add_lookups(self.lookups);
        let replied = reply.as_bytes().get(mark..).unwrap_or_default();
        if let Some(error) = self.last_error.filter(|error| !replied.starts_with(error)) {
            count_error(thread, &error);
        }
    }
}
