//! The queue in which serving threads leave messages for other members.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

/// How many messages, and bytes of them, may wait for the streams' thread to hand them on, and as many for each member: one client can
/// publish more in a moment than go out in it.
pub const QUEUE_MAX: usize = 1 << 20;
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// What a message takes beside its bytes, about.
const MESSAGE_BYTES: usize = 128;

/// A message for the subscribers of a channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub scope: Scope,
    pub channel: Vec<u8>,
    pub payload: Vec<u8>,
    /// The bucket whose private channel this is. Older members would ignore the field, so they never get such a message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<u8>,
    /// A shard channel has subscribers at the proxy port, which may be at any member. Only the sender needs this.
    #[serde(skip)]
    pub leaves_shard: bool,
}

/// Whom a message is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// The members of the sender's shard.
    Shard,
    Ring,
}

impl Message {
    #[must_use]
    pub fn new(scope: Scope, channel: &[u8], payload: &[u8]) -> Self {
        Self { scope, channel: channel.to_vec(), payload: payload.to_vec(), bucket: None, leaves_shard: false }
    }

    pub fn bytes(&self) -> usize {
        self.channel.len().saturating_add(self.payload.len()).saturating_add(MESSAGE_BYTES)
    }
}

/// How many bytes of messages wait in a queue.
#[derive(Clone, Debug, Default)]
pub struct QueuedBytes(Arc<AtomicUsize>);

impl QueuedBytes {
    /// Puts a message of so many bytes into the queue, unless too many wait there. Says whether it did.
    pub fn put<T>(&self, queue: &mpsc::Sender<T>, message: T, size: usize) -> bool {
        let fits = self.0.fetch_add(size, Ordering::Relaxed).saturating_add(size) <= QUEUE_BYTES_MAX;
        let is_put = fits && queue.try_send(message).is_ok();
        if !is_put {
            self.took(size);
        }
        is_put
    }

    /// So many bytes wait no more.
    pub fn took(&self, size: usize) {
        self.0.fetch_sub(size, Ordering::Relaxed);
    }
}

/// Where serving threads put their messages.
#[derive(Clone, Debug)]
pub struct Bus {
    outgoing: mpsc::Sender<Arc<Message>>,
    waiting: QueuedBytes,
    dropped: Arc<AtomicU64>,
    sent: Arc<AtomicU64>,
}

impl Bus {
    /// A bus, and its receiving end.
    #[must_use]
    pub fn new() -> (Self, Outgoing) {
        let (outgoing, queued) = mpsc::channel(QUEUE_MAX);
        let (waiting, dropped) = (QueuedBytes::default(), Arc::<AtomicU64>::default());
        let sent = Arc::<AtomicU64>::default();
        let bus = Self { outgoing, waiting: waiting.clone(), dropped: Arc::clone(&dropped), sent: Arc::clone(&sent) };
        (bus, Outgoing { queued, waiting, dropped, sent })
    }

    /// Sends a message to other members, unless too many wait already.
    pub fn send(&self, message: Message) {
        let size = message.bytes();
        if !self.waiting.put(&self.outgoing, Arc::new(message), size) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// How many messages were sent, counting each once for each member that it was sent to.
    #[must_use]
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// How many messages some member did not get.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

/// What serving threads have sent.
#[derive(Debug)]
pub struct Outgoing {
    pub queued: mpsc::Receiver<Arc<Message>>,
    pub waiting: QueuedBytes,
    pub dropped: Arc<AtomicU64>,
    pub sent: Arc<AtomicU64>,
}
