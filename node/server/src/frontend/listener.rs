//! The serving threads. Each has its own listener on the same port, and serves the connections that the kernel assigns
//! to it.

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener as SharedListener};
use std::os::unix::net::UnixListener as SharedUnixListener;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ringmaster_engine::SlotState;
use ringmaster_replica::Mono;
use ringmaster_ring::Bucket;
use ringmaster_runtime::batch;
use ringmaster_runtime::env::boot_now;
use ringmaster_runtime::heap::{Purger, collect_on_request};
use ringmaster_runtime::memory::defrag;
use ringmaster_sidecar::unix_socket;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener};
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::watch;
use tokio::task::{spawn_local, yield_now};

use super::connection::Connection;
use super::ports::ProtocolPorts;
use super::{handshake, over_limit, ring_updates};
use crate::net::stream::ClientStream;
use crate::proxy::source;
use crate::state::command_log::Stopwatch;
use crate::state::config::Change;
use crate::state::handovers::record_ring;
use crate::state::limits::CachedLimits;
use crate::state::options::{ProxyPort, ServeConfig};
use crate::state::registry::Registration;
use crate::state::scripts::{Fibers, Runner};
use crate::state::stats::Totals;
use crate::state::thread::Thread;
use crate::state::topology::Rings;
use crate::state::wake::Waiters;
use crate::state::{Shared, ring_config, tracking};

/// How many connections may wait in the kernel to be accepted.
const BACKLOG: u32 = 1_024;
/// Stands for both ends of a connection to the Unix socket, which have no address.
const UNIX_ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0));
/// How many connections a thread accepts before it yields to its existing ones.
const ACCEPTS_PER_TURN: u32 = 16;
/// How many tracked keys (client-side caching) a thread scans before it yields to its connections.
const KEYS_PER_TURN: usize = 4_096;
/// How long a new process waits for its first ring before it serves clients without one.
const RING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a thread pauses after a failed accept, which usually means that it is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// How often to check for idle and stalled connections.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How often a thread records a heartbeat, and checks whether its heap has enough free memory to release.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a thread may take to exit. A thread that is stuck in a command exits with the process.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection frees its buffers after this time without a command.
const IDLE_WITH_BUFFERS_MS: u64 = 2_000;
/// How long connections get at shutdown to send the replies that the gate has released.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);

/// Why the serving threads could not start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("{0:?} is not an IP address to listen on")]
    Bind(String),
    #[error("cannot listen on {address}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("cannot listen on the Unix socket {}", path.display())]
    ListenAtPath { path: PathBuf, source: io::Error },
    #[error("the setting {0} is invalid")]
    Setting(String),
    #[error("cannot start a serving thread")]
    Thread(#[from] io::Error),
    #[error("a serving thread ended before it listened")]
    Ended,
}

/// A handle to the running serving threads.
#[derive(Debug)]
pub struct ServeHandle {
    port: u16,
    proxy_port: Option<u16>,
    memcached_port: Option<u16>,
    http_api_port: Option<u16>,
    stop: watch::Sender<bool>,
    threads: Vec<JoinHandle<()>>,
}

/// Starts the serving threads, and returns once all of them listen.
pub fn start(config: ServeConfig, shared: Arc<Shared>) -> Result<ServeHandle, ServeError> {
    let ip: IpAddr = config.bind.parse().map_err(|_| ServeError::Bind(config.bind.clone()))?;
    shared.scripts.configure(config.busy_reply_threshold_ms, config.script_memory_bytes_max);
    shared.tracking.set_keys_max(config.limits.tracked_keys_max());
    shared.limit_clients(|limits| *limits = config.limits);
    shared.registry.seed_ids(shared.holder.member);
    apply_initial_settings(&shared, &config)?;
    if config.is_standalone {
        // The threads share the port by `SO_REUSEPORT`, which would let a second server in too.
        let address = SocketAddr::new(ip, config.client_port);
        drop(listen_shared(address).map_err(|source| ServeError::Listen { address, source })?);
    }
    let unix = config.unix_socket.as_ref().map(|socket| {
        unix_socket::listen(&socket.path, socket.mode)
            .map_err(|source| ServeError::ListenAtPath { path: socket.path.clone(), source })
    });
    let unix = unix.transpose()?;
    let count = config.threads.max(1);
    let config = Arc::new(config);
    let (stop, stopped) = watch::channel(false);
    let proxy = listen_on_proxy_port(ip, config.proxy_port)?;
    let proxy_port = proxy.as_ref().and_then(|listener| listener.local_addr().ok()).map(|at| at.port());
    let ports = Arc::new(ProtocolPorts::new(ip, &config)?);
    let memcached_port = ports.memcached.fixed();
    let http_api_port = ports.http_api.fixed();
    let threads = Vec::with_capacity(count);
    let mut handle = ServeHandle { port: config.client_port, proxy_port, memcached_port, http_api_port, stop, threads };
    let parts = shared.stats.of_threads(count).iter().zip(shared.hub.signals(count));
    for (number, (counters, signal)) in parts.enumerate() {
        let address = SocketAddr::new(ip, handle.port);
        let args = ThreadArgs {
            number,
            address,
            config: Arc::clone(&config),
            shared: Arc::clone(&shared),
            counters: Arc::clone(counters),
            signal: Arc::clone(signal),
            stopped: stopped.clone(),
            proxy: proxy.as_ref().map(SharedListener::try_clone).transpose()?,
            unix: unix.as_ref().map(SharedUnixListener::try_clone).transpose()?,
            ports: Arc::clone(&ports),
        };
        let (report, reported) = mpsc::channel();
        let thread = std::thread::Builder::new().name(format!("serve-{number}")).spawn(move || args.run(&report))?;
        handle.threads.push(thread);
        let port = reported.recv().map_err(|_| ServeError::Ended)?;
        // All threads listen on the port that the first one was given.
        handle.port = port.map_err(|source| ServeError::Listen { address, source })?;
    }
    Ok(handle)
}

fn apply_initial_settings(shared: &Shared, config: &ServeConfig) -> Result<(), ServeError> {
    for (name, value) in &config.settings {
        Change::parse(shared, config, name, value).map_err(|_| ServeError::Setting(name.clone()))?.apply(shared);
    }
    Ok(())
}

impl ServeHandle {
    /// The RESP client port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The proxy port, at which the whole cluster looks like one server, if it is open.
    #[must_use]
    pub fn proxy_port(&self) -> Option<u16> {
        self.proxy_port
    }

    /// The port for clients of memcached, if one is always open.
    #[must_use]
    pub fn memcached_port(&self) -> Option<u16> {
        self.memcached_port
    }

    /// The port of the HTTP API, if one is always open.
    #[must_use]
    pub fn http_api_port(&self) -> Option<u16> {
        self.http_api_port
    }

    /// Stops accepting, gives connections a moment to send their released replies, and stops the threads.
    pub fn shutdown(mut self) {
        self.stop_threads();
    }

    fn stop_threads(&mut self) {
        self.stop.send_replace(true);
        let until = Instant::now() + JOIN_TIMEOUT;
        for thread in self.threads.drain(..) {
            while !thread.is_finished() && Instant::now() < until {
                std::thread::sleep(Duration::from_millis(1));
            }
            if !thread.is_finished() {
                tracing::error!("a serving thread does not come back from a command");
            } else if thread.join().is_err() {
                tracing::error!("a serving thread panicked");
            }
        }
    }
}

impl Drop for ServeHandle {
    fn drop(&mut self) {
        self.stop_threads();
    }
}

/// The values that are moved into a new serving thread.
struct ThreadArgs {
    number: usize,
    address: SocketAddr,
    config: Arc<ServeConfig>,
    shared: Arc<Shared>,
    counters: Arc<crate::state::stats::Counters>,
    signal: Arc<crate::state::wake::ThreadSignal>,
    stopped: watch::Receiver<bool>,
    proxy: Option<SharedListener>,
    unix: Option<SharedUnixListener>,
    ports: Arc<ProtocolPorts>,
}

impl ThreadArgs {
    /// The thread's main function. It first reports its port, or the error that prevents it from listening.
    fn run(self, report: &mpsc::Sender<io::Result<u16>>) {
        let Self { number, address, config, shared, counters, signal, mut stopped, proxy, unix, ports } = self;
        let runtime = match Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
            Ok(runtime) => runtime,
            Err(error) => return drop(report.send(Err(error))),
        };
        // TcpListener registers with the runtime that is entered.
        let entered = runtime.enter();
        let unassigned = config.guest_port.and_then(|port| listen_for_unassigned(SocketAddr::new(address.ip(), port)));
        let listening = || {
            let listener = (address.port() > 0 || unix.is_none()).then(|| listen(address)).transpose()?;
            let port = listener.as_ref().map(TcpListener::local_addr).transpose()?.map_or(0, |at| at.port());
            let proxy = proxy.map(TcpListener::from_std).transpose()?;
            Ok((listener, proxy, unix.map(UnixListener::from_std).transpose()?, port))
        };
        let (listener, proxy, unix) = match listening() {
            Ok((listener, proxy, unix, port)) => {
                drop(report.send(Ok(port)));
                (listener, proxy, unix)
            }
            Err(error) => return drop(report.send(Err(error))),
        };
        drop(entered);
        // Without a ring there is nothing to serve, and clients get an error.
        let rings = shared.rings.get().cloned().unwrap_or_else(|| watch::channel(None).1);
        let thread = Rc::new(Thread {
            rings: Rings::new(shared.holder, rings),
            waiters: Waiters::new(signal),
            scripts: Runner::new(Arc::clone(&shared)),
            fibers: Fibers::default(),
            stopwatch: Stopwatch::default(),
            keys_to_prefetch: RefCell::default(),
            cached_limits: CachedLimits::default(),
            shared,
            config,
            counters,
        });
        runtime.block_on(async {
            let waker = Rc::clone(&thread);
            spawn_local(async move { waker.waiters.listen(&waker.shared.gate, boot_now).await });
            spawn_local(announce_writes(Rc::clone(&thread)));
            spawn_local(ringmaster_runtime::shared_task::host());
            spawn_local(run_maintenance(Rc::clone(&thread)));
            if number == 0 {
                spawn_local(finish_tier_reads(Rc::clone(&thread)));
                spawn_local(sweep(Rc::clone(&thread)));
                spawn_local(ring_updates::follow(Rc::clone(&thread)));
                spawn_local(source::follow(Rc::clone(&thread)));
                spawn_local(invalidate_moved_keys(Rc::clone(&thread)));
                spawn_local(Arc::clone(&thread.shared.outbox).run());
                spawn_local(ring_config::follow(Rc::clone(&thread)));
                spawn_local(ring_config::propose_pending_settings(Rc::clone(&thread)));
            }
            tokio::select! {
                () = async {
                    wait_for_first_ring(&thread).await;
                    ring_config::apply_newest(&thread);
                    tokio::join!(
                        accept_all(&thread, listener.as_ref(), false),
                        accept_at_path(&thread, unix.as_ref()),
                        accept_all(&thread, proxy.as_ref(), thread.config.cluster_mode),
                        accept_all(&thread, unassigned.as_ref(), false),
                        ports.follow(&thread),
                    );
                } => {}
                _ = stopped.wait_for(|stopped| *stopped) => {}
            }
            drop((listener, proxy, unix, unassigned, ports));
            // Released replies are still sent. Held replies and parked requests are dropped with their connections.
            if thread.shared.registry.count() > 0 {
                tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
            }
        });
    }
}

async fn announce_writes(thread: Rc<Thread>) {
    batch::after_each(|| thread.shared.control().announce_writes()).await;
}

async fn finish_tier_reads(thread: Rc<Thread>) {
    if let Some(storage) = thread.shared.storage() {
        storage.finish_tier_reads().await;
    }
}

/// Records this thread's heartbeat, releases its heap's free memory once the data has shrunk, and defragments the heap.
async fn run_maintenance(thread: Rc<Thread>) {
    let mut purger = Purger::default();
    let periodic = async {
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            thread.counters.pulse.add(1);
            thread.counters.longest_writes.rotate(thread.waiters.oldest_write(), boot_now());
            purger.poll(thread.shared.engine.used_bytes());
        }
    };
    tokio::join!(periodic, collect_on_request(), defrag::run_on_request());
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Listens on the proxy port. All threads accept from one socket. With `SO_REUSEPORT`, another process of the same user
/// could bind the port too, and on a machine with several members clients would reach any of them.
fn listen_on_proxy_port(ip: IpAddr, port: ProxyPort) -> Result<Option<SharedListener>, ServeError> {
    let (ProxyPort::IfFree(number) | ProxyPort::At(number)) = port else { return Ok(None) };
    let address = SocketAddr::new(ip, number);
    match (listen_shared(address), port) {
        (Ok(listener), _) => Ok(Some(listener)),
        (Err(error), ProxyPort::IfFree(_)) => {
            tracing::info!(%error, port = number, "no proxy port");
            Ok(None)
        }
        (Err(source), _) => Err(ServeError::Listen { address, source }),
    }
}

/// Opens one listening socket for all threads.
pub(crate) fn listen_shared(address: SocketAddr) -> io::Result<SharedListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(i32::try_from(BACKLOG).unwrap_or(i32::MAX))?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Delays accepting in a new process until the first ring arrives, because a client that is told that the cluster is
/// down may back off for a long time. Connections wait in the backlog meanwhile.
async fn wait_for_first_ring(thread: &Rc<Thread>) {
    let Some(mut rings) = thread.shared.rings.get().cloned() else { return };
    let known = async {
        loop {
            if let Some(topology) = thread.rings.newest() {
                return record_ring(thread, &topology);
            }
            if rings.changed().await.is_err() {
                return;
            }
        }
    };
    // After the timeout, clients are accepted and get an error.
    drop(tokio::time::timeout(RING_TIMEOUT, known).await);
}

/// Listens for clients that connect through a stable address that is not assigned to any member. A failure is only
/// logged, because another process in the pod may use the port.
fn listen_for_unassigned(address: SocketAddr) -> Option<TcpListener> {
    listen(address).inspect_err(|error| tracing::error!(%error, %address, "cannot listen on the port for guests")).ok()
}

async fn accept_all(thread: &Rc<Thread>, listener: Option<&TcpListener>, at_proxy_port: bool) {
    let Some(listener) = listener else { return };
    accept_each(listener, |stream, peer| spawn_connection(thread, stream, peer, at_proxy_port)).await;
}

async fn accept_at_path(thread: &Rc<Thread>, listener: Option<&UnixListener>) {
    let Some(listener) = listener else { return };
    let accept = || async { Ok((unix_socket::accept(listener).await?, UNIX_ADDRESS)) };
    accept_with(accept, |stream, peer| spawn_connection(thread, stream, peer, false)).await;
}

pub(crate) async fn accept_each(listener: &TcpListener, take: impl Fn(TcpStream, SocketAddr)) {
    accept_with(|| listener.accept(), take).await;
}

async fn accept_with<F>(accept: impl Fn() -> F, take: impl Fn(TcpStream, SocketAddr))
where
    F: Future<Output = io::Result<(TcpStream, SocketAddr)>>,
{
    let mut accepted_in_turn = 0;
    loop {
        match accept().await {
            Ok((stream, peer)) => take(stream, peer),
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
        accepted_in_turn += 1;
        if accepted_in_turn == ACCEPTS_PER_TURN {
            // A connection storm must not starve the existing connections.
            accepted_in_turn = 0;
            yield_now().await;
        }
    }
}

/// Configures a socket and registers its client. Returns `None` if the connection limit is reached.
pub(crate) fn admit(thread: &Thread, stream: &TcpStream, peer: SocketAddr) -> Option<Registration> {
    let local = if peer == UNIX_ADDRESS { peer } else { stream.local_addr().ok()? };
    // Errors are ignored: the connection works without these options, only more slowly.
    let _ = stream.set_nodelay(true);
    let keepalive_s = thread.limits().keepalive_s;
    if keepalive_s > 0 {
        let keepalive = TcpKeepalive::new()
            .with_time(Duration::from_secs(keepalive_s))
            .with_interval(Duration::from_secs((keepalive_s / 3).max(1)));
        let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
    }
    let shared = &thread.shared;
    let registration = shared.registry.admit(peer, local, shared.clock.now_ms(), thread.limits().connections_max);
    thread.counters.connections_accepted().add(registration.is_some().into());
    registration
}

fn spawn_connection(thread: &Rc<Thread>, stream: TcpStream, peer: SocketAddr, at_proxy_port: bool) {
    let shared = &thread.shared;
    match admit(thread, &stream, peer) {
        Some(registration) => {
            if at_proxy_port {
                registration.client.at_proxy_port.store(true, std::sync::atomic::Ordering::Relaxed);
                // Wake the connection when this member retires, so that the client can be moved to another member.
                registration.client.listen_to_role();
            }
            let thread = Rc::clone(thread);
            if let Some(tls) = &shared.tls {
                spawn_local(handshake::serve(thread, Arc::clone(tls), stream, registration));
                return;
            }
            let connection = Connection::new(thread, ClientStream::Plain(stream), registration);
            spawn_local(Box::new(connection).run());
        }
        None => drop(spawn_local(over_limit::serve(Rc::clone(thread), stream, peer))),
    }
}

/// Sends invalidations for tracked keys whose slots have migrated to another shard, in batches.
async fn invalidate_moved_keys(thread: Rc<Thread>) {
    let shared = &thread.shared;
    loop {
        shared.assignment.slots_reassigned.notified().await;
        for audience in shared.tracking.direct_audiences() {
            let topology = thread.rings.newest();
            let mut buckets = topology.iter().flat_map(|topology| topology.ring.buckets.buckets.values());
            let db =
                buckets.find(|bucket| Some(bucket.db) == audience.namespace).map(Bucket::database).unwrap_or_default();
            let has_left = |key: &[u8]| shared.engine.slots().of(db.slot_of(key)) == SlotState::Elsewhere;
            for part in 0..tracking::PARTS {
                let mut last: Option<Box<[u8]>> = None;
                while let Some(key) =
                    shared.tracking.forget_moved((audience, part), last.as_deref(), KEYS_PER_TURN, has_left)
                {
                    last = Some(key);
                    yield_now().await;
                }
                yield_now().await;
            }
        }
    }
}

/// Closes idle and stalled connections, and computes the per-second rates.
async fn sweep(thread: Rc<Thread>) {
    let shared = &thread.shared;
    let mut before: Mono = boot_now();
    let mut totals_before: Totals = shared.stats.totals();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let now = boot_now();
        let totals = shared.stats.totals();
        shared.rates.update(&totals_before, &totals, now.ms_since(before));
        shared.memory.sample_peak(shared.engine.used_bytes());
        for (bucket, used) in shared.engine.bucket_uses() {
            shared.memory.sample_bucket_peak(bucket, used.bytes);
        }
        (before, totals_before) = (now, totals);
        let now_ms = shared.clock.ms_of(now);
        let idle_ms_max = thread.limits().idle_s_max.saturating_mul(1_000);
        for client in shared.registry.all() {
            let idle_ms = client.idle_ms(now_ms);
            // Blocked clients, subscribers and monitors are exempt from the idle timeout.
            let listens = client.is_subscriber() || client.info.monitors.load(std::sync::atomic::Ordering::Relaxed);
            let may_be_idle = listens || client.blocked.load(std::sync::atomic::Ordering::Relaxed);
            if idle_ms_max > 0 && idle_ms > idle_ms_max && !may_be_idle {
                client.request_close();
            } else if idle_ms > IDLE_WITH_BUFFERS_MS {
                client.request_shrink();
            }
            // Reading may have paused because all clients together used too much memory. Wake the connection to try
            // again.
            if client.is_read_suspended() || client.stalled_ms(now_ms) > 0 {
                client.poke();
            }
            if client.stalled_ms(now_ms) > thread.config.write_stall_ms_max {
                thread.counters.slow_readers().add(1);
                client.request_close();
            }
        }
    }
}
