//! The simulated network as a process sees it: listeners and streams.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{Connection, Endpoint, EndpointState, HostId, ListenSocket, Net, Packet, ProcessId, Side, WINDOW_BYTES};

impl Net {
    /// # Errors
    /// The port is taken.
    pub(crate) fn listen(&self, host: HostId, process: ProcessId, port: u16) -> io::Result<SimListener> {
        let mut network = self.network.lock();
        let state = network.hosts.entry(host).or_default();
        if state.process != Some(process) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        if state.listeners.contains_key(&port) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        state.listeners.insert(port, ListenSocket::default());
        Ok(SimListener { net: self.clone(), host, process, port })
    }

    pub(crate) fn connect(&self, from: HostId, process: ProcessId, to: HostId, port: u16) -> ConnectFuture {
        let mut network = self.network.lock();
        let id = network.next_connection;
        network.next_connection += 1;
        let caller = Endpoint::new(from, Some(process), EndpointState::Opening);
        let callee = Endpoint::new(to, None, EndpointState::Opening);
        network.connections.insert(id, Connection { port, caller, callee });
        network.send(id, Side::Callee, Packet::Syn);
        ConnectFuture { stream: Some(SimStream { net: self.clone(), process, id, side: Side::Caller }) }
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
        let mut network = self.net.network.lock();
        let host = network.hosts.entry(self.host).or_default();
        let socket = host.listeners.get_mut(&self.port).filter(|_| host.process == Some(self.process));
        let Some(socket) = socket else { return Poll::Ready(Err(io::ErrorKind::NotConnected.into())) };
        match socket.backlog.pop_front() {
            Some(id) => {
                let net = self.net.clone();
                let process = self.process;
                Poll::Ready(Ok(SimStream { net, process, id, side: Side::Callee }))
            }
            None => {
                socket.waker = Some(cx.waker().clone());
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
pub(crate) struct ConnectFuture {
    stream: Option<SimStream>,
}

impl Future for ConnectFuture {
    type Output = io::Result<SimStream>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(stream) = self.stream.take() else { return Poll::Pending };
        let state = {
            let mut network = stream.net.network.lock();
            let end = network.connections.get_mut(&stream.id).map(|connection| connection.end(stream.side));
            end.map(|end| {
                end.reader = Some(cx.waker().clone());
                end.state
            })
        };
        match state {
            Some(EndpointState::Opening) => {
                self.stream = Some(stream);
                Poll::Pending
            }
            Some(EndpointState::Open | EndpointState::PeerClosed) => Poll::Ready(Ok(stream)),
            Some(EndpointState::Reset) => Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
            Some(EndpointState::Closed) | None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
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
        let mut network = self.net.network.lock();
        network.connections.get_mut(&self.id).is_some_and(|c| c.end(self.side).state == EndpointState::Open)
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        self.net.network.lock().close(self.process, self.id, self.side);
    }
}

impl AsyncRead for SimStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut network = self.net.network.lock();
        let network = &mut *network;
        let Some(connection) = network.connections.get_mut(&self.id) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let end = connection.end(self.side);
        if !end.received.is_empty() {
            let (front, _) = end.received.as_slices();
            let count = front.len().min(buf.remaining());
            buf.put_slice(front.get(..count).unwrap_or_default());
            end.received.drain(..count);
            network.wakers.extend(connection.end(self.side.other()).writer.take());
            return Poll::Ready(Ok(()));
        }
        match end.state {
            EndpointState::PeerClosed => Poll::Ready(Ok(())),
            EndpointState::Reset | EndpointState::Closed => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            EndpointState::Opening | EndpointState::Open => {
                end.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut network = self.net.network.lock();
        let Some(connection) = network.connections.get_mut(&self.id) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        if matches!(connection.end(self.side).state, EndpointState::Reset | EndpointState::Closed) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let room = WINDOW_BYTES.saturating_sub(connection.end(self.side.other()).backlog_bytes());
        if room == 0 {
            connection.end(self.side).writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = bytes.len().min(room);
        let sent = bytes.get(..count).unwrap_or_default().to_vec();
        network.send(self.id, self.side.other(), Packet::Data(sent));
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut network = self.net.network.lock();
        network.send(self.id, self.side.other(), Packet::Fin);
        Poll::Ready(Ok(()))
    }
}
