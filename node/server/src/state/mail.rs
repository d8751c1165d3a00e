//! A connection's queue of pushes: pub/sub messages and key invalidations.
//!
//! Any thread may send to the queue, and the connection's task moves its content into the replies
//! ([`Client::take_mail`]). A connection that does not read is closed before its queue exceeds a limit. So messages are
//! lost only with the whole connection, never from the middle of it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use ringmaster_engine::{Protocol, ReplyBuf};
use ringmaster_runtime::feed::Namespace;

use super::pubsub::carry::Carry;
use super::pubsub::push::for_client;
use super::registry::Client;
use super::retirement::moving::MovingState;
use super::tracking::Options;

/// One message, encoded as a RESP3 push. RESP2 clients get an array with the same content.
pub(crate) type Message = Arc<[u8]>;

#[derive(Debug, Default)]
pub(crate) struct Mail {
    queue: Mutex<VecDeque<Message>>,
    /// The total size of the queued messages.
    bytes: AtomicUsize,
    namespace: Mutex<Namespace>,
    /// The connection carries requests from another member's proxy port.
    pub(crate) is_proxied: AtomicBool,
    /// The client gets no message that another member has published before this ring epoch. Its former primary has
    /// delivered those.
    pub(crate) since_epoch: AtomicU64,
    /// For CLIENT LIST.
    pub(crate) tracking: Mutex<Option<Options>>,
    /// Set by `CLIENT MAINT_NOTIFICATIONS`.
    pub(crate) moving: MovingState,
    pub(crate) carry: Carry,
}

impl Mail {
    pub(crate) fn namespace(&self) -> Namespace {
        *self.namespace.lock()
    }

    /// Returns whether the namespace changed.
    pub(crate) fn set_namespace(&self, namespace: Namespace) -> bool {
        std::mem::replace(&mut *self.namespace.lock(), namespace) != namespace
    }

    /// Removes all queued messages, and returns them with their total size.
    fn drain(&self) -> (VecDeque<Message>, usize) {
        let messages = std::mem::take(&mut *self.queue.lock());
        let bytes = messages.iter().map(|message| message.len()).sum();
        self.bytes.fetch_sub(bytes, Ordering::AcqRel);
        (messages, bytes)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

/// Encodes a push, for any number of connections.
pub(crate) fn encode(write: impl FnOnce(&mut ReplyBuf)) -> Message {
    let mut push = ReplyBuf::new(Protocol::Resp3);
    write(&mut push);
    push.take().into()
}

fn write_push(message: &[u8], reply: &mut ReplyBuf) {
    if reply.marks_pushes() {
        return reply.raw(message);
    }
    for_client(message, push_kind(reply.protocol()), |piece| reply.raw(piece));
}

/// The first byte of a push. RESP2 has no push type, so there it is an array.
pub(crate) fn push_kind(protocol: Protocol) -> u8 {
    if protocol == Protocol::Resp2 { b'*' } else { b'>' }
}

impl Client {
    /// Moves the queued messages into the replies, as pushes.
    pub(crate) fn take_mail(&self, reply: &mut ReplyBuf) {
        self.for_each_push(|message| write_push(message, reply));
    }

    /// Takes the pushes that the client gets now: carried ones, and then this member's own.
    #[inline]
    pub(crate) fn for_each_push(&self, mut write: impl FnMut(&[u8])) {
        let carry = &self.mail.carry;
        carry.take_due().iter().for_each(|message| write(message));
        self.take_messages().iter().filter(|message| carry.admit(message)).for_each(|message| write(message));
    }

    /// Takes the queued messages.
    pub(crate) fn take_messages(&self) -> VecDeque<Message> {
        if self.mail.bytes() == 0 {
            return VecDeque::new();
        }
        let (messages, bytes) = self.mail.drain();
        self.count_bytes(bytes.wrapping_neg());
        messages
    }

    /// Queues a message for this connection, or closes it if its unsent output would exceed `bytes_max`. Returns
    /// whether the message was queued.
    pub(crate) fn send(&self, message: &Message, bytes_max: usize) -> bool {
        let unsent = self.info.reply_bytes.load(Ordering::Relaxed).saturating_add(self.mail.bytes());
        if unsent.saturating_add(message.len()) > bytes_max {
            self.request_close();
            return false;
        }
        self.mail.bytes.fetch_add(message.len(), Ordering::AcqRel);
        self.count_bytes(message.len());
        let mut queue = self.mail.queue.lock();
        let was_empty = queue.is_empty();
        queue.push_back(Arc::clone(message));
        drop(queue);
        if was_empty {
            self.poke();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_push_is_an_array_where_the_protocol_has_no_pushes() {
        let message = encode(|push| {
            push.push(1);
            push.bulk(b">");
        });
        for (protocol, expected) in [(Protocol::Resp2, "*1\r\n$1\r\n>\r\n"), (Protocol::Resp3, ">1\r\n$1\r\n>\r\n")] {
            let mut reply = ReplyBuf::new(protocol);
            write_push(&message, &mut reply);
            assert_eq!(reply.as_bytes(), expected.as_bytes());
        }
    }
}
