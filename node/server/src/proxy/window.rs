//! Limits a client's pooled requests in flight by the expected size of their replies.
//!
//! A pooled connection serves other clients too, so it cannot stop reading when one client is slow. The member has
//! to hold the reply to every request that it has sent.

use std::cell::Cell;

const WINDOW_BYTES: usize = 1 << 20;
/// The first estimate allows 32 requests in flight.
const REPLY_BYTES_FIRST: usize = WINDOW_BYTES / 32;
/// Long replies may follow short ones without warning, so no estimate allows more than 256 requests.
const REPLY_BYTES_MIN: usize = WINDOW_BYTES / 256;

/// Reads and writes are estimated separately, because the replies to writes say nothing about the size of values.
#[derive(Debug, Default)]
pub(super) struct ReplyWindow {
    reads: InFlight,
    writes: InFlight,
}

impl ReplyWindow {
    pub(super) fn is_full(&self) -> bool {
        self.reads.expected_bytes().saturating_add(self.writes.expected_bytes()) >= WINDOW_BYTES
    }

    /// Whether the last reply to a read would have filled the window by itself.
    pub(super) fn expects_large_reply(&self) -> bool {
        self.reads.reply_bytes.get() >= WINDOW_BYTES
    }

    pub(super) fn begin(&self, is_read: bool) {
        self.in_flight(is_read).requests.update(|count| count.saturating_add(1));
    }

    /// The estimate rises at once with a long reply, and falls gradually with short ones.
    pub(super) fn end(&self, is_read: bool, bytes: usize) {
        let InFlight { requests, reply_bytes } = self.in_flight(is_read);
        requests.update(|count| count.saturating_sub(1));
        reply_bytes.update(|last| last.saturating_sub(last / 16).max(bytes).clamp(REPLY_BYTES_MIN, WINDOW_BYTES));
    }

    fn in_flight(&self, is_read: bool) -> &InFlight {
        if is_read { &self.reads } else { &self.writes }
    }
}

#[derive(Debug)]
struct InFlight {
    requests: Cell<usize>,
    /// The expected size of each reply.
    reply_bytes: Cell<usize>,
}

impl InFlight {
    fn expected_bytes(&self) -> usize {
        self.requests.get().saturating_mul(self.reply_bytes.get())
    }
}

impl Default for InFlight {
    fn default() -> Self {
        Self { requests: Cell::new(0), reply_bytes: Cell::new(REPLY_BYTES_FIRST) }
    }
}
