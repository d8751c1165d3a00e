//! The ring's message bus: what PUBLISH says at one member reaches the subscribers of all.
//!
//! Owns the way from serving threads to other members. In: messages ([`Bus::send`], which never waits). Out: the same messages, delivered at each
//! other member that the ring knows. At most once, as in Redis Cluster: what does not fit its queue, or is on a connection that breaks, is
//! lost, and counted. The connections have a purpose of their own, so that nothing of the protocol waits behind them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringmaster_ring::{Address, Feature, MemberId, Ring};
pub use ringmaster_runtime::bus::{Bus, Message, Outgoing, Scope};
use ringmaster_runtime::bus::{QUEUE_MAX, QueuedBytes};
use ringmaster_runtime::env::Env;
use ringmaster_runtime::feed::Listeners;
use tokio::sync::mpsc;

use crate::control::KnownRing;
use crate::peer::{Handler, Identity, Peer, Pool, Purpose};

/// How many messages, and about how many bytes of them, go in one frame.
const BATCH_MAX: usize = 4 << 10;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// How long a member may take to accept a batch.
const CALL_LIMIT: Duration = Duration::from_secs(2);

/// Hands messages on to the other members for as long as there is somebody who sends.
pub async fn run<E: Env>(env: E, identity: Identity, view: KnownRing, outgoing: Outgoing) {
    let Outgoing { mut queued, waiting, dropped } = outgoing;
    let me = identity.member;
    let pool = Pool::new(env.clone(), identity, Purpose::Messages);
    let mut members: BTreeMap<MemberId, Link> = BTreeMap::new();
    while let Some(message) = queued.recv().await {
        waiting.took(message.bytes());
        let Some(ring) = view.ring() else { continue };
        members.retain(|member, link| ring.members.contains_key(member) && !link.queue.is_closed());
        for (member, address) in receivers(&ring, me, &message) {
            let link = members.entry(member).or_insert_with(|| Link::open(&env, &pool, Arc::clone(&dropped)));
            link.send(address, Arc::clone(&message), &dropped);
        }
    }
}

/// The other members that a message is for, where the ring knows their address.
fn receivers(ring: &Ring, me: MemberId, message: &Message) -> Vec<(MemberId, Address)> {
    let my_shard = ring.members.get(&me).and_then(|member| member.shard);
    let is_for_all = message.scope == Scope::Ring || message.leaves_shard;
    ring.members
        .iter()
        .filter(|(id, member)| **id != me && (is_for_all || my_shard.is_some() && member.shard == my_shard))
        .filter_map(|(id, member)| Some((*id, member.present.as_ref()?)))
        .filter(|(_, present)| message.bucket.is_none() || present.feature_level.has(Feature::OneServer))
        .map(|(id, present)| (id, present.address.clone()))
        .collect()
}

/// The way to one member: a queue, and the task that empties it.
struct Link {
    queue: mpsc::Sender<(Address, Arc<Message>)>,
    waiting: QueuedBytes,
}

type Links<E> = Pool<E, Vec<Message>, ()>;

impl Link {
    fn open<E: Env>(env: &E, pool: &Links<E>, dropped: Arc<AtomicU64>) -> Self {
        let (queue, queued) = mpsc::channel(QUEUE_MAX);
        let waiting = QueuedBytes::default();
        env.spawn(empty(pool.clone(), queued, waiting.clone(), dropped));
        Self { queue, waiting }
    }

    fn send(&self, to: Address, message: Arc<Message>, dropped: &AtomicU64) {
        let size = message.bytes();
        if !self.waiting.put(&self.queue, (to, message), size) {
            dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Sends what is queued, in batches, one after another: a member gets the messages of another in their order.
async fn empty<E: Env>(
    pool: Links<E>,
    mut queued: mpsc::Receiver<(Address, Arc<Message>)>,
    waiting: QueuedBytes,
    dropped: Arc<AtomicU64>,
) {
    while let Some((address, first)) = queued.recv().await {
        let mut size = first.bytes();
        let mut batch = vec![Message::clone(&first)];
        while batch.len() < BATCH_MAX && size < BATCH_BYTES_MAX {
            let Ok((_, next)) = queued.try_recv() else { break };
            size = size.saturating_add(next.bytes());
            batch.push(Message::clone(&next));
        }
        waiting.took(size);
        if let Err(error) = pool.call(&address, &batch, CALL_LIMIT).await {
            dropped.fetch_add(batch.len() as u64, Ordering::Relaxed);
            tracing::debug!(%error, ?address, count = batch.len(), "messages are lost");
        }
    }
}

/// Delivers what other members send.
pub(crate) struct Inbox(pub(crate) Arc<dyn Listeners>);

impl Handler<Vec<Message>, ()> for Inbox {
    async fn handle(&self, _from: Peer, messages: Vec<Message>) {
        messages.iter().for_each(|message| self.0.deliver_message(message));
    }
}
