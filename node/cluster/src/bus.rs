//! The cluster's pub/sub bus, which delivers a PUBLISH on one member to the subscribers on all members.
//!
//! Serving threads queue messages with [`Bus::send`], which never blocks, and this module sends them to the other
//! members of the ring. Delivery is at most once, as in Redis Cluster: a message is lost, and counted, if its queue is
//! full or its connection breaks. The bus has its own connections, so that protocol traffic never waits behind
//! messages.
//!
//! A message goes to every member, except those that have announced no subscriber for it and have granted this member a
//! *filter lease*: a time-limited permission to rely on their announced subscriptions (ADR 0031).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_replica::Mono;
use ringmaster_ring::{Address, BootId, Holder, MemberId, Presence, Ring};
pub use ringmaster_runtime::bus::{Bus, Message, Outgoing, Scope};
use ringmaster_runtime::bus::{QUEUE_MAX, QueuedBytes};
use ringmaster_runtime::env::Env;
use ringmaster_runtime::feed::{Listeners, RequiredSession};
use ringmaster_runtime::wire;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::control::KnownRing;
use crate::peer::{Handler, Identity, Peer, Pool, Purpose};

/// The limits of one frame: a number of messages, and their approximate size in bytes.
const BATCH_MAX: usize = 4 << 10;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// How long a member may take to accept a batch.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a publisher may rely on another member's announced subscriptions. This must be shorter than the time for
/// which the subscriptions of a silent member are remembered.
const FILTER_LEASE: Duration = Duration::from_secs(2);
/// The publisher treats its lease as expired this much earlier, to allow for clock drift.
const FILTER_MARGIN: Duration = Duration::from_millis(20);
/// With fewer shards, skipping members without subscribers saves too little to justify delaying `SUBSCRIBE`. This
/// includes all clusters with cluster mode off, whose members announce no subscriptions.
const FILTER_SHARDS_MIN: usize = 4;

/// The reply to a batch of messages, which permits the publisher to skip this member for channels without subscribers.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct FilterLease {
    boot: BootId,
    announced: RequiredSession,
}

/// The last filter lease that a member granted, and its expiry time.
type HeldLease = Arc<Mutex<Option<(FilterLease, Mono)>>>;

/// Forwards queued messages to the other members until all senders are dropped.
pub async fn run<E: Env>(
    env: E,
    identity: Identity,
    view: KnownRing,
    outgoing: Outgoing,
    listeners: Arc<dyn Listeners>,
) {
    let Outgoing { mut queued, waiting, dropped, sent } = outgoing;
    let me = identity.member;
    let pool = Pool::new(env.clone(), identity, Purpose::Messages);
    let mut members: BTreeMap<MemberId, Link> = BTreeMap::new();
    let mut epoch = None;
    while let Some(message) = queued.recv().await {
        waiting.release(message.bytes());
        let Some(ring) = view.ring() else { continue };
        if epoch.replace(ring.epoch) != Some(ring.epoch) {
            members.retain(|member, _| ring.members.contains_key(member));
        }
        let now = env.now();
        for (member, present) in receivers(&ring, me, &message) {
            let link = members.entry(member).or_insert_with(|| Link::open(&env, &pool, Arc::clone(&dropped)));
            let holder = Holder { member, boot: present.boot };
            let may_listen = |announced| listeners.followers().may_have_subscriber(holder, announced, &message.channel);
            if link.announced(present.boot, now).is_none_or(may_listen) {
                sent.fetch_add(1, Ordering::Relaxed);
                link.send(present.address.clone(), Arc::clone(&message), &dropped);
            }
        }
    }
}

/// The other members in a message's scope that have an address in the ring.
fn receivers<'a>(ring: &'a Ring, me: MemberId, message: &Message) -> impl Iterator<Item = (MemberId, &'a Presence)> {
    let my_shard = ring.members.get(&me).and_then(|member| member.shard);
    let is_for_all = message.scope == Scope::Ring || message.leaves_shard;
    ring.members
        .iter()
        .filter(move |(id, member)| **id != me && (is_for_all || my_shard.is_some() && member.shard == my_shard))
        .filter_map(|(id, member)| Some((*id, member.present.as_ref()?)))
}

/// The outgoing queue for one member, drained by a task of its own.
struct Link {
    queue: mpsc::Sender<(Address, Arc<Message>)>,
    waiting: QueuedBytes,
    lease: HeldLease,
}

type Links<E> = Pool<E, Vec<Message>, Option<FilterLease>>;

impl Link {
    fn open<E: Env>(env: &E, pool: &Links<E>, dropped: Arc<AtomicU64>) -> Self {
        let (queue, queued) = mpsc::channel(QUEUE_MAX);
        let waiting = QueuedBytes::default();
        let lease = HeldLease::default();
        env.spawn(drain_queue(pool.clone(), queued, waiting.clone(), dropped, Arc::clone(&lease)));
        Self { queue, waiting, lease }
    }

    /// Returns `None` unless the member's process with this boot ID has granted a filter lease that is still valid.
    fn announced(&self, boot: BootId, now: Mono) -> Option<RequiredSession> {
        let (lease, until) = (*self.lease.lock())?;
        (lease.boot == boot && now < until).then_some(lease.announced)
    }

    fn send(&self, to: Address, message: Arc<Message>, dropped: &AtomicU64) {
        let size = message.bytes();
        if !self.waiting.try_send(&self.queue, (to, message), size) {
            dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Sends queued messages in batches, one batch at a time, so that they arrive in the order of publication.
async fn drain_queue<E: Env>(
    pool: Links<E>,
    mut queued: mpsc::Receiver<(Address, Arc<Message>)>,
    waiting: QueuedBytes,
    dropped: Arc<AtomicU64>,
    lease: HeldLease,
) {
    while let Some((address, first)) = queued.recv().await {
        let mut size = first.bytes();
        let mut batch = vec![first];
        while batch.len() < BATCH_MAX && size < BATCH_BYTES_MAX {
            let Ok((_, next)) = queued.try_recv() else { break };
            size = size.saturating_add(next.bytes());
            batch.push(next);
        }
        waiting.release(size);
        let until = pool.env.now().plus(FILTER_LEASE.saturating_sub(FILTER_MARGIN));
        let count = batch.len();
        let encoded = wire::encode_into(Vec::with_capacity(size), &batch);
        drop(batch);
        let call = async { pool.call_encoded(&address, encoded?, CALL_TIMEOUT).await };
        match call.await {
            Ok(Some(granted)) => *lease.lock() = Some((granted, until)),
            Ok(None) => {}
            Err(error) => {
                dropped.fetch_add(count as u64, Ordering::Relaxed);
                tracing::debug!(%error, ?address, count, "messages are lost");
            }
        }
    }
}

/// Delivers messages from other members to local subscribers.
pub(crate) struct Inbox<E> {
    pub(crate) env: E,
    pub(crate) boot: BootId,
    pub(crate) view: KnownRing,
    pub(crate) listeners: Arc<dyn Listeners>,
}

impl<E: Env> Handler<Vec<Message>, Option<FilterLease>> for Inbox<E> {
    async fn handle(&self, from: Peer, messages: Vec<Message>) -> Option<FilterLease> {
        messages.iter().for_each(|message| self.listeners.deliver_message(message));
        self.view.ring().filter(|ring| ring.shards.len() >= FILTER_SHARDS_MIN)?;
        let publisher = Holder { member: from.member, boot: from.boot };
        let announced = self.listeners.announcer().grant_filter_lease(publisher, self.env.now().plus(FILTER_LEASE))?;
        Some(FilterLease { boot: self.boot, announced })
    }
}
