//! Wraps a client's stream in `AsyncRead` and `AsyncWrite`. It counts the bytes, and records when the client stops
//! reading.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::BUFFER_BYTES;
use crate::net::stream::ClientStream;
use crate::state::registry::{Client, MemoryUsage};
use crate::state::thread::Thread;

pub(crate) struct Socket {
    stream: ClientStream,
    thread: Rc<Thread>,
    client: Arc<Client>,
    /// Decrypted bytes that did not fit into hyper's buffer. Those before `taken` were already delivered.
    decrypted: Vec<u8>,
    taken: usize,
    /// Whether anything was written since the last flush.
    has_written: bool,
}

impl Socket {
    pub(crate) fn new(stream: ClientStream, thread: Rc<Thread>, client: Arc<Client>) -> Self {
        Self { stream, thread, client, decrypted: Vec::new(), taken: 0, has_written: false }
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, thread, client, decrypted, taken, .. } = self.get_mut();
        let before = into.filled().len();
        if let ClientStream::Plain(socket) = stream {
            ready!(Pin::new(socket).poll_read(cx, into))?;
        } else {
            if decrypted.is_empty() {
                ready!(stream.poll_read_buf(cx, decrypted))?;
            }
            let rest = decrypted.get(*taken..).unwrap_or_default();
            let part = rest.get(..into.remaining()).unwrap_or(rest);
            into.put_slice(part);
            *taken += part.len();
            if *taken == decrypted.len() {
                (*decrypted, *taken) = (Vec::new(), 0);
            }
        }
        if let count @ 1.. = into.filled().len() - before {
            thread.record_read(client, count);
        }
        Poll::Ready(Ok(()))
    }
}

/// Supports vectored writes, so that hyper does not copy a large body into a buffer that it would retain.
impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, thread, client, has_written, .. } = self.get_mut();
        let written = match stream {
            ClientStream::Plain(socket) => Pin::new(socket).poll_write_vectored(cx, parts),
            // hyper retries with the same unwritten bytes, which the TLS stream requires.
            tls => tls.poll_write(cx, parts.iter().find(|part| !part.is_empty()).map_or(&[], |part| part)),
        };
        *has_written |= written.is_ready();
        thread.record_write(client, written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// hyper calls this once it has nothing left to write, so the response no longer counts as client memory.
    fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.has_written) {
            self.client.record_memory(MemoryUsage { total: BUFFER_BYTES, ..MemoryUsage::default() });
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream.shutdown_write();
        Poll::Ready(Ok(()))
    }
}
