//! Pausing and refusing clients: CLIENT PAUSE, and refusing all writes after a cut-over to another cluster.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use ringmaster_engine::{CommandSpec, Flags, Handler, SessionCommand};

/// CLIENT PAUSE.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    /// The end of the pause, in ms since startup. 0 if nothing is paused.
    until_ms: AtomicU64,
    writes_only: AtomicBool,
    /// Clients' writes get `NOREPLICAS`.
    pub(crate) is_fenced: AtomicBool,
}

impl Pause {
    /// Starts a pause. An active pause is never shortened or weakened.
    pub(crate) fn begin(&self, until_ms: u64, writes_only: bool, now_ms: u64) {
        let is_active = self.until_ms.load(Ordering::Relaxed) > now_ms;
        let writes_only = writes_only && (!is_active || self.writes_only.load(Ordering::Relaxed));
        self.writes_only.store(writes_only, Ordering::Relaxed);
        if is_active {
            self.until_ms.fetch_max(until_ms, Ordering::Release);
        } else {
            self.until_ms.store(until_ms, Ordering::Release);
        }
    }

    pub(crate) fn allows_reads(&self) -> bool {
        self.writes_only.load(Ordering::Relaxed)
    }

    /// What is paused, as INFO names it, and for how many more milliseconds.
    pub(crate) fn status(&self, now_ms: u64) -> (&'static str, u64) {
        match self.until_ms.load(Ordering::Acquire).saturating_sub(now_ms) {
            0 => ("none", 0),
            left_ms => (if self.writes_only.load(Ordering::Relaxed) { "write" } else { "all" }, left_ms),
        }
    }

    pub(crate) fn end(&self) {
        self.until_ms.store(0, Ordering::Release);
    }

    /// If a pause blocks this command, returns its end in ms since startup. Costs one atomic load if nothing is paused.
    pub(crate) fn holds(
        &self,
        (spec, args): (&CommandSpec, &[&[u8]]),
        writes_queued: bool,
        now_ms: impl FnOnce() -> u64,
    ) -> Option<u64> {
        let until_ms = self.until_ms.load(Ordering::Acquire);
        if until_ms == 0 || until_ms <= now_ms() {
            return None;
        }
        // CLIENT UNPAUSE must get through, even when another member forwards it.
        let is_exempt = |word: &&[u8]| word.eq_ignore_ascii_case(b"unpause") || word.eq_ignore_ascii_case(b"forwarded");
        if matches!(spec.handler, Handler::Session(SessionCommand::Client)) && args.get(1).is_some_and(is_exempt) {
            return None;
        }
        let may_write = || {
            let scripted = spec.flags.has(Flags::SCRIPT) && !spec.flags.has(Flags::READONLY);
            let published = matches!(
                spec.handler,
                Handler::Session(
                    SessionCommand::Publish
                        | SessionCommand::Spublish
                        | SessionCommand::Script
                        | SessionCommand::Function
                )
            );
            spec.flags.has(Flags::WRITE) || scripted || published || writes_queued
        };
        (!self.writes_only.load(Ordering::Relaxed) || may_write()).then_some(until_ms)
    }
}
