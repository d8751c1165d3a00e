//! Keeps a transaction's `CONFIG SET` from affecting the commands before it. It runs ahead of them, because it may wait
//! for the lanes that they hold.

use ringmaster_engine::SessionCommand;

use crate::state::thread::Thread;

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
    pub(super) fn watch(&mut self, (index, command): (usize, SessionCommand), run: impl FnOnce()) {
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
