//! Requests that go to members whatever their role, because each member has its own clients and statistics.

use ringmaster_engine::{CommandSpec, Handler, Merge, Routing, SessionCommand, TxnCommand};
use ringmaster_ring::{Holder, Ring};

use super::{Transport, is_repeatable};
use crate::proxy::info::is_selected;
use crate::proxy::merge::Join;
use crate::proxy::pool::is_in_sync;
use crate::proxy::proxied::{Part, Target};
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// The sections of INFO to which replicas contribute, and whether they are shown when none is named.
const COUNTING_SECTIONS: [(&str, bool); 5] =
    [("clients", true), ("stats", true), ("commandstats", false), ("errorstats", true), ("memcached", false)];

/// Sends a request to this member and to all others that may have clients. `None` if there are no others.
pub(super) fn to_all(thread: &Thread, ring: &Ring, request: TxnCommand<'_>, merge: Merge) -> Option<Transport> {
    let me = thread.shared.holder;
    let others = ring.members.iter().filter(|(id, member)| **id != me.member && member.shard.is_some());
    let others = others.filter_map(|(id, member)| Some(Holder { member: *id, boot: member.boot()? }));
    // A member that is starting, failing or retired must not hold the request up for long.
    let target = |member| {
        if member == me || is_in_sync(ring, member) { Target::Member(member) } else { Target::Optional(member) }
    };
    let part = |member| Part::new(target(member), request.args, is_repeatable(request));
    let parts: Vec<Part> = std::iter::once(me).chain(others).map(part).collect();
    (parts.len() > 1).then(|| Transport::Pooled(parts, Join::of(merge, request.args)))
}

/// If a request is about statistics, adds a part for each in-sync member that it does not reach yet. Those members have
/// clients too, and answer reads.
pub(super) fn add_statistics(topology: &Topology, request: TxnCommand<'_>, transport: Transport) -> Transport {
    let TxnCommand { spec, args } = request;
    let counting = counting_request(spec, args).and_then(|counting| Some((counting, spec.routing(args)?)));
    match (transport, counting) {
        (Transport::Pooled(mut parts, _), Some((counting, Routing::AllShards(merge)))) => {
            let member_of = |part: &Part| part.target.member().or_else(|| topology.primary_of(part.slot_by(None)?));
            let reached: Vec<Holder> = parts.iter().filter_map(member_of).collect();
            let others = topology.counting_members().filter(|member| !reached.contains(member));
            parts.extend(others.map(|member| Part::new(Target::Optional(member), &counting, true)));
            Transport::Pooled(parts, Join::of(merge, args))
        }
        (transport, _) => transport,
    }
}

/// What members that are not primaries execute for a request about statistics. `None` for any other request.
pub(super) fn counting_request<'a>(spec: &CommandSpec, args: &[&'a [u8]]) -> Option<Vec<&'a [u8]>> {
    match (spec.handler, args) {
        (Handler::Session(SessionCommand::Info), [info, requested @ ..]) => {
            let sections =
                COUNTING_SECTIONS.iter().filter(|(name, by_default)| is_selected(requested, name, *by_default));
            let args: Vec<&[u8]> = std::iter::once(*info).chain(sections.map(|(name, _)| name.as_bytes())).collect();
            (args.len() > 1).then_some(args)
        }
        (Handler::Session(SessionCommand::Commandlog | SessionCommand::Slowlog), _) => Some(args.to_vec()),
        _ => None,
    }
}
