//! The relay that keeps an application's connections while members are replaced or lost (ADR 0050).
//!
//! In: connections on a local port, and the address of a Service. It opens a link to a member for each connection, and
//! copies bytes in [`frames`]. It understands no cache protocol: the members tell it when to move a connection, and
//! decide whether one can be resumed. The sidecar, `port-forward` and the playground all run this relay.

mod connection;
mod dial;
pub mod frames;
mod link;
mod members;
mod memory;
pub mod nodes;
mod output;
mod position;
mod session;
#[cfg(test)]
mod tests;
pub mod unix_socket;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use dial::Dialer;
use frames::{Greeting, Purpose};
use futures::future::join_all;
use members::Members;
use nodes::Node;
use ringmaster_tls::keys::begins_with_tls;
use rustls::ClientConfig;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

const BACKLOG: u32 = 4_096;
/// How long a request waits for a member to accept a link. Then its connection is closed.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How many connections dial at a time in order to move.
const MOVES_MAX: usize = 32;
/// How many idle connections dial at a time after their member is lost.
const IDLE_DIALS_MAX: usize = 128;

/// Where a relay sends its connections.
pub struct Target {
    /// Returns the `HOST:PORT` to dial, or `None` while there is none. It is called for each attempt.
    pub address: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// Whether two attempts at the same address may reach different members. Only then are members dialed at their
    /// own addresses, too.
    pub is_service: bool,
    /// If set, links use TLS, and the certificate must be valid for the host.
    pub tls: Option<watch::Receiver<Arc<ClientConfig>>>,
    /// Bytes are only copied, so each connection ends with its member.
    pub is_plain: bool,
}

/// What the relays of one process have done.
#[derive(Debug, Default)]
pub struct Counters {
    pub accepted: AtomicU64,
    /// How many connections are open, and how many of those are only copied.
    pub open: AtomicU64,
    pub plain: AtomicU64,
    pub moved: AtomicU64,
    /// Connections that lost their member, and were offered to another one.
    pub resumed: AtomicU64,
    /// Connections that were closed because their member was lost, for each of [`Loss::ALL`].
    pub lost: [AtomicU64; Loss::ALL.len()],
    /// Connections that were closed because no member accepted a link in time.
    pub unreachable: AtomicU64,
    /// What the connections hold in their buffers.
    pub held_bytes: AtomicUsize,
}

/// Why a connection whose member was lost is not offered to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The application has a part of the replies that no `Ack` covers.
    PartialReply,
    /// The unanswered input or the ticket was too large.
    NotKept,
    /// Several links in a row have ended soon after they got the same input.
    Repeated,
    NoMember,
    /// The member was lost while it handed the connection over.
    Moving,
}

impl Loss {
    /// The value of a metric's label for each variant, in order.
    pub const ALL: [&str; 5] = ["partial_reply", "not_kept", "repeated", "no_member", "moving"];
}

/// Listens with room for a whole pool of connections that open at once.
///
/// # Errors
/// The address is in use, or not available.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Listens at the addresses of all [`nodes`]. With these listeners, a relay lets cluster clients reach each shard.
///
/// # Errors
/// An address is in use, or not available.
pub fn listen_as_nodes(port: u16) -> io::Result<Vec<TcpListener>> {
    nodes::COUNTS.into_iter().flat_map(Node::all).map(|(node, _)| listen((node.ip(), port).into())).collect()
}

/// Relays the connections of `listeners` until the future is dropped. Open connections outlive it. Those of `unix` count
/// as the first listener's.
pub async fn serve(listeners: Vec<TcpListener>, unix: Option<UnixListener>, target: Target, counters: Arc<Counters>) {
    let is_plain = target.is_plain;
    let listeners: Vec<_> = listeners.into_iter().filter_map(|it| Some((it.local_addr().ok()?, it))).collect();
    let dialer = Dialer::new(target, listeners.iter().any(|(address, _)| Node::at(address.ip()).is_some()));
    let members = Members::default();
    let moves = Semaphore::new(MOVES_MAX);
    let idle_dials = Semaphore::new(IDLE_DIALS_MAX);
    let moving_tickets = Semaphore::new(memory::MOVING_TICKETS_BYTES_MAX);
    let relay = Arc::new(Relay {
        dialer,
        members,
        moves,
        moving_tickets,
        idle_dials,
        counters,
        is_plain,
        refusal: Once::new(),
    });
    let at_ports = listeners.iter().map(|(address, listener)| relay.accept(*address, || accept_at_port(listener)));
    let at_path =
        unix.iter().zip(&listeners).map(|(it, (address, _))| relay.accept(*address, || unix_socket::accept(it)));
    tokio::join!(join_all(at_ports), join_all(at_path), relay.members.watch(&relay.dialer));
}

async fn accept_at_port(listener: &TcpListener) -> io::Result<TcpStream> {
    let (application, _) = listener.accept().await?;
    application.set_nodelay(true)?;
    Ok(application)
}

/// What the connections to one target share.
struct Relay {
    dialer: Dialer,
    members: Members,
    moves: Semaphore,
    /// One permit for each byte.
    moving_tickets: Semaphore,
    idle_dials: Semaphore,
    counters: Arc<Counters>,
    is_plain: bool,
    /// Logs the first refused greeting.
    refusal: Once,
}

impl Relay {
    async fn accept<F: Future<Output = io::Result<TcpStream>>>(
        self: &Arc<Self>,
        address: SocketAddr,
        accept: impl Fn() -> F,
    ) {
        loop {
            match accept().await {
                Ok(application) => drop(tokio::spawn(Arc::clone(self).serve(application, address))),
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn serve(self: Arc<Self>, application: TcpStream, address: SocketAddr) {
        increment(&self.counters.accepted);
        let _open = Gauge::raise(&self.counters.open);
        if let Err(error) = self.relay(application, address).await {
            tracing::debug!(%error, "a connection has ended");
        }
    }

    async fn relay(&self, application: TcpStream, address: SocketAddr) -> io::Result<()> {
        // No member can read frames inside the application's own TLS session.
        let has_own_tls = !self.is_plain && begins_with_tls(&application).await;
        if !self.is_plain && !has_own_tls {
            let greeting = Greeting::new(Purpose::Serve, address);
            // Each step is boxed, so that an open connection holds only the memory of its current one.
            if let Ok(link) = Box::pin(self.in_time(self.dialer.link(greeting))).await? {
                Box::pin(connection::run(self, application, address, link)).await;
                return Ok(());
            }
            self.refusal.call_once(|| {
                tracing::warn!(
                    port = address.port(),
                    "connections are only copied: the server is too old, or full, or needs --tls"
                );
            });
        }
        Box::pin(self.copy(application, !has_own_tls)).await
    }

    async fn copy(&self, mut application: TcpStream, may_add_tls: bool) -> io::Result<()> {
        let mut member = self.in_time(self.dialer.stream(may_add_tls)).await?;
        let _plain = Gauge::raise(&self.counters.plain);
        tokio::io::copy_bidirectional(&mut application, &mut member).await.map(drop)
    }

    async fn in_time<T>(&self, dial: impl Future<Output = T>) -> io::Result<T> {
        let give_up = |_: &_| {
            increment(&self.counters.unreachable);
            self.dialer.report_failure();
        };
        Ok(timeout(DIAL_TIMEOUT, dial).await.inspect_err(give_up)?)
    }
}

fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// Counts something for as long as it is held.
struct Gauge<'a>(&'a AtomicU64);

impl<'a> Gauge<'a> {
    fn raise(count: &'a AtomicU64) -> Self {
        increment(count);
        Self(count)
    }
}

impl Drop for Gauge<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
