//! A client's part in the disk tier: its requests are parked while their values are read, and the reads' end pokes it.

use std::sync::Arc;
use std::task::{Wake, Waker};

use ringmaster_engine::Fetches;

use super::Session;
use crate::state::registry::Client;

/// What was read for a client counts as its memory, so a pipeline keeps no more than this from one request to the next.
const KEPT_BYTES_MAX: usize = 4 << 20;

struct Poke(Arc<Client>);

impl Wake for Poke {
    fn wake(self: Arc<Self>) {
        self.0.poke();
    }
}

impl Session {
    /// Where the values are collected that are read for this client.
    pub(crate) fn fetches(&mut self) -> Fetches {
        let waking = || Fetches::waking(Waker::from(Arc::new(Poke(Arc::clone(&self.client)))));
        self.fetches.get_or_insert_with(waking).clone()
    }

    /// Whether one of the requests that were parsed together has had to wait for the tier.
    pub(crate) fn waits_for_tier(&self) -> bool {
        self.fetches.as_ref().is_some_and(Fetches::has_waited)
    }

    /// To be called after each request.
    #[inline]
    pub(crate) fn forget_large_fetched(&self) {
        if let Some(fetches) = self.fetches.as_ref().filter(|fetches| fetches.held_bytes() > KEPT_BYTES_MAX) {
            fetches.clear();
        }
    }

    /// To be called once these requests are executed.
    #[inline]
    pub(crate) fn forget_fetched(&self) {
        if let Some(fetches) = &self.fetches {
            fetches.clear();
        }
    }
}
