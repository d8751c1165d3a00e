//! A client's connection as bytes, with TLS or without. Without, each call is that of the socket and nothing else.
//!
//! With TLS two things differ from a socket, and are hidden here. Decrypted bytes may wait while the socket has nothing to read: a read hands on all that
//! there are, and only the handshake may leave some. And bytes may be encrypted before the socket takes them: they count as written once it has taken
//! all of them, so that whoever has nothing left to write may close the connection. Until then the same bytes have to be offered again.

use std::cell::RefCell;
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, Read, Write};
use std::net::Shutdown;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use rustls::{Connection, IoState};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

/// So much is encrypted at a time: what a connection that is full keeps twice.
const ENCRYPTED_AT_A_TIME: usize = 32 << 10;
/// So much is read at a time, at least and at most.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 64 << 10;
/// What a connection takes for TLS while it is idle, in bytes.
const TLS_BYTES: usize = 6 << 10;

thread_local! {
    /// What a socket gave, until it is decrypted. The library by itself would make a system call for every 4 KiB.
    static ARRIVED: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES_MAX]);
}

#[derive(Debug)]
pub(crate) enum ClientStream {
    Plain(TcpStream),
    Tls(Box<TlsStream>),
}

#[derive(Debug)]
pub(crate) struct TlsStream {
    socket: TcpStream,
    session: Connection,
    unsent: Unsent,
    /// It has decrypted bytes, or the peer's farewell, and is asked before the socket.
    holds: bool,
}

/// What is encrypted, and not yet with the socket.
#[derive(Debug, Default)]
struct Unsent {
    /// So many of the bytes that were offered last.
    len: usize,
    /// In debug builds, by this they are known again.
    hash: u64,
}

impl Unsent {
    fn of(bytes: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        if cfg!(debug_assertions) {
            bytes.hash(&mut hasher);
        }
        Self { len: bytes.len(), hash: hasher.finish() }
    }
}

impl ClientStream {
    /// After a handshake.
    pub(crate) fn over_tls(socket: TcpStream, session: impl Into<Connection>) -> Self {
        let mut session = session.into();
        // The peer's first request may have come with the end of the handshake.
        let has_more = |state: IoState| state.plaintext_bytes_to_read() > 0 || state.peer_has_closed();
        let holds = session.process_new_packets().is_ok_and(has_more);
        Self::Tls(Box::new(TlsStream { socket, session, unsent: Unsent::default(), holds }))
    }

    pub(crate) fn is_over_tls(&self) -> bool {
        matches!(self, Self::Tls(_))
    }

    /// What it takes besides its socket, in bytes.
    pub(crate) fn held_bytes(&self) -> usize {
        match self {
            Self::Plain(_) => 0,
            Self::Tls(tls) => TLS_BYTES.saturating_add(tls.unsent.len),
        }
    }

    fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(tls) => &tls.socket,
        }
    }

    #[inline]
    pub(crate) fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Tls(tls) if tls.holds => Poll::Ready(Ok(())),
            _ => self.socket().poll_read_ready(cx),
        }
    }

    /// Reads what there is until `into` is full. It grows where more than that was decrypted.
    #[inline]
    pub(crate) fn poll_read_buf(&mut self, cx: &mut Context<'_>, into: &mut Vec<u8>) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(socket) => pin!(socket.read_buf(into)).poll(cx),
            Self::Tls(tls) => tls.poll_read(cx, into),
        }
    }

    #[inline]
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(socket) => Pin::new(socket).poll_write(cx, bytes),
            Self::Tls(tls) => tls.poll_write(cx, bytes),
        }
    }

    /// Whether the peer has closed its side, behind whatever is not read yet.
    pub(crate) fn has_peer_ended(&self, cx: &mut Context<'_>) -> bool {
        let ready = pin!(self.socket().ready(Interest::READABLE));
        matches!(ready.poll(cx), Poll::Ready(Ok(ready)) if ready.is_read_closed())
    }

    pub(crate) async fn readable(&self) -> io::Result<()> {
        poll_fn(|cx| self.poll_read_ready(cx)).await
    }

    pub(crate) async fn writable(&self) -> io::Result<()> {
        self.socket().writable().await
    }

    pub(crate) fn try_read_buf(&mut self, into: &mut Vec<u8>) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => {
                let count = socket.try_read_buf(into)?;
                if count > 0 && into.len() < into.capacity() {
                    // The socket is drained. Unless tokio is told so, it costs another system call to find that out.
                    drop(socket.try_io::<()>(Interest::READABLE, || Err(io::ErrorKind::WouldBlock.into())));
                }
                Ok(count)
            }
            Self::Tls(tls) => {
                let TlsStream { socket, session, holds, .. } = &mut **tls;
                receive(session, holds, &mut AtOnce(socket), into)
            }
        }
    }

    pub(crate) fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.try_write(bytes),
            Self::Tls(tls) => {
                let TlsStream { socket, session, unsent, .. } = &mut **tls;
                send(session, unsent, &mut AtOnce(socket), bytes)
            }
        }
    }

    /// Holds back what is written next, so that it shares a packet with the end of the connection.
    pub(crate) fn cork(&self) {
        let _closes_all_the_same = SockRef::from(self.socket()).set_tcp_cork(true);
    }

    /// Makes the close a TCP reset, so that the peer's next write fails. Bytes that are still unsent are lost.
    pub(crate) fn reset_on_close(&self) {
        let _closes_all_the_same = SockRef::from(self.socket()).set_linger(Some(Duration::ZERO));
    }

    /// Tells the peer that nothing follows. It may go on sending.
    pub(crate) fn end_writing(&mut self) {
        if let Self::Tls(tls) = self {
            tls.say_farewell();
        }
        // If it fails, the peer has gone, which is noticed.
        let _ = SockRef::from(self.socket()).shutdown(Shutdown::Write);
    }

    /// Takes what the peer sends, and forgets it, until the peer ends.
    pub(crate) async fn read_to_end(&self, at_a_time: usize) {
        let mut heard = vec![0; at_a_time];
        let socket = self.socket();
        while socket.readable().await.is_ok() {
            match socket.try_read(&mut heard) {
                Ok(0) => break,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => break,
                Ok(_) | Err(_) => {}
            }
        }
    }
}

impl TlsStream {
    fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut Vec<u8>) -> Poll<io::Result<usize>> {
        let Self { socket, session, holds, .. } = self;
        as_poll(receive(session, holds, &mut Polled { socket, cx }, into))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { socket, session, unsent, .. } = self;
        as_poll(send(session, unsent, &mut Polled { socket, cx }, bytes))
    }

    /// Without it a client could not tell the end of the connection from a cut.
    fn say_farewell(&mut self) {
        self.session.send_close_notify();
        // It is short, and a socket that takes nothing more has a peer that does not listen.
        let _ = self.session.write_tls(&mut AtOnce(&self.socket));
    }
}

impl Drop for TlsStream {
    fn drop(&mut self) {
        self.say_farewell();
    }
}

fn as_poll(outcome: io::Result<usize>) -> Poll<io::Result<usize>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        outcome => Poll::Ready(outcome),
    }
}

/// Reads and decrypts what there is until `into` is full. 0 is the peer's end, whether it said farewell or not: RESP knows where a request ends.
fn receive(session: &mut Connection, holds: &mut bool, socket: &mut dyn Read, into: &mut Vec<u8>) -> io::Result<usize> {
    let room = into.capacity().saturating_sub(into.len()).max(1);
    let mut taken = if *holds { decrypt(session, holds, &[], into)? } else { 0 };
    ARRIVED.with_borrow_mut(|arrived| {
        while taken < room && !*holds {
            let wanted = room.saturating_sub(taken).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
            let count = match socket.read(arrived.get_mut(..wanted).unwrap_or_default()) {
                Ok(0) => break,
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && taken > 0 => break,
                Err(error) => return Err(error),
            };
            taken = taken.saturating_add(decrypt(session, holds, arrived.get(..count).unwrap_or_default(), into)?);
            // The socket has given all that it had.
            if count < wanted && taken > 0 {
                break;
            }
        }
        Ok(taken)
    })
}

/// Hands on what the session holds and what these bytes complete. Returns how much that is.
fn decrypt(session: &mut Connection, holds: &mut bool, mut bytes: &[u8], into: &mut Vec<u8>) -> io::Result<usize> {
    let mut taken: usize = 0;
    loop {
        // The library would take a read of nothing for the peer's end.
        if !bytes.is_empty() {
            session.read_tls(&mut bytes)?;
        }
        let state = session.process_new_packets().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        taken = taken.saturating_add(take_decrypted(session, into));
        // The peer may leave the socket open after its farewell: the next read has to see the end all the same.
        *holds = state.peer_has_closed();
        if bytes.is_empty() || *holds {
            return Ok(taken);
        }
    }
}

fn take_decrypted(session: &mut Connection, into: &mut Vec<u8>) -> usize {
    let mut reader = session.reader();
    let mut taken: usize = 0;
    // An error says that there is nothing at present, or nothing more.
    while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
        let count = chunk.len();
        into.extend_from_slice(chunk);
        reader.consume(count);
        taken = taken.saturating_add(count);
    }
    taken
}

/// Encrypts the first of these bytes, unless that was done when they were last offered, and sends them. Returns how many have left.
fn send(session: &mut Connection, unsent: &mut Unsent, socket: &mut dyn Write, bytes: &[u8]) -> io::Result<usize> {
    if unsent.len == 0 {
        let first = bytes.get(..ENCRYPTED_AT_A_TIME).unwrap_or(bytes);
        let encrypted = session.writer().write(first)?;
        *unsent = Unsent::of(first.get(..encrypted).unwrap_or(first));
    }
    debug_assert!(
        bytes.get(..unsent.len).is_some_and(|again| Unsent::of(again).hash == unsent.hash),
        "other bytes are offered than those that are encrypted"
    );
    while session.wants_write() {
        if session.write_tls(socket)? == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }
    Ok(std::mem::take(unsent).len)
}

/// A socket whose task is woken once it can go on.
struct Polled<'a, 'b> {
    socket: &'a mut TcpStream,
    cx: &'a mut Context<'b>,
}

impl Polled<'_, '_> {
    fn now<T>(polled: Poll<io::Result<T>>) -> io::Result<T> {
        match polled {
            Poll::Ready(outcome) => outcome,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

impl Read for Polled<'_, '_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut room = ReadBuf::new(into);
        let read = tokio::io::AsyncRead::poll_read(Pin::new(&mut *self.socket), self.cx, &mut room);
        Self::now(read)?;
        Ok(room.filled().len())
    }
}

impl Write for Polled<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Self::now(Pin::new(&mut *self.socket).poll_write(self.cx, bytes))
    }

    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        match parts {
            // `writev` takes a longer way through the kernel than `send`.
            [record] => self.write(record),
            _ => Self::now(Pin::new(&mut *self.socket).poll_write_vectored(self.cx, parts)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A socket that does what it can at once.
struct AtOnce<'a>(&'a TcpStream);

impl Read for AtOnce<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(into)
    }
}

impl Write for AtOnce<'_> {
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
