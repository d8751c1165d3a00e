//! The sidecar's end of a link: it queues frames for a member, and decodes the member's.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::frames::{CHUNK_BYTES_MAX, Decoder, InvalidFrame, Kind};
use crate::memory::Share;

/// An empty buffer that is larger than this is freed: most connections are idle most of the time.
pub(crate) const IDLE_BYTES_MAX: usize = 512;

thread_local! {
    /// All connections of a thread read into this buffer.
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; CHUNK_BYTES_MAX]);
}

pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {
    fn socket(&self) -> &TcpStream;
}

impl Duplex for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }
}

impl Duplex for TlsStream<TcpStream> {
    fn socket(&self) -> &TcpStream {
        self.get_ref().0
    }
}

/// A socket, with or without TLS.
pub(crate) type Stream = Box<dyn Duplex>;

pub(crate) struct Link {
    stream: Stream,
    /// Identifies the member's process.
    pub(crate) process: u64,
    decoder: Decoder,
    read_bytes_max: usize,
    output: Vec<u8>,
    sending: Sending,
    /// Whether any byte has arrived since this was last cleared.
    pub(crate) was_heard: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Sending {
    Open,
    /// The sending side is shut down once the output is written.
    Finishing,
    Finished,
    /// A write has failed. The member's last frames can still be read.
    Broken,
}

impl Link {
    pub(crate) fn new(stream: Stream, process: u64) -> Self {
        Self {
            stream,
            process,
            decoder: Decoder::default(),
            read_bytes_max: CHUNK_BYTES_MAX,
            output: Vec::new(),
            sending: Sending::Open,
            was_heard: false,
        }
    }

    /// Queues a frame, unless the link takes no more.
    pub(crate) fn send(&mut self, kind: Kind, payload: &[u8]) {
        if self.sending == Sending::Open {
            kind.encode(payload, &mut self.output);
        }
    }

    /// Shuts down the sending side after the queued frames.
    pub(crate) fn finish(&mut self) {
        if self.sending == Sending::Open {
            self.sending = Sending::Finishing;
        }
    }

    /// Makes the kernel discard unsent input when the link is dropped. It would otherwise keep trying for minutes, and
    /// deliver a write long after its connection was closed.
    pub(crate) fn abort(&self) {
        drop(SockRef::from(self.stream.socket()).set_linger(Some(Duration::ZERO)));
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.sending == Sending::Broken
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.output.capacity() + self.decoder.held_bytes()
    }

    /// Makes the next reads fit the memory that is left.
    pub(crate) fn limit_to(&mut self, memory: &Share<'_>) {
        self.read_bytes_max = memory.read_bytes_max();
        self.decoder.ticket_bytes_max = memory.ticket_bytes_max();
    }

    pub(crate) fn is_between_frames(&self) -> bool {
        self.decoder.is_between_frames()
    }

    /// Writes the queued frames. Returns whether the link can take more now.
    pub(crate) fn flush(&mut self, cx: &mut Context<'_>) -> bool {
        if matches!(self.sending, Sending::Finished | Sending::Broken) {
            return false;
        }
        let Poll::Ready(flushed) = self.poll_flush(cx) else { return false };
        if flushed.is_err() {
            (self.sending, self.output) = (Sending::Broken, Vec::new());
        } else if self.sending == Sending::Finishing {
            self.sending = Sending::Finished;
        }
        self.sending == Sending::Open
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(poll_write_all(&mut self.stream, &mut self.output, cx))?;
        let stream = Pin::new(&mut self.stream);
        if self.sending == Sending::Finishing { stream.poll_shutdown(cx) } else { stream.poll_flush(cx) }
    }

    /// Reads once, and passes the frames to `handle`. Fails when the link has ended.
    pub(crate) fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        handle: impl FnMut(Kind, &[u8]) -> Result<(), InvalidFrame>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, decoder, read_bytes_max, was_heard, .. } = self;
        poll_read(stream, cx, *read_bytes_max, |bytes| {
            *was_heard = true;
            if bytes.is_empty() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(decoder.feed(bytes, handle)?) }
        })
    }
}

/// Reads once, and passes the bytes to `take`. They are empty at the end of the stream, and after an error.
pub(crate) fn poll_read<T>(
    stream: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
    bytes_max: usize,
    take: impl FnOnce(&[u8]) -> T,
) -> Poll<T> {
    SCRATCH.with_borrow_mut(|scratch| {
        let mut buffer = ReadBuf::new(scratch.split_at_mut(bytes_max.min(CHUNK_BYTES_MAX)).0);
        Pin::new(stream).poll_read(cx, &mut buffer).map(|_| take(buffer.filled()))
    })
}

/// Writes and removes all of `output`.
pub(crate) fn poll_write_all(
    stream: &mut (impl AsyncWrite + Unpin),
    output: &mut Vec<u8>,
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    while !output.is_empty() {
        match ready!(Pin::new(&mut *stream).poll_write(cx, output))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            count => drop(output.drain(..count)),
        }
    }
    if output.capacity() > IDLE_BYTES_MAX {
        *output = Vec::new();
    }
    Poll::Ready(Ok(()))
}
