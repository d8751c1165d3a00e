//! Runs a transaction's session commands ahead of its other commands, because they may wait for the lanes that those
//! hold.

use std::collections::BTreeMap;

use ringmaster_engine::{Flags, Handler, ReplyBuf, SessionCommand, TxnCommand};

use super::run_session_command;
use crate::commands::moment::Moment;
use crate::commands::session::Session;
use crate::state::thread::Thread;

/// Whether a session command runs at its position in the transaction. Such a command has an effect that must not happen
/// if the transaction is not executed. It never locks lanes, since the transaction holds some by then. The replies to
/// all other session commands are computed beforehand.
fn runs_in_order(command: SessionCommand, args: &[&[u8]]) -> bool {
    use SessionCommand::{
        Client, Psubscribe, Publish, Punsubscribe, Select, Spublish, Ssubscribe, Subscribe, Sunsubscribe, Unsubscribe,
    };
    match command {
        // CLIENT TRACKING has to wait until no command is running in any lane.
        Client => !args.get(1).is_some_and(|name| name.eq_ignore_ascii_case(b"tracking")),
        Psubscribe | Publish | Punsubscribe | Select | Spublish | Ssubscribe | Subscribe | Sunsubscribe
        | Unsubscribe => true,
        _ => false,
    }
}

/// Returns one entry per session command that does not involve scripts: its reply, if that must be computed before
/// lanes are locked.
pub(super) fn precompute_replies(
    thread: &Thread,
    session: &mut Session,
    queued: &[TxnCommand<'_>],
    (mut denials, settings): (BTreeMap<usize, String>, &mut EarlySettings<'_>),
    moment: Moment,
    reply: &ReplyBuf,
) -> Vec<Option<Vec<u8>>> {
    let mut precomputed = Vec::new();
    let mut room = reply.room();
    for (at, queued) in queued.iter().enumerate() {
        let Handler::Session(command) = queued.spec.handler else { continue };
        let is_about_scripts = matches!(command, SessionCommand::Script | SessionCommand::Function);
        if queued.spec.flags.has(Flags::SCRIPT) || is_about_scripts {
            continue;
        }
        // If the replies are too long in total, the connection is closed, as for any reply of that length.
        let mut answer = ReplyBuf::new(reply.protocol());
        answer.limit(room);
        if let Some(denial) = denials.remove(&at) {
            answer.error(&denial);
            precomputed.push(Some(answer.take()));
        } else if runs_in_order(command, queued.args) {
            precomputed.push(None);
        } else {
            session.request.in_transaction = true;
            settings.watch((at, command), || run_session_command(thread, session, queued, moment, &mut answer));
            session.request.in_transaction = false;
            room = room.saturating_sub(answer.len());
            precomputed.push(Some(answer.take()));
        }
    }
    precomputed
}

/// Keeps a `CONFIG SET` from affecting the commands before it.
pub(super) struct EarlySettings<'a> {
    thread: &'a Thread,
    /// The index of the command that has turned keyspace notifications on.
    events_from: Option<usize>,
    /// `maxmemory` before the transaction, if that has changed it.
    former_limit: Option<u64>,
}

impl<'a> EarlySettings<'a> {
    pub(super) fn new(thread: &'a Thread) -> Self {
        Self { thread, events_from: None, former_limit: None }
    }

    /// Runs the command at `index`, and records what it has changed.
    fn watch(&mut self, (index, command): (usize, SessionCommand), run: impl FnOnce()) {
        if command != SessionCommand::Config {
            return run();
        }
        let shared = &self.thread.shared;
        let had_events = shared.notifications.are_on();
        let limit = shared.engine.limits.maxmemory_bytes();
        run();
        if !had_events && shared.notifications.are_on() {
            self.events_from = Some(index);
        }
        if shared.engine.limits.maxmemory_bytes() != limit && self.thread.config.is_standalone {
            self.former_limit.get_or_insert(limit);
        }
    }

    pub(super) fn turns_events_on(&self, index: usize) -> bool {
        self.events_from == Some(index)
    }

    /// Restores the former `maxmemory` until [`Self::release`]. As in Valkey, it decides whether the transaction runs.
    pub(super) fn hold_back(&self) {
        self.former_limit.iter().for_each(|limit| self.thread.shared.engine.limits.set_memory_limit(*limit));
    }

    /// Applies the newest `maxmemory`, which another client may have set meanwhile.
    pub(super) fn release(&self) {
        if self.former_limit.is_some() {
            let shared = &self.thread.shared;
            shared.memory_max_of_clients.lock().iter().for_each(|limit| shared.engine.limits.set_memory_limit(*limit));
        }
    }
}
