//! The sidecars through which a round's clients connect. Each dials a random in-sync copy, as a Service would.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use ringmaster_sidecar::Counters;
use ringmaster_testkit::playground::Process;
use ringmaster_testkit::sidecar::Sidecar;
use rustls::ClientConfig;

use crate::cluster::Topology;

pub struct Sidecars {
    pub client: Sidecar,
    pub proxy: Sidecar,
    pub memcached: Sidecar,
}

impl Sidecars {
    pub fn start(topology: &Arc<Mutex<Arc<Topology>>>, tls: Option<&Arc<ClientConfig>>) -> Self {
        let start = |port: fn(&Process) -> u16, listens_as_nodes| {
            let topology = Arc::clone(topology);
            Sidecar::new(move || topology.lock().any_copy().map(port), tls.cloned(), listens_as_nodes)
        };
        Self {
            client: start(|process| process.client_port, true),
            proxy: start(|process| process.proxy_port, false),
            memcached: start(|process| process.memcached_port, false),
        }
    }

    pub fn at(&self, port: u16) -> Option<&Sidecar> {
        self.all().into_iter().find(|sidecar| sidecar.port == port)
    }

    pub fn sum(&self, count: fn(&Counters) -> &AtomicU64) -> u64 {
        self.all().iter().map(|sidecar| count(&sidecar.counters).load(Ordering::Relaxed)).sum()
    }

    fn all(&self) -> [&Sidecar; 3] {
        [&self.client, &self.proxy, &self.memcached]
    }
}

impl fmt::Display for Sidecars {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} connections moved, {} offered again", self.sum(|all| &all.moved), self.sum(|all| &all.resumed))
    }
}
