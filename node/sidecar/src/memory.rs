//! Limits what all connections of a process hold in memory together, so that its container is not killed.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::frames::{CHUNK_BYTES_MAX, TICKET_BYTES_MAX};

/// Above this total, memory is *scarce*. The container's limit of 256Mi must also cover the sockets' buffers.
pub(crate) const TOTAL_BYTES_MAX: usize = 96 << 20;
/// Above this total, no connection reads ahead of its application.
const AHEAD_BYTES_MAX: usize = 64 << 20;
/// Connections with large tickets wait their turn to move, so that those tickets take this much at most.
pub(crate) const MOVING_TICKETS_BYTES_MAX: usize = 24 << 20;
/// While memory is scarce, a connection still reads, and keeps, this much at a time.
pub(crate) const SMALL_BYTES: usize = 4 << 10;

/// One connection's part of the total.
pub(crate) struct Share<'a> {
    total: &'a AtomicUsize,
    bytes: usize,
}

impl<'a> Share<'a> {
    pub(crate) fn new(total: &'a AtomicUsize) -> Self {
        Self { total, bytes: 0 }
    }

    pub(crate) fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            // The sum wraps around if the share shrinks.
            self.total.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
            self.bytes = bytes;
        }
    }

    pub(crate) fn is_scarce(&self) -> bool {
        self.total.load(Ordering::Relaxed) > TOTAL_BYTES_MAX
    }

    pub(crate) fn may_read_ahead(&self) -> bool {
        self.total.load(Ordering::Relaxed) < AHEAD_BYTES_MAX
    }

    pub(crate) fn read_bytes_max(&self) -> usize {
        if self.is_scarce() { SMALL_BYTES } else { CHUNK_BYTES_MAX }
    }

    pub(crate) fn ticket_bytes_max(&self) -> usize {
        if self.is_scarce() { SMALL_BYTES } else { TICKET_BYTES_MAX }
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}
