//! Tracks the *followers*, which are the other members that have announced subscriptions to this one, and queues key
//! events for them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use ringmaster_replica::Mono;
use ringmaster_ring::Holder;
use tokio::sync::Notify;

use super::{Announcement, BATCH_BYTES_MAX, ENTRY_BYTES, Event, Kind, Namespace, RequiredSession, Subscribers, Topic};

/// The size limit for the event queue to one member. Queues share their events, so it is also roughly the limit for all
/// queues together.
pub(super) const QUEUE_BYTES_MAX: usize = 16 << 20;
/// The memory limit for all tables of other members' subscriber counts. Even when this limit is reached, each table may
/// still grow to `ALLOWANCE_BYTES`.
pub(super) const COUNTS_BYTES_MAX: usize = 16 << 20;
const ALLOWANCE_BYTES: usize = 8 << 10;
/// With more patterns than this, sending a message is cheaper than matching its channel against them.
const PATTERNS_COMPARED_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct Followers {
    followers: RwLock<BTreeMap<Holder, Follower>>,
    dropped: AtomicU64,
}

#[derive(Debug, Default)]
struct Follower {
    session: u64,
    topics: BTreeSet<(Namespace, Topic)>,
    tables: BTreeMap<(Namespace, Kind), Table>,
    queue: Mutex<Queue>,
    has_events: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Table {
    counts: BTreeMap<Vec<u8>, usize>,
    bytes: usize,
    /// How many channels or patterns have subscribers at the other member, including those that did not fit in
    /// `counts`.
    names: usize,
    /// `counts` has been incomplete at some point, so it cannot prove that a channel has no subscriber.
    had_gaps: bool,
}

#[derive(Debug, Default)]
struct Queue {
    events: VecDeque<(Namespace, Arc<Event>)>,
    bytes: usize,
    /// Namespaces that lost an invalidation because the queue was full.
    overflowed: BTreeSet<Namespace>,
    last_contact: Mono,
}

impl Followers {
    /// Returns false if the announcement belongs to a session that has ended.
    pub fn update(&self, from: Holder, announcement: Announcement, now: Mono) -> bool {
        let Announcement { session, is_first, topics, changes } = announcement;
        let mut followers = self.followers.write();
        if is_first && followers.get(&from).is_none_or(|follower| follower.session < session) {
            let follower = followers.entry(from).or_default();
            (follower.session, follower.tables, follower.has_events) = (session, BTreeMap::new(), Arc::default());
        }
        let mut bytes = followers.values().flat_map(|follower| follower.tables.values()).map(|table| table.bytes).sum();
        let Some(follower) = followers.get_mut(&from).filter(|follower| follower.session == session) else {
            return false;
        };
        let queue = follower.queue.get_mut();
        let topics = BTreeSet::from_iter(topics);
        queue.last_contact = now;
        if !follower.topics.is_subset(&topics) {
            queue.events.retain(|(namespace, event)| topics.contains(&(*namespace, event.topic())));
            queue.bytes = queue.events.iter().map(|(_, event)| event.bytes()).sum();
        }
        follower.topics = topics;
        for Subscribers { namespace, kind, names, counts } in changes {
            let table = follower.tables.entry((namespace, kind)).or_default();
            table.names = names;
            counts.into_iter().for_each(|(name, count)| table.set(name, count, &mut bytes));
            table.had_gaps |= table.counts.len() < names;
        }
        follower.tables.retain(|_, table| table.names > 0);
        true
    }

    /// Forgets the subscriptions of members that have been silent for `timeout`. Returns whether there were any.
    pub fn expire(&self, now: Mono, timeout: Duration) -> bool {
        let mut followers = self.followers.write();
        let before = followers.len();
        followers.retain(|_, follower| now.since(follower.queue.get_mut().last_contact) < timeout);
        followers.len() < before
    }

    /// Whether another member wants the events of this topic, in any namespace.
    #[must_use]
    pub fn want_any(&self, topic: Topic) -> bool {
        self.followers.read().values().flat_map(|follower| &follower.topics).any(|(_, wanted)| *wanted == topic)
    }

    #[must_use]
    pub fn want(&self, namespace: Namespace, topic: Topic) -> bool {
        self.followers.read().values().any(|follower| follower.topics.contains(&(namespace, topic)))
    }

    /// Queues an event for the members that want its topic. The event is built only if some member does.
    pub fn send(&self, namespace: Namespace, topic: Topic, event: impl Fn() -> Event) {
        let mut built = None;
        for follower in self.followers.read().values().filter(|other| other.topics.contains(&(namespace, topic))) {
            let event = built.get_or_insert_with(|| Arc::new(event()));
            let mut queue = follower.queue.lock();
            if queue.events.is_empty() {
                follower.has_events.notify_one();
            }
            if queue.bytes + event.bytes() <= QUEUE_BYTES_MAX {
                queue.bytes += event.bytes();
                queue.events.push_back((namespace, Arc::clone(event)));
            } else if topic == Topic::Invalidations {
                queue.overflowed.insert(namespace);
            } else {
                self.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Takes the next batch of events that are queued for the member `from`. Returns `None` if its session has ended.
    pub fn take(&self, from: Holder, session: u64, now: Mono) -> Option<Vec<(Namespace, Event)>> {
        let followers = self.followers.read();
        let mut queue = followers.get(&from).filter(|follower| follower.session == session)?.queue.lock();
        queue.last_contact = now;
        let flush = |namespace| (namespace, Arc::new(Event::Invalidation { key: None, writer: 0 }));
        let mut events: Vec<_> = std::mem::take(&mut queue.overflowed).into_iter().map(flush).collect();
        let rest_bytes = queue.bytes.saturating_sub(BATCH_BYTES_MAX);
        while queue.bytes > rest_bytes
            && let Some((namespace, event)) = queue.events.pop_front()
        {
            queue.bytes -= event.bytes();
            events.push((namespace, event));
        }
        drop(queue);
        Some(events.into_iter().map(|(namespace, event)| (namespace, Arc::unwrap_or_clone(event))).collect())
    }

    /// Completes when new events may have been queued for the member `from`.
    pub async fn has_events(&self, from: Holder) {
        let has_events = self.followers.read().get(&from).map(|follower| Arc::clone(&follower.has_events));
        if let Some(has_events) = has_events {
            has_events.notified().await;
        }
    }

    /// Calls `visit` with each other member's subscriber counts, by channel or pattern.
    pub fn visit(&self, namespace: Namespace, kind: Kind, mut visit: impl FnMut(&BTreeMap<Vec<u8>, usize>)) {
        let followers = self.followers.read();
        let tables = followers.values().filter_map(|follower| follower.tables.get(&(namespace, kind)));
        tables.for_each(|table| visit(&table.counts));
    }

    /// Whether [`Self::visit`] sees every channel or pattern that has subscribers.
    #[must_use]
    pub fn is_complete(&self, namespace: Namespace, kind: Kind) -> bool {
        let followers = self.followers.read();
        let mut tables = followers.values().filter_map(|follower| follower.tables.get(&(namespace, kind)));
        tables.all(|table| table.counts.len() >= table.names)
    }

    /// Returns false only if `member`'s announcements prove that it has no subscriber for the channel in any namespace.
    #[must_use]
    pub fn may_have_subscriber(&self, member: Holder, announced: RequiredSession, channel: &[u8]) -> bool {
        let followers = self.followers.read();
        match (announced, followers.get(&member)) {
            (RequiredSession::NothingThrough { session }, follower) => follower.is_some_and(|it| it.session > session),
            (RequiredSession::In { session }, Some(follower)) if follower.session == session => {
                follower.tables.iter().any(|((_, kind), table)| table.may_match(*kind, channel))
            }
            (RequiredSession::In { .. }, _) => true,
        }
    }

    /// How many notifications were dropped because a queue was full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

impl Table {
    /// Compares only the literal prefix of each pattern, which bounds the cost.
    fn may_match(&self, kind: Kind, channel: &[u8]) -> bool {
        let has_same_prefix = |pattern: &Vec<u8>| {
            channel.starts_with(pattern.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default())
        };
        match kind {
            _ if self.had_gaps => true,
            Kind::Channel | Kind::ShardChannel => self.counts.contains_key(channel),
            Kind::Pattern => self.counts.len() > PATTERNS_COMPARED_MAX || self.counts.keys().any(has_same_prefix),
        }
    }

    fn set(&mut self, name: Vec<u8>, count: usize, total_bytes: &mut usize) {
        let bytes = ENTRY_BYTES + name.len();
        if self.counts.remove(&name).is_some() {
            self.bytes -= bytes;
            *total_bytes -= bytes;
        }
        if count > 0 && (*total_bytes + bytes <= COUNTS_BYTES_MAX || self.bytes + bytes <= ALLOWANCE_BYTES) {
            self.counts.insert(name, count);
            self.bytes += bytes;
            *total_bytes += bytes;
        }
    }
}
