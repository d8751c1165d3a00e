//! Registers a sidecar's trunk, and the clients that arrive through it (ADR 0057).

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::{Client, Registration, Registry};

/// The buffer of a trunk reaches this size while its sidecar is merely slow.
const TRUNK_BYTES: usize = 2 << 20;

impl Client {
    /// The memory that does not count when clients are ranked for eviction. A trunk would take all its clients with it.
    pub(super) fn tolerated_bytes(&self) -> usize {
        if self.is_trunk.load(Relaxed) { TRUNK_BYTES } else { 0 }
    }
}

impl Registry {
    /// Hides a trunk from commands and from the idle timeout. While other members leave half of `forwarded_max`, it does
    /// not count against `maxclients`.
    pub(crate) fn mark_trunk(&self, client: &Client, forwarded_max: usize) {
        client.is_trunk.store(true, Relaxed);
        self.exempt(client, forwarded_max / 2);
    }

    /// Like [`Self::admit`], for a client that inherits its port and its certificate from a trunk. Its own port comes
    /// from the number of its tunnel, because `CLIENT KILL` may name it by its address.
    pub(crate) fn admit_through(
        self: &Arc<Self>,
        (trunk, tunnel): (&Client, u64),
        now_ms: u64,
        connections_max: usize,
    ) -> Option<Registration> {
        let port = (tunnel % u64::from(u16::MAX)) as u16 + 1;
        let registration = self.admit(SocketAddr::new(trunk.addr.ip(), port), trunk.laddr, now_ms, connections_max)?;
        let client = &registration.client;
        client.over_tls.store(trunk.over_tls.load(Relaxed), Relaxed);
        client.at_proxy_port.store(trunk.at_proxy_port.load(Relaxed), Relaxed);
        if let Some(names) = trunk.certified_names.get() {
            client.certified_names.get_or_init(|| names.clone());
        }
        if trunk.listens_to_role.load(Relaxed) {
            client.listen_to_role();
        }
        Some(registration)
    }
}
