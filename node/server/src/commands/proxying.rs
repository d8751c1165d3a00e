//! Proxies requests that arrive at the proxy port, where a sharded cluster looks like one server.
//!
//! Data is never accessed directly here, even if this member has it. All of a client's requests therefore use the same
//! upstream connections, and stay in order within each shard. A request whose effect reaches beyond one shard waits for
//! the requests before it.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringmaster_engine::{CommandSpec, Flags, Handler, Merge, Protocol, ReplyBuf, SessionCommand, TxnCommand};
use ringmaster_ring::{Acks, Feature, Holder, Slot};
use ringmaster_runtime::feed::Barrier;

use super::diversion::{Diversion, NO_RING};
use super::session::{Call, RequestOutcome, Session};
use crate::proxy::merge::Join;
use crate::proxy::pool::{ClientSettings, Pool};
use crate::proxy::proxied::{Caller, Part, ProxiedRequest, Target};
use crate::proxy::split;
use crate::routing::{ClientMode, Route, route, slot_of};
use crate::state::registry::Client;
use crate::state::thread::Thread;
use crate::state::topology::Topology;

const NEEDS_UPGRADE: &str =
    "ERR this port serves data once all members have a version that knows it: use port 6379 until then";
const REFUSED_BY_PRIMARY: &str = "ERR the member that has the data refuses this client: does it know the user?";
const WAIT_SPANS_SHARDS: &str =
    "ERR with acks: primary, WAIT covers one shard: send it after each write, or use acks: inSync";
const WATCH_CROSS_SLOT: &str = "CROSSSLOT Keys that are watched have to be in one slot: give them the same {tag}";

/// How a request that is not executed locally reaches the members that execute it.
pub(super) enum Transport {
    Pooled(Vec<Part>, Join),
    /// A dedicated connection, because the request may take long or leaves state on the connection.
    Pinned(Slot),
    /// The request would have no effect, so it just gets OK.
    NoOp,
    Refused(&'static str),
}

/// A session's state for requests that are proxied over pooled connections.
#[derive(Debug, Default)]
pub(crate) struct ProxyState {
    caller: Option<Rc<Caller>>,
    settings: Option<Rc<ClientSettings>>,
    /// Whether the writes that the client's next WAIT has to cover went to more than one primary.
    has_spread_writes: bool,
    /// Whether the client has sent WAIT since its last write.
    has_waited: bool,
    last_written: Option<Slot>,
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
        self.caller.get_or_insert_with(|| {
            thread.counters.forwarded().add(1);
            Caller::new(Arc::clone(client))
        })
    }

    /// Records the slot of a write, which the next WAIT has to cover.
    fn record_write(&mut self, topology: &Topology, slot: Slot) {
        let is_elsewhere = |last| topology.primary_of(last) != topology.primary_of(slot);
        let ProxyState { has_spread_writes, has_waited, last_written, .. } = self;
        let last = last_written.replace(slot);
        *has_spread_writes = !std::mem::take(has_waited) && (*has_spread_writes || last.is_some_and(is_elsewhere));
    }

    /// The bytes held for requests in flight.
    pub(crate) fn held_bytes(&self) -> usize {
        self.caller.as_ref().map_or(0, |caller| caller.held_bytes())
    }
}

/// A request that is ready to be sent over pooled connections.
pub(super) struct PooledPlan {
    topology: Rc<Topology>,
    route: Route,
    parts: Vec<Part>,
    join: Join,
}

/// Decides how a request reaches the members that execute it. Returns `None` if this member should execute it directly.
pub(super) fn plan(call: Call<'_>, protocol: Protocol) -> Result<Option<PooledPlan>, Diversion> {
    let Call { thread, session, spec, args, now, .. } = call;
    let topology = thread.rings.newest();
    let mode = ClientMode::Proxy { is_sharded: topology.as_deref().is_none_or(Topology::is_sharded) };
    let route = route(mode, session.db, spec, args);
    let Some(transport) = transport(thread, session, route, TxnCommand { spec, args }, topology.as_deref()) else {
        let must_wait = session.proxy.caller().is_some_and(|caller| !caller.is_idle()) && !may_overtake(spec, args);
        return if must_wait { Err(Diversion::Park) } else { Ok(None) };
    };
    let topology = topology.ok_or(NO_RING)?;
    if !topology.ring.has(Feature::HandoverForwarding) || thread.shared.secrets.is_none() {
        return Err(Diversion::Refuse(NEEDS_UPGRADE));
    }
    thread.shared.clock.record_use(now);
    session.proxy.has_waited |= matches!(spec.handler, Handler::Session(SessionCommand::Wait));
    match transport {
        Transport::Refused(error) => Err(Diversion::Refuse(error)),
        Transport::NoOp => Err(Diversion::NoOp),
        Transport::Pinned(_) if session.forwarding.take_refusal() => Err(Diversion::Refuse(REFUSED_BY_PRIMARY)),
        Transport::Pinned(slot) => {
            if spec.name != "wait" {
                session.proxy.record_write(&topology, slot);
            }
            session.track_queued_reads(thread, protocol);
            Err(Diversion::Forward(Some(slot)))
        }
        Transport::Pooled(..) if session.proxy.subscribe_barrier.as_ref().is_some_and(|it| !it.is_open()) => {
            Err(Diversion::Park)
        }
        Transport::Pooled(parts, join) => Ok(Some(PooledPlan { topology, route, parts, join })),
    }
}

impl PooledPlan {
    /// Sends the request, or queues it for a retry if it has to wait for the client's earlier requests.
    pub(super) fn send(self, call: Call<'_>, protocol: Protocol) -> RequestOutcome {
        let Self { topology, route, parts, join } = self;
        let Call { thread, session, spec, .. } = call;
        let is_admin = matches!(route, Route::AllMembers(_));
        for part in parts.iter().filter(|part| !part.is_read) {
            if let Target::Slot(slot) | Target::Shard(_, slot) = part.target {
                session.proxy.record_write(&topology, slot);
            }
        }
        let settings = client_settings(session, protocol, is_admin);
        // Ordering on each shard's connection is not enough for these requests: a slot may migrate in the meantime, and
        // a published message may announce a write to any shard.
        let is_exclusive =
            matches!(route, Route::AllShards(_)) || spec.flags.has(Flags::PUBSUB) || session.has_queued_publish();
        let caller = session.proxy.caller_for(thread, &session.client);
        if !caller.try_begin(topology.ring.epoch, &settings, is_exclusive) {
            return RequestOutcome::Parked;
        }
        let proxied = ProxiedRequest::new(caller, &settings, parts, join);
        match spec.handler {
            // The first part of the request is for this member. It runs in this session, because only this session
            // knows the calling client.
            Handler::Session(command) if is_admin => {
                let mut own = ReplyBuf::new(protocol);
                let outcome = Call { session, ..call }.run(command, &mut own);
                session.proxy.closes_after_reply = matches!(outcome, RequestOutcome::Close);
                proxied.set_reply(0, own.take());
            }
            Handler::Session(SessionCommand::Exec) => {
                session.track_queued_reads(thread, protocol);
                session.abort_transaction();
            }
            _ => {}
        }
        Pool::of_thread().send(thread, Some(&topology), &proxied);
        RequestOutcome::Proxied(proxied)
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
pub(crate) fn client_settings(session: &mut Session, protocol: Protocol, is_admin: bool) -> Rc<ClientSettings> {
    let user = session.identity.has_authenticated().then(|| session.identity.full_user_name());
    let (db, touches, rejects_when_throttled) =
        (session.db.number(), session.touches, session.peer.rejects_when_throttled);
    if let Some(settings) = &session.proxy.settings
        && (settings.user.as_deref(), settings.protocol, settings.db, settings.writer)
            == (user, protocol, db, session.writer)
        && (settings.touches, settings.rejects_when_throttled, settings.is_admin)
            == (touches, rejects_when_throttled, is_admin)
    {
        return Rc::clone(settings);
    }
    let over_tls = session.client.over_tls.load(Ordering::Relaxed);
    let settings = ClientSettings {
        user: user.map(<[u8]>::to_vec),
        protocol,
        db,
        is_admin,
        writer: session.writer,
        touches,
        over_tls,
        rejects_when_throttled,
    };
    Rc::clone(session.proxy.settings.insert(Rc::new(settings)))
}

/// `None` if this member executes the request.
fn transport(
    thread: &Thread,
    session: &Session,
    route: Route,
    request @ TxnCommand { spec, args }: TxnCommand<'_>,
    topology: Option<&Topology>,
) -> Option<Transport> {
    let ring = topology.map(|topology| &topology.ring);
    let part = |target| Part::new(target, args, is_repeatable(request));
    Some(match route {
        Route::Local => return None,
        Route::Refused(error) => Transport::Refused(error),
        Route::History => stateful_transport(thread, session, request, topology)?,
        Route::Primary(slot) if spec.flags.has(Flags::SCRIPT) || is_blocking(spec, args) => Transport::Pinned(slot),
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
            let shards = ring.into_iter().flat_map(|ring| &ring.shards);
            let targets = shards.filter_map(|(id, shard)| Some(Target::Shard(*id, shard.slots.first()?.first)));
            Transport::Pooled(targets.map(part).collect(), Join::of(merge, args))
        }
        Route::AllMembers(merge) => {
            // Older members assign overlapping client IDs, so one ID would match a client on each member.
            let ring = ring.filter(|ring| ring.has(Feature::OneServer))?;
            let me = thread.shared.holder;
            let all = ring.members.iter().filter_map(|(id, member)| Some(Holder { member: *id, boot: member.boot()? }));
            let members = std::iter::once(me).chain(all.filter(|other| other.member != me.member));
            Transport::Pooled(members.map(Target::Member).map(part).collect(), Join::of(merge, args))
        }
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
            if session.proxy.has_spread_writes && topology.is_some_and(|it| it.ring.settings.acks == Acks::Primary) =>
        {
            Transport::Refused(WAIT_SPANS_SHARDS)
        }
        Handler::Session(SessionCommand::Wait) => {
            // Every in-sync copy has all acknowledged writes, so the shard with the fewest copies gives the answer.
            let shards =
                topology.iter().filter(|_| session.proxy.has_spread_writes).flat_map(|it| it.ring.shards.values());
            let weakest = shards.filter_map(|shard| Some((shard.in_sync.len(), shard.slots.first()?.first))).min();
            let slot = db.slot().or(weakest.map(|(_, slot)| slot)).or(session.proxy.last_written);
            Transport::Pinned(slot.unwrap_or(Slot::FIRST))
        }
        _ if session.is_queueing() => return None,
        // The state of an earlier WATCH was lost, so EXEC will fail anyway.
        _ if session.forwarding.has_lost_watch() => Transport::NoOp,
        _ => match (slot_of(db, spec, args, true), session.forwarding.watched()) {
            (Ok(Some(slot)), watched) if watched.is_none_or(|watched| watched == slot) => Transport::Pinned(slot),
            _ => Transport::Refused(WATCH_CROSS_SLOT),
        },
    })
}

/// Whether a request can safely be executed twice.
pub(super) fn is_repeatable(request @ TxnCommand { spec, .. }: TxnCommand<'_>) -> bool {
    let may_change = || [Flags::WRITE, Flags::SCRIPT, Flags::PUBSUB].into_iter().any(|flag| spec.flags.has(flag));
    spec.flags.has(Flags::READONLY) || !(may_change() || spec.name == "function" && request.changes_scripts())
}

/// Whether a request may block waiting for data.
fn is_blocking(spec: &CommandSpec, args: &[&[u8]]) -> bool {
    // XREAD and XREADGROUP block only with the BLOCK option.
    let has_block_option = || args.iter().any(|arg| arg.eq_ignore_ascii_case(b"block"));
    spec.may_block(args) && (!spec.name.starts_with("xread") || has_block_option())
}
