//! The last seconds of a retired member, in which it sends its subscribers on.
//!
//! A cluster client that only subscribes is never redirected, so it never reads the topology again. When its member ends, it asks the members that it
//! knew at first, and those may all have ended before. So the member closes the connections of its subscribers while it can still answer, and redirects
//! each new subscription. That tells the client of a member that stays.
//!
//! Owns whether that time has begun.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::Shared;

/// How long subscribers have to come back and ask for the way. A client that takes no redirection and tries no other member hears nothing meanwhile.
const LASTS: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct LastCall(AtomicBool);

impl LastCall {
    pub(super) fn has_begun(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

impl Shared {
    /// Begins to send subscribers to other members. Returns for how long the process has to stay for that.
    pub fn send_subscribers_on(&self) -> Duration {
        self.last_call.0.store(true, Ordering::Release);
        let mut subscribers = self.registry.all();
        subscribers.retain(|client| client.is_subscriber());
        subscribers.iter().for_each(|client| client.poke());
        if subscribers.is_empty() { Duration::ZERO } else { LASTS }
    }
}
