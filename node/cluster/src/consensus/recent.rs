//! The ring versions that this voter applied recently, one per commit. Polling only the newest version can miss
//! short-lived ones, and an auditor needs to see them all.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use ringmaster_ring::{Ring, RingEpoch};

const RECENT_RINGS_MAX: usize = 128;

/// Shared between the state machine, which appends, and the code that reports the rings.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentRings(Arc<Mutex<VecDeque<Arc<Ring>>>>);

impl RecentRings {
    /// Stores the ring without its users, of which each stored ring could otherwise hold thousands.
    pub(super) fn push(&self, ring: &Ring) {
        let mut rings = self.0.lock();
        if rings.len() == RECENT_RINGS_MAX {
            rings.pop_front();
        }
        rings.push_back(Arc::new(ring.without_users()));
    }

    /// Returns the rings after `epoch`, oldest first.
    pub(super) fn after(&self, epoch: RingEpoch) -> Vec<Arc<Ring>> {
        self.0.lock().iter().filter(|ring| ring.epoch > epoch).cloned().collect()
    }
}
