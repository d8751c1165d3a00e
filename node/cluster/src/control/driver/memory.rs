//! Shares memory pressure between a shard's copies: each replica reports its own, and the primary acts on all of them.

use parking_lot::Mutex;
use ringmaster_runtime::env::Env;
use ringmaster_runtime::memory::Demand;

use super::Driver;
use crate::replication::ReplicaFrame;

/// The memory monitor's last report for this member.
#[derive(Debug, Default)]
pub(super) struct OwnMemory {
    demand: Mutex<Demand>,
    /// The data size at the moment the container ran out of memory. `None` while it has memory.
    exhausted_at_bytes: Mutex<Option<u64>>,
}

impl<E: Env> Driver<E> {
    /// Records which measures this member's memory pressure requires, and forwards them to the primary. Call this
    /// often: they are sent repeatedly, because the stream to the primary may be new.
    pub fn report_memory(&self, demand: Demand, is_exhausted: bool) {
        {
            let mut at = self.memory.exhausted_at_bytes.lock();
            *at = is_exhausted.then(|| at.unwrap_or_else(|| self.engine.used_bytes()));
        }
        let before = std::mem::replace(&mut *self.memory.demand.lock(), demand);
        if before.and(demand) != Demand::default()
            && let Some((_, primary)) = self.acks.lock().as_ref()
        {
            drop(primary.send(ReplicaFrame::Memory(demand)));
        }
    }

    /// Whether the container is out of memory and the data has grown since then. The second condition lets deletions
    /// and evictions through.
    pub(crate) fn is_memory_exhausted(&self) -> bool {
        self.memory.exhausted_at_bytes.lock().is_some_and(|bytes| self.engine.used_bytes() > bytes)
    }

    /// The measures that the memory pressure of this member and its replicas requires. An out-of-sync replica can cause
    /// evictions, but cannot delay or reject writes, because the data may never fit on it.
    pub fn memory_demand(&self) -> Demand {
        let own = *self.memory.demand.lock();
        let ring = self.view.ring();
        let shard = ring.as_ref().and_then(|ring| ring.shard_of_member(self.holder.member));
        let evicts = self.engine.limits.eviction().is_all_keys();
        self.streams.lock().iter().fold(own, |all, ((replica, _), stream)| {
            let demand = *stream.progress.memory_demand.lock();
            if shard.is_some_and(|(_, shard)| shard.has_in_sync(*replica)) {
                return all.and(demand);
            }
            all.and(Demand { data_bytes_max: demand.data_bytes_max.filter(|_| evicts), ..Demand::default() })
        })
    }
}
