//! The last seconds of a retired member, in which it sends its subscribers on.
//!
//! A cluster client that only subscribes is never redirected, so it never reads the topology again. When its member ends, it asks the members that it
//! knew at first, and those may all have ended before. So the member closes the connections of its subscribers while it can still answer, and redirects
//! each new subscription. That tells the client of a member that stays.
//!
//! Owns whether that time has begun, and for which clients.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::Shared;
use super::registry::Client;
use super::thread::Thread;

/// How long subscribers have to come back and ask for the way. A client that takes no redirection and tries no other member hears nothing meanwhile.
const LASTS: Duration = Duration::from_secs(2);

/// These libraries forget the address that they were given, and learn of a member by a redirection. Others ask the Service again, or read the topology
/// now and then. They are left alone: node-redis (6.3) loses its subscriptions if it is redirected.
const FORGETFUL: [&str; 3] = ["redis-py", "valkey-py", "redis-rb"];

#[derive(Debug, Default)]
pub(crate) struct LastCall(AtomicBool);

/// Whether a client has to subscribe at another member from now on. Clients that see a single server know the Service alone.
pub(crate) fn sends_on(thread: &Thread, client: &Client) -> bool {
    thread.shared.last_call.0.load(Ordering::Acquire)
        && thread.config.cluster_mode
        && !client.at_proxy_port.load(Ordering::Relaxed)
        && is_forgetful(client)
        && thread.rings.newest().is_some_and(|topology| topology.is_retired())
}

fn is_forgetful(client: &Client) -> bool {
    let library = &client.names.lock().lib_name;
    // Their older versions do not say who they are.
    let is_old = library.is_empty() && client.shown.resp.load(Ordering::Relaxed) == 2;
    is_old || FORGETFUL.iter().any(|name| library.starts_with(name))
}

impl Shared {
    /// Begins to send subscribers to other members. Returns for how long the process has to stay for that.
    pub fn send_subscribers_on(&self) -> Duration {
        self.last_call.0.store(true, Ordering::Release);
        let mut subscribers = self.registry.all();
        subscribers.retain(|client| client.is_subscriber() && is_forgetful(client));
        subscribers.iter().for_each(|client| client.poke());
        if subscribers.is_empty() { Duration::ZERO } else { LASTS }
    }
}
