//! Collects the keys that keyspace notifications name, even while the copier is busy.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use futures::{FutureExt, StreamExt};
use redis::aio::{PubSubSink, PubSubStream};
use ringmaster_runtime::jobs::verify::KeyName;
use ringmaster_source::{BARRIER_CHANNEL, EVENTS_LOST};
use tokio::task::coop::unconstrained;
use tokio::time::{sleep, timeout};

use super::BATCH_INTERVAL;
use crate::backup::Failure;
use crate::bridge::Bridge;
use crate::bridge::server::Server;

/// The memory limit for keys that wait to be copied, and the overhead of each key besides its name.
const WAITING_BYTES_MAX: usize = 32 << 20;
const OVERHEAD_BYTES: usize = 64;
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);
const BARRIER_POLL: Duration = Duration::from_millis(1);

pub(super) struct Subscription {
    sink: PubSubSink,
    inbox: Arc<Mutex<Inbox>>,
}

struct Inbox {
    bridge: Arc<Bridge>,
    /// Replaced by an error once a notification may have been missed.
    messages: Result<PubSubStream, Failure>,
    keys: BTreeSet<KeyName>,
    bytes: usize,
    received: u64,
    /// For a Ringmaster source: the token of the last barrier, and how many of its primaries have sent that token.
    barrier: (String, u64),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Notification<'a> {
    pub(super) db: u64,
    pub(super) key: &'a [u8],
    pub(super) event: &'a [u8],
}

impl Subscription {
    pub(super) fn new(bridge: Arc<Bridge>, sink: PubSubSink, messages: PubSubStream) -> Self {
        let (keys, bytes, received, barrier) = Default::default();
        let inbox = Arc::new(Mutex::new(Inbox { bridge, messages: Ok(messages), keys, bytes, received, barrier }));
        tokio::spawn(drain_periodically(Arc::downgrade(&inbox)));
        Self { sink, inbox }
    }

    /// Waits for the notifications of all writes that the source has executed so far.
    pub(super) async fn sync(&mut self, server: &Server) -> Result<(), Failure> {
        if !server.is_ringmaster {
            return timeout(REPLY_TIMEOUT, self.sink.ping::<()>()).await.ok().and_then(Result::ok).ok_or_else(broken);
        }
        // A Ringmaster's notifications pass through other threads and members, so a reply to PING could overtake them.
        let token = format!("{:x}", rand::random::<u128>());
        let started = Instant::now();
        lock_drained(&self.inbox).barrier = (token.clone(), 0);
        let primaries = server.barrier(Some(&token)).await?.number("primaries").ok_or_else(broken)?;
        while lock_drained(&self.inbox).barrier.1 < primaries {
            lock_drained(&self.inbox).messages.as_ref().map_err(Failure::clone)?;
            if started.elapsed() > BARRIER_TIMEOUT {
                return Err(broken());
            }
            sleep(BARRIER_POLL).await;
        }
        Ok(())
    }

    /// Returns the keys that notifications have named since the last call.
    pub(super) fn take(&self) -> Result<BTreeSet<KeyName>, Failure> {
        let mut inbox = lock_drained(&self.inbox);
        inbox.messages.as_ref().map_err(Failure::clone)?;
        inbox.bytes = 0;
        Ok(std::mem::take(&mut inbox.keys))
    }

    /// How many notifications have arrived.
    pub(super) fn received(&self) -> u64 {
        lock_drained(&self.inbox).received
    }
}

/// Drains the subscription periodically, because the client library queues messages without a limit.
async fn drain_periodically(inbox: Weak<Mutex<Inbox>>) {
    while inbox.upgrade().map(|inbox| drop(lock_drained(&inbox))).is_some() {
        sleep(BATCH_INTERVAL).await;
    }
}

fn lock_drained(inbox: &Mutex<Inbox>) -> MutexGuard<'_, Inbox> {
    let mut inbox = inbox.lock().unwrap_or_else(PoisonError::into_inner);
    while let Some(next) = inbox.messages.as_mut().ok().and_then(try_next) {
        if let Err(failure) = next.and_then(|message| inbox.add(&message)) {
            inbox.messages = Err(failure);
        }
    }
    inbox
}

/// Returns the next message if it has already arrived. `unconstrained` keeps Tokio's scheduling budget from making the
/// queue look empty.
pub(super) fn try_next(messages: &mut PubSubStream) -> Option<Result<redis::Msg, Failure>> {
    unconstrained(messages.next()).now_or_never().map(|message| message.ok_or_else(broken))
}

impl Inbox {
    fn add(&mut self, message: &redis::Msg) -> Result<(), Failure> {
        let channel: Vec<u8> = message.get_channel()?;
        if channel == BARRIER_CHANNEL.as_bytes() {
            if message.get_payload_bytes() == EVENTS_LOST.as_bytes() {
                return Err(Failure::new(
                    "SourceChanged",
                    "the source may have lost notifications, so the copy starts over",
                ));
            }
            self.barrier.1 += u64::from(message.get_payload_bytes() == self.barrier.0.as_bytes());
        }
        let Some(Notification { db, key, event }) = Notification::parse(&channel, message.get_payload_bytes()) else {
            return Ok(());
        };
        self.received += 1;
        if event != b"keymiss" && !self.bridge.skips(key) && self.keys.insert(KeyName { db, name: key.to_vec() }) {
            self.bytes += key.len() + OVERHEAD_BYTES;
        }
        if self.bytes > WAITING_BYTES_MAX {
            let message = "the source changes keys faster than they are copied: add short-lived keys to skipKeys, or \
                move at a quieter time";
            return Err(Failure::new("SourceTooBusy", message));
        }
        Ok(())
    }
}

impl<'a> Notification<'a> {
    /// The channel is `__keyevent@DB__:EVENT` and the payload a key, or `__keyspace@DB__:KEY` and the payload an event.
    pub(super) fn parse(channel: &'a [u8], payload: &'a [u8]) -> Option<Self> {
        let mut parts = channel.splitn(2, |byte| *byte == b':');
        let (kind, db) = str::from_utf8(parts.next()?).ok()?.strip_suffix("__")?.split_once('@')?;
        let db = db.parse().ok()?;
        let rest = parts.next()?;
        match kind {
            "__keyevent" => Some(Self { db, key: payload, event: rest }),
            "__keyspace" => Some(Self { db, key: rest, event: payload }),
            _ => None,
        }
    }
}

pub(super) fn broken() -> Failure {
    let message = "the subscription to the source broke, so the copy starts over. If this repeats, raise the source's \
        client-output-buffer-limit for pubsub";
    Failure::new("SourceUnreachable", message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bridge::server::garbled;

    #[test]
    fn both_kinds_of_channel_name_any_key() {
        let channel = b"__keyspace@12__:a:\xff__:";
        let key = b"a:\xff__:";
        let expected = Some(Notification { db: 12, key, event: b"set" });
        assert_eq!(Notification::parse(channel, b"set"), expected);
        assert_eq!(Notification::parse(b"__keyevent@12__:set", key), expected);
        for channel in garbled(channel) {
            assert!(Notification::parse(&channel, b"set").is_none_or(|found| channel.ends_with(found.key)));
        }
    }
}
