//! Requests for all keys or shards at a [node of a sidecar](crate::state::sidecar_nodes).
//!
//! A cluster client sends them to each node and combines the replies, so each node answers for its own part only.

use ringmaster_engine::{Merge, ReplyBuf, Routing, TxnCommand, scan_cursor_of, slot_of_scan};
use ringmaster_ring::{Ring, Shard, ShardId};
use ringmaster_script::library_name;
use ringmaster_sidecar::nodes::Node;

use super::{Transport, is_repeatable};
use crate::commands::session::Session;
use crate::proxy::merge::{Join, OK};
use crate::proxy::proxied::{Part, Target};
use crate::state::following::follows;

type ShardFilter<'a> = &'a dyn Fn(ShardId, &Shard) -> bool;

/// `None` if the client is at no such node, or if every node answers the request for the whole cluster.
pub(super) fn transport(session: &Session, request: TxnCommand<'_>, ring: &Ring) -> Option<Transport> {
    let slots = *session.client.node_slots.get().filter(|_| session.db.slot().is_none())?;
    let Node { count, index } = Node::at(session.sidecar_nodes.as_ref()?.address.ip())?;
    let TxnCommand { spec, args } = request;
    let overlaps = |_: ShardId, shard: &Shard| shard.slots.iter().any(|range| range.overlaps(&slots));
    // What must be counted or done once in each shard is left to one node, which stays the same while slots move.
    let is_assigned = |id: ShardId, _: &Shard| id.0 % u16::from(count) == u16::from(index);
    let (is_ours, join): (ShardFilter<'_>, _) = match (spec.name, spec.routing(args)?) {
        ("scan", _) => {
            let mut slot = slot_of_scan(args.get(1)?)?;
            // The cursors of a migration's source do not follow the slots.
            let is_by_slot = !follows(ring);
            let first = scan_cursor_of(slots.first).to_string();
            let mut args = args.to_vec();
            if is_by_slot && slot < slots.first {
                (slot, *args.get_mut(1)?) = (slots.first, first.as_bytes());
            }
            let part = Part::new(Target::Slot(slot), &args, true);
            return Some(Transport::Pooled(vec![part], Join::Page { slots, is_by_slot }));
        }
        ("keys", _) => (&overlaps, Join::KeysIn(slots)),
        ("flushall" | "flushdb", _) => (&overlaps, Join::ONE),
        ("bgsave" | "dbsize" | "function", Routing::AllShards(merge @ (Merge::Same | Merge::Sum))) => {
            (&is_assigned, Join::Plain(merge))
        }
        _ => return None,
    };
    let targets = Target::shards(ring, is_ours);
    let parts: Vec<Part> = targets.map(|target| Part::new(target, args, is_repeatable(request))).collect();
    Some(if parts.is_empty() { Transport::NoOp(without_shard(request)) } else { Transport::Pooled(parts, join) })
}

/// The reply of a node to which no shard is assigned.
fn without_shard(TxnCommand { spec, args }: TxnCommand<'_>) -> Vec<u8> {
    let mut reply = ReplyBuf::default();
    match (spec.name, args) {
        ("dbsize", _) => reply.integer(0),
        ("bgsave", _) => reply.simple("Background saving started"),
        ("function", [_, subcommand, .., code]) if subcommand.eq_ignore_ascii_case(b"load") => {
            match library_name(code) {
                Ok(name) => reply.bulk(name.as_bytes()),
                Err(error) => reply.error(&error),
            }
        }
        _ => return OK.to_vec(),
    }
    reply.take()
}
