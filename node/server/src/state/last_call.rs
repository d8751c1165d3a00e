//! The last seconds of a retired member, in which it redirects its subscribers to other members.
//!
//! A cluster client that only subscribes is never redirected, so it never refreshes the topology. When its member
//! exits, it tries the members that it first knew, which may all be gone. So the member closes its subscribers'
//! connections while it can still answer, and redirects each new subscription. From the redirect, the client learns of
//! a member that remains.
//!
//! This module tracks whether that phase has begun, and which clients it applies to.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Shared;
use super::client_quirks::Quirk;
use super::registry::Client;
use super::thread::Thread;

/// How long subscribers have to reconnect and get redirected. A client that neither follows redirects nor tries another
/// member receives no messages during this time.
const DURATION: Duration = Duration::from_secs(2);

/// Whether a client must now subscribe at another member. Clients that see a single server know only the Service, so
/// they are exempt.
pub(crate) fn must_redirect(thread: &Thread, client: &Client) -> bool {
    thread.shared.retirement.is_last_call.load(Ordering::Acquire)
        && thread.config.cluster_mode
        && !client.at_proxy_port.load(Ordering::Relaxed)
        && client.has_quirk(Quirk::LearnsOnlyFromRedirects)
        && thread.rings.newest().is_some_and(|topology| topology.is_retired())
}

impl Shared {
    /// Starts redirecting subscribers to other members. Returns how long the process must keep running for that.
    pub fn redirect_subscribers(&self) -> Duration {
        self.retirement.is_last_call.store(true, Ordering::Release);
        let mut subscribers = self.registry.all();
        subscribers.retain(|client| client.is_subscriber() && client.has_quirk(Quirk::LearnsOnlyFromRedirects));
        subscribers.iter().for_each(|client| client.poke());
        if subscribers.is_empty() { Duration::ZERO } else { DURATION }
    }
}
