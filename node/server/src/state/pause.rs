//! Pausing and refusing clients: CLIENT PAUSE, and refusing all writes after a cut-over to another cluster.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// CLIENT PAUSE.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    /// The end of the pause, in ms since startup. 0 if nothing is paused.
    until_ms: AtomicU64,
    writes_only: AtomicBool,
    /// The end of the pauses that clients have requested. The member also pauses writes when its replicas lag.
    requested_until_ms: AtomicU64,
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

    /// Starts a pause for CLIENT PAUSE.
    pub(crate) fn request(&self, until_ms: u64, writes_only: bool, now_ms: u64) {
        self.requested_until_ms.fetch_max(until_ms, Ordering::Relaxed);
        self.begin(until_ms, writes_only, now_ms);
    }

    pub(super) fn is_requested(&self, now_ms: u64) -> bool {
        self.requested_until_ms.load(Ordering::Relaxed) > now_ms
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
        self.requested_until_ms.store(0, Ordering::Relaxed);
        self.until_ms.store(0, Ordering::Release);
    }

    /// The end of the active pause, in ms since startup. Costs one atomic load if nothing is paused.
    #[inline]
    pub(crate) fn active_until_ms(&self, now_ms: impl FnOnce() -> u64) -> Option<u64> {
        let until_ms = self.until_ms.load(Ordering::Acquire);
        (until_ms > 0 && until_ms > now_ms()).then_some(until_ms)
    }
}
