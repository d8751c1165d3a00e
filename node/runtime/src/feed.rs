//! The state of the event feed, which delivers key events (keyspace notifications and cache invalidations) to clients
//! that are connected to other members (ADR 0025).
//!
//! A member sends its clients' subscriptions to every other member ([`Announcer`]). Each receiver stores the subscriber
//! counts, and queues the key events that the sender's clients want ([`Followers`]). Nothing here does I/O: the cluster
//! crate carries the messages.

mod announcer;
mod followers;

pub use announcer::{Announcer, Barrier, Interest};
pub use followers::Followers;
use serde::{Deserialize, Serialize};

/// The bucket that a channel or key belongs to, by its number, or `None` outside any bucket.
pub type Namespace = Option<u8>;

/// What a connection can subscribe to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    Channel,
    Pattern,
    /// A channel that belongs to a slot.
    ShardChannel,
}

impl Kind {
    pub const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::ShardChannel];

    /// The reply keywords that confirm subscribing and unsubscribing.
    #[must_use]
    pub fn confirmations(self) -> (&'static str, &'static str) {
        match self {
            Self::Channel => ("subscribe", "unsubscribe"),
            Self::Pattern => ("psubscribe", "punsubscribe"),
            Self::ShardChannel => ("ssubscribe", "sunsubscribe"),
        }
    }
}

/// The kinds of events that clients of the proxy port need from other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Topic {
    Notifications,
    Invalidations,
    /// Messages of shard channels (`SPUBLISH`), which are otherwise sent only to the members of their shard.
    ShardMessages,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    Notification {
        channel: Vec<u8>,
        payload: Vec<u8>,
        /// See [`Message::number`](crate::bus::Message::number).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        number: Option<u64>,
    },
    /// A key has changed, or all keys have. `writer` identifies the client for NOLOOP, and is 0 if there is none.
    Invalidation { key: Option<Vec<u8>>, writer: u64 },
}

impl Event {
    fn topic(&self) -> Topic {
        match self {
            Self::Notification { .. } => Topic::Notifications,
            Self::Invalidation { .. } => Topic::Invalidations,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Notification { channel, payload, .. } => ENTRY_BYTES + channel.len() + payload.len(),
            Self::Invalidation { key, .. } => ENTRY_BYTES + key.as_ref().map_or(0, Vec::len),
        }
    }
}

/// The approximate overhead of an entry in a queue or table.
const ENTRY_BYTES: usize = 96;
/// The approximate size limit of one message between members.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// A message that tells another member how the subscriptions of this member's clients have changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// Increases each time the sender starts to send all of its subscriptions again.
    pub session: u64,
    /// The first announcement of a session replaces all earlier ones.
    pub is_first: bool,
    /// All kinds of events that the sender's clients need.
    pub topics: Vec<(Namespace, Topic)>,
    pub changes: Vec<Subscribers>,
}

/// Changed subscriber counts, for one bucket and one kind of subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscribers {
    pub namespace: Namespace,
    pub kind: Kind,
    /// How many channels or patterns have subscribers at the sender. The receiver uses it to check whether it knows all
    /// of them.
    pub names: usize,
    pub counts: Vec<(Vec<u8>, usize)>,
}

/// Which of another member's announcements a publisher needs in order to know all of that member's subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequiredSession {
    /// The publisher needs the subscriber counts that were announced in this session.
    In { session: u64 },
    /// The publisher needs no announcement: the member has no subscriptions until it begins a later session than this
    /// one.
    NothingThrough { session: u64 },
}

/// What the server implements to exchange key events and pub/sub messages with other members.
pub trait Listeners: Send + Sync + 'static {
    fn announcer(&self) -> &Announcer;
    fn followers(&self) -> &Followers;
    /// Called when the kinds of events that other members want may have changed. Once this returns, every later event
    /// of those kinds is queued for them.
    fn followers_changed(&self);
    /// Delivers a message that was published at another member.
    fn deliver_message(&self, message: &crate::bus::Message);
    /// Delivers the key events of another member.
    fn deliver_events(&self, events: Vec<(Namespace, Event)>);
    /// Invalidations may have been lost, so the proxy port's clients must drop their caches.
    fn flush_client_caches(&self);
}

#[cfg(test)]
mod tests;
