//! Finds the client that sent a request, for the logs and for `ringmaster top`.
//!
//! A pooled connection carries the requests of many clients of another member. That member names the client before each
//! request that may be slow or logged, and before all requests while it samples its traffic.

use std::net::SocketAddr;

use parking_lot::Mutex;

use super::registry::Client;

#[derive(Clone, Debug)]
pub(crate) struct Sender {
    pub(crate) addr: SocketAddr,
    pub(crate) name: String,
    pub(crate) user: Vec<u8>,
}

/// The address and the name that the other member has sent last. They are rarely needed, and only then parsed.
#[derive(Debug, Default)]
pub(crate) struct PooledSender(Mutex<[Vec<u8>; 2]>);

impl PooledSender {
    pub(crate) fn set(&self, addr: &[u8], name: &[u8]) {
        let [kept_addr, kept_name] = &mut *self.0.lock();
        addr.clone_into(kept_addr);
        name.clone_into(kept_name);
    }

    fn get(&self) -> Option<(SocketAddr, String)> {
        let [addr, name] = &*self.0.lock();
        Some((str::from_utf8(addr).ok()?.parse().ok()?, String::from_utf8_lossy(name).into_owned()))
    }
}

impl Client {
    /// Who sent the current request. If another member has forwarded it without a name, that is the member.
    pub(crate) fn sender(&self) -> Sender {
        let names = self.names.lock();
        let (addr, name) = self.pooled_sender.get().unwrap_or_else(|| (self.addr.effective(), names.name.clone()));
        Sender { addr, name, user: names.user.clone() }
    }
}
