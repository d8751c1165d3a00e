//! One connection's subscriptions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringmaster_runtime::feed::{Barrier, Interest, Namespace, Topic};

use super::{Kind, LEAVING, Name, PubSub};
use crate::state::registry::Client;

/// One connection's subscriptions. They end when this is dropped.
#[derive(Debug)]
pub(crate) struct Subscriptions {
    client: Arc<Client>,
    /// The client's key among the subscribers of each name.
    id: u64,
    all: Arc<PubSub>,
    namespace: Namespace,
    /// Other members count these subscriptions. With cluster mode off, all subscribers are at the primary anyway.
    is_announced: bool,
    /// Each subscription, with the guard that makes other members send the events that it needs.
    mine: BTreeMap<Name, Option<Interest>>,
    /// The number of subscriptions of each kind.
    counts: [usize; Kind::ALL.len()],
    /// The total length of the names, in bytes.
    name_bytes: usize,
    /// Some of the subscriptions began while this member was the primary.
    pub(crate) began_at_primary: bool,
    /// The barrier that the reply to a transaction with a subscribe command waits for.
    pub(crate) unconfirmed: Option<Barrier>,
}

/// The approximate overhead of a subscription, besides its name, which is stored twice.
const SUBSCRIPTION_BYTES: usize = 128;

impl Subscriptions {
    pub(crate) fn new(client: Arc<Client>, all: Arc<PubSub>, namespace: Namespace, is_announced: bool) -> Self {
        Self {
            id: client.id + if client.mail.carry.is_leaving() { LEAVING } else { 0 },
            client,
            all,
            namespace,
            is_announced,
            mine: BTreeMap::new(),
            counts: Default::default(),
            name_bytes: 0,
            began_at_primary: false,
            unconfirmed: None,
        }
    }

    pub(crate) fn held_bytes(&self) -> usize {
        (self.name_bytes * 2).saturating_add(self.mine.len() * SUBSCRIPTION_BYTES)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.mine.is_empty()
    }

    /// The count in a confirmation of this kind: channels plus patterns, or shard channels.
    pub(crate) fn count(&self, kind: Kind) -> usize {
        let [channels, patterns, shard_channels] = self.counts;
        if kind == Kind::ShardChannel { shard_channels } else { channels + patterns }
    }

    /// Whether any subscription is for keyspace notifications.
    pub(crate) fn has_keyspace_subscription(&self) -> bool {
        self.mine.keys().any(|(_, name)| is_keyspace_channel(name))
    }

    pub(crate) fn names(&self, kind: Kind) -> Vec<Box<[u8]>> {
        self.mine.keys().filter(|(other, _)| *other == kind).map(|(_, name)| name.clone()).collect()
    }

    pub(crate) fn add(&mut self, kind: Kind, name: &[u8]) {
        let topic = topic_of(kind, name).filter(|_| self.client.at_proxy_port.load(Ordering::Relaxed));
        let interest = topic.map(|topic| self.all.announcer.want(self.namespace, topic));
        if self.mine.insert((kind, name.into()), interest).is_none() {
            self.name_bytes += name.len();
            self.all.change((self.namespace, kind), name, self.is_announced, |subscribers| {
                subscribers.insert(self.id, Arc::clone(&self.client));
            });
            self.change_count(kind, |count| count + 1);
        }
    }

    pub(crate) fn remove(&mut self, kind: Kind, name: &[u8]) {
        if self.mine.remove(&(kind, name.into())).is_some() {
            self.name_bytes -= name.len();
            self.all.change((self.namespace, kind), name, self.is_announced, |subscribers| {
                subscribers.remove(&self.id);
            });
            self.change_count(kind, |count| count - 1);
        }
    }

    /// Stops counting the client as a subscriber, because it is moving to another member. It still gets its messages.
    pub(crate) fn leave(&mut self) {
        let id = self.client.id;
        let leaving = self.client.id + LEAVING;
        self.id = leaving;
        for (kind, name) in self.mine.keys() {
            self.all.change((self.namespace, *kind), name, self.is_announced, |subscribers| {
                subscribers.remove(&id);
                subscribers.insert(leaving, Arc::clone(&self.client));
            });
        }
    }

    fn change_count(&mut self, kind: Kind, change: impl Fn(usize) -> usize) {
        let [channels, patterns, shard_channels] = &mut self.counts;
        let info = &self.client.info;
        let (count, counter) = match kind {
            Kind::Channel => (channels, &info.channels),
            Kind::Pattern => (patterns, &info.patterns),
            Kind::ShardChannel => (shard_channels, &info.shard_channels),
        };
        *count = change(*count);
        counter.store(*count, Ordering::Relaxed);
    }
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        while let Some((kind, name)) = self.mine.keys().next().cloned() {
            self.remove(kind, &name);
        }
    }
}

/// The events that other members must send for a subscription at the proxy port, besides the messages that all members
/// get.
fn topic_of(kind: Kind, name: &[u8]) -> Option<Topic> {
    let literal = name.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default();
    match kind {
        Kind::ShardChannel => Some(Topic::ShardMessages),
        Kind::Pattern if b"__key".starts_with(literal) => Some(Topic::Notifications),
        Kind::Channel | Kind::Pattern => is_keyspace_channel(name).then_some(Topic::Notifications),
    }
}

/// Whether a channel or pattern is for keyspace notifications.
pub(crate) fn is_keyspace_channel(name: &[u8]) -> bool {
    name.starts_with(b"__key")
}
