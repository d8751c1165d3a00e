//! Proxies the requests of a client that sees the cluster as one server: at the proxy port, or with cluster mode off.
//!
//! While requests are in flight, a later one for the same shard is proxied too, even if this member is the primary, so
//! that they stay in order. A request whose effect reaches beyond one shard waits for the requests before it.
//! [`own_copy`] decides what this member executes itself.

mod members;
mod one_server;
mod sidecar_node;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(super) use one_server::{can_use_pool, must_pin, needs_primary};
use ringmaster_engine::{
    CommandSpec, Flags, Handler, Keys, Merge, Protocol, ReplyBuf, RequestName, SessionCommand, TxnCommand,
};
use ringmaster_ring::{Acks, Feature, Slot};
use ringmaster_runtime::feed::Barrier;

use super::diversion::{Diversion, NO_RING};
use super::logging::needs_sender;
use super::own_copy::{self, InPlace};
use super::session::{Call, RequestOutcome, Session};
use crate::proxy::merge::{Join, OK};
use crate::proxy::pool::{ClientSettings, Pool};
use crate::proxy::proxied::{Caller, Constraints, Part, ProxiedRequest, Target};
use crate::proxy::split;
use crate::proxy::ticket::Written;
use crate::routing::{ClientMode, Route, route, slot_of};
use crate::state::registry::Client;
use crate::state::thread::Thread;
use crate::state::topology::Topology;

const NO_SECRET: &str = "ERR this member cannot forward requests, because it lacks the ring's secret";
const REFUSED_BY_PRIMARY: &str = "ERR the member that has the data refuses this client: does it know the user?";
const WAIT_SPANS_SHARDS: &str =
    "ERR with acks: primary, WAIT covers one shard: send it after each write, or use acks: inSync";
const WATCH_CROSS_SLOT: &str = "CROSSSLOT Keys that are watched have to be in one slot: give them the same {tag}";
/// A request of this size would hold up the other clients of a shared connection.
const LARGE_REQUEST_BYTES: usize = 1 << 20;

/// How a request that is not executed locally reaches the members that execute it.
pub(super) enum Transport {
    Pooled(Vec<Part>, Join),
    /// A dedicated connection, because the request may block or leaves state on the connection.
    Pinned(Slot),
    /// The request would have no effect, so it just gets this reply.
    NoOp(Vec<u8>),
    Refused(&'static str),
}

/// A session's state for requests that are proxied over pooled connections.
#[derive(Debug, Default)]
pub(crate) struct ProxyState {
    caller: Option<Rc<Caller>>,
    has_forwarded: bool,
    settings: Option<Rc<ClientSettings>>,
    pub(crate) written: Written,
    pub(crate) in_place: InPlace,
    /// Whether to close the connection after the reply to the current request.
    pub(crate) closes_after_reply: bool,
    /// Opens once the other members have registered the client's subscriptions. Later requests wait for it, because
    /// their writes may cause notifications on those members.
    pub(crate) subscribe_barrier: Option<Barrier>,
}

impl ProxyState {
    pub(crate) fn caller(&self) -> Option<&Rc<Caller>> {
        self.caller.as_ref()
    }

    pub(super) fn caller_for(&mut self, thread: &Thread, client: &Arc<Client>) -> &Rc<Caller> {
        if !std::mem::replace(&mut self.has_forwarded, true) {
            thread.counters.forwarded().add(1);
        }
        self.ensure_caller(client)
    }

    fn ensure_caller(&mut self, client: &Arc<Client>) -> &Rc<Caller> {
        self.caller.get_or_insert_with(|| Caller::new(Arc::clone(client)))
    }

    /// Records the slot of a write, which the next WAIT has to cover.
    fn record_write(&mut self, topology: &Topology, slot: Slot) {
        let is_elsewhere = |last| topology.primary_of(last) != topology.primary_of(slot);
        let Written { last_slot, is_spread, has_waited } = &mut self.written;
        let last = last_slot.replace(slot);
        *is_spread = !std::mem::take(has_waited) && (*is_spread || last.is_some_and(is_elsewhere));
    }

    /// Whether requests are in flight.
    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        self.caller.as_ref().is_some_and(|caller| !caller.is_idle())
    }

    /// The bytes held for requests in flight.
    pub(crate) fn held_bytes(&self) -> usize {
        self.caller.as_ref().map_or(0, |caller| caller.held_bytes())
    }
}

/// A request that is ready to be sent over pooled connections.
pub(super) struct PooledPlan {
    topology: Rc<Topology>,
    parts: Vec<Part>,
    join: Join,
}

/// Whether a request needs a [`plan`]. With cluster mode off, the primary involves other members in few requests.
#[inline]
pub(super) fn may_apply(thread: &Thread, session: &Session, spec: &CommandSpec) -> bool {
    session.peer.needs_proxy()
        || !thread.config.cluster_mode && (session.proxy.is_busy() || one_server::may_cover_replicas(spec))
}

/// Decides how a request reaches the members that execute it. Returns `None` if this member should execute it directly.
pub(super) fn plan(call: Call<'_>, protocol: Protocol) -> Result<Option<PooledPlan>, Diversion> {
    let Call { thread, session, spec, args, now, .. } = call;
    let topology = thread.rings.newest();
    let request = TxnCommand { spec, args };
    let transport = match topology.as_deref() {
        Some(topology)
            if spec.keys == Keys::None
                && let Some(transport) = sidecar_node::transport(session, request, &topology.ring) =>
        {
            Some(transport)
        }
        topology if session.peer.at_proxy_port => {
            let mode = ClientMode::Proxy { is_sharded: topology.is_none_or(Topology::is_sharded) };
            let route = route(mode, session.db, spec, args);
            if let (Route::Primary(slot), Some(topology)) = (route, topology)
                && !is_blocking(spec, args)
                && own_copy::runs_in_place(thread, session, (spec, slot), topology, now)
            {
                if !is_repeatable(request) {
                    session.proxy.record_write(topology, slot);
                    session.proxy.ensure_caller(&session.client).first_losses(&topology.ring);
                }
                session.proxy.in_place.was_last = true;
                return Ok(None);
            }
            transport(thread, session, (request, route), topology)
        }
        Some(topology) if one_server::has_pool(thread, topology) => {
            one_server::transport(thread, session, request, topology)
        }
        _ => return Ok(None),
    };
    // An earlier read may have to be executed again, and an earlier write may turn out to be lost.
    if session.request.follows_gated_reply && transport.is_some() {
        session.proxy.in_place.record_wait(now);
        return Err(Diversion::Park);
    }
    let Some(transport) = transport else {
        return if session.proxy.is_busy() && !may_overtake(spec, args) { Err(Diversion::Park) } else { Ok(None) };
    };
    let topology = topology.ok_or(NO_RING)?;
    if thread.shared.secrets.is_none() {
        return Err(Diversion::Refuse(NO_SECRET));
    }
    if session.peer.needs_proxy() {
        thread.shared.clock.record_use(now);
    }
    session.proxy.written.has_waited |= spec.name == "wait";
    match transport {
        Transport::Refused(error) => Err(Diversion::Refuse(error)),
        Transport::NoOp(reply) => Err(Diversion::NoOp(reply)),
        Transport::Pinned(_) if !session.peer.at_proxy_port => Err(Diversion::Forward(None)),
        Transport::Pinned(_) if session.forwarding.take_refusal() => Err(Diversion::Refuse(REFUSED_BY_PRIMARY)),
        Transport::Pinned(slot) => {
            if !matches!(spec.handler, Handler::Session(SessionCommand::Wait)) {
                session.proxy.record_write(&topology, slot);
            }
            session.track_queued_reads(thread, protocol);
            Err(Diversion::Forward(Some(slot)))
        }
        Transport::Pooled(..) if session.proxy.subscribe_barrier.as_ref().is_some_and(|it| !it.is_open()) => {
            Err(Diversion::Park)
        }
        Transport::Pooled(parts, _) if session.sidecar_nodes.is_some() && spec.name == "info" => {
            Ok(Some(PooledPlan { topology, parts, join: Join::ClusterInfo }))
        }
        Transport::Pooled(parts, join) => Ok(Some(PooledPlan { topology, parts, join })),
    }
}

impl PooledPlan {
    /// Sends the request, or queues it for a retry if it has to wait for the client's earlier requests.
    pub(super) fn send(self, call: Call<'_>, protocol: Protocol) -> RequestOutcome {
        let Call { thread, session, spec, args, .. } = call;
        let constraints = self.constraints(thread, session, spec);
        let Self { topology, parts, join } = self;
        for slot in parts.iter().filter(|part| !part.is_read).filter_map(|part| part.slot_by(None)) {
            session.proxy.record_write(&topology, slot);
        }
        session.proxy.in_place.was_last = false;
        let settings = client_settings(thread, session, protocol);
        let name = session.request.name.map(|name| RequestName { has_lost_watch: session.has_lost_watch(), ..name });
        let caller = session.proxy.caller_for(thread, &session.client);
        if !caller.try_begin(topology.ring.epoch, &settings, constraints) {
            return RequestOutcome::Parked;
        }
        parts.iter().for_each(|part| part.is_private.set(caller.is_slow()));
        // After a crash, the next primary would confirm writes that were lost with the last one.
        if spec.name == "waitaof" {
            parts.iter().for_each(Part::forbid_repeat);
        }
        if needs_sender(&thread.shared, spec) && topology.ring.has(Feature::NamedClients) {
            parts.iter().for_each(|part| part.names_client.set(true));
        }
        let own_part = parts.iter().position(|part| part.target.member() == Some(thread.shared.holder));
        let only_counts = parts.iter().any(|part| part.target == Target::Optional(thread.shared.holder));
        let proxied = ProxiedRequest::new(caller, &settings, parts, join);
        proxied.name.set(name);
        match (spec.handler, own_part) {
            // This member's part runs in this session, because only this session knows the calling client.
            (Handler::Session(command), Some(number)) => {
                let mut own = ReplyBuf::new(protocol);
                let counting = only_counts.then(|| members::counting_request(spec, args)).flatten();
                let args = counting.as_deref().unwrap_or(args);
                let outcome = Call { session, args, ..call }.run(command, &mut own);
                session.proxy.closes_after_reply = matches!(outcome, RequestOutcome::Close);
                proxied.set_reply(number, own.take());
            }
            (Handler::Session(SessionCommand::Exec), _) => {
                session.track_queued_reads(thread, protocol);
                session.abort_transaction();
            }
            _ => {}
        }
        Pool::of_thread().send(thread, Some(&topology), &proxied);
        RequestOutcome::Proxied(proxied)
    }

    fn constraints(&self, thread: &Thread, session: &Session, spec: &CommandSpec) -> Constraints {
        let slots =
            || self.parts.iter().map(|part| if let Target::Slot(slot) = part.target { Some(slot) } else { None });
        let primaries = slots().map(|slot| self.topology.primary_of(slot?));
        let may_take_long = match spec.handler {
            Handler::Session(SessionCommand::Exec) => session.has_sliced_transaction(),
            // Many clients send INFO when they connect.
            Handler::Session(SessionCommand::Info) => false,
            _ => spec.flags.has(Flags::SCRIPT) || spec.keys == Keys::None && !spec.flags.has(Flags::FAST),
        };
        let is_large = self.parts.iter().any(|part| part.requests.wire().len() >= LARGE_REQUEST_BYTES)
            || session.proxy.caller().is_some_and(|caller| caller.expects_large_reply());
        let publishes = spec.flags.has(Flags::PUBSUB) || session.has_queued_publish();
        // With one shard, INFO reaches the primary in order, and the other members only add statistics.
        let is_ordered = matches!(spec.handler, Handler::Session(SessionCommand::Info)) && !thread.config.cluster_mode;
        Constraints {
            // Ordering on each shard's connection is not enough for requests to whole shards or members, since a slot
            // may migrate in the meantime. Nor is it for a message, which may announce a write to any shard.
            is_exclusive: slots().any(|slot| slot.is_none()) && !is_ordered || publishes && thread.config.cluster_mode,
            is_slow: may_take_long || is_large,
            awaits_disks: spec.name == "waitaof",
            primary: primaries.reduce(|first, next| first.filter(|_| first == next)).flatten(),
            uses_own_shard: slots().flatten().any(|slot| self.topology.is_mine(slot)),
        }
    }
}

/// Whether a local request may run while earlier ones are still being proxied, because the order is unobservable.
fn may_overtake(spec: &CommandSpec, args: &[&[u8]]) -> bool {
    match (spec.name, args) {
        ("client", [_, name, ..]) => name.eq_ignore_ascii_case(b"caching") || name.eq_ignore_ascii_case(b"reply"),
        (name, _) => matches!(name, "discard" | "echo" | "multi" | "ping" | "select" | "unwatch"),
    }
}

/// The client's current settings. They are usually unchanged since its last request, and then are reused.
pub(crate) fn client_settings(thread: &Thread, session: &mut Session, protocol: Protocol) -> Rc<ClientSettings> {
    let user = session.identity.has_authenticated().then(|| session.identity.full_user_name());
    let db = session.db.number();
    let touches = session.touches;
    let rejects_when_throttled = session.peer.rejects_when_throttled;
    if let Some(settings) = &session.proxy.settings
        && (settings.user.as_deref(), settings.protocol, settings.db, settings.writer)
            == (user, protocol, db, session.writer)
        && (settings.touches, settings.rejects_when_throttled) == (touches, rejects_when_throttled)
    {
        return Rc::clone(settings);
    }
    let over_tls = session.client.over_tls.load(Ordering::Relaxed);
    let settings = ClientSettings {
        user: user.map(<[u8]>::to_vec),
        protocol,
        db,
        cluster_mode: thread.config.cluster_mode,
        writer: session.writer,
        touches,
        over_tls,
        rejects_when_throttled,
    };
    Rc::clone(session.proxy.settings.insert(Rc::new(settings)))
}

/// The transport of a request at the proxy port. `None` if this member executes the request.
fn transport(
    thread: &Thread,
    session: &Session,
    (request @ TxnCommand { spec, args }, route): (TxnCommand<'_>, Route),
    topology: Option<&Topology>,
) -> Option<Transport> {
    let ring = topology.map(|topology| &topology.ring);
    let part = |target| Part::new(target, args, is_repeatable(request));
    let transport = match route {
        Route::Local => return None,
        Route::Refused(error) => Transport::Refused(error),
        Route::History => stateful_transport(thread, session, request, topology)?,
        Route::Primary(slot) if is_blocking(spec, args) => Transport::Pinned(slot),
        Route::Primary(slot) => Transport::Pooled(vec![part(Target::Slot(slot))], Join::ONE),
        Route::Split => {
            let (parts, join) = split::request(request, is_repeatable(request));
            Transport::Pooled(parts, join)
        }
        // Many clients request these sections when they connect. A shard that is down must not block them.
        Route::AllShards(Merge::Info) if matches!(args, [_, section] if is_same_in_all_shards(section)) => {
            Transport::Pooled(vec![part(Target::Slot(thread.rings.first_of_mine().unwrap_or(Slot::FIRST)))], Join::ONE)
        }
        Route::AllShards(merge) => {
            let targets = ring.into_iter().flat_map(|ring| Target::shards(ring, |_, _| true));
            Transport::Pooled(targets.map(part).collect(), Join::of(merge, args))
        }
        Route::AllMembers(merge) => members::to_all(thread, ring?, request, merge)?,
    };
    Some(match topology {
        Some(topology) => members::add_statistics(topology, request, transport),
        None => transport,
    })
}

fn is_same_in_all_shards(section: &[u8]) -> bool {
    ["cluster", "replication", "server"].iter().any(|name| section.eq_ignore_ascii_case(name.as_bytes()))
}

/// The transport for EXEC, WAIT and WATCH, which depends on the connection's earlier requests.
fn stateful_transport(
    thread: &Thread,
    session: &Session,
    TxnCommand { spec, args }: TxnCommand<'_>,
    topology: Option<&Topology>,
) -> Option<Transport> {
    let db = session.db;
    Some(match spec.handler {
        Handler::Session(SessionCommand::Exec) => session.exec_transport(thread)?,
        Handler::Session(SessionCommand::Wait)
            if session.proxy.written.is_spread && topology.is_some_and(|it| it.ring.settings.acks == Acks::Primary) =>
        {
            Transport::Refused(WAIT_SPANS_SHARDS)
        }
        Handler::Session(SessionCommand::Wait) => {
            // Every in-sync copy has all acknowledged writes, so the shard with the fewest copies gives the answer.
            let shards =
                topology.iter().filter(|_| session.proxy.written.is_spread).flat_map(|it| it.ring.shards.values());
            let weakest = shards.filter_map(|shard| Some((shard.in_sync.len(), shard.slots.first()?.first))).min();
            let slot = db.slot().or(weakest.map(|(_, slot)| slot)).or(session.proxy.written.last_slot);
            Transport::Pinned(slot.unwrap_or(Slot::FIRST))
        }
        _ if session.is_queueing() => return None,
        // The state of an earlier WATCH was lost, so EXEC will fail anyway.
        _ if session.has_lost_watch() => Transport::NoOp(OK.to_vec()),
        _ => match (slot_of(db, spec, args, true), session.forwarding.watched()) {
            (Ok(Some(slot)), watched) if watched.is_none_or(|watched| watched == slot) => Transport::Pinned(slot),
            _ => Transport::Refused(WATCH_CROSS_SLOT),
        },
    })
}

/// Whether a request can safely be executed twice.
pub(crate) fn is_repeatable(request @ TxnCommand { spec, .. }: TxnCommand<'_>) -> bool {
    let may_change = || [Flags::WRITE, Flags::SCRIPT, Flags::PUBSUB].into_iter().any(|flag| spec.flags.has(flag));
    spec.flags.has(Flags::READONLY) || !(may_change() || spec.name == "function" && request.changes_scripts())
}

/// Whether a request may block waiting for data.
fn is_blocking(spec: &CommandSpec, args: &[&[u8]]) -> bool {
    // XREAD and XREADGROUP block only with the BLOCK option.
    let has_block_option = || args.iter().any(|arg| arg.eq_ignore_ascii_case(b"block"));
    spec.may_block(args) && (!spec.name.starts_with("xread") || has_block_option())
}
