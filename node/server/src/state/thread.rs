//! The state shared by the connections of one serving thread.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use ringmaster_engine::{KeyLocation, PREFETCH_MAX};

use super::Shared;
use super::command_log::Stopwatch;
use super::limits::{CachedLimits, ClientLimits};
use super::options::ServeConfig;
use super::registry::Client;
use super::scripts::{Fibers, Runner};
use super::stats::Counters;
use super::tls::Tls;
use super::topology::Rings;
use super::wake::Waiters;

#[derive(Debug)]
pub(crate) struct Thread {
    pub(crate) shared: Arc<Shared>,
    pub(crate) config: Arc<ServeConfig>,
    pub(crate) cached_limits: CachedLimits,
    pub(crate) counters: Arc<Counters>,
    pub(crate) rings: Rings,
    pub(crate) waiters: Waiters,
    pub(crate) scripts: Runner,
    pub(crate) fibers: Fibers,
    pub(crate) stopwatch: Stopwatch,
    /// The keys of single requests that were parsed and are about to be executed.
    pub(crate) keys_to_prefetch: RefCell<Vec<KeyLocation>>,
}

impl Thread {
    /// Counts bytes from a client's socket. They count as progress too: a client that sends a long pipeline reads no
    /// reply until it has sent all of it.
    #[inline]
    pub(crate) fn record_read(&self, client: &Client, count: usize) {
        self.counters.bytes_read().add(count as u64);
        client.bytes_read.add(count as u64);
        client.record_progress();
    }

    /// Records an attempt to write to a client's socket, and returns its outcome. A client whose socket stays full for
    /// too long is disconnected.
    #[inline]
    pub(crate) fn record_write(&self, client: &Client, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match written {
            Poll::Ready(Ok(0)) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            Poll::Ready(Ok(count)) => {
                self.counters.bytes_written().add(count as u64);
                client.bytes_written.add(count as u64);
                client.record_progress();
            }
            Poll::Ready(Err(_)) => {}
            Poll::Pending => client.record_stall(self.shared.clock.now_ms()),
        }
        written
    }

    /// The current client limits.
    #[inline]
    pub(crate) fn limits(&self) -> ClientLimits {
        self.cached_limits.of(&self.shared.limits)
    }

    /// Prefetches the collected keys, so that their cache misses overlap.
    pub(crate) fn prefetch_keys(&self) {
        let mut keys = self.keys_to_prefetch.borrow_mut();
        if keys.len() > 1 {
            keys.chunks(PREFETCH_MAX).for_each(|keys| self.shared.engine.prefetch(keys.iter().copied()));
        }
        keys.clear();
    }

    /// The TLS state if the client uses TLS. It provides the member names to advertise to that client.
    pub(crate) fn tls_of(&self, client: &Client) -> Option<&Tls> {
        self.shared.tls.as_deref().filter(|_| client.over_tls.load(Ordering::Relaxed))
    }
}
