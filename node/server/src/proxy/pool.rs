//! A pool of connections to other members, which the clients of one thread share. It is for requests that leave no
//! state on a connection.
//!
//! Clients share one connection for each member and each combination of their settings ([`ClientSettings`]). A request
//! that may take long borrows a private one ([`Sharing`]). A connection queues the parts of proxied requests in the
//! order in which their replies arrive. Each part ends in one of three ways: it gets a reply, the other member reports
//! that it was not executed, or its outcome is unknown.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringmaster_engine::{Protocol, RequestName};
use ringmaster_ring::{Holder, Ring};
use tokio::sync::Notify;

use super::connection_state::ConnectionState;
use super::introduction::Introduction;
use super::naming::write_marker;
use super::proxied::{Caller, Part, ProxiedRequest, SHARD_GONE, Target};
use super::upstream::{
    self, DIAL_TIMEOUT, Destination, READ_AHEAD_BYTES_MAX, REPLY_TIMEOUT, RETRY, Reply, ReplyOptions, Upstream,
    UpstreamError, UpstreamEvent, former_reply_timeout, lacks_tls, sleep_or_pending, tls_to_members,
};
use crate::net::requests::{Requests, write_request};
use crate::state::Shared;
use crate::state::thread::Thread;
use crate::state::topology::{Topology, ring_changes};

/// `NEXTCLIENT address name` names the client of the following requests on a pooled connection, or with empty arguments
/// nobody. It gets no reply.
pub(crate) const NEXT_CLIENT: &[u8] = b"NEXTCLIENT";
/// A connection is closed after one or two such periods without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How many times in a row a member may refuse a connection before the clients get an error. The member may learn of a
/// new user slightly later than this one, or may still be starting.
const REFUSALS_MAX: u32 = 100;
/// The longest pause before a primary is tried again, in steps of [`RETRY`].
const PAUSE_STEPS_MAX: u32 = 4;
/// How long an [optional](Target::Optional) member may take to reply.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Which requests a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sharing {
    /// Requests of many clients. The primary hands them back if one waits for a long script, or has a huge reply.
    Shared,
    /// Requests of one client at a time, which may take long.
    Private,
    /// Requests for a particular member, whatever its role. No pause delays them.
    Admin,
}

impl Sharing {
    fn of(part: &Part) -> Self {
        match part.target.member() {
            Some(_) => Self::Admin,
            None if part.is_private.get() => Self::Private,
            None => Self::Shared,
        }
    }

    /// The argument of `CLIENT FORWARDED`.
    pub(super) fn name(self) -> &'static [u8] {
        match self {
            Self::Shared => b"SHARED",
            Self::Private => b"PRIVATE",
            Self::Admin => b"ADMIN",
        }
    }

    pub(crate) fn parse(name: &[u8]) -> Option<Self> {
        [Self::Shared, Self::Private, Self::Admin].into_iter().find(|sharing| sharing.name() == name)
    }
}

/// The settings of a client that affect how another member executes its requests.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClientSettings {
    /// `None` if the client has not authenticated.
    pub(crate) user: Option<Vec<u8>>,
    pub(crate) protocol: Protocol,
    /// The database number, as the client sees it.
    pub(crate) db: u8,
    pub(crate) cluster_mode: bool,
    /// The id that marks the writes of a client with `CLIENT TRACKING NOLOOP`. 0 for other clients.
    pub(crate) writer: u64,
    pub(crate) touches: bool,
    pub(crate) over_tls: bool,
    /// A request that exceeds the rate limit of the client's bucket is rejected instead of delayed.
    pub(crate) rejects_when_throttled: bool,
}

impl ClientSettings {
    fn to_state(&self, sharing: Sharing) -> ConnectionState {
        let mut state = ConnectionState::default();
        state.set_pooled(sharing);
        if self.cluster_mode {
            state.set_proxied(self.writer);
        }
        if let Some(user) = &self.user {
            state.set_user(user);
        }
        if self.protocol == Protocol::Resp3 {
            state.record(&[b"HELLO", b"3"]);
        }
        if self.db > 0 {
            state.record(&[b"SELECT", self.db.to_string().as_bytes()]);
        }
        if !self.touches {
            state.record(&[b"CLIENT", b"NO-TOUCH", b"ON"]);
        }
        if self.rejects_when_throttled {
            state.reject_when_throttled();
        }
        state
    }
}

#[derive(Debug, Default)]
pub(crate) struct Pool {
    /// The key `None` is for slots without a known primary. Such a connection fails after a pause, by when there may be
    /// a primary.
    open: RefCell<BTreeMap<Option<Holder>, Vec<Rc<PooledConnection>>>>,
    failures: RefCell<BTreeMap<Option<Holder>, Failures>>,
}

/// The number of consecutive connection failures, and of consecutive refusals at their end.
#[derive(Debug, Default)]
struct Failures {
    all: u32,
    refusals: u32,
}

#[derive(Debug)]
struct PooledConnection {
    to: Option<Holder>,
    sharing: Sharing,
    settings: Rc<ClientSettings>,
    queue: RefCell<VecDeque<(Rc<ProxiedRequest>, usize)>>,
    /// How many parts at the front of `queue` may have reached the primary.
    sent: Cell<usize>,
    /// The client of this private connection no longer waits for its replies.
    is_abandoned: Cell<bool>,
    /// The ID of the client that the last [`NEXT_CLIENT`] has named.
    named: Cell<Option<u64>>,
    has_more: Notify,
}

/// How a connection ends.
#[derive(Debug)]
enum End {
    /// The unanswered requests were not executed.
    NotExecuted,
    /// The primary has refused the client, so no request was executed.
    Refused(String),
    /// The unanswered requests were not executed, because the first of them would hold up the others.
    Stalled,
    /// The outcome of the requests that were sent is unknown.
    Lost,
    /// The connection is no longer needed. The unanswered requests were not executed.
    Obsolete,
}

thread_local! {
    static POOL: Rc<Pool> = Rc::default();
}

impl Pool {
    /// The pool of the calling thread.
    pub(crate) fn of_thread() -> Rc<Self> {
        POOL.with(Rc::clone)
    }

    /// Sends each unsent part of a proxied request to its target member.
    pub(crate) fn send(self: &Rc<Self>, thread: &Thread, topology: Option<&Topology>, proxied: &Rc<ProxiedRequest>) {
        let ring = topology.map(|topology| &topology.ring);
        if ring.is_some_and(|ring| proxied.caller.awaits_lost_writes(ring)) {
            return proxied.give_up();
        }
        for (number, part) in proxied.take_unsent() {
            let to = match (part.target, part.slot_by(ring.map(Arc::as_ref))) {
                // A member that neither answers nor holds data is treated as gone, together with its clients.
                (Target::Member(member) | Target::Optional(member), _)
                    if part.has_failed.get()
                        && (is_optional(part) || !ring.is_some_and(|ring| is_in_sync(ring, member))) =>
                {
                    proxied.set_reply(number, Vec::new());
                    continue;
                }
                (Target::Member(member) | Target::Optional(member), _) => Some(member),
                (_, Some(slot)) => topology.and_then(|topology| topology.primary_of(slot)),
                (_, None) => {
                    proxied.set_reply(number, format!("-{SHARD_GONE}\r\n").into());
                    continue;
                }
            };
            let connection = self.connection_to((to, Sharing::of(part)), proxied, &thread.shared, ring);
            connection.queue.borrow_mut().push_back((Rc::clone(proxied), number));
            connection.has_more.notify_one();
        }
    }

    /// Drops the unsent requests of a caller that no longer waits for them. They would pile up if a primary is stuck.
    /// So would its private connections, which are closed.
    pub(crate) fn withdraw(&self, caller: &Rc<Caller>) {
        for connection in self.open.borrow().values().flatten() {
            if connection.sharing == Sharing::Private && connection.is_used_by(caller) {
                connection.is_abandoned.set(true);
                connection.has_more.notify_one();
            }
            let mut queue = connection.queue.borrow_mut();
            let sent = connection.sent.get().min(queue.len());
            let unsent = queue.split_off(sent);
            queue.extend(unsent.into_iter().filter(|(proxied, _)| !Rc::ptr_eq(&proxied.caller, caller)));
        }
    }

    /// Returns a connection to the member `to` with the request's settings, and opens it if necessary. A private
    /// connection belongs to the client whose requests it carries, and is free once they are answered.
    fn connection_to(
        self: &Rc<Self>,
        (to, sharing): (Option<Holder>, Sharing),
        proxied: &ProxiedRequest,
        shared: &Arc<Shared>,
        ring: Option<&Arc<Ring>>,
    ) -> Rc<PooledConnection> {
        let mut open = self.open.borrow_mut();
        let connections = open.entry(to).or_default();
        let find = |is_usable: &dyn Fn(&PooledConnection) -> bool| {
            let mut live = connections.iter().filter(|it| it.sharing == sharing && !it.is_abandoned.get());
            live.find(|it| is_usable(it) && it.settings == proxied.settings)
        };
        let found = match sharing {
            Sharing::Shared | Sharing::Admin => find(&|_| true),
            Sharing::Private => {
                find(&|it| it.is_used_by(&proxied.caller)).or_else(|| find(&|it| it.queue.borrow().is_empty()))
            }
        };
        if let Some(connection) = found {
            return Rc::clone(connection);
        }
        let connection = Rc::new(PooledConnection {
            to,
            sharing,
            settings: Rc::clone(&proxied.settings),
            queue: RefCell::default(),
            sent: Cell::default(),
            is_abandoned: Cell::default(),
            named: Cell::default(),
            has_more: Notify::new(),
        });
        connections.push(Rc::clone(&connection));
        let steps = self.failures.borrow().get(&to).map_or(0, |failures| failures.all).min(PAUSE_STEPS_MAX);
        let upstream = dial(&connection, proxied, shared, ring, RETRY.saturating_mul(steps));
        tokio::task::spawn_local(Rc::clone(self).run(Rc::clone(&connection), upstream, Arc::clone(shared)));
        connection
    }

    /// Runs a connection until it ends. Then resolves all of its outstanding requests without yielding, so that no
    /// request overtakes another.
    async fn run(self: Rc<Self>, connection: Rc<PooledConnection>, upstream: Upstream, shared: Arc<Shared>) {
        let end = transfer(&self, &connection, upstream, &shared).await;
        if let Some(connections) = self.open.borrow_mut().get_mut(&connection.to) {
            connections.retain(|other| !Rc::ptr_eq(other, &connection));
        }
        self.open.borrow_mut().retain(|_, connections| !connections.is_empty());
        let sent = connection.sent.get();
        let queue = connection.queue.take();
        let refusals = match end {
            End::NotExecuted | End::Refused(_) | End::Lost if !queue.is_empty() => {
                self.record_failure(connection.to, &end, shared.ring().as_deref())
            }
            _ => {
                self.forget_failures(connection.to);
                0
            }
        };
        let mut last_writes = BTreeMap::new();
        for (index, (proxied, number)) in queue.iter().enumerate().take(sent) {
            if proxied.part(*number).is_some_and(|part| !part.is_read) {
                last_writes.insert(proxied.caller.client.id, index);
            }
        }
        for (index, (proxied, number)) in queue.into_iter().enumerate() {
            let precedes_write = last_writes.get(&proxied.caller.client.id).is_some_and(|last| index < *last);
            let is_in_doubt = proxied.name.get().is_some_and(|name| name.in_doubt_since.is_some());
            match &end {
                End::Lost if index < sent => proxied.mark_lost(number, precedes_write),
                End::Refused(_) if refusals > REFUSALS_MAX && is_in_doubt => proxied.give_up(),
                End::Refused(why) if refusals > REFUSALS_MAX => {
                    let why = why.trim_start_matches('-');
                    proxied.set_reply(
                        number,
                        format!("-ERR the member that has the data refuses this client: {why}\r\n").into(),
                    );
                }
                End::Stalled => proxied.requeue_privately(number),
                End::NotExecuted | End::Refused(_) | End::Lost | End::Obsolete => proxied.requeue(number),
            }
        }
    }

    /// Records a connection failure, and returns the number of consecutive refusals. Also drops the counts of former
    /// members.
    fn record_failure(&self, to: Option<Holder>, end: &End, ring: Option<&Ring>) -> u32 {
        let mut failures = self.failures.borrow_mut();
        if let Some(ring) = ring {
            failures.retain(|of, _| of.is_none_or(|of| is_in_sync(ring, of)));
        }
        let Failures { all, refusals } = failures.entry(to).or_default();
        *all = all.saturating_add(1);
        *refusals = if matches!(end, End::Refused(_)) { refusals.saturating_add(1) } else { 0 };
        *refusals
    }

    fn forget_failures(&self, to: Option<Holder>) {
        self.failures.borrow_mut().remove(&to);
    }
}

fn is_optional(part: &Part) -> bool {
    matches!(part.target, Target::Optional(_))
}

pub(crate) fn is_in_sync(ring: &Ring, member: Holder) -> bool {
    ring.shard_of_member(member.member).is_some() && ring.is_ready(member)
}

fn dial(
    connection: &PooledConnection,
    proxied: &ProxiedRequest,
    shared: &Shared,
    ring: Option<&Arc<Ring>>,
    pause: Duration,
) -> Upstream {
    let address = connection.to.zip(ring).and_then(|(to, ring)| {
        let address = &ring.members.get(&to.member)?.present.as_ref()?.address;
        Some((to, address.host.clone(), address.client_port))
    });
    // The primary lists the connection as a client that comes from this member's port.
    let introduction = Introduction { user: connection.settings.user.clone(), addr: proxied.caller.client.laddr };
    let destination = Destination {
        introduction: connection.to.zip(shared.secrets.as_ref()).map(|(to, secrets)| introduction.sign(to, secrets)),
        tls: ring.and_then(|ring| tls_to_members(shared.tls.as_deref(), ring, connection.settings.over_tls)),
        primary: address,
        connect_timeout: DIAL_TIMEOUT,
        state: &connection.settings.to_state(connection.sharing),
        begun: &Requests::default(),
        answered: 0,
    };
    Upstream::dial(destination, pause)
}

async fn transfer(pool: &Pool, connection: &PooledConnection, upstream: Upstream, shared: &Shared) -> End {
    let mut upstream = Some(upstream);
    let mut rings = shared.rings.get().cloned();
    let mut reply = Vec::new();
    let mut reply_timeout = None;
    let mut is_proven = false;
    let mut is_former = false;
    let mut waits_for_tls = false;
    let is_admin = connection.sharing == Sharing::Admin;
    // How many replies the oldest part has had.
    let mut replies = 0;
    let mut idle = std::pin::pin!(tokio::time::sleep(IDLE_TIMEOUT));
    let mut was_used = false;
    let options = ReplyOptions { protocol: connection.settings.protocol, is_silent: false };
    let holds_data = |ring: &Ring| connection.to.is_some_and(|to| is_in_sync(ring, to));
    let was_in_sync = shared.ring().is_some_and(|ring| holds_data(&ring));
    loop {
        if connection.is_abandoned.get() {
            return End::Lost;
        }
        match (waits_for_tls, connection.sent.get()) {
            (true, 0) => return End::Obsolete,
            (true, _) => {}
            (false, _) => connection.send(&mut upstream),
        }
        let is_empty = connection.queue.borrow().is_empty();
        match (is_former, connection.sent.get()) {
            (true, 0) => return End::Obsolete,
            (true, _) => {
                let timeout = || former_reply_timeout(shared.ring().as_deref(), connection.to);
                reply_timeout.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout())));
            }
            // Admin requests need a timeout too: no ring change ends the wait for a member that holds no data.
            (false, _) if is_admin && !is_empty => {
                let timeout =
                    if connection.with_oldest(is_optional) == Some(true) { OPTIONAL_TIMEOUT } else { REPLY_TIMEOUT };
                reply_timeout.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
            }
            (false, _) => reply_timeout = None,
        }
        let event = tokio::select! {
            event = upstream::event(&mut upstream, 0) => event,
            () = connection.has_more.notified() => continue,
            () = ring_changes(&mut rings) => {
                let ring = rings.as_ref().and_then(|rings| rings.borrow().clone());
                // A member that has dropped out is probably not answering, and may now be skipped.
                if is_admin && was_in_sync && !is_empty && ring.as_deref().is_some_and(|ring| !holds_data(ring)) {
                    return End::Lost;
                }
                let tls = shared.tls.as_deref();
                waits_for_tls = ring.as_ref().is_some_and(|ring| lacks_tls(upstream.as_ref(), tls, ring));
                let primary = connection.to.filter(|_| !is_admin);
                is_former = primary.zip(ring).is_some_and(|(to, ring)| !ring.shards.values().any(|shard| shard.primary == to));
                continue;
            }
            () = sleep_or_pending(&mut reply_timeout) => return End::Lost,
            () = &mut idle => {
                if !std::mem::take(&mut was_used) && is_empty {
                    return End::Obsolete;
                }
                idle.set(tokio::time::sleep(IDLE_TIMEOUT));
                continue;
            }
        };
        match event {
            UpstreamEvent::Nothing => continue,
            UpstreamEvent::Unreachable => return End::NotExecuted,
            UpstreamEvent::Closed => return End::Lost,
            UpstreamEvent::Bytes => {}
        }
        while let Some(primary) = &mut upstream {
            match primary.reply(&mut reply, options) {
                Ok(None) => break,
                Ok(Some(answer @ (Reply::Answered { .. } | Reply::Unanswerable))) => {
                    if !std::mem::replace(&mut is_proven, true) {
                        pool.forget_failures(connection.to);
                    }
                    (replies, was_used) = (replies + 1, true);
                    if connection.with_oldest(|part| replies < part.requests.replies()) == Some(true) {
                        reply.clear();
                        continue;
                    }
                    (replies, reply_timeout) = (0, None);
                    connection.sent.set(connection.sent.get().saturating_sub(1));
                    let answered = connection.queue.borrow_mut().pop_front();
                    match answered {
                        Some((proxied, _)) if matches!(answer, Reply::Unanswerable) => proxied.give_up(),
                        Some((proxied, number)) => proxied.set_reply(number, std::mem::take(&mut reply)),
                        None => {}
                    }
                }
                // Pooled connections have no subscriptions, no tracking and no blocking requests.
                Ok(Some(Reply::Message(_) | Reply::Withdrawn(_) | Reply::State(_))) => {}
                Ok(Some(Reply::Moved | Reply::Ended)) => return End::NotExecuted,
                Ok(Some(Reply::Stalled)) => return End::Stalled,
                Err(UpstreamError::Greeting(why)) => return End::Refused(why),
                Err(error @ UpstreamError::InvalidReply(_)) => {
                    tracing::warn!(%error, "a member that executes requests of this one's clients");
                    return End::Lost;
                }
            }
        }
    }
}

impl PooledConnection {
    /// Inspects the oldest part that has no reply.
    fn with_oldest<T>(&self, inspect: impl FnOnce(&Part) -> T) -> Option<T> {
        let queue = self.queue.borrow();
        let (proxied, number) = queue.front()?;
        proxied.part(*number).map(inspect)
    }

    fn is_used_by(&self, caller: &Rc<Caller>) -> bool {
        self.queue.borrow().front().is_some_and(|(proxied, _)| Rc::ptr_eq(&proxied.caller, caller))
    }

    /// Writes the queued parts to the upstream connection, up to its buffer limit.
    fn send(&self, upstream: &mut Option<Upstream>) {
        let Some(requests) = upstream.as_mut().and_then(Upstream::requests) else { return };
        let queue = self.queue.borrow();
        while requests.len() < READ_AHEAD_BYTES_MAX
            && let Some((proxied, number)) = queue.get(self.sent.get())
        {
            if let Some(part) = proxied.part(*number) {
                let Caller { client, .. } = &*proxied.caller;
                if part.names_client.get() {
                    let names = client.names.lock();
                    write_request(&[NEXT_CLIENT, proxied.caller.addr().as_bytes(), names.name.as_bytes()], requests);
                    self.named.set(Some(client.id));
                } else if self.named.get().is_some_and(|named| named != client.id) {
                    write_request(&[NEXT_CLIENT, b"", b""], requests);
                    self.named.set(None);
                }
                if let Some(name) = proxied.name.get().filter(|_| self.sharing != Sharing::Admin) {
                    write_marker(&RequestName { part: *number as u32, ..name }, requests);
                }
                requests.extend_from_slice(part.requests.wire());
            }
            self.sent.set(self.sent.get().saturating_add(1));
        }
        upstream.iter_mut().for_each(Upstream::flush);
    }
}
