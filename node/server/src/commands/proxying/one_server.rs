//! Decides which requests use pooled connections with cluster mode off.
//!
//! A replica sends every request that needs no connection state to the primary that way. At the first request that
//! does, it [pins](crate::proxy::pinned) the connection. Requests about clients and statistics cover all members,
//! wherever they arrive.

use ringmaster_engine::{CommandSpec, Flags, Handler, Routing, SessionCommand, TxnCommand};
use ringmaster_ring::Slot;

use super::{Transport, is_blocking, is_repeatable, members};
use crate::commands::session::{Peer, Session};
use crate::proxy::merge::Join;
use crate::proxy::pool::Sharing;
use crate::proxy::proxied::{Part, Target};
use crate::routing::scope::forwards_to_primary;
use crate::routing::{ClientMode, Route, is_primary, route};
use crate::state::following::follows;
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// Whether another member is the primary, and the client has no state that only a pinned connection can carry.
pub(in crate::commands) fn can_use_pool(thread: &Thread, session: &Session) -> bool {
    session.can_forward()
        && thread.rings.newest().is_some_and(|topology| has_pool(thread, &topology) && !is_primary(thread, &topology))
}

/// Whether even HELLO and MULTI go to the primary, because this client's requests cannot use pooled connections.
pub(in crate::commands) fn must_pin(thread: &Thread, peer: Peer) -> bool {
    forwards_to_primary(thread) && !peer.is_at_replica && peer.pooled != Some(Sharing::Admin)
}

/// Whether this replica must pin the connection for a command that does not pass through the gate.
pub(in crate::commands) fn needs_primary(thread: &Thread, session: &Session, request: TxnCommand<'_>) -> bool {
    let TxnCommand { spec, args } = request;
    let forwards = if session.peer.is_at_replica { spec.name != "multi" } else { must_pin(thread, session.peer) };
    forwards && route(ClientMode::Standalone, session.db, spec, args) != Route::Local
}

/// Whether members use pooled connections for RESP clients. While the cluster migrates from a source, each client
/// needs a session at the primary.
pub(super) fn has_pool(thread: &Thread, topology: &Topology) -> bool {
    thread.shared.secrets.is_some() && !follows(&topology.ring)
}

/// Whether the primary may have to send a command to its replicas too.
#[inline]
pub(super) fn may_cover_replicas(spec: &CommandSpec) -> bool {
    use SessionCommand::{Acl, Client, Commandlog, Config, Info, Slowlog};
    matches!(spec.handler, Handler::Session(Acl | Client | Commandlog | Config | Info | Slowlog))
}

/// `None` if this member dispatches the request, which may pin the connection.
pub(super) fn transport(
    thread: &Thread,
    session: &Session,
    request @ TxnCommand { spec, args }: TxnCommand<'_>,
    topology: &Topology,
) -> Option<Transport> {
    let Peer { is_at_replica, is_forwarded, marks_replies, pooled, .. } = session.peer;
    // For a pooled connection, the member at its other end asks the replicas.
    let is_one_client = !is_forwarded || marks_replies && pooled.is_none();
    if !(is_at_replica || is_one_client && is_primary(thread, topology)) {
        return None;
    }
    if may_cover_replicas(spec)
        && let Some(Routing::AllMembers(merge)) = spec.routing(args)
    {
        return members::to_all(thread, &topology.ring, request, merge);
    }
    let target = match spec.handler {
        _ if !is_at_replica && may_cover_replicas(spec) => Target::Member(thread.shared.holder),
        _ if !is_at_replica => return None,
        Handler::Session(SessionCommand::Exec) => return session.exec_transport_to_primary(),
        _ if is_stateless(spec, args) => Target::Slot(Slot::FIRST),
        _ => return None,
    };
    let transport = Transport::Pooled(vec![Part::new(target, args, is_repeatable(request))], Join::ONE);
    let transport = members::add_statistics(topology, request, transport);
    let is_only_for_me = !is_at_replica && matches!(&transport, Transport::Pooled(parts, _) if parts.len() == 1);
    (!is_only_for_me).then_some(transport)
}

/// Whether a request is for the primary, and neither blocks nor needs or leaves state on the connection.
fn is_stateless(spec: &CommandSpec, args: &[&[u8]]) -> bool {
    use SessionCommand::{
        Bgsave, Commandlog, Config, Function, Info, Lastsave, Latency, Module, Publish, Pubsub, Role, Script, Slowlog,
        Spublish, Time,
    };
    match spec.handler {
        Handler::Data(_) => spec.accesses_data() && !is_blocking(spec, args),
        Handler::Session(
            Bgsave | Commandlog | Config | Function | Info | Lastsave | Latency | Module | Publish | Pubsub | Role
            | Script | Slowlog | Spublish | Time,
        ) => true,
        Handler::Session(_) => spec.flags.has(Flags::SCRIPT),
    }
}
