//! Carries key events, such as invalidations of client caches, between members (ADR 0025).
//!
//! While this member has listeners, it keeps a session with every other data member: it announces each change of its
//! listeners, and long-polls for key events. Whenever an invalidation may have been lost, client caches are flushed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringmaster_ring::{Address, Holder, MemberId, Ring};
use ringmaster_runtime::env::{Env, within};
use ringmaster_runtime::feed::{Announcement, Event, Listeners, Namespace};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::control::KnownRing;
use crate::peer::{Handler, Identity, Peer, Pool, Purpose};

/// A long poll without events returns after this time, which shows that the connection works.
const POLL_WAIT: Duration = Duration::from_secs(1);
/// How long a member may take to answer, on top of `POLL_WAIT`.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a poll with events, so that a busy member sends batches.
const POLL_PAUSE: Duration = Duration::from_millis(1);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// A member that follows this one's events is dropped after this long without a request.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Roughly how many polls per second a member sends in total, while its listeners need no key events.
const QUIET_POLLS_PER_S: usize = 8;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Announce(Announcement),
    Poll { session: u64 },
}

/// `None` if the session has ended.
type Response = Option<Vec<(Namespace, Event)>>;

/// Maintains a connection for key events to every other data member of the ring.
pub(crate) async fn run<E: Env>(env: E, identity: Identity, view: KnownRing, listeners: Arc<dyn Listeners>) {
    let me = identity.member;
    let pool = Pool::new(env.clone(), identity, Purpose::Events);
    let mut rings = view.subscribe();
    // Dropping a sender ends its link.
    let mut links: BTreeMap<Holder, (Address, oneshot::Sender<()>)> = BTreeMap::new();
    let mut known: Option<Arc<Ring>> = None;
    loop {
        let is_new = |ring: &Ring| known.as_ref().is_none_or(|known| known.epoch != ring.epoch);
        if let Some(ring) = view.ring().filter(|ring| is_new(ring)) {
            let peers = peers(&ring, me);
            links.retain(|peer, (address, _)| peers.get(peer).copied() == Some(address));
            listeners.announcer().set_peers(&peers.keys().copied().collect());
            for (peer, address) in peers {
                links.entry(peer).or_insert_with(|| {
                    let pool = pool.clone();
                    let view = view.clone();
                    let listeners = Arc::clone(&listeners);
                    (address.clone(), Link { pool, view, listeners, peer, address: address.clone() }.spawn())
                });
            }
            if known.replace(Arc::clone(&ring)).is_some_and(|known| !has_same_owners(&known, &ring)) {
                listeners.flush_client_caches();
            }
        }
        within(&env, POLL_WAIT, rings.changed()).await;
        listeners.announcer().expire_filters(env.now());
        if listeners.followers().expire(env.now(), FOLLOWER_TIMEOUT + quiet_pause(&view)) {
            listeners.followers_changed();
        }
    }
}

/// The delay between keep-alive polls. It grows with the ring, so that the cluster's total poll rate grows only
/// linearly.
fn quiet_pause(view: &KnownRing) -> Duration {
    let members = view.ring().map_or(0, |ring| ring.members.len());
    Duration::from_secs((members / QUIET_POLLS_PER_S) as u64).saturating_sub(POLL_WAIT)
}

fn peers(ring: &Ring, me: MemberId) -> BTreeMap<Holder, &Address> {
    let others = ring.members.iter().filter(|(id, member)| **id != me && member.shard.is_some());
    others
        .filter_map(|(id, member)| Some((*id, member.present.as_ref()?)))
        .map(|(member, present)| (Holder { member, boot: present.boot }, &present.address))
        .collect()
}

/// Whether every slot still has the same primary. Otherwise keys may have changed without an event: a failover can lose
/// data, and a slot migration leaves expired keys behind.
fn has_same_owners(before: &Ring, now: &Ring) -> bool {
    let [owners_before, owners_now] =
        [before, now].map(|ring| ring.shards.values().map(|shard| (shard.epoch, shard.primary, &shard.slots)));
    before.generation == now.generation && owners_before.eq(owners_now)
}

struct Link<E: Env> {
    pool: Pool<E, Request, Response>,
    view: KnownRing,
    listeners: Arc<dyn Listeners>,
    peer: Holder,
    address: Address,
}

impl<E: Env> Link<E> {
    fn spawn(self) -> oneshot::Sender<()> {
        let (stop, stopped) = oneshot::channel();
        self.pool.env.clone().spawn(async move {
            tokio::select! {
                biased;
                _ = stopped => {}
                _ = self.run() => {}
            }
        });
        stop
    }

    async fn run(&self) -> Option<()> {
        let announcer = self.listeners.announcer();
        let mut changes = announcer.changes();
        // Whether clients may have read keys while there was no session.
        let mut has_gap = true;
        loop {
            let Some(first) = announcer.begin(self.peer) else {
                has_gap = false;
                changes.changed().await.ok()?;
                continue;
            };
            has_gap = self.session(first, has_gap).await.is_none();
            if has_gap {
                self.flush_if_primary();
                announcer.fail(self.peer);
                announcer.expire_filters(self.pool.env.now());
                self.pool.env.sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Runs until this member has no listeners left. Returns `None` if the session breaks.
    async fn session(&self, first: Announcement, has_gap: bool) -> Option<()> {
        let session = first.session;
        self.call(Request::Announce(first), CALL_TIMEOUT).await?;
        if has_gap {
            self.flush_if_primary();
        }
        tokio::select! {
            biased;
            ended = self.announce() => ended,
            ended = self.poll(session) => ended,
        }
    }

    async fn announce(&self) -> Option<()> {
        let announcer = self.listeners.announcer();
        let mut changes = announcer.changes();
        while announcer.acknowledge(self.peer) {
            match announcer.pending(self.peer) {
                Some(announcement) => drop(self.call(Request::Announce(announcement), CALL_TIMEOUT).await?),
                None => changes.changed().await.ok()?,
            }
        }
        Some(())
    }

    async fn poll(&self, session: u64) -> Option<()> {
        loop {
            let events = self.call(Request::Poll { session }, POLL_WAIT + CALL_TIMEOUT).await?;
            if !events.is_empty() {
                self.listeners.deliver_events(events);
                self.pool.env.sleep(POLL_PAUSE).await;
            }
            within(&self.pool.env, quiet_pause(&self.view), self.until_events_are_wanted()).await;
        }
    }

    async fn until_events_are_wanted(&self) {
        let announcer = self.listeners.announcer();
        let mut changes = announcer.changes();
        while !announcer.wants_events() && changes.changed().await.is_ok() {}
    }

    async fn call(&self, request: Request, timeout: Duration) -> Response {
        let response = self.pool.call(&self.address, &request, timeout).await;
        response.inspect_err(|error| tracing::debug!(%error, peer = ?self.peer, "the event feed broke")).ok()?
    }

    /// Only primaries change keys. If the peer is promoted later, the new ring causes a flush.
    fn flush_if_primary(&self) {
        if self.view.ring().is_some_and(|ring| ring.shards.values().any(|shard| shard.primary == self.peer)) {
            self.listeners.flush_client_caches();
        }
    }
}

/// Serves this member's events to the members that follow it.
pub(crate) struct Source<E> {
    pub(crate) env: E,
    pub(crate) listeners: Arc<dyn Listeners>,
}

impl<E: Env> Handler<Request, Response> for Source<E> {
    async fn handle(&self, from: Peer, request: Request) -> Response {
        let from = Holder { member: from.member, boot: from.boot };
        let followers = self.listeners.followers();
        match request {
            Request::Announce(announcement) => {
                let is_accepted = followers.update(from, announcement, self.env.now());
                self.listeners.followers_changed();
                is_accepted.then(Vec::new)
            }
            Request::Poll { session } => {
                let events = followers.take(from, session, self.env.now())?;
                if !events.is_empty() {
                    return Some(events);
                }
                within(&self.env, POLL_WAIT, followers.has_events(from)).await;
                followers.take(from, session, self.env.now())
            }
        }
    }
}
