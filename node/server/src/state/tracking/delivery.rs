//! Sends invalidations to clients.
//!
//! The invalidations caused by one request are sent together when it finishes. A BCAST client then gets one message for
//! each prefix, and a blocked client that the request has served gets its reply first. The table forgets a key's
//! readers when the key changes, but their invalidations wait in the outbox until that change is committed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringmaster_engine::ReplyBuf;

use super::Tracker;
use crate::state::mail::{Message, encode};
use crate::state::outbox::Due;
use crate::state::registry::Client;

/// The channel on which RESP2 connections get redirected invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";
/// A batch is sent early once it holds about this much.
const BATCH_BYTES_MAX: usize = 1 << 20;

type Keys = Vec<Box<[u8]>>;

#[derive(Default)]
struct Pending {
    /// By client id and the index of the BCAST prefix.
    keys: BTreeMap<(u64, Option<usize>), (Arc<Tracker>, Keys)>,
    bytes: usize,
    /// The last write among the causes.
    due: Option<Due>,
}

thread_local! {
    /// The ID of the client whose changes the open batch collects, if a batch is open.
    static WRITER: Cell<Option<u64>> = const { Cell::new(None) };
    /// The write that causes the invalidations which are being made.
    static DUE: Cell<Option<Due>> = const { Cell::new(None) };
    static PENDING: RefCell<Pending> = RefCell::default();
}

/// Attributes this thread's changes to one client, and holds their invalidations back until this guard is dropped.
pub(crate) struct Batch(());

impl Batch {
    pub(crate) fn begin(writer: u64) -> Self {
        resume(Some(writer));
        Self(())
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        suspend();
    }
}

/// The client whose request this thread executes, or 0.
pub(crate) fn writer() -> u64 {
    WRITER.get().unwrap_or(0)
}

/// Closes the open batch while a script yields the thread. Returns the argument for [`resume`].
pub(crate) fn suspend() -> Option<u64> {
    send_pending();
    WRITER.take()
}

pub(crate) fn resume(writer: Option<u64>) {
    WRITER.set(writer);
}

/// Holds back the invalidations that `invalidate` makes until `due` is decided.
pub(crate) fn delay_until(due: Due, invalidate: impl FnOnce()) {
    DUE.set(Some(due));
    invalidate();
    DUE.set(None);
}

fn send_pending() {
    let Pending { keys, bytes, due } = PENDING.take();
    let Some(first) = keys.values().next().map(|(tracker, _)| Arc::clone(tracker)) else { return };
    first.send_when(due, bytes, move || {
        for (tracker, mut keys) in keys.into_values() {
            if tracker.options.broadcast {
                keys.sort_unstable();
                keys.dedup();
                tracker.send(Some(&keys));
            } else {
                keys.chunks(1).for_each(|key| tracker.send(Some(key)));
            }
        }
    });
}

impl Tracker {
    /// Tells the client to drop its whole cache.
    pub(crate) fn flush(self: &Arc<Self>) {
        send_pending();
        let tracker = Arc::clone(self);
        self.send_when(DUE.get(), 0, move || tracker.send(None));
    }

    /// Calls `send` even if the write may have been lost: a needless invalidation does no harm.
    fn send_when(&self, due: Option<Due>, bytes: usize, send: impl FnOnce() + Send + 'static) {
        match due {
            Some(due) => self.outbox.hold(due, bytes, |_| send()),
            None => send(),
        }
    }

    pub(super) fn invalidate(self: &Arc<Self>, key: &[u8], prefix: Option<usize>) {
        let is_full = PENDING.with_borrow_mut(|pending| {
            let (_, keys) = pending.keys.entry((self.client.id, prefix)).or_insert((Arc::clone(self), Vec::new()));
            keys.push(key.into());
            pending.bytes += key.len() + size_of::<Box<[u8]>>();
            pending.due = pending.due.max(DUE.get());
            pending.bytes > BATCH_BYTES_MAX
        });
        if is_full || WRITER.get().is_none() {
            send_pending();
        }
    }

    /// The connection that gets the invalidations. REDIRECT never reaches into another namespace.
    pub(crate) fn target(&self) -> Option<Arc<Client>> {
        let Some(id) = self.options.redirect else { return Some(Arc::clone(&self.client)) };
        self.registry.find(id).filter(|target| target.mail.namespace() == self.audience.namespace)
    }

    fn send(&self, keys: Option<&[Box<[u8]>]>) {
        let speaks_resp3 = |client: &Client| client.info.resp.load(Ordering::Relaxed) == 3;
        let (target, message) = match (self.target(), self.options.redirect) {
            (Some(target), _) if speaks_resp3(&target) => (target, invalidation(&[b"invalidate"], keys, b"_\r\n")),
            (Some(target), Some(_)) if target.is_subscriber() => {
                (target, invalidation(&[b"message", CHANNEL], keys, b"*-1\r\n"))
            }
            (None, Some(id)) if speaks_resp3(&self.client) => {
                let broken = |push: &mut ReplyBuf| {
                    push.push(2);
                    push.bulk(b"tracking-redir-broken");
                    push.integer(i64::try_from(id).unwrap_or(i64::MAX));
                };
                (Arc::clone(&self.client), encode(broken))
            }
            // Any other RESP2 connection would mistake a push for the reply to its next request.
            _ => return,
        };
        target.send(&message, usize::MAX);
    }
}

fn invalidation(head: &[&[u8]], keys: Option<&[Box<[u8]>]>, null: &[u8]) -> Message {
    encode(|push| {
        push.push(head.len() + 1);
        head.iter().for_each(|word| push.bulk(word));
        let Some(keys) = keys else { return push.raw(null) };
        push.array(keys.len());
        keys.iter().for_each(|key| push.bulk(key));
    })
}
