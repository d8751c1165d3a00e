//! While the cluster migrates from a source, all pub/sub messages travel through the source, and each member mirrors
//! its clients' subscriptions there.
//!
//! Owns the queue to the mirroring task. It also defers the first messages after the cut-over until the source's last
//! ones have arrived, so that subscribers get each publisher's messages in order.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use ringmaster_runtime::bus::Message;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::{Arc, Client, Kind, PubSub, View, counted};

const DEFERRED_BYTES_MAX: usize = 32 << 20;

#[derive(Clone)]
pub(crate) enum Update {
    /// A channel or pattern may have gained its first subscriber, or lost its last one.
    Name(Kind, Box<[u8]>),
    /// The number of clients with tracking has changed.
    Tracking,
    /// The source's topology has changed.
    Topology,
    /// Dropped once the source has processed all earlier updates, or has failed.
    Sync(Arc<OnDrop>),
}

pub(crate) struct OnDrop(Box<dyn Fn() + Send + Sync>);

impl Drop for OnDrop {
    fn drop(&mut self) {
        (self.0)();
    }
}

#[derive(Debug)]
pub(crate) struct Mirror {
    is_on: AtomicBool,
    updates: UnboundedSender<Update>,
    receiver: Mutex<Option<UnboundedReceiver<Update>>>,
    /// The deferred messages, and their total size.
    deferred: Mutex<(Vec<Message>, usize)>,
}

impl Default for Mirror {
    fn default() -> Self {
        let (updates, receiver) = unbounded_channel();
        Self {
            is_on: AtomicBool::new(false),
            updates,
            receiver: Mutex::new(Some(receiver)),
            deferred: Mutex::default(),
        }
    }
}

impl Mirror {
    /// Starts mirroring. Only the first call returns the receiver. [`PubSub::end_mirror`] must be called later.
    pub(crate) fn begin(&self) -> Option<UnboundedReceiver<Update>> {
        self.is_on.store(true, Ordering::SeqCst);
        self.receiver.lock().take()
    }

    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::SeqCst)
    }

    pub(crate) fn update(&self, update: impl FnOnce() -> Update) {
        if self.is_on() {
            drop(self.updates.send(update()));
        }
    }

    /// Calls `done` once the source knows the current subscriptions, and its earlier messages are delivered.
    pub(crate) fn sync(&self, done: impl Fn() + Send + Sync + 'static) {
        drop(self.updates.send(Update::Sync(Arc::new(OnDrop(Box::new(done))))));
    }
}

impl PubSub {
    /// Defers a message until [`Self::end_mirror`], and returns its number of receivers. `None` if it need not wait.
    #[cold]
    pub(super) fn defer(&self, message: &Message) -> Option<usize> {
        let mut deferred = self.mirror.deferred.lock();
        deferred.1 += message.bytes();
        if !self.mirror.is_on() || deferred.1 > DEFERRED_BYTES_MAX {
            drop(deferred);
            self.end_mirror();
            return None;
        }
        deferred.0.push(message.clone());
        Some(self.receivers(View::local(message.bucket), message))
    }

    pub(crate) fn end_mirror(&self) {
        let mut deferred = self.mirror.deferred.lock();
        for message in std::mem::take(&mut deferred.0) {
            self.deliver_now(&message);
        }
        self.mirror.is_on.store(false, Ordering::SeqCst);
    }

    /// Delivers a channel and payload to one subscription. The source sends a message once for each matching
    /// subscription.
    pub(crate) fn deliver_mirrored(&self, kind: Kind, name: &[u8], body: [&[u8]; 2], select: impl Fn(&Client) -> bool) {
        let head: &[&[u8]] = match kind {
            Kind::Channel => &[b"message"],
            Kind::Pattern => &[b"pmessage", name],
            Kind::ShardChannel => &[b"smessage"],
        };
        if let Some(subscribers) = self.names.read().get(&(None, kind)).and_then(|names| names.get(name)) {
            self.send_all(subscribers, head, body, None, select);
        }
    }

    /// How many subscribers of a channel the source does not count, because it sees each member as one subscriber.
    pub(crate) fn uncounted(&self, kind: Kind, channel: &[u8]) -> usize {
        let local = self.subscribers(View::local(None), kind, channel).saturating_sub(1);
        local + self.sum_announced(None, kind, channel, |announced| counted(announced).saturating_sub(1))
    }
}
