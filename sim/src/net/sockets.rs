//! The simulated network as a process sees it: listeners and streams.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{Connection, End, EndState, HostId, Listening, Net, Packet, ProcessId, Side, WINDOW_BYTES};

impl Net {
    /// # Errors
    /// The port is taken.
    pub(crate) fn listen(&self, host: HostId, process: ProcessId, port: u16) -> io::Result<SimListener> {
        let mut world = self.world.lock();
        let state = world.hosts.entry(host).or_default();
        if state.process != Some(process) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        if state.listeners.contains_key(&port) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        state.listeners.insert(port, Listening::default());
        Ok(SimListener { net: self.clone(), host, process, port })
    }

    pub(crate) fn connect(&self, from: HostId, process: ProcessId, to: HostId, port: u16) -> Connecting {
        let mut world = self.world.lock();
        let id = world.next_connection;
        world.next_connection += 1;
        let caller = End::new(from, Some(process), EndState::Opening);
        let callee = End::new(to, None, EndState::Opening);
        world.connections.insert(id, Connection { port, caller, callee });
        world.send(id, Side::Callee, Packet::Open);
        Connecting { stream: Some(SimStream { net: self.clone(), process, id, side: Side::Caller }) }
    }
}

/// A port on which a process accepts connections.
#[derive(Debug)]
pub struct SimListener {
    net: Net,
    host: HostId,
    process: ProcessId,
    port: u16,
}

impl SimListener {
    fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<SimStream>> {
        let mut world = self.net.world.lock();
        let host = world.hosts.entry(self.host).or_default();
        let listening = host.listeners.get_mut(&self.port).filter(|_| host.process == Some(self.process));
        let Some(listening) = listening else { return Poll::Ready(Err(io::ErrorKind::NotConnected.into())) };
        match listening.backlog.pop_front() {
            Some(id) => {
                let (net, process) = (self.net.clone(), self.process);
                Poll::Ready(Ok(SimStream { net, process, id, side: Side::Callee }))
            }
            None => {
                listening.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl ringmaster_runtime::env::Listener for SimListener {
    type Stream = SimStream;

    async fn accept(&mut self) -> io::Result<SimStream> {
        std::future::poll_fn(|cx| self.poll_accept(cx)).await
    }
}

/// A connection attempt in progress.
pub(crate) struct Connecting {
    stream: Option<SimStream>,
}

impl Future for Connecting {
    type Output = io::Result<SimStream>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(stream) = self.stream.take() else { return Poll::Pending };
        let state = {
            let mut world = stream.net.world.lock();
            let end = world.connections.get_mut(&stream.id).map(|connection| connection.end(stream.side));
            end.map(|end| {
                end.reader = Some(cx.waker().clone());
                end.state
            })
        };
        match state {
            Some(EndState::Opening) => {
                self.stream = Some(stream);
                Poll::Pending
            }
            Some(EndState::Open | EndState::Ended) => Poll::Ready(Ok(stream)),
            Some(EndState::Reset) => Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
            Some(EndState::Gone) | None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

/// One end of a connection.
#[derive(Debug)]
pub struct SimStream {
    net: Net,
    process: ProcessId,
    id: u64,
    side: Side,
}

impl SimStream {
    /// Whether the connection is open, as far as this side knows.
    #[must_use]
    pub fn is_open(&self) -> bool {
        let mut world = self.net.world.lock();
        world.connections.get_mut(&self.id).is_some_and(|c| c.end(self.side).state == EndState::Open)
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        self.net.world.lock().close(self.process, self.id, self.side);
    }
}

impl AsyncRead for SimStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut world = self.net.world.lock();
        let world = &mut *world;
        let Some(connection) = world.connections.get_mut(&self.id) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let end = connection.end(self.side);
        if !end.received.is_empty() {
            let (front, _) = end.received.as_slices();
            let count = front.len().min(buf.remaining());
            buf.put_slice(front.get(..count).unwrap_or_default());
            end.received.drain(..count);
            world.wakes.extend(connection.end(self.side.other()).writer.take());
            return Poll::Ready(Ok(()));
        }
        match end.state {
            EndState::Ended => Poll::Ready(Ok(())),
            EndState::Reset | EndState::Gone => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            EndState::Opening | EndState::Open => {
                end.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut world = self.net.world.lock();
        let Some(connection) = world.connections.get_mut(&self.id) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        if matches!(connection.end(self.side).state, EndState::Reset | EndState::Gone) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let room = WINDOW_BYTES.saturating_sub(connection.end(self.side.other()).backlog_bytes());
        if room == 0 {
            connection.end(self.side).writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = bytes.len().min(room);
        let sent = bytes.get(..count).unwrap_or_default().to_vec();
        world.send(self.id, self.side.other(), Packet::Data(sent));
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut world = self.net.world.lock();
        world.send(self.id, self.side.other(), Packet::End);
        Poll::Ready(Ok(()))
    }
}
