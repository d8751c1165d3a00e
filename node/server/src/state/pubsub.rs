//! Pub/Sub: the subscribers of this member, and how a message reaches them.
//!
//! Each bucket has a namespace of its own. The one exception is a channel that begins with a bucket's name and a colon,
//! which the bucket shares with clients outside any bucket. Messages reach other members at most once, through the
//! `Bus`.

pub(crate) mod carry;
mod catch_up;
pub(crate) mod duplicates;
pub(crate) mod mirror;
pub(crate) mod push;
mod subscriptions;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use mirror::{Mirror, Update};
use parking_lot::{Mutex, RwLock};
pub(crate) use push::{push_head, subscription_of};
use ringmaster_engine::matches_glob;
use ringmaster_ring::{Buckets, Slot, SlotRange};
use ringmaster_runtime::bus::{Message, Scope};
pub(crate) use ringmaster_runtime::feed::Kind;
use ringmaster_runtime::feed::{Announcer, Followers, Namespace, Topic};
pub(crate) use subscriptions::{Subscriptions, is_keyspace_channel};

use super::notifications::notified_key;
use super::registry::Client;

/// A subscription.
pub(crate) type Name = (Kind, Box<[u8]>);
/// Added to the id of a *leaving* subscriber: one that has moved to another member, and still gets its messages from
/// this one for a moment. It does not count. If a channel has any, this is also added to its announced count.
const LEAVING: u64 = 1 << 62;

/// Subscribers by their client id.
type Subscribers = BTreeMap<u64, Arc<Client>>;
type Names = BTreeMap<Box<[u8]>, Subscribers>;

#[derive(Debug)]
pub(crate) struct PubSub {
    names: RwLock<BTreeMap<(Namespace, Kind), Names>>,
    /// How many of these names have only subscribers that are leaving.
    abandoned_names: AtomicUsize,
    /// The buckets that have shared channels, by name.
    buckets: RwLock<BTreeMap<Vec<u8>, u8>>,
    /// A subscriber is closed when its unsent output exceeds this.
    backlog_bytes_max: AtomicUsize,
    /// The number of the last message that was published here. It starts at random, so that members' numbers differ.
    last_number: AtomicU64,
    pub(crate) announcer: Arc<Announcer>,
    pub(crate) followers: Followers,
    pub(crate) mirror: Mirror,
    pub(super) first_notifications: Mutex<catch_up::FirstNotifications>,
}

/// Which subscribers a client's PUBLISH and PUBSUB count.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View {
    pub(crate) namespace: Namespace,
    /// Count the subscribers on all members, not only on this one.
    pub(crate) is_global: bool,
    /// At a sidecar's node, PUBSUB covers only the names in its slots, because clients add up the replies of all nodes.
    node_slots: Option<SlotRange>,
}

impl View {
    /// The subscribers on this member.
    pub(crate) const fn local(namespace: Namespace) -> Self {
        Self { namespace, is_global: false, node_slots: None }
    }

    pub(crate) fn of(client: &Client) -> Self {
        let is_global = client.at_proxy_port.load(Ordering::Relaxed) || client.mail.is_proxied.load(Ordering::Relaxed);
        Self { namespace: client.mail.namespace(), is_global, node_slots: None }
    }

    /// The view of the client's own PUBSUB. A script runs at only one node, so its view is not narrowed.
    pub(crate) fn at_node(client: &Client) -> Self {
        Self { node_slots: client.node_slots.get().copied(), ..Self::of(client) }
    }

    fn covers(self, name: &[u8]) -> bool {
        self.node_slots.is_none_or(|slots| slots.contains(Slot::of_key(name)))
    }
}

impl Default for PubSub {
    fn default() -> Self {
        Self {
            names: RwLock::default(),
            abandoned_names: AtomicUsize::new(0),
            buckets: RwLock::default(),
            backlog_bytes_max: AtomicUsize::new(usize::MAX),
            last_number: AtomicU64::new(rand::random()),
            announcer: Arc::default(),
            followers: Followers::default(),
            mirror: Mirror::default(),
            first_notifications: Mutex::default(),
        }
    }
}

impl PubSub {
    pub(crate) fn limit(&self, backlog_bytes_max: usize) {
        self.backlog_bytes_max.store(backlog_bytes_max, Ordering::Relaxed);
    }

    pub(crate) fn backlog_bytes_max(&self) -> usize {
        self.backlog_bytes_max.load(Ordering::Relaxed)
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn set_buckets(&self, buckets: &Buckets) {
        let sharing = buckets.buckets.iter().filter(|(name, _)| has_shared_channels(name));
        *self.buckets.write() = sharing.map(|(name, bucket)| (name.clone().into_bytes(), bucket.db)).collect();
    }

    /// Builds the message that a client publishes.
    pub(crate) fn message(&self, namespace: Namespace, scope: Scope, channel: &[u8], payload: &[u8]) -> Message {
        let has_proxy_subscriber = |namespace| {
            self.followers.want(namespace, Topic::ShardMessages)
                && (self.sum_announced(namespace, Kind::ShardChannel, channel, |announced| announced.min(1)) > 0
                    || !self.followers.is_complete(namespace, Kind::ShardChannel))
        };
        Message {
            // A channel that a bucket shares with other clients is sent without its bucket.
            bucket: namespace.filter(|_| self.bucket_sharing(channel) != namespace),
            leaves_shard: scope == Scope::Shard && self.audience(namespace, channel).any(has_proxy_subscriber),
            number: Some(self.next_number()),
            ..Message::new(scope, channel, payload)
        }
    }

    /// Sends a message to this member's subscribers, and returns the number of deliveries.
    pub(crate) fn deliver(&self, message: &Message) -> usize {
        let deferred = if self.mirror.is_on() { self.defer(message) } else { None };
        deferred.unwrap_or_else(|| self.deliver_now(message))
    }

    fn deliver_now(&self, message: &Message) -> usize {
        let Message { scope, bucket, channel, payload, number, epoch, leaves_shard: _ } = message;
        let is_new = |client: &Client| epoch.is_none_or(|at| at.0 >= client.mail.since_epoch.load(Ordering::Relaxed));
        let send = |namespace| self.send(namespace, *scope, [channel, payload], *number, is_new);
        self.audience(*bucket, channel).map(send).sum()
    }

    /// Sends a message to selected subscribers of one namespace at this member.
    pub(crate) fn send(
        &self,
        namespace: Namespace,
        scope: Scope,
        body @ [channel, _]: [&[u8]; 2],
        number: Option<u64>,
        select: impl Fn(&Client) -> bool,
    ) -> usize {
        self.sum_matches(namespace, scope, channel, |subscribers, head| {
            self.send_all(subscribers, head, body, number, &select)
        })
    }

    /// Sends a message from the member itself to a channel's subscribers in every namespace. Patterns do not match it.
    pub(crate) fn publish_to_channel(&self, channel: &[u8], payload: &[u8]) {
        let names = self.names.read();
        let channels = names.iter().filter(|((_, kind), _)| *kind == Kind::Channel);
        for subscribers in channels.filter_map(|(_, names)| names.get(channel)) {
            self.send_all(subscribers, &[b"message"], [channel, payload], None, |_| true);
        }
    }

    /// The number of deliveries that a message will have.
    pub(crate) fn receivers(&self, view: View, message: &Message) -> usize {
        let local = |namespace| self.sum_matches(namespace, message.scope, &message.channel, |found, _| count(found));
        self.audience(message.bucket, &message.channel).map(local).sum::<usize>() + self.remote_receivers(view, message)
    }

    /// The part of [`Self::receivers`] that is at other members.
    pub(crate) fn remote_receivers(&self, view: View, message: &Message) -> usize {
        let channel = &message.channel;
        let mut total = 0;
        for namespace in self.audience(message.bucket, channel).filter(|_| view.is_global) {
            if message.scope == Scope::Shard {
                total += self.remote_subscribers(namespace, Kind::ShardChannel, channel);
                continue;
            }
            total += self.remote_subscribers(namespace, Kind::Channel, channel);
            self.followers.visit(namespace, Kind::Pattern, |counts| {
                let matching = counts.iter().filter(|(pattern, _)| matches_glob(pattern, channel));
                total += matching.map(|(_, announced)| counted(*announced)).sum::<usize>();
            });
        }
        total
    }

    /// The channels or patterns that have subscribers, filtered by `pattern` if it is given.
    pub(crate) fn names(&self, view: View, kind: Kind, pattern: Option<&[u8]>) -> BTreeSet<Box<[u8]>> {
        let mut namespaces = BTreeSet::from([None, view.namespace]);
        if view.namespace.is_none() {
            namespaces.extend(self.buckets.read().values().copied().map(Some));
        }
        let mut found = BTreeSet::new();
        for namespace in namespaces {
            let mut add = |name: &[u8]| {
                let is_visible = self.audience(namespace, name).any(|other| other == view.namespace);
                if is_visible && view.covers(name) && pattern.is_none_or(|pattern| matches_glob(pattern, name)) {
                    found.insert(Box::from(name));
                }
            };
            let names = self.names.read();
            let local = names.get(&(namespace, kind)).into_iter().flatten();
            local.filter(|(_, subscribers)| count(subscribers) > 0).for_each(|(name, _)| add(name));
            drop(names);
            if view.is_global {
                self.followers.visit(namespace, kind, |counts| {
                    counts.iter().filter(|(_, announced)| counted(**announced) > 0).for_each(|(name, _)| add(name));
                });
            }
        }
        found
    }

    /// How many patterns [`Self::names`] would return. It lists them only if several sources may have the same one.
    pub(crate) fn pattern_count(&self, view: View) -> usize {
        let mut has_other_source = !self.buckets.read().is_empty() || self.abandoned_names.load(Ordering::Relaxed) > 0;
        if view.is_global {
            self.followers.visit(view.namespace, Kind::Pattern, |counts| has_other_source |= !counts.is_empty());
        }
        if has_other_source || view.node_slots.is_some() {
            return self.names(view, Kind::Pattern, None).len();
        }
        self.names.read().get(&(view.namespace, Kind::Pattern)).map_or(0, |names| names.len())
    }

    /// How many channels or patterns have subscribers at this member, in all namespaces.
    pub(crate) fn count(&self, kind: Kind) -> usize {
        self.names.read().iter().filter(|((_, other), _)| *other == kind).map(|(_, names)| names.len()).sum()
    }

    pub(crate) fn subscribers(&self, view: View, kind: Kind, name: &[u8]) -> usize {
        let in_namespace = |namespace| {
            let local = self.names.read().get(&(namespace, kind)).and_then(|names| names.get(name)).map(count);
            local.unwrap_or(0) + if view.is_global { self.remote_subscribers(namespace, kind, name) } else { 0 }
        };
        self.audience(view.namespace, name).filter(|_| view.covers(name)).map(in_namespace).sum()
    }

    fn remote_subscribers(&self, namespace: Namespace, kind: Kind, name: &[u8]) -> usize {
        self.sum_announced(namespace, kind, name, counted)
    }

    /// Adds up a `value` of the count that each other member has announced for a channel or pattern.
    fn sum_announced(&self, namespace: Namespace, kind: Kind, name: &[u8], value: impl Fn(usize) -> usize) -> usize {
        let mut total = 0;
        self.followers.visit(namespace, kind, |counts| total += counts.get(name).copied().map_or(0, &value));
        total
    }

    /// The namespaces that receive messages on a channel of `namespace`.
    fn audience(&self, namespace: Namespace, channel: &[u8]) -> impl Iterator<Item = Namespace> + use<> {
        let other = self.bucket_sharing(channel).and_then(|sharing| match namespace {
            None => Some(Some(sharing)),
            Some(own) => (own == sharing).then_some(None),
        });
        std::iter::once(namespace).chain(other)
    }

    fn bucket_sharing(&self, channel: &[u8]) -> Option<u8> {
        let name = channel.get(..channel.iter().position(|byte| *byte == b':')?)?;
        self.buckets.read().get(name).copied()
    }

    /// Visits the subscribers of a channel and of each matching pattern, with the first words of their push.
    fn sum_matches(
        &self,
        namespace: Namespace,
        scope: Scope,
        channel: &[u8],
        visit: impl Fn(&Subscribers, &[&[u8]]) -> usize,
    ) -> usize {
        let names = self.names.read();
        let (kind, word, patterns) = match scope {
            Scope::Ring => (Kind::Channel, "message", names.get(&(namespace, Kind::Pattern))),
            Scope::Shard => (Kind::ShardChannel, "smessage", None),
        };
        let exact = names.get(&(namespace, kind)).and_then(|names| names.get(channel));
        let matching = patterns.into_iter().flatten().filter(|(pattern, _)| matches_glob(pattern, channel));
        exact.map_or(0, |subscribers| visit(subscribers, &[word.as_bytes()]))
            + matching.map(|(pattern, subscribers)| visit(subscribers, &[b"pmessage", pattern])).sum::<usize>()
    }

    fn send_all(
        &self,
        to: &Subscribers,
        head: &[&[u8]],
        body: [&[u8]; 2],
        number: Option<u64>,
        select: impl Fn(&Client) -> bool,
    ) -> usize {
        let [plain, numbered] = [None, number].map(|number| LazyCell::new(move || push::message(head, body, number)));
        let bytes_max = self.backlog_bytes_max();
        let send = |client: &Client| client.send(if client.has_sidecar() { &numbered } else { &plain }, bytes_max);
        // A cluster client subscribes to the notifications of each node.
        let slot = LazyCell::new(|| notified_key(body).map(Slot::of_key));
        let is_for =
            |client: &Client| client.node_slots.get().is_none_or(|slots| slot.is_none_or(|it| slots.contains(it)));
        to.iter().filter(|(id, client)| select(client) && is_for(client) && send(client) && **id < LEAVING).count()
    }

    fn change(&self, group: (Namespace, Kind), name: &[u8], announce: bool, change: impl FnOnce(&mut Subscribers)) {
        let mut names = self.names.write();
        let names = names.entry(group).or_default();
        let subscribers = names.entry(name.into()).or_default();
        let is_abandoned = |subscribers: &Subscribers| subscribers.keys().next().is_some_and(|id| *id >= LEAVING);
        self.abandoned_names.fetch_sub(is_abandoned(subscribers).into(), Ordering::Relaxed);
        change(subscribers);
        self.abandoned_names.fetch_add(is_abandoned(subscribers).into(), Ordering::Relaxed);
        self.mirror.update(|| Update::Name(group.1, name.into()));
        if announce {
            let staying = count(subscribers);
            let has_leaving = subscribers.range(LEAVING..).next().is_some();
            self.announcer.set_count(group.0, group.1, name, staying + if has_leaving { LEAVING as usize } else { 0 });
        }
        if subscribers.is_empty() {
            names.remove(name);
        }
    }
}

/// How many subscribers are not leaving.
fn count(subscribers: &Subscribers) -> usize {
    subscribers.len() - subscribers.range(LEAVING..).count()
}

/// The same for a count that another member has announced.
fn counted(announced: usize) -> usize {
    announced % LEAVING as usize
}

/// Whether a bucket shares the channels that begin with its name and a colon.
pub(crate) fn has_shared_channels(bucket: &str) -> bool {
    bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}
