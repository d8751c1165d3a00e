//! A client's part in the disk tier: its requests are parked while their values are read, and the reads' end pokes it.

use std::sync::Arc;
use std::task::{Wake, Waker};

use ringmaster_engine::Fetches;

use super::Session;
use crate::serve::registry::Client;

struct Poke(Arc<Client>);

impl Wake for Poke {
    fn wake(self: Arc<Self>) {
        self.0.poke();
    }
}

impl Session {
    /// Where the values are collected that are read for this client.
    pub(in crate::serve) fn fetches(&mut self) -> Fetches {
        let waking = || Fetches::waking(Waker::from(Arc::new(Poke(Arc::clone(&self.client)))));
        self.fetches.get_or_insert_with(waking).clone()
    }

    /// Whether one of the requests that were parsed together has had to wait for the tier.
    pub(in crate::serve) fn waits_for_tier(&self) -> bool {
        self.fetches.as_ref().is_some_and(Fetches::has_waited)
    }

    /// To be called once these requests are executed.
    #[inline]
    pub(in crate::serve) fn forget_fetched(&self) {
        if let Some(fetches) = &self.fetches {
            fetches.clear();
        }
    }
}
