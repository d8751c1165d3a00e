//! Opens and closes the ports for memcached, HTTP and Sentinel clients, and accepts their connections.
//!
//! All serving threads share each port's socket, as with the proxy port. A port is open if a flag names it, or for as
//! long as the ring has a bucket that needs it.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener as SharedListener};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_ring::{Database, Ring};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, spawn_local};

use super::listener::{ServeError, accept_each, admit, listen_shared};
use super::{handshake, http_api, memcached, sentinel};
use crate::net::stream::ClientStream;
use crate::state::options::{ProtocolPort, ServeConfig};
use crate::state::ring_config;
use crate::state::thread::Thread;

/// The interval between attempts to open a port.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a rejected client's remaining input is read and discarded, and the size of each read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);
const DISCARD_BYTES: usize = 4 << 10;

/// The protocol that a port serves.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PortKind {
    Memcached,
    /// memcached without a password, as the user of the bucket with this name and database.
    OpenBucket(Rc<str>, Database),
    Http,
    Sentinel,
}

#[derive(Debug)]
pub(crate) struct ProtocolPorts {
    ip: IpAddr,
    /// The configured ports, with port 0 replaced by the number that the OS has chosen.
    pub(crate) memcached: ProtocolPort,
    pub(crate) http_api: ProtocolPort,
    sentinel: ProtocolPort,
    /// Each socket is closed when the last thread drops it.
    open: Mutex<BTreeMap<u16, Weak<SharedListener>>>,
    _always_open: Vec<Arc<SharedListener>>,
}

/// One thread's accept task for an open port.
struct AcceptTask {
    kind: PortKind,
    task: JoinHandle<()>,
}

impl Drop for AcceptTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ProtocolPort {
    /// The port, if it is always open.
    #[must_use]
    pub fn fixed(self) -> Option<u16> {
        if let Self::At(port) = self { Some(port) } else { None }
    }

    fn number(self) -> Option<u16> {
        if let Self::At(port) | Self::ForBuckets(port) = self { Some(port) } else { None }
    }
}

impl ProtocolPorts {
    /// Opens the ports that are always open.
    pub(crate) fn new(ip: IpAddr, config: &ServeConfig) -> Result<Self, ServeError> {
        let mut open = BTreeMap::new();
        let mut always_open = Vec::new();
        let mut begin = |port: ProtocolPort| {
            let Some(address) = port.fixed().map(|port| SocketAddr::new(ip, port)) else { return Ok(port) };
            let failed = |source| ServeError::Listen { address, source };
            let listener = Arc::new(listen_shared(address).map_err(failed)?);
            let port = listener.local_addr().map_err(failed)?.port();
            open.insert(port, Arc::downgrade(&listener));
            always_open.push(listener);
            Ok::<_, ServeError>(ProtocolPort::At(port))
        };
        let memcached = begin(config.memcached_port)?;
        let http_api = begin(config.http_api_port)?;
        let sentinel = begin(config.sentinel.as_ref().map_or(ProtocolPort::None, |it| ProtocolPort::At(it.port)))?;
        Ok(Self { ip, memcached, http_api, sentinel, open: Mutex::new(open), _always_open: always_open })
    }

    /// Accepts clients on this thread, and opens and closes ports as each new ring requires.
    pub(crate) async fn follow(&self, thread: &Rc<Thread>) {
        let mut rings = thread.shared.rings.get().cloned();
        let mut accepting: BTreeMap<u16, AcceptTask> = BTreeMap::new();
        loop {
            let wanted = self.wanted(thread.rings.newest().as_ref().map(|topology| &*topology.ring));
            accepting.retain(|port, AcceptTask { kind, .. }| {
                let stays = wanted.get(port) == Some(kind);
                if !stays {
                    // Disconnect the port's clients: those without a password must not stay once the bucket requires
                    // one.
                    let clients = thread.shared.registry.all();
                    clients
                        .iter()
                        .filter(|client| client.laddr.port() == *port)
                        .for_each(|client| client.request_close());
                }
                stays
            });
            let mut lacks_one = false;
            for (port, kind) in wanted {
                if accepting.contains_key(&port) {
                    continue;
                }
                // Apply the ring's users first: a bucket's user must exist before its first client connects.
                ring_config::apply_newest(thread);
                match self.accept(thread, port, kind) {
                    Ok(begun) => drop(accepting.insert(port, begun)),
                    Err(error) => {
                        tracing::warn!(%error, port, "cannot listen on a port for buckets");
                        lacks_one = true;
                    }
                }
            }
            tokio::select! {
                () = crate::state::topology::ring_changes(&mut rings) => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if lacks_one => {}
            }
        }
    }

    fn wanted(&self, ring: Option<&Ring>) -> BTreeMap<u16, PortKind> {
        let buckets = || ring.into_iter().flat_map(|ring| &ring.buckets.buckets);
        let number = |port: ProtocolPort| if buckets().next().is_some() { port.number() } else { port.fixed() };
        let of_buckets = buckets().filter(|(_, bucket)| bucket.is_open).filter_map(|(name, bucket)| {
            let port = self.memcached.number()?.checked_add(bucket.db.into())?;
            Some((port, PortKind::OpenBucket(name.as_str().into(), bucket.database())))
        });
        let memcached = number(self.memcached).map(|port| (port, PortKind::Memcached));
        let http = number(self.http_api).map(|port| (port, PortKind::Http));
        let sentinel = self.sentinel.fixed().map(|port| (port, PortKind::Sentinel));
        of_buckets.chain(memcached).chain(http).chain(sentinel).collect()
    }

    fn accept(&self, thread: &Rc<Thread>, port: u16, kind: PortKind) -> io::Result<AcceptTask> {
        let mut open = self.open.lock();
        let shared = match open.get(&port).and_then(Weak::upgrade) {
            Some(shared) => shared,
            None => Arc::new(listen_shared(SocketAddr::new(self.ip, port))?),
        };
        open.insert(port, Arc::downgrade(&shared));
        let listener = TcpListener::from_std(shared.try_clone()?)?;
        let thread = Rc::clone(thread);
        let task_kind = kind.clone();
        let task = spawn_local(async move {
            let _held = shared;
            accept_each(&listener, |socket, peer| {
                drop(spawn_local(serve_client(Rc::clone(&thread), socket, peer, task_kind.clone())))
            })
            .await;
        });
        Ok(AcceptTask { kind, task })
    }
}

/// Serves one client, with the same limits and TLS rules as for RESP clients.
async fn serve_client(thread: Rc<Thread>, socket: TcpStream, peer: SocketAddr, kind: PortKind) {
    let (too_many, needs_tls) = match kind {
        PortKind::Memcached | PortKind::OpenBucket(..) => (memcached::TOO_MANY, Some(memcached::NEEDS_TLS)),
        PortKind::Http => (http_api::TOO_MANY, Some(http_api::NEEDS_TLS)),
        PortKind::Sentinel => (sentinel::TOO_MANY, None),
    };
    let Some(registration) = admit(&thread, &socket, peer) else {
        thread.counters.connections_refused().add(1);
        // One small write into an empty socket buffer does not block. Close the socket right after it, since there are
        // too many connections.
        if socket.writable().await.is_ok() {
            let _ = socket.try_write(too_many);
        }
        return;
    };
    // Wake the connection when this member retires, so that the client can be moved to another member.
    registration.client.listen_to_role();
    let stream = match &thread.shared.tls {
        None => ClientStream::Plain(socket),
        Some(tls) => match handshake::negotiate(tls, socket, &registration.client).await {
            None => return,
            Some(stream) if handshake::lacks_required_tls(&thread, &stream) => {
                tls.count_refusal();
                return match needs_tls {
                    Some(why) => reject(stream, why).await,
                    None => Box::pin(handshake::refuse(stream)).await,
                };
            }
            Some(stream) => stream,
        },
    };
    // Boxed, so that each connection allocates only the future for its own protocol.
    match kind {
        PortKind::Memcached => Box::pin(memcached::serve(thread, stream, registration, None)).await,
        PortKind::OpenBucket(name, db) => {
            // The port may have been closed while the handshake waited for the client, or just before the client was
            // registered.
            let topology = thread.rings.newest();
            let bucket = topology.as_ref().and_then(|topology| topology.ring.buckets.buckets.get(&*name));
            if bucket.is_some_and(|bucket| bucket.is_open && bucket.database() == db) {
                Box::pin(memcached::serve(thread, stream, registration, Some((&name, db)))).await;
            }
        }
        PortKind::Sentinel => Box::pin(sentinel::serve(thread, stream, registration)).await,
        PortKind::Http => Box::pin(http_api::serve(thread, stream, registration)).await,
    }
}

/// Sends an error, then reads and discards the client's remaining input. If the connection were closed immediately, a
/// client that is still sending would never see the error.
pub(crate) async fn reject(mut stream: ClientStream, why: &[u8]) {
    let send_and_discard = async {
        if poll_fn(|cx| stream.poll_write(cx, why)).await.is_ok() {
            stream.shutdown_write();
            stream.discard_to_end(DISCARD_BYTES).await;
        }
    };
    drop(tokio::time::timeout(DISCARD_TIMEOUT, send_and_discard).await);
}
