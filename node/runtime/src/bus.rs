//! The queue of pub/sub messages that serving threads send to other members.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ringmaster_ring::RingEpoch;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

/// Limits, in messages and in bytes, for the queue to the thread that sends to other members, and for the queue to each
/// member. One client can publish faster than messages are sent.
pub const QUEUE_MAX: usize = 1 << 20;
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// The approximate overhead of a message.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// A message for the subscribers of a channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub scope: Scope,
    pub channel: Vec<u8>,
    #[serde(with = "crate::wire::whole")]
    pub payload: Vec<u8>,
    /// The bucket whose private channel this is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<u8>,
    /// Whether the message of a shard channel (`SPUBLISH`) must also go to other shards, because clients of the proxy
    /// port subscribe to it and may be connected to any member. Only the sender needs this.
    #[serde(skip)]
    pub leaves_shard: bool,
    /// Tells this message from equal ones, for a subscriber that moves to another member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u64>,
    /// The epoch of the sender's ring when it published the message. The sender's own copy has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<RingEpoch>,
}

/// Which members receive a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// The members of the sender's shard.
    Shard,
    Ring,
}

impl Message {
    #[must_use]
    pub fn new(scope: Scope, channel: &[u8], payload: &[u8]) -> Self {
        let channel = channel.to_vec();
        let payload = payload.to_vec();
        Self { scope, channel, payload, bucket: None, leaves_shard: false, number: None, epoch: None }
    }

    pub fn bytes(&self) -> usize {
        self.channel.len().saturating_add(self.payload.len()).saturating_add(MESSAGE_OVERHEAD_BYTES)
    }
}

/// The total size of the messages in a queue.
#[derive(Clone, Debug, Default)]
pub struct QueuedBytes(Arc<AtomicUsize>);

impl QueuedBytes {
    /// Queues a message of `size` bytes unless the queue is full. Returns whether it was queued.
    pub fn try_send<T>(&self, queue: &mpsc::Sender<T>, message: T, size: usize) -> bool {
        let fits = self.0.fetch_add(size, Ordering::Relaxed).saturating_add(size) <= QUEUE_BYTES_MAX;
        let is_queued = fits && queue.try_send(message).is_ok();
        if !is_queued {
            self.release(size);
        }
        is_queued
    }

    /// Subtracts the size of a message that has left the queue.
    pub fn release(&self, size: usize) {
        self.0.fetch_sub(size, Ordering::Relaxed);
    }
}

/// The sending end of the queue, used by serving threads.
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
        let waiting = QueuedBytes::default();
        let dropped = Arc::<AtomicU64>::default();
        let sent = Arc::<AtomicU64>::default();
        let bus = Self { outgoing, waiting: waiting.clone(), dropped: Arc::clone(&dropped), sent: Arc::clone(&sent) };
        (bus, Outgoing { queued, waiting, dropped, sent })
    }

    /// Sends a message to other members, or drops it if the queue is full.
    pub fn send(&self, message: Message) {
        let size = message.bytes();
        if !self.waiting.try_send(&self.outgoing, Arc::new(message), size) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// How many messages were sent, counting each once for each member that it was sent to.
    #[must_use]
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// How many messages were dropped before reaching some member.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

/// The receiving end of the [`Bus`].
#[derive(Debug)]
pub struct Outgoing {
    pub queued: mpsc::Receiver<Arc<Message>>,
    pub waiting: QueuedBytes,
    pub dropped: Arc<AtomicU64>,
    pub sent: Arc<AtomicU64>,
}
