//! The bytes that wait for the application to read them. Usually that is one read from the link at most.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::AsyncWrite;
use tokio::time::{Sleep, sleep};

use crate::frames::CHUNK_BYTES_MAX;
use crate::link::poll_write_all;

/// How long the application may take for one chunk that was read ahead. Members have the same limit for their clients.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Output {
    /// What was read ahead, in chunks, so that writing a part does not move all the rest.
    older: VecDeque<Vec<u8>>,
    newest: Vec<u8>,
    stall: Option<Pin<Box<Sleep>>>,
}

impl Output {
    /// The buffer to which further bytes are appended.
    pub(crate) fn end(&mut self) -> &mut Vec<u8> {
        if self.newest.len() >= CHUNK_BYTES_MAX {
            let full = std::mem::take(&mut self.newest);
            self.older.extend(full.chunks(CHUNK_BYTES_MAX).map(<[u8]>::to_vec));
            self.newest = self.older.pop_back_if(|last| last.len() < CHUNK_BYTES_MAX).unwrap_or_default();
        }
        &mut self.newest
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.older.len() * CHUNK_BYTES_MAX + self.newest.capacity()
    }

    /// Writes and removes all bytes. Fails with `TimedOut` if the application does not take what was read ahead.
    pub(crate) fn poll_flush(
        &mut self,
        application: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while let Some(oldest) = self.older.front_mut() {
            if poll_write_all(application, oldest, cx)?.is_pending() {
                ready!(self.stall.get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT))).as_mut().poll(cx));
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.older.pop_front();
            self.stall = None;
        }
        poll_write_all(application, &mut self.newest, cx)
    }
}
