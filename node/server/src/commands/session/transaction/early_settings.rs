//! Keeps a transaction's `CONFIG SET` from affecting the commands before it. It runs ahead of them, because it may wait
//! for the lanes that they hold.

use ringmaster_engine::SessionCommand;

use crate::state::thread::Thread;

pub(super) struct EarlySettings<'a> {
    thread: &'a Thread,
    /// The index of the command that has turned keyspace notifications on.
    events_from: Option<usize>,
    /// If `maxmemory` has changed: its value before the transaction, and after it.
    memory_limits: Option<[u64; 2]>,
}

impl<'a> EarlySettings<'a> {
    pub(super) fn new(thread: &'a Thread) -> Self {
        Self { thread, events_from: None, memory_limits: None }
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
        let new_limit = shared.engine.limits.maxmemory_bytes();
        if new_limit != limit && self.thread.config.is_standalone {
            self.memory_limits = Some([self.memory_limits.map_or(limit, |[first, _]| first), new_limit]);
        }
    }

    pub(super) fn turns_events_on(&self, index: usize) -> bool {
        self.events_from == Some(index)
    }

    /// Restores the former `maxmemory` until [`Self::release`]. As in Valkey, it decides whether the transaction runs.
    pub(super) fn hold_back(&self) {
        self.memory_limits.iter().for_each(|[before, _]| self.thread.shared.engine.limits.set_memory_limit(*before));
    }

    pub(super) fn release(&self) {
        self.memory_limits.iter().for_each(|[_, after]| self.thread.shared.engine.limits.set_memory_limit(*after));
    }
}
