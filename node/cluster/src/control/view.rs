//! The newest committed ring that this process knows, whether it came from Raft or from a peer.

use std::sync::Arc;

use parking_lot::Mutex;
use ringmaster_ring::{Generation, MemberId, Ring, RingEpoch};
use tokio::sync::watch;

/// A handle to that ring and its leader. Clones share the same state.
#[derive(Clone, Debug)]
pub struct KnownRing {
    ring: Arc<watch::Sender<Option<Arc<Ring>>>>,
    leader: Arc<Mutex<Option<MemberId>>>,
}

impl Default for KnownRing {
    fn default() -> Self {
        Self { ring: Arc::new(watch::Sender::new(None)), leader: Arc::default() }
    }
}

impl KnownRing {
    /// Stores a committed ring if it is newer than the known one, and returns whether it was.
    pub fn offer(&self, ring: &Arc<Ring>) -> bool {
        self.ring.send_if_modified(|known| {
            let newer = known.as_ref().is_none_or(|known| version(known) < version(ring));
            if newer {
                *known = Some(Arc::clone(ring));
            }
            newer
        })
    }

    #[must_use]
    pub fn ring(&self) -> Option<Arc<Ring>> {
        self.ring.borrow().clone()
    }

    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Option<Arc<Ring>>> {
        self.ring.subscribe()
    }

    /// The generation and epoch of the known ring.
    #[must_use]
    pub fn version(&self) -> Option<(Generation, RingEpoch)> {
        self.ring.borrow().as_deref().map(version)
    }

    /// The ring's leader, as last reported by Raft or a peer.
    #[must_use]
    pub fn leader(&self) -> Option<MemberId> {
        *self.leader.lock()
    }

    pub fn set_leader(&self, leader: Option<MemberId>) {
        *self.leader.lock() = leader;
    }
}

fn version(ring: &Ring) -> (Generation, RingEpoch) {
    (ring.generation, ring.epoch)
}
