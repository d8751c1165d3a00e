//! Decides which members execute a request, from the command table and the kind of client.
//!
//! A route names slots, not members. The gate makes the final decision when the request is executed.

use ringmaster_engine::{CommandSpec, Flags, Handler, Merge, Routing, SessionCommand, slot_of_scan};
use ringmaster_ring::{Database, Slot};

use super::scope::is_dispatched_locally;
use super::{CROSS_SLOT, slot_of};

const MSET_ARITY: &str = "ERR wrong number of arguments for 'mset' command";

/// How a client sees the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientMode {
    /// Cluster mode is off.
    Standalone,
    /// A cluster client, which chooses members itself. A former primary forwards its requests for a while.
    Cluster { reads_from_replicas: bool },
    /// The proxy port, memcached or HTTP.
    Proxy { is_sharded: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Local,
    /// The primary of a slot.
    Primary(Slot),
    /// The primaries of several slots, each with its own keys.
    Split,
    AllShards(Merge),
    AllMembers(Merge),
    /// The route depends on the connection's earlier requests.
    History,
    Refused(&'static str),
}

pub(crate) fn route(mode: ClientMode, db: Database, spec: &CommandSpec, args: &[&[u8]]) -> Route {
    match (mode, spec.handler) {
        (ClientMode::Proxy { is_sharded }, _) => proxy_route(is_sharded, db, spec, args),
        (ClientMode::Standalone, Handler::Session(command)) if is_dispatched_locally(command, args) => Route::Local,
        (ClientMode::Standalone, _) => Route::Primary(Slot::FIRST),
        (ClientMode::Cluster { .. }, Handler::Session(SessionCommand::Wait)) => Route::History,
        (ClientMode::Cluster { .. }, Handler::Session(_)) if !spec.flags.has(Flags::SCRIPT) => Route::Local,
        (ClientMode::Cluster { reads_from_replicas: true }, _) if spec.flags.has(Flags::READONLY) => Route::Local,
        (ClientMode::Cluster { .. }, _) => match slot_of(db, spec, args, true) {
            Ok(slot) => slot.map_or(Route::Local, Route::Primary),
            Err(_) => Route::Refused(CROSS_SLOT),
        },
    }
}

fn proxy_route(is_sharded: bool, db: Database, spec: &CommandSpec, args: &[&[u8]]) -> Route {
    let rule = spec.routing(args).unwrap_or(Routing::Refused(Routing::ONE_MEMBER));
    match (rule, db.slot()) {
        (Routing::Connection, _) => Route::Local,
        (Routing::History, _) => Route::History,
        (Routing::AllMembers(merge), _) => Route::AllMembers(merge),
        (Routing::Refused(error), _) => Route::Refused(error),
        (_, Some(slot)) => Route::Primary(slot),
        (Routing::AllShards(merge), None) => Route::AllShards(merge),
        (Routing::OnlyShard, None) if is_sharded => Route::Refused(Routing::ONE_MEMBER),
        (Routing::AnyShard | Routing::OnlyShard, None) => Route::Primary(Slot::FIRST),
        (Routing::Cursor, None) => {
            Route::Primary(args.get(1).and_then(|cursor| slot_of_scan(cursor)).unwrap_or(Slot::FIRST))
        }
        (Routing::Key | Routing::Keys(_), None) => match (slot_of(db, spec, args, true), rule) {
            // Without keys, any primary can run the script or report the error.
            (Ok(slot), _) => Route::Primary(slot.unwrap_or(Slot::FIRST)),
            (Err(_), _) if spec.name == "mset" && args.len().is_multiple_of(2) => Route::Refused(MSET_ARITY),
            (Err(_), Routing::Keys(_)) => Route::Split,
            (Err(_), _) => Route::Refused(CROSS_SLOT),
        },
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::lookup;
    use ringmaster_ring::BucketPlacement;

    use super::Route::{AllMembers, AllShards, History, Local, Primary, Refused, Split};
    use super::*;

    #[test]
    fn a_request_is_routed_by_its_command_and_client_mode() {
        let bucket = Database::of_bucket(16, BucketPlacement::OneShard);
        let clients = [
            (ClientMode::Standalone, Database::ZERO),
            (ClientMode::Cluster { reads_from_replicas: true }, Database::ZERO),
            (ClientMode::Proxy { is_sharded: true }, Database::ZERO),
            (ClientMode::Proxy { is_sharded: true }, bucket),
        ];
        let [any, a, own] = [Slot::FIRST, Slot::of_key(b"a"), bucket.slot().unwrap()].map(Primary);
        let crossed = Refused(CROSS_SLOT);
        let partial = Refused(Routing::ONE_MEMBER);
        for (request, routes) in [
            ("SET a 1", [any, a, a, own]),
            ("GET a", [any, Local, a, own]),
            ("DEL a b", [any, crossed, Split, own]),
            ("RENAME a b", [any, crossed, crossed, own]),
            ("FLUSHDB", [any, Local, AllShards(Merge::Same), own]),
            ("SCRIPT Load x", [any, Local, AllShards(Merge::Same), own]),
            ("CLIENT LIST", [any, Local, AllMembers(Merge::Concat), AllMembers(Merge::Concat)]),
            ("CLIENT SETNAME x", [Local; 4]),
            ("SUBSCRIBE news", [any, Local, Local, Local]),
            ("WAIT 1 0", [Local, History, History, History]),
            ("LATENCY LATEST", [any, Local, partial, own]),
            ("MONITOR", [any, Local, partial, partial]),
        ] {
            let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
            assert_eq!(clients.map(|(mode, db)| route(mode, db, lookup(args[0]).unwrap(), &args)), routes, "{request}");
        }
    }
}
