//! The slots that this member recently handed over. It forwards their requests for a while before it redirects clients:
//! ADR 0010 explains why, and for how long.

use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_replica::Mono;
use ringmaster_ring::{Holder, Ring, RingEpoch, Shard, ShardId, Slot, SlotRange};
use ringmaster_runtime::env::boot_now;

use super::thread::Thread;
use super::topology::Topology;

/// No client is redirected for this long after a handover. By then Redisson has refreshed its topology, which it does
/// every 5 s. It is the library that a redirection hurts most.
const REDIRECT_DELAY: Duration = Duration::from_secs(10);

/// After that delay, connections start getting redirects at different times within this window. Some clients refresh
/// the topology only on a redirect, and should not all do so at once.
const SPREAD_MS: u64 = 5_000;

/// The slots that this member was recently the primary of.
#[derive(Debug, Default)]
pub(crate) struct Handovers {
    history: Mutex<SlotHistory>,
    /// How many upstream connections temporary forwarding holds, in use or cached. Each takes an extra socket.
    pub(crate) forwarding_count: AtomicUsize,
}

#[derive(Debug, Default)]
struct SlotHistory {
    /// The epoch of the newest ring seen, and the shards that this member is the primary of in it.
    ring: RingEpoch,
    shards: Vec<(ShardId, Vec<SlotRange>)>,
    handed_over: Vec<HandedOverSlots>,
}

/// The slots of one shard that this member handed over.
#[derive(Debug)]
struct HandedOverSlots {
    slots: Vec<SlotRange>,
    at: Mono,
    successor: Successor,
}

/// Whether this member can reach the next primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Successor {
    Unknown,
    Reached,
    /// The first connection attempt failed, so other clients do not wait for another.
    Unreachable,
}

impl HandedOverSlots {
    fn holds(&self, slot: Slot) -> bool {
        self.slots.iter().any(|range| range.contains(slot))
    }
}

impl Handovers {
    /// Records a ring. Rings must be recorded in order, because handovers are detected by comparing consecutive ones.
    fn record(&self, ring: &Ring, me: Holder, now: Mono) {
        let mut history = self.history.lock();
        if ring.epoch <= history.ring {
            return;
        }
        let is_mine = |shard: &Shard| shard.primary == me;
        let was_handed_over = |id: &ShardId| ring.shards.get(id).is_some_and(|shard| !is_mine(shard));
        let former = std::mem::take(&mut history.shards);
        history.handed_over.retain(|left| now.since(left.at) <= forwarding_duration_max());
        let left = former.into_iter().filter(|(id, _)| was_handed_over(id));
        history.handed_over.extend(left.map(|(_, slots)| HandedOverSlots {
            slots,
            at: now,
            successor: Successor::Unknown,
        }));
        history.ring = ring.epoch;
        history.shards = ring
            .shards
            .iter()
            .filter(|(_, shard)| is_mine(shard))
            .map(|(id, shard)| (*id, shard.slots.clone()))
            .collect();
    }

    /// When this member handed the slot over, if that was recent and the next primary is not unreachable.
    pub(crate) fn handed_over_at(&self, slot: Slot) -> Option<Mono> {
        let history = self.history.lock();
        let left = history.handed_over.iter().rev().find(|left| left.holds(slot))?;
        (left.successor != Successor::Unreachable).then_some(left.at)
    }

    /// Records whether the slot's next primary was reachable. Once one connection to it has succeeded, a later failure
    /// affects only the connection that failed.
    pub(crate) fn record_reachable(&self, slot: Slot, is_reachable: bool) {
        let mut history = self.history.lock();
        let Some(left) = history.handed_over.iter_mut().rev().find(|left| left.holds(slot)) else { return };
        match left.successor {
            _ if is_reachable => left.successor = Successor::Reached,
            Successor::Unknown => {
                tracing::warn!(
                    "the next primary cannot be reached at its port for clients, which are redirected therefore"
                );
                left.successor = Successor::Unreachable;
            }
            Successor::Reached | Successor::Unreachable => {}
        }
    }

    /// A slot from the latest handover, which identifies the next primary.
    pub(crate) fn last_handed_over_slot(&self) -> Option<Slot> {
        let history = self.history.lock();
        history.handed_over.last().and_then(|left| left.slots.first()).map(|range| range.first)
    }
}

fn forwarding_duration_max() -> Duration {
    REDIRECT_DELAY.saturating_add(Duration::from_millis(SPREAD_MS))
}

/// How long after a handover this connection's requests are forwarded.
pub(crate) fn forwarding_duration(client: u64) -> Duration {
    // The fractional parts of multiples of the golden ratio are evenly spread, for any number of clients.
    let part = client.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    REDIRECT_DELAY.saturating_add(Duration::from_millis(part.saturating_mul(SPREAD_MS) >> 32))
}

/// Records which shards this member is the primary of. Call this before serving clients, and for each new ring.
pub(crate) fn record_ring(thread: &Thread, topology: &Topology) {
    thread.shared.handovers.record(&topology.ring, thread.shared.holder, boot_now());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_redirected_one_after_another() {
        let mut moments: Vec<Duration> = (1..=1_000).map(forwarding_duration).collect();
        moments.sort();
        assert!(*moments.first().unwrap() >= REDIRECT_DELAY && *moments.last().unwrap() < forwarding_duration_max());
        let most = moments.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
        assert!(most < Duration::from_millis(20), "{most:?} without any");
    }
}
