//! The simulated network: delays, packet loss, partitions, and streams that preserve order until they break.

use ringmaster_replica::*;
use ringmaster_ring::*;

use super::{Envelope, FilterAction, MS, Network, Packet, Queued, World};
use std::cmp::Reverse;

impl World {
    pub(super) fn enqueue(&mut self, at: u64, envelope: Envelope) {
        self.order += 1;
        self.queue.push(Reverse(Queued { at, order: self.order, envelope }));
    }

    /// Schedules an event inside a member after `delay`. It is dropped if the process has restarted by then.
    pub(super) fn local(&mut self, index: usize, delay: u64, packet: Packet) {
        let to_boot = match packet {
            Packet::Restart => None,
            _ => Some(self.nodes[index].boot),
        };
        self.enqueue(self.now + delay, Envelope { from: index, to: index, to_boot, packet });
    }

    pub(super) fn delay(&mut self) -> u64 {
        let Network { delay_us: (low, high), slow_per_mille, slow_ms, .. } = self.network;
        if self.rng.per_mille(slow_per_mille) {
            self.rng.between(slow_ms.0, slow_ms.1) * MS
        } else {
            self.rng.between(low, high) * 1_000
        }
    }

    /// Sends between members. Packets outside streams may overtake each other and get lost.
    pub(super) fn send(&mut self, from: usize, to: usize, packet: Packet) {
        let to_boot = None;
        self.filter_or(Envelope { from, to, to_boot, packet }, |world, envelope| {
            let lost = world.rng.per_mille(world.network.lost_per_mille);
            if lost || world.cut.contains(&(from, to)) {
                return;
            }
            let at = world.now + world.delay();
            world.enqueue(at, envelope);
        });
    }

    /// Sends on a stream that the process `copy` opened. Packets arrive in order until the stream breaks.
    pub(super) fn send_on_stream(
        &mut self,
        from: usize,
        to: usize,
        copy: (usize, BootId),
        stream: StreamId,
        packet: Packet,
    ) {
        let to_boot = (to == copy.0).then_some(copy.1);
        self.filter_or(Envelope { from, to, to_boot, packet }, |world, envelope| {
            let key = (copy.0, copy.1, stream);
            let delay = world.delay();
            let lost = world.network.lost_per_mille > 0 && world.rng.per_mille(world.network.lost_per_mille / 8);
            if lost || world.cut.contains(&(from, to)) {
                return world.break_stream(key, from + to - copy.0);
            }
            let Some(connection) = world.connections.get_mut(&key).filter(|c| c.alive) else { return };
            let last = &mut connection.last_at[usize::from(to == copy.0)];
            *last = (world.now + delay).max(*last);
            let at = *last;
            world.enqueue(at, envelope);
        });
    }

    pub(super) fn filter_or(&mut self, envelope: Envelope, otherwise: impl FnOnce(&mut Self, Envelope)) {
        match self.filters.iter().find(|(_, predicate)| predicate(&envelope)) {
            Some((FilterAction::Lose, _)) => {}
            Some((FilterAction::Hold, _)) => self.held.push(envelope),
            None => otherwise(self, envelope),
        }
    }

    /// Breaks a stream. Both ends are notified after a random delay, and packets in flight are lost.
    pub(super) fn break_stream(&mut self, key: (usize, BootId, StreamId), primary: usize) {
        let (copy, boot, stream) = key;
        let Some(connection) = self.connections.get_mut(&key).filter(|c| c.alive) else { return };
        connection.alive = false;
        let a = self.rng.between(1, 100) * MS;
        let b = self.rng.between(1, 100) * MS;
        let lost = Envelope { from: primary, to: copy, to_boot: Some(boot), packet: Packet::StreamLost { stream } };
        self.enqueue(self.now + a, lost);
        let packet = Packet::ReplicaLost { stream, boot };
        self.enqueue(self.now + b, Envelope { from: copy, to: primary, to_boot: None, packet });
    }

    pub(super) fn break_streams_of(&mut self, index: usize) {
        let keys: Vec<_> = self.connections.iter().filter(|(_, c)| c.alive).map(|(key, _)| *key).collect();
        for key in keys {
            let primaries: Vec<usize> = (0..self.nodes.len())
                .filter(|n| {
                    let to = Holder { member: MemberId(key.0 as u32), boot: key.1 };
                    let node = &self.nodes[*n];
                    node.out.values().any(|out| out.to == to && out.stream == key.2)
                        || node.exports.iter().any(|export| export.to == to && export.stream == key.2)
                })
                .collect();
            for primary in primaries {
                if key.0 == index || primary == index {
                    self.break_stream(key, primary);
                }
            }
        }
    }

    /// Breaks the slot migration streams on which this member sends slots.
    pub fn break_moves_from(&mut self, index: usize) {
        let streams: Vec<_> = self.nodes[index].exports.iter().map(|export| (export.to, export.stream)).collect();
        for (to, stream) in streams {
            self.break_stream((to.member.0 as usize, to.boot, stream), index);
        }
    }

    /// From now on, holds or drops every packet that matches `predicate`.
    pub fn filter(&mut self, action: FilterAction, predicate: impl Fn(&Envelope) -> bool + 'static) {
        self.filters.push((action, Box::new(predicate)));
    }

    /// Removes all filters, and delivers the held packets now, in the order in which they were sent.
    pub fn release_held(&mut self) {
        self.filters.clear();
        for envelope in std::mem::take(&mut self.held) {
            self.enqueue(self.now, envelope);
        }
    }

    /// Delivers the held packets that match `predicate`. The filters stay.
    pub fn release_where(&mut self, predicate: impl Fn(&Envelope) -> bool) {
        let (released, held) = std::mem::take(&mut self.held).into_iter().partition(|envelope| predicate(envelope));
        self.held = held;
        let released: Vec<Envelope> = released;
        for envelope in released {
            self.enqueue(self.now, envelope);
        }
    }

    pub fn lose_held(&mut self) {
        self.filters.clear();
        self.held.clear();
    }

    pub fn held(&self) -> usize {
        self.held.len()
    }

    pub fn isolate(&mut self, index: usize) {
        for other in (0..self.nodes.len()).filter(|other| *other != index) {
            self.cut.insert((index, other));
            self.cut.insert((other, index));
        }
        self.break_streams_of(index);
    }

    pub fn heal(&mut self) {
        self.cut.clear();
    }
}
