//! Lets CLIENT UNBLOCK interrupt a client that is blocked on data.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

/// Whether a client is blocked on data, and any pending CLIENT UNBLOCK request. Only the client's own connection begins
/// and ends the wait. Other connections can only request its end.
#[derive(Debug, Default)]
pub(crate) struct Block {
    state: AtomicU8,
    has_timeout: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnblockMode {
    Timeout,
    Error,
}

impl Block {
    const NONE: u8 = 0;
    const WAITS: u8 = 1;
    const TIMEOUT: u8 = 2;
    const ERROR: u8 = 3;

    pub(crate) fn begin(&self, has_timeout: bool) {
        self.has_timeout.store(has_timeout, Ordering::Relaxed);
        self.state.store(Self::WAITS, Ordering::Release);
    }

    pub(crate) fn end(&self) {
        self.state.store(Self::NONE, Ordering::Release);
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.state.load(Ordering::Acquire) != Self::NONE
    }

    /// Whether the client waits, and its wait has a timeout.
    pub(crate) fn has_timeout(&self) -> bool {
        self.is_waiting() && self.has_timeout.load(Ordering::Relaxed)
    }

    /// Requests the end of the wait. Returns whether the client was blocked and had no earlier request.
    pub(crate) fn unblock(&self, mode: UnblockMode) -> bool {
        let state = if mode == UnblockMode::Timeout { Self::TIMEOUT } else { Self::ERROR };
        self.state.compare_exchange(Self::WAITS, state, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    }

    pub(crate) fn requested(&self) -> Option<UnblockMode> {
        match self.state.load(Ordering::Acquire) {
            Self::TIMEOUT => Some(UnblockMode::Timeout),
            Self::ERROR => Some(UnblockMode::Error),
            _ => None,
        }
    }
}
