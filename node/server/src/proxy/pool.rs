//! A pool of connections to other members, which the clients of one thread share. It is for requests that leave no
//! state on a connection.
//!
//! There is one connection for each member and each combination of client settings ([`ClientSettings`]). A connection
//! queues the parts of proxied requests in the order in which their replies arrive. Each part ends in one of three
//! ways: it gets a reply, a former primary reports that it was not executed, or its outcome is unknown.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringmaster_engine::Protocol;
use ringmaster_ring::{Holder, Ring};
use tokio::sync::Notify;

use super::agreed::Agreed;
use super::exchange::{Caller, Exchange, SHARD_GONE, Target};
use super::introduction::Introduction;
use super::upstream::{
    self, Arrived, Broken, DIAL_LIMIT, Destination, PATIENCE, READ_AHEAD_BYTES_MAX, RETRY, Reply, Upstream, Wants,
    ends_at, lacks_tls, tls_to_members,
};
use crate::net::requests::Requests;
use crate::state::Shared;
use crate::state::thread::Thread;
use crate::state::topology::{Topology, ring_changes};

/// A connection is closed after one or two such periods without a request.
const IDLE: Duration = Duration::from_secs(30);
/// How many times in a row a member may refuse a connection before the clients get an error. The member may learn of a
/// new user slightly later than this one, or may still be starting.
const REFUSALS_MAX: u32 = 100;
/// The longest pause before a primary is tried again, in steps of [`RETRY`].
const PAUSE_STEPS_MAX: u32 = 4;

/// The settings of a client that affect how another member executes its requests.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Terms {
    /// `None` if the client has not authenticated.
    pub(crate) user: Option<Vec<u8>>,
    pub(crate) protocol: Protocol,
    /// The database number, as the client sees it.
    pub(crate) db: u8,
    /// The requests address a particular member, whatever its role. They use separate connections, so that paused
    /// writes do not delay them.
    pub(crate) is_admin: bool,
    /// The id that marks the writes of a client with `CLIENT TRACKING NOLOOP`. 0 for other clients.
    pub(crate) writer: u64,
    pub(crate) touches: bool,
    pub(crate) over_tls: bool,
    /// A request that exceeds the rate limit of the client's bucket is rejected instead of delayed.
    pub(crate) is_impatient: bool,
}

impl Terms {
    fn agreed(&self) -> Agreed {
        let mut agreed = Agreed::default();
        agreed.be_proxied(self.writer);
        if let Some(user) = &self.user {
            agreed.become_user(user);
        }
        if self.protocol == Protocol::Resp3 {
            agreed.note(&[b"HELLO", b"3"]);
        }
        if self.db > 0 {
            agreed.note(&[b"SELECT", self.db.to_string().as_bytes()]);
        }
        if !self.touches {
            agreed.note(&[b"CLIENT", b"NO-TOUCH", b"ON"]);
        }
        if self.is_impatient {
            agreed.be_impatient();
        }
        agreed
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
    terms: Rc<Terms>,
    asked: RefCell<VecDeque<(Rc<Exchange>, usize)>>,
    /// How many parts at the front of `queue` may have reached the primary.
    sent: Cell<usize>,
    has_more: Notify,
}

/// How a connection ends.
#[derive(Debug)]
enum End {
    /// The unanswered requests were not executed.
    Unheard,
    /// The primary has refused the client, so no request was executed.
    Refused(String),
    /// The outcome of the requests that were sent is unknown.
    Lost,
    /// The connection is no longer needed. The unanswered requests were not executed.
    Over,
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
    pub(crate) fn send(self: &Rc<Self>, thread: &Thread, topology: Option<&Topology>, exchange: &Rc<Exchange>) {
        let ring = topology.map(|topology| &topology.ring);
        for (number, part) in exchange.take_unsent() {
            let to = match (part.target, part.slot_by(ring.map(Arc::as_ref))) {
                // A member that neither answers nor holds data is treated as gone, together with its clients.
                (Target::Member(member), _)
                    if part.has_failed.get() && !ring.is_some_and(|ring| is_in_sync(ring, member)) =>
                {
                    exchange.give(number, Vec::new());
                    continue;
                }
                (Target::Member(member), _) => Some(member),
                (_, Some(slot)) => topology.and_then(|topology| topology.primary_of(slot)),
                (_, None) => {
                    exchange.give(number, format!("-{SHARD_GONE}\r\n").into());
                    continue;
                }
            };
            let connection = self.to(to, exchange, &thread.shared, ring);
            connection.asked.borrow_mut().push_back((Rc::clone(exchange), number));
            connection.has_more.notify_one();
        }
    }

    /// Drops the unsent requests of a caller that no longer waits for them. They would pile up if a primary is stuck.
    pub(crate) fn withdraw(&self, caller: &Rc<Caller>) {
        for connection in self.open.borrow().values().flatten() {
            let mut asked = connection.asked.borrow_mut();
            let sent = connection.sent.get().min(asked.len());
            let unsent = asked.split_off(sent);
            asked.extend(unsent.into_iter().filter(|(exchange, _)| !Rc::ptr_eq(&exchange.caller, caller)));
        }
    }

    /// Returns the connection to the member `to` with the request's settings, and opens it if necessary.
    fn to(
        self: &Rc<Self>,
        to: Option<Holder>,
        exchange: &Exchange,
        shared: &Arc<Shared>,
        ring: Option<&Arc<Ring>>,
    ) -> Rc<PooledConnection> {
        let mut open = self.open.borrow_mut();
        let connections = open.entry(to).or_default();
        if let Some(connection) = connections.iter().find(|connection| connection.terms == exchange.terms) {
            return Rc::clone(connection);
        }
        let connection = Rc::new(PooledConnection {
            to,
            terms: Rc::clone(&exchange.terms),
            asked: RefCell::default(),
            sent: Cell::default(),
            has_more: Notify::new(),
        });
        connections.push(Rc::clone(&connection));
        let steps = self.failures.borrow().get(&to).map_or(0, |failures| failures.all).min(PAUSE_STEPS_MAX);
        let upstream = dial(&connection, exchange, shared, ring, RETRY.saturating_mul(steps));
        tokio::task::spawn_local(Rc::clone(self).keep(Rc::clone(&connection), upstream, Arc::clone(shared)));
        connection
    }

    /// Runs a connection until it ends. Then resolves all of its outstanding requests without yielding, so that no
    /// request overtakes another.
    async fn keep(self: Rc<Self>, connection: Rc<PooledConnection>, upstream: Upstream, shared: Arc<Shared>) {
        let end = carry(&self, &connection, upstream, &shared).await;
        if let Some(connections) = self.open.borrow_mut().get_mut(&connection.to) {
            connections.retain(|other| !Rc::ptr_eq(other, &connection));
        }
        self.open.borrow_mut().retain(|_, connections| !connections.is_empty());
        let (sent, asked) = (connection.sent.get(), connection.asked.take());
        let refusals = match end {
            End::Unheard | End::Refused(_) | End::Lost if !asked.is_empty() => {
                self.note_failure(connection.to, &end, &shared)
            }
            _ => {
                self.forget_failures(connection.to);
                0
            }
        };
        let mut last_writes = BTreeMap::new();
        for (place, (exchange, number)) in asked.iter().enumerate().take(sent) {
            if exchange.part(*number).is_some_and(|part| !part.is_read) {
                last_writes.insert(exchange.caller.client.id, place);
            }
        }
        for (place, (exchange, number)) in asked.into_iter().enumerate() {
            let precedes_write = last_writes.get(&exchange.caller.client.id).is_some_and(|last| place < *last);
            match &end {
                End::Lost if place < sent => exchange.lose(number, precedes_write),
                End::Refused(why) if refusals > REFUSALS_MAX => {
                    let why = why.trim_start_matches('-');
                    exchange.give(
                        number,
                        format!("-ERR the member that has the data refuses this client: {why}\r\n").into(),
                    );
                }
                End::Unheard | End::Refused(_) | End::Lost | End::Over => exchange.take_back(number),
            }
        }
    }

    /// Records a connection failure, and returns the number of consecutive refusals. Also drops the counts of former
    /// members.
    fn note_failure(&self, to: Option<Holder>, end: &End, shared: &Shared) -> u32 {
        let mut failures = self.failures.borrow_mut();
        if let Some(ring) = shared.rings.get().and_then(|rings| rings.borrow().clone()) {
            failures.retain(|of, _| of.is_none_or(|of| is_in_sync(&ring, of)));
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

fn is_in_sync(ring: &Ring, member: Holder) -> bool {
    ring.shard_of_member(member.member).is_some() && ring.is_ready(member)
}

fn dial(
    connection: &PooledConnection,
    exchange: &Exchange,
    shared: &Shared,
    ring: Option<&Arc<Ring>>,
    pause: Duration,
) -> Upstream {
    let address = connection.to.zip(ring).and_then(|(to, ring)| {
        let address = &ring.members.get(&to.member)?.present.as_ref()?.address;
        Some((to, address.host.clone(), address.client_port))
    });
    // The primary lists the connection as a client that comes from this member's port.
    let introduction = Introduction { user: connection.terms.user.clone(), addr: exchange.caller.client.laddr };
    let destination = Destination {
        introduction: connection.to.zip(shared.secrets.get()).map(|(to, secrets)| introduction.sign(to, secrets)),
        tls: ring.and_then(|ring| tls_to_members(shared, ring, connection.terms.over_tls)),
        primary: address,
        connect_limit: DIAL_LIMIT,
        marks: true,
        agreed: &connection.terms.agreed(),
        begun: &Requests::default(),
        answered: 0,
    };
    Upstream::dial(destination, pause)
}

async fn carry(pool: &Pool, connection: &PooledConnection, upstream: Upstream, shared: &Shared) -> End {
    let mut upstream = Some(upstream);
    let mut rings = shared.rings.get().cloned();
    let (mut reply, mut patience, mut is_proven) = (Vec::new(), None, false);
    let (mut is_former, mut waits_for_tls) = (false, false);
    // How many replies the oldest part has had.
    let mut replies = 0;
    let (mut idle, mut was_used) = (std::pin::pin!(tokio::time::sleep(IDLE)), false);
    let wants = Wants { protocol: connection.terms.protocol, silence: false };
    loop {
        match (waits_for_tls, connection.sent.get()) {
            (true, 0) => return End::Over,
            (true, _) => {}
            (false, _) => connection.send(&mut upstream),
        }
        let is_empty = connection.asked.borrow().is_empty();
        match (is_former, connection.sent.get()) {
            (true, 0) => return End::Over,
            // A former primary that is alive reports immediately which requests it has not executed.
            (true, _) => drop(patience.get_or_insert_with(|| Box::pin(tokio::time::sleep(PATIENCE)))),
            // Admin requests need a timeout too: no ring change ends the wait for a member that holds no data.
            (false, _) if connection.terms.is_admin && !is_empty => {
                patience.get_or_insert_with(|| Box::pin(tokio::time::sleep(PATIENCE)));
            }
            (false, _) => patience = None,
        }
        let arrived = tokio::select! {
            arrived = upstream::event(&mut upstream, 0) => arrived,
            () = connection.has_more.notified() => continue,
            () = ring_changes(&mut rings) => {
                let ring = rings.as_ref().and_then(|rings| rings.borrow().clone());
                waits_for_tls = ring.as_ref().is_some_and(|ring| lacks_tls(upstream.as_ref(), shared, ring));
                let primary = connection.to.filter(|_| !connection.terms.is_admin);
                is_former = primary.zip(ring).is_some_and(|(to, ring)| !ring.shards.values().any(|shard| shard.primary == to));
                continue;
            }
            () = ends_at(&mut patience) => return End::Lost,
            () = &mut idle => {
                if !std::mem::take(&mut was_used) && is_empty {
                    return End::Over;
                }
                idle.set(tokio::time::sleep(IDLE));
                continue;
            }
        };
        match arrived {
            Arrived::Nothing => continue,
            Arrived::NotThere => return End::Unheard,
            Arrived::Gone => return End::Lost,
            Arrived::Bytes => {}
        }
        while let Some(primary) = &mut upstream {
            match primary.reply(&mut reply, wants) {
                Ok(None) => break,
                Ok(Some(Reply::Given { .. })) => {
                    if !std::mem::replace(&mut is_proven, true) {
                        pool.forget_failures(connection.to);
                    }
                    (replies, was_used) = (replies + 1, true);
                    if connection.replies_due().is_some_and(|due| replies < due) {
                        reply.clear();
                        continue;
                    }
                    replies = 0;
                    connection.sent.set(connection.sent.get().saturating_sub(1));
                    let answered = connection.asked.borrow_mut().pop_front();
                    if let Some((exchange, number)) = answered {
                        exchange.give(number, std::mem::take(&mut reply));
                    }
                }
                // Pooled connections have no subscriptions and no tracking.
                Ok(Some(Reply::Message(_))) => {}
                Ok(Some(Reply::Moved | Reply::Ended)) => return End::Unheard,
                Err(Broken::Greeting(why)) => return End::Refused(why),
                Err(error @ Broken::NoReply(_)) => {
                    tracing::warn!(%error, "a member that executes requests of this one's clients");
                    return End::Lost;
                }
            }
        }
    }
}

impl PooledConnection {
    /// How many replies the oldest part expects.
    fn replies_due(&self) -> Option<usize> {
        let asked = self.asked.borrow();
        let (exchange, number) = asked.front()?;
        Some(exchange.part(*number)?.requests.replies())
    }

    /// Writes the queued parts to the upstream connection, up to its buffer limit.
    fn send(&self, upstream: &mut Option<Upstream>) {
        let Some(requests) = upstream.as_mut().and_then(Upstream::requests) else { return };
        let asked = self.asked.borrow();
        while requests.len() < READ_AHEAD_BYTES_MAX
            && let Some((exchange, number)) = asked.get(self.sent.get())
        {
            requests.extend_from_slice(exchange.part(*number).map_or(&[], |part| part.requests.wire()));
            self.sent.set(self.sent.get().saturating_add(1));
        }
        upstream.iter_mut().for_each(Upstream::flush);
    }
}
