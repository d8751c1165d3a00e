//! What the connections of one serving thread have in common.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringmaster_engine::{Located, PREFETCH_MAX};

use super::command_log::Stopwatch;
use super::forward::Ways;
use super::limits::{CachedLimits, ClientLimits};
use super::registry::Client;
use super::scripts::{Fibers, Runner};
use super::stats::Counters;
use super::tls::Tls;
use super::topology::Rings;
use super::wake::Waiters;
use super::{ServeConfig, Shared};

#[derive(Debug)]
pub(super) struct Thread {
    pub(super) shared: Arc<Shared>,
    pub(super) config: Arc<ServeConfig>,
    pub(super) limits_seen: CachedLimits,
    pub(super) counters: Arc<Counters>,
    pub(super) rings: Rings,
    pub(super) waiters: Waiters,
    pub(super) scripts: Runner,
    pub(super) fibers: Fibers,
    pub(super) stopwatch: Stopwatch,
    pub(super) ways: Rc<Ways>,
    /// The keys of single requests that were read and are about to be executed.
    pub(super) noted_keys: RefCell<Vec<Located>>,
}

impl Thread {
    /// What clients may take at present.
    pub(super) fn limits(&self) -> ClientLimits {
        self.limits_seen.of(&self.shared.limits)
    }

    /// Prefetches the keys that were noted, so that their waits for memory overlap.
    pub(super) fn prefetch_noted(&self) {
        let mut keys = self.noted_keys.borrow_mut();
        if keys.len() > 1 {
            keys.chunks(PREFETCH_MAX).for_each(|keys| self.shared.engine.prefetch(keys.iter().copied()));
        }
        keys.clear();
    }

    /// By this a client that came over TLS is told the names of members; none for others.
    pub(super) fn tls_of(&self, client: &Client) -> Option<&Tls> {
        let tls = self.shared.tls.get().filter(|_| client.over_tls.load(Ordering::Relaxed))?;
        Some(tls)
    }
}
