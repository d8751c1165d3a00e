//! The event feed's state: what this member's clients listen to, and what other members' clients do (ADR 0025).
//!
//! A member with listeners announces them to every other member ([`Announcer`]), which counts them and queues the key
//! events that they want ([`Followers`]). Nothing here does I/O: the cluster crate carries the messages.

mod announcer;
mod followers;

pub use announcer::{Announcer, Barrier, Interest};
pub use followers::Followers;
use serde::{Deserialize, Serialize};

/// The owner of a channel or key: a bucket by its number, or `None` for the cluster's ordinary users.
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

/// What clients of the proxy port need from other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Topic {
    Notifications,
    Invalidations,
    /// Messages of shard channels, which the bus otherwise keeps within their shard.
    ShardMessages,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    Notification {
        channel: Vec<u8>,
        payload: Vec<u8>,
    },
    /// A key has changed, or all keys have. `writer` identifies the client for NOLOOP, and is 0 if there is none.
    Invalidation {
        key: Option<Vec<u8>>,
        writer: u64,
    },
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
            Self::Notification { channel, payload } => ENTRY_BYTES + channel.len() + payload.len(),
            Self::Invalidation { key, .. } => ENTRY_BYTES + key.as_ref().map_or(0, Vec::len),
        }
    }
}

/// The approximate overhead of an entry in a queue or table.
const ENTRY_BYTES: usize = 96;
/// The approximate size limit of one message between members.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// A change of a member's listeners.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// Increases each time the sender starts over.
    pub session: u64,
    /// The first announcement of a session replaces all earlier ones.
    pub is_first: bool,
    /// All topics that the sender needs.
    pub topics: Vec<(Namespace, Topic)>,
    pub changes: Vec<Subscribers>,
}

/// Changed subscriber counts of one namespace and kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscribers {
    pub namespace: Namespace,
    pub kind: Kind,
    /// How many names have subscribers at the sender. It tells the receiver whether its table is complete.
    pub names: usize,
    pub counts: Vec<(Vec<u8>, usize)>,
}

/// Which of another member's announcements a publisher needs in order to know all of that member's subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequiredSession {
    /// The tables of this session.
    In { session: u64 },
    /// Nothing: the member has no subscriptions until it begins a later session than this one.
    NothingThrough { session: u64 },
}

/// The server's side of the feed and of the bus.
pub trait Listeners: Send + Sync + 'static {
    fn announcer(&self) -> &Announcer;
    fn followers(&self) -> &Followers;
    /// Called when the topics of [`Followers`] may have changed. Once this returns, every change that they want is
    /// queued.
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
