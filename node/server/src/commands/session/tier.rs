//! A session's reads from the disk tier, and its long searches. A request waits for them, and then the client is woken.

use std::sync::Arc;
use std::task::{Wake, Waker};

use ringmaster_engine::Fetches;

use super::Session;
use crate::state::registry::Client;

/// Values read from disk count as the client's memory, so a pipeline retains at most this much between requests.
const RETAINED_BYTES_MAX: usize = 4 << 20;

struct ClientWaker(Arc<Client>);

impl Wake for ClientWaker {
    fn wake(self: Arc<Self>) {
        self.0.poke();
    }
}

impl Session {
    /// The collection of values that are read from disk for this client.
    pub(crate) fn fetches(&mut self) -> Fetches {
        let waking = || Fetches::with_waker(Waker::from(Arc::new(ClientWaker(Arc::clone(&self.client)))));
        self.fetches.get_or_insert_with(waking).clone()
    }

    /// Whether any request of the current batch has had to wait for the disk tier or the indexer.
    pub(crate) fn waits_for_tier(&self) -> bool {
        self.fetches.as_ref().is_some_and(Fetches::has_waited)
    }

    /// Frees the fetched values if they exceed the limit. Call after each request.
    #[inline]
    pub(crate) fn trim_fetches(&self) {
        let Some(fetches) = &self.fetches else { return };
        fetches.end_request();
        if fetches.held_bytes() > RETAINED_BYTES_MAX {
            fetches.clear();
        }
    }

    /// Frees the fetched values. Call once the batch of requests has been executed.
    #[inline]
    pub(crate) fn clear_fetches(&self) {
        if let Some(fetches) = &self.fetches {
            fetches.clear();
        }
    }
}
