//! A client's byte stream: a socket, a TLS session, or a sidecar's [`Link`] over either. For a plain socket, each method
//! only calls the socket.
//!
//! This module hides two ways in which TLS differs from a socket. First, decrypted bytes may be buffered while the
//! socket is not readable. Every read therefore returns all of them, and only the handshake may leave some behind.
//! Second, bytes may be encrypted before the socket accepts them. They count as written only once the socket has
//! accepted all of them, so a caller with nothing left to write may close the connection. Until then the caller must
//! retry with the same bytes.

use std::cell::RefCell;
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, Read, Write};
use std::net::Shutdown;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustls::{Connection, IoState};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use super::link::Link;

/// How many bytes are encrypted at a time. A connection whose socket is full holds these twice, as plaintext and as
/// ciphertext.
const ENCRYPT_CHUNK_BYTES: usize = 32 << 10;
/// The maximum number of parts in one vectored write.
const WRITE_PARTS_MAX: usize = 64;
/// The minimum and maximum size of a socket read.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 64 << 10;
/// The memory use of an idle connection's TLS state, in bytes.
const TLS_BYTES: usize = 6 << 10;

thread_local! {
    /// Holds bytes from the socket until they are decrypted. rustls alone would make a system call for every 4 KiB.
    static CIPHERTEXT: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES_MAX]);
}

#[derive(Debug)]
pub(crate) enum ClientStream {
    Plain(TcpStream),
    Tls(Box<TlsStream>),
    Sidecar(Rc<Link>),
}

#[derive(Debug)]
pub(crate) struct TlsStream {
    socket: TcpStream,
    session: Connection,
    unsent: UnsentBytes,
    /// The session has decrypted bytes or the peer's `close_notify`, and must be read before the socket.
    has_buffered: bool,
}

/// The bytes that are encrypted but not yet written to the socket.
#[derive(Debug, Default)]
struct UnsentBytes {
    /// How many bytes at the start of the last write's plaintext are already encrypted.
    len: usize,
    /// In debug builds, the plaintext's hash, to check that the caller retries with the same bytes.
    hash: u64,
}

impl UnsentBytes {
    fn of(bytes: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        if cfg!(debug_assertions) {
            bytes.hash(&mut hasher);
        }
        Self { len: bytes.len(), hash: hasher.finish() }
    }
}

impl ClientStream {
    /// Wraps a socket whose TLS handshake is complete.
    pub(crate) fn over_tls(socket: TcpStream, session: impl Into<Connection>) -> Self {
        let mut session = session.into();
        // The peer's first request may have come with the end of the handshake.
        let has_more = |state: IoState| state.plaintext_bytes_to_read() > 0 || state.peer_has_closed();
        let has_buffered = session.process_new_packets().is_ok_and(has_more);
        Self::Tls(Box::new(TlsStream { socket, session, unsent: UnsentBytes::default(), has_buffered }))
    }

    pub(crate) fn is_over_tls(&self) -> bool {
        match self {
            Self::Plain(_) => false,
            Self::Tls(_) => true,
            Self::Sidecar(link) => link.is_over_tls(),
        }
    }

    /// The stream's memory use besides its socket, in bytes.
    pub(crate) fn held_bytes(&self) -> usize {
        match self {
            Self::Plain(_) => 0,
            Self::Tls(tls) => TLS_BYTES.saturating_add(tls.unsent.len),
            Self::Sidecar(link) => link.held_bytes(),
        }
    }

    /// `None` for a link, which is closed in its own way.
    fn socket(&self) -> Option<&TcpStream> {
        match self {
            Self::Plain(socket) => Some(socket),
            Self::Tls(tls) => Some(&tls.socket),
            Self::Sidecar(_) => None,
        }
    }

    #[inline]
    pub(crate) fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Plain(socket) => socket.poll_read_ready(cx),
            Self::Tls(tls) if tls.has_buffered => Poll::Ready(Ok(())),
            Self::Tls(tls) => tls.socket.poll_read_ready(cx),
            Self::Sidecar(link) => link.poll_read_ready(cx),
        }
    }

    /// Reads the available bytes until `into` is full. `into` grows if more than that was decrypted.
    #[inline]
    pub(crate) fn poll_read_buf(&mut self, cx: &mut Context<'_>, into: &mut Vec<u8>) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(socket) => pin!(socket.read_buf(into)).poll(cx),
            Self::Tls(tls) => tls.poll_read(cx, into),
            Self::Sidecar(link) => link.poll_read_buf(cx, into),
        }
    }

    #[inline]
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(socket) => Pin::new(socket).poll_write(cx, bytes),
            Self::Tls(tls) => tls.poll_write(cx, bytes),
            Self::Sidecar(_) => self.poll_write_parts(cx, std::iter::once(bytes)),
        }
    }

    /// Like [`poll_write`](Self::poll_write), for the concatenation of `parts`.
    pub(crate) fn poll_write_parts<'a>(
        &mut self,
        cx: &mut Context<'_>,
        parts: impl Iterator<Item = &'a [u8]>,
    ) -> Poll<io::Result<usize>> {
        let parts = parts.take(WRITE_PARTS_MAX);
        match self {
            Self::Plain(socket) => {
                Pin::new(socket).poll_write_vectored(cx, &parts.map(io::IoSlice::new).collect::<Vec<_>>())
            }
            Self::Tls(tls) => {
                // Each part alone would take a TLS record and a system call.
                let mut chunk = Vec::with_capacity(ENCRYPT_CHUNK_BYTES);
                for part in parts {
                    let room = ENCRYPT_CHUNK_BYTES.saturating_sub(chunk.len());
                    chunk.extend_from_slice(part.get(..room).unwrap_or(part));
                }
                tls.poll_write(cx, &chunk)
            }
            Self::Sidecar(link) => {
                ready!(link.poll_write_ready(cx))?;
                Poll::Ready(link.try_write(parts))
            }
        }
    }

    /// Whether the peer has closed its sending side, even if unread bytes are left.
    pub(crate) fn has_peer_closed(&self, cx: &mut Context<'_>) -> bool {
        if let Self::Sidecar(link) = self {
            return link.has_peer_closed(cx);
        }
        self.socket().is_some_and(|socket| {
            matches!(pin!(socket.ready(Interest::READABLE)).poll(cx), Poll::Ready(Ok(ready)) if ready.is_read_closed())
        })
    }

    pub(crate) async fn readable(&self) -> io::Result<()> {
        poll_fn(|cx| self.poll_read_ready(cx)).await
    }

    pub(crate) async fn writable(&self) -> io::Result<()> {
        poll_fn(|cx| match self {
            Self::Plain(socket) => socket.poll_write_ready(cx),
            Self::Tls(tls) => tls.socket.poll_write_ready(cx),
            Self::Sidecar(link) => link.poll_write_ready(cx),
        })
        .await
    }

    pub(crate) fn try_read_buf(&mut self, into: &mut Vec<u8>) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => {
                let count = socket.try_read_buf(into)?;
                if count > 0 && into.len() < into.capacity() {
                    // The socket is drained. Clear tokio's readiness flag, which saves the system call that would find
                    // that out.
                    drop(socket.try_io::<()>(Interest::READABLE, || Err(io::ErrorKind::WouldBlock.into())));
                }
                Ok(count)
            }
            Self::Tls(tls) => {
                let TlsStream { socket, session, has_buffered, .. } = &mut **tls;
                receive(session, has_buffered, &mut TrySocket(socket), into)
            }
            Self::Sidecar(link) => link.try_read_buf(into),
        }
    }

    pub(crate) fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.try_write(bytes),
            Self::Tls(tls) => {
                let TlsStream { socket, session, unsent, .. } = &mut **tls;
                send(session, unsent, &mut TrySocket(socket), bytes)
            }
            Self::Sidecar(link) => link.try_write(std::iter::once(bytes)),
        }
    }

    /// Holds back the next write, so that it shares a packet with the FIN.
    pub(crate) fn cork(&self) {
        let _best_effort = self.socket().map(|socket| SockRef::from(socket).set_tcp_cork(true));
    }

    /// Makes the close a TCP reset, so that the peer's next write fails. Bytes that are still unsent are lost.
    pub(crate) fn reset_on_close(&self) {
        let _best_effort = self.socket().map(|socket| SockRef::from(socket).set_linger(Some(Duration::ZERO)));
    }

    /// Shuts down the sending side. The peer may continue to send.
    pub(crate) fn shutdown_write(&mut self) {
        if let Self::Tls(tls) = self {
            tls.send_close_notify();
        }
        // This fails only if the peer has disconnected, which is detected elsewhere.
        let _ = self.socket().map(|socket| SockRef::from(socket).shutdown(Shutdown::Write));
    }

    /// Reads and discards the input until the peer closes the connection.
    pub(crate) async fn discard_to_end(&self, chunk_bytes: usize) {
        let Some(socket) = self.socket() else { return };
        let mut scratch = vec![0; chunk_bytes];
        while socket.readable().await.is_ok() {
            match socket.try_read(&mut scratch) {
                Ok(0) => break,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => break,
                Ok(_) | Err(_) => {}
            }
        }
    }
}

impl TlsStream {
    fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut Vec<u8>) -> Poll<io::Result<usize>> {
        let Self { socket, session, has_buffered, .. } = self;
        as_poll(receive(session, has_buffered, &mut PollSocket { socket, cx }, into))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { socket, session, unsent, .. } = self;
        as_poll(send(session, unsent, &mut PollSocket { socket, cx }, bytes))
    }

    /// Sends `close_notify`, by which a client distinguishes a clean close from a truncation.
    fn send_close_notify(&mut self) {
        self.session.send_close_notify();
        // Try only once. The alert is short, and if the socket is full, the peer is not reading anyway.
        let _ = self.session.write_tls(&mut TrySocket(&self.socket));
    }
}

impl Drop for TlsStream {
    fn drop(&mut self) {
        self.send_close_notify();
    }
}

fn as_poll(outcome: io::Result<usize>) -> Poll<io::Result<usize>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        outcome => Poll::Ready(outcome),
    }
}

/// Reads and decrypts the available bytes until `into` is full. Returns 0 when the peer has closed, with or without
/// `close_notify`: RESP's framing reveals a truncated request.
fn receive(
    session: &mut Connection,
    has_buffered: &mut bool,
    socket: &mut dyn Read,
    into: &mut Vec<u8>,
) -> io::Result<usize> {
    let room = into.capacity().saturating_sub(into.len()).max(1);
    let mut taken = if *has_buffered { decrypt(session, has_buffered, &[], into)? } else { 0 };
    CIPHERTEXT.with_borrow_mut(|ciphertext| {
        while taken < room && !*has_buffered {
            let wanted = room.saturating_sub(taken).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
            let count = match socket.read(ciphertext.get_mut(..wanted).unwrap_or_default()) {
                Ok(0) => break,
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && taken > 0 => break,
                Err(error) => return Err(error),
            };
            taken = taken.saturating_add(decrypt(
                session,
                has_buffered,
                ciphertext.get(..count).unwrap_or_default(),
                into,
            )?);
            // A short read means that the socket is drained.
            if count < wanted && taken > 0 {
                break;
            }
        }
        Ok(taken)
    })
}

/// Decrypts `bytes`, and appends all available plaintext to `into`. Returns the number of bytes appended.
fn decrypt(
    session: &mut Connection,
    has_buffered: &mut bool,
    mut bytes: &[u8],
    into: &mut Vec<u8>,
) -> io::Result<usize> {
    let mut taken: usize = 0;
    loop {
        // rustls would treat an empty read as the end of the stream.
        if !bytes.is_empty() {
            session.read_tls(&mut bytes)?;
        }
        let state = session.process_new_packets().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        taken = taken.saturating_add(take_decrypted(session, into));
        // The peer may leave the socket open after `close_notify`. The next read must still report the end of the
        // stream.
        *has_buffered = state.peer_has_closed();
        if bytes.is_empty() || *has_buffered {
            return Ok(taken);
        }
    }
}

fn take_decrypted(session: &mut Connection, into: &mut Vec<u8>) -> usize {
    let mut reader = session.reader();
    let mut taken: usize = 0;
    // An error means that no plaintext is available now, or that the stream has ended.
    while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
        let count = chunk.len();
        into.extend_from_slice(chunk);
        reader.consume(count);
        taken = taken.saturating_add(count);
    }
    taken
}

/// Encrypts the first chunk of `bytes`, unless the previous call already did, and sends it. Returns how many plaintext
/// bytes were sent.
fn send(session: &mut Connection, unsent: &mut UnsentBytes, socket: &mut dyn Write, bytes: &[u8]) -> io::Result<usize> {
    if unsent.len == 0 {
        let first = bytes.get(..ENCRYPT_CHUNK_BYTES).unwrap_or(bytes);
        let encrypted = session.writer().write(first)?;
        *unsent = UnsentBytes::of(first.get(..encrypted).unwrap_or(first));
    }
    debug_assert!(
        bytes.get(..unsent.len).is_some_and(|again| UnsentBytes::of(again).hash == unsent.hash),
        "other bytes are offered than those that are encrypted"
    );
    while session.wants_write() {
        if session.write_tls(socket)? == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }
    Ok(std::mem::take(unsent).len)
}

/// A socket as `Read` and `Write` that wakes its task when an operation that would have blocked can proceed.
struct PollSocket<'a, 'b> {
    socket: &'a mut TcpStream,
    cx: &'a mut Context<'b>,
}

impl PollSocket<'_, '_> {
    fn to_result<T>(polled: Poll<io::Result<T>>) -> io::Result<T> {
        match polled {
            Poll::Ready(outcome) => outcome,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

impl Read for PollSocket<'_, '_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut room = ReadBuf::new(into);
        let read = tokio::io::AsyncRead::poll_read(Pin::new(&mut *self.socket), self.cx, &mut room);
        Self::to_result(read)?;
        Ok(room.filled().len())
    }
}

impl Write for PollSocket<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Self::to_result(Pin::new(&mut *self.socket).poll_write(self.cx, bytes))
    }

    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        match parts {
            // `writev` takes a slower path through the kernel than `send`.
            [record] => self.write(record),
            _ => Self::to_result(Pin::new(&mut *self.socket).poll_write_vectored(self.cx, parts)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A socket as non-blocking `Read` and `Write`, which registers no waker.
struct TrySocket<'a>(&'a TcpStream);

impl Read for TrySocket<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(into)
    }
}

impl Write for TrySocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        match parts {
            [record] => self.write(record),
            _ => self.0.try_write_vectored(parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
