//! What the connections of one serving thread have in common.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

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
}

impl Thread {
    /// What clients may take at present.
    pub(super) fn limits(&self) -> ClientLimits {
        self.limits_seen.of(&self.shared.limits)
    }

    /// By this a client that came over TLS is told the names of members; none for others.
    pub(super) fn tls_of(&self, client: &Client) -> Option<&Tls> {
        let tls = self.shared.tls.get().filter(|_| client.over_tls.load(Ordering::Relaxed))?;
        Some(tls)
    }
}
