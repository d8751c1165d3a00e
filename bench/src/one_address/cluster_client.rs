//! A cluster client behind a sidecar: each request goes to the node that has its key's slot.
//!
//! valkey-benchmark's own cluster mode would use other keys than the rest of the table.

use ringmaster_ring::{Slot, SlotRange};
use ringmaster_sidecar::nodes::Node;

use super::deployment::PASSWORD;
use super::{Column, Entry, Target};
use crate::benchmarks::{in_parallel, seed};
use crate::client::{Client, Requests, StopAfter};
use crate::load::{ExpectedReply, Load, Protocol, key_of};

const SHARDS: u8 = 3;

/// The requests of a load whose keys are in these slots.
#[derive(Clone, Copy)]
struct InSlots(Load, SlotRange);

impl Requests for InSlots {
    fn append(self, protocol: Protocol, mut number: u64, out: &mut Vec<u8>) -> ExpectedReply {
        let Self(load, slots) = self;
        while !slots.contains(Slot::of_key(&key_of(load.draw(number).1))) {
            number = number.wrapping_add(1);
        }
        load.encode(protocol, number, out)
    }
}

/// Returns how many requests were answered.
pub(super) fn send(target: &Target<'_>, column: &Column, round: usize) -> anyhow::Result<u64> {
    let port = target.deployment.port(Entry::Sidecar)?;
    let load = target.load(column);
    let user = target.row.user;
    let stop = StopAfter::Time(target.bench.duration);
    let nodes: Vec<_> = Node::all(SHARDS).collect();
    let counts = in_parallel(&nodes, |(node, slots)| {
        let clients = (column.clients + usize::from(node.index)) / usize::from(SHARDS);
        let mut client = Client::connect_to((node.ip(), port).into(), Protocol::Resp, clients, seed(round))?;
        user.into_iter().try_for_each(|user| client.authenticate(user, PASSWORD))?;
        Ok(client.closed_loop(InSlots(load, *slots), column.depth, stop)?.operations)
    })?;
    Ok(counts.into_iter().sum())
}
