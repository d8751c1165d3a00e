//! One connection to a server of the source. It sends encoded requests, and returns whole replies without decoding
//! them.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use futures::FutureExt;
use ringmaster_ring::frames::ReplyFramer;
use ringmaster_source::Stream;
use tokio::io::{AsyncReadExt, AsyncWrite};

use crate::net::requests::Requests;

const READ_BYTES: usize = 4 << 10;
/// The input buffer is freed after a reply that is longer than this.
const RETAINED_BYTES_MAX: usize = 64 << 10;
pub(super) const REPLY_TOO_LARGE: io::ErrorKind = io::ErrorKind::QuotaExceeded;

pub(super) struct SourceConnection {
    stream: Stream,
    output: BytesMut,
    input: BytesMut,
    frames: ReplyFramer,
    /// How much of the input belongs to the reply that is not complete yet.
    framed: usize,
    reply_bytes_max: usize,
}

impl SourceConnection {
    pub(super) fn new(stream: Stream, reply_bytes_max: usize) -> Self {
        let (output, input, frames) = Default::default();
        Self { stream, output, input, frames, framed: 0, reply_bytes_max }
    }

    pub(super) fn queue(&mut self, args: &[&[u8]]) {
        let mut request = Requests::default();
        request.add(args);
        self.queue_all(&request);
    }

    pub(super) fn queue_all(&mut self, requests: &Requests) {
        self.output.extend_from_slice(requests.wire());
    }

    /// Sends the queued requests while it waits for the next reply. Cancel-safe.
    pub(super) async fn reply(&mut self) -> io::Result<Vec<u8>> {
        poll_fn(|cx| {
            // Ignore a failed write: the replies that have arrived are still valid, and the read fails after them.
            let _ = self.poll_send(cx);
            self.poll_reply(cx)
        })
        .await
    }

    /// Whether the server has closed a connection on which no reply is due.
    pub(super) fn is_closed(&mut self) -> bool {
        tokio::task::unconstrained(self.reply()).now_or_never().is_some()
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.output.advance(count),
            }
        }
        self.output = BytesMut::new();
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Vec<u8>>> {
        let not_resp = |_| io::Error::other("its reply is not RESP");
        loop {
            while let Some(piece) =
                self.frames.next(self.input.get(self.framed..).unwrap_or_default()).map_err(not_resp)?
            {
                self.framed += piece.len;
                if piece.ends {
                    let reply = self.input.split_to(std::mem::take(&mut self.framed));
                    if reply.len() > RETAINED_BYTES_MAX {
                        self.input = BytesMut::from(&*self.input);
                    }
                    return Poll::Ready(Ok(reply.into()));
                }
            }
            if self.input.len() > self.reply_bytes_max {
                return Poll::Ready(Err(io::Error::new(
                    REPLY_TOO_LARGE,
                    "its reply exceeds client-output-buffer-limit",
                )));
            }
            self.input.reserve(READ_BYTES);
            if ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx))? == 0 {
                return Poll::Ready(Err(io::Error::other("it closed the connection")));
            }
        }
    }
}
