//! The time base that connections use, and the time at which a client last used this member's data.

use std::sync::atomic::{AtomicU64, Ordering};

use ringmaster_replica::Mono;
use ringmaster_runtime::env::boot_now;

/// Counts milliseconds since the server's startup.
pub(crate) struct Clock {
    started: Mono,
    /// When a client last sent a data command, in ms since `started`, plus one. 0 means never.
    last_use: AtomicU64,
}

impl Clock {
    pub(super) fn start() -> Self {
        Self { started: boot_now(), last_use: AtomicU64::new(0) }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.ms_of(boot_now())
    }

    pub(crate) fn ms_of(&self, now: Mono) -> u64 {
        now.ms_since(self.started)
    }

    pub(crate) fn record_use(&self, now: Mono) {
        let at = self.ms_of(now).saturating_add(1);
        // All threads share this cache line, so write it at most once per millisecond.
        if self.last_use.load(Ordering::Relaxed) < at {
            self.last_use.store(at, Ordering::Relaxed);
            ringmaster_runtime::threads::idle::record_activity();
        }
    }

    /// How long ago the last use was, or `None` if there was none.
    pub(super) fn last_use_ms(&self) -> Option<u64> {
        let at = self.last_use.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.now_ms().saturating_sub(at))
    }
}
