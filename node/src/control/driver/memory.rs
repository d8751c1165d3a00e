//! Memory pressure between the copies of a shard: a replica reports its own, and the primary acts for all.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use ringmaster_ring::Feature;

use super::Driver;
use crate::env::Env;
use crate::link::ReplicaFrame;
use crate::memory::Demand;

/// What the memory monitor last said of this member.
#[derive(Debug, Default)]
pub(super) struct OwnMemory {
    demand: Mutex<Demand>,
    is_exhausted: AtomicBool,
}

impl<E: Env> Driver<E> {
    /// To be called often: a demand is repeated, since the stream to the primary may be a new one.
    pub(crate) fn note_memory(&self, demand: Demand, is_exhausted: bool) {
        self.memory.is_exhausted.store(is_exhausted, Ordering::Relaxed);
        let before = std::mem::replace(&mut *self.memory.demand.lock(), demand);
        if before.and(demand) != Demand::default()
            && self.view.ring().is_some_and(|ring| ring.has(Feature::MemoryPressure))
            && let Some((_, primary)) = self.acks.lock().as_ref()
        {
            drop(primary.send(ReplicaFrame::Memory(demand)));
        }
    }

    pub(crate) fn is_memory_exhausted(&self) -> bool {
        self.memory.is_exhausted.load(Ordering::Relaxed)
    }

    /// What this member and its replicas need together. A replica that is not in sync does not count: it holds a part of the data, and
    /// would have the primary evict down to that part.
    pub(crate) fn memory_demand(&self) -> Demand {
        let (own, ring) = (*self.memory.demand.lock(), self.view.ring());
        let shard = ring.as_ref().and_then(|ring| ring.shard_of_member(self.holder.member));
        let streams = self.streams.lock();
        let in_sync = streams.iter().filter(|((replica, _), _)| shard.is_some_and(|(_, shard)| shard.holds(*replica)));
        in_sync.fold(own, |all, (_, stream)| all.and(*stream.progress.memory_demand.lock()))
    }
}
