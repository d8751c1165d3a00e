//! Holds back messages, keyspace notifications and invalidations until the write behind them is committed.
//!
//! A client that hears of a write may read it at any copy, so it must hear of it no sooner than the writer gets its
//! reply. Items leave in the order of their writes.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering, fence};

use parking_lot::Mutex;
use ringmaster_replica::{Access, Answer, Gate, Ticket, TicketKind};
use ringmaster_ring::{Seq, ShardEpoch};
use ringmaster_runtime::env::boot_now;
use tokio::sync::Notify;

/// Once the outbox holds this much, a connection that waits for a commit executes nothing more.
const BYTES_MAX: usize = 16 << 20;
/// About how much an item takes besides its content.
const ITEM_BYTES: usize = 128;

/// The record that has to be committed first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Due {
    lineage: u64,
    after: Seq,
}

impl Due {
    pub(crate) fn of((ticket, after): (Ticket, Seq)) -> Self {
        Self { lineage: ticket.lineage, after }
    }

    /// The gate answers for a write without regard to its epoch.
    fn ticket(self) -> Ticket {
        Ticket { epoch: ShardEpoch(0), lineage: self.lineage, kind: TicketKind::Write }
    }
}

/// What became of the write behind an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Committed,
    /// The write may have been lost in a failover.
    Unknown,
}

struct Item {
    due: Due,
    bytes: usize,
    send: Box<dyn FnOnce(Outcome) + Send>,
}

pub(crate) struct Outbox {
    gate: Arc<Gate>,
    /// Sorted by `due`. Items are sent under this lock, which keeps them in order.
    items: Mutex<VecDeque<Item>>,
    /// Reaches 0 only after the last item was sent.
    bytes: AtomicUsize,
    gate_changed: Notify,
}

impl Outbox {
    pub(super) fn new(gate: Arc<Gate>) -> Self {
        Self { gate, items: Mutex::default(), bytes: AtomicUsize::new(0), gate_changed: Notify::new() }
    }

    /// The condition that a record of this member's current log is committed.
    pub(super) fn due(&self, after: Seq) -> Due {
        Due::of((self.gate.ticket(Access::Write), after))
    }

    /// Calls `send` once `due` is decided, which may be at once. `send` must not use the outbox.
    pub(super) fn hold(&self, due: Due, bytes: usize, send: impl FnOnce(Outcome) + Send + 'static) {
        let mut items = self.items.lock();
        let bytes = bytes.saturating_add(ITEM_BYTES);
        let index = items.partition_point(|item| item.due <= due);
        items.insert(index, Item { due, bytes, send: Box::new(send) });
        self.bytes.fetch_add(bytes, Ordering::SeqCst);
        if index == 0 {
            // Either this check sees the gate's next change, or its publisher sees this item.
            fence(Ordering::SeqCst);
            self.send_decided(&mut items);
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.load(Ordering::Acquire) == 0
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > BYTES_MAX
    }

    /// Whether something that is due with or before `due` is still held.
    pub(crate) fn holds_until(&self, due: Due) -> bool {
        !self.is_empty() && self.items.lock().front().is_some_and(|first| first.due <= due)
    }

    /// Whether the write may have been lost.
    pub(crate) fn is_abandoned(&self, due: Due) -> bool {
        self.gate.answer(&due.ticket(), due.after, boot_now()) == Answer::Close
    }

    /// Sends the items whose writes are decided. A connection calls it before it writes replies, so that a client which
    /// has a write's reply finds its messages under way.
    #[inline]
    pub(crate) fn release(&self) {
        if !self.is_empty() {
            self.send_decided(&mut self.items.lock());
        }
    }

    /// Call this after publishing the gate and a fence. The publisher itself sends nothing, because it replicates.
    pub(super) fn wake(&self) {
        if !self.is_empty() {
            self.gate_changed.notify_one();
        }
    }

    /// Sends the items for which no connection waits, such as those of expired keys. Runs on one serving thread.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.gate_changed.notified().await;
            self.release();
        }
    }

    #[cold]
    fn send_decided(&self, items: &mut VecDeque<Item>) {
        let gate = self.gate.snapshot(boot_now());
        while let Some(due) = items.front().map(|item| item.due) {
            let outcome = match gate.answer(&due.ticket(), due.after) {
                Answer::Wait => return,
                Answer::Send => Outcome::Committed,
                Answer::Rerun | Answer::Close => Outcome::Unknown,
            };
            if let Some(Item { bytes, send, .. }) = items.pop_front() {
                send(outcome);
                self.bytes.fetch_sub(bytes, Ordering::Release);
            }
        }
        items.shrink_to(64);
    }
}

impl fmt::Debug for Outbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outbox").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}
