//! The nodes that a cluster client sees through its sidecar (ADR 0055).
//!
//! They divide the slots evenly, and never change. Each serves any key, so it only saves work if they match the shards.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use ringmaster_ring::{Feature, Member, MemberId, MemberState, Ring, SLOT_COUNT, Shard, ShardId, Slot, SlotRange};
use ringmaster_sidecar::nodes::{COUNTS, Node};

use super::topology::Topology;

/// [`best_count`] looks at every slot whose number is a multiple of this.
const SLOT_STEP: usize = 16;
/// More nodes take more connections, so they are not worth it once this many of those slots need no second hop.
const ENOUGH_SLOTS: usize = SLOT_COUNT as usize / SLOT_STEP * 9 / 10;

#[derive(Clone, Copy, Debug)]
pub(crate) struct SidecarNodes {
    /// The address at which the client has reached its sidecar. A single node is shown there.
    pub(crate) address: SocketAddr,
    pub(crate) count: u8,
}

impl SidecarNodes {
    /// The slots of the node at the client's address. `None` at localhost, which stands for the whole cluster.
    pub(crate) fn slots(self) -> Option<SlotRange> {
        let Node { count, index } = Node::at(self.address.ip())?;
        Node::all(count).nth(index.into()).map(|(_, slots)| slots)
    }

    /// The cluster as the client sees it. The nodes' ids are the same at every member.
    pub(crate) fn topology(self, real: &Topology) -> Topology {
        let count = if COUNTS.contains(&self.count) { self.count } else { 1 };
        let id_of = |index: u8| MemberId(u16::from_be_bytes([count - 1, index]).into());
        let mut ring = Ring { members: BTreeMap::new(), shards: BTreeMap::new(), ..Ring::clone(&real.ring) };
        ring.stable_addresses = Default::default();
        let models = real.ring.members.get(&real.me).zip(real.ring.shards.values().next());
        for (node, slots) in Node::all(count) {
            let Some((member, shard)) = models else { break };
            let id = id_of(node.index);
            let shard_id = ShardId(node.index.into());
            let mut member =
                Member { shard: Some(shard_id), state: MemberState::Active, stable_address: None, ..member.clone() };
            if let Some(present) = &mut member.present {
                let ip = if count == 1 { self.address.ip() } else { node.ip() };
                (present.address.host, present.address.client_port) = (ip.to_string(), self.address.port());
            }
            let mut shard = Shard { slots: vec![slots], ..shard.clone() };
            shard.primary.member = id;
            ring.members.insert(id, member);
            ring.shards.insert(shard_id, shard);
        }
        let own = Node::at(self.address.ip()).filter(|node| node.count == count);
        Topology::new(Arc::new(ring), id_of(own.map_or(0, |node| node.index)))
    }
}

/// The slot to whose primary the connections of a node with these slots move.
pub(crate) fn home_of(slots: SlotRange) -> Slot {
    Slot::new(slots.first.number().midpoint(slots.last.number())).unwrap_or(slots.first)
}

/// The number of nodes that matches the shards best.
pub(crate) fn best_count(topology: &Topology) -> u8 {
    let direct_slots = |slots: SlotRange| {
        let numbers = slots.first.number().next_multiple_of(SLOT_STEP as u16)..=slots.last.number();
        let home = topology.primary_of(home_of(slots));
        numbers.step_by(SLOT_STEP).filter_map(Slot::new).filter(|slot| topology.primary_of(*slot) == home).count()
    };
    let score = |count: &u8| Node::all(*count).map(|(_, slots)| direct_slots(slots)).sum::<usize>();
    let counts = std::iter::once(1).chain(COUNTS).rev().filter(|_| topology.ring.has(Feature::SidecarNodes));
    counts.max_by_key(|count| score(count).min(ENOUGH_SLOTS)).unwrap_or(1)
}
