//! The production [`Env`]: tokio's sockets, the kernel's clocks, and a directory.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::future::Future;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use ringmaster_replica::Mono;
use rustix::time::{ClockId, clock_gettime};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};

use super::{Disk, Env, Listener, RealStream, Side};
use crate::peer::MemberKeys;

/// A connection is closed when its peer has acknowledged nothing for this long.
const PEER_TIMEOUT: Duration = Duration::from_secs(12);
/// How often a full disk is tried again.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The production environment. There is one per process, used by the control plane's threads.
#[derive(Clone, Debug)]
pub struct RealEnv {
    bind: Arc<str>,
    disk: Arc<dyn Disk>,
    tls: Option<Arc<PeerTls>>,
    namespace: Option<Arc<str>>,
}

/// The TLS settings for connections between members, and counts of those opened with and without TLS.
#[derive(Debug)]
struct PeerTls {
    keys: MemberKeys,
    is_wanted: bool,
    encrypted: AtomicU64,
    plain: AtomicU64,
}

impl RealEnv {
    /// `bind` is the address on which [`Env::listen`] listens.
    #[must_use]
    pub fn new(bind: &str, disk: impl Disk) -> Self {
        Self { bind: bind.into(), disk: Arc::new(disk), tls: None, namespace: None }
    }

    /// Sets the Kubernetes namespace. Members in other namespaces are refused.
    #[must_use]
    pub fn in_namespace(self, namespace: Option<&str>) -> Self {
        Self { namespace: namespace.map(Arc::from), ..self }
    }

    /// Enables TLS between members: for all connections if `is_wanted`, otherwise only when the other member wants it.
    #[must_use]
    pub fn with_tls(self, keys: MemberKeys, is_wanted: bool) -> Self {
        let tls = PeerTls { keys, is_wanted, encrypted: AtomicU64::new(0), plain: AtomicU64::new(0) };
        Self { tls: Some(Arc::new(tls)), ..self }
    }

    /// How many member connections were opened with TLS, and how many without. `None` if this process does not want
    /// TLS.
    pub fn opened(&self) -> Option<(u64, u64)> {
        let tls = self.tls.as_ref().filter(|tls| tls.is_wanted)?;
        Some((tls.encrypted.load(Ordering::Relaxed), tls.plain.load(Ordering::Relaxed)))
    }
}

/// Reads CLOCK_BOOTTIME. It includes time that the kernel spent suspended, so no lease outlives a suspension. It may
/// not include time during which a hypervisor paused the virtual machine: see "Clocks" in `docs/internals/protocol.md`
/// for the consequences.
#[must_use]
pub fn boot_now() -> Mono {
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(now.tv_nsec).unwrap_or(0);
    Mono(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
}

#[must_use]
pub fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Milliseconds since 1970.
#[must_use]
pub fn wall_now_ms() -> u64 {
    wall_now_us() / 1_000
}

/// Microseconds since 1970.
#[must_use]
pub fn wall_now_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

impl Env for RealEnv {
    type Stream = RealStream;
    type Listener = TcpListener;

    fn now(&self) -> Mono {
        boot_now()
    }

    fn wall_ms(&self) -> u64 {
        wall_now_ms()
    }

    fn thread_cpu_time(&self) -> Duration {
        thread_cpu_time()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.disk)
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(task);
    }

    fn spawn_blocking(&self, work: impl FnOnce() + Send + 'static) {
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(work)),
            // The storage thread has no tokio runtime, but its calls into the replication state machine may start
            // blocking work.
            Err(_) => drop(std::thread::spawn(work)),
        }
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(duration)
    }

    async fn listen(&self, port: u16) -> io::Result<TcpListener> {
        TcpListener::bind((&*self.bind, port)).await
    }

    async fn connect(&self, host: &str, port: u16) -> io::Result<RealStream> {
        let stream = TcpStream::connect((host, port)).await?;
        configure_socket(&stream)?;
        Ok(RealStream::Plain(stream))
    }

    fn adopt(&self, stream: RealStream) -> io::Result<RealStream> {
        stream.adopt()
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<String>> {
        let found = tokio::net::lookup_host((host, 0)).await?;
        let mut addresses: Vec<String> = found.map(|address| address.ip().to_string()).collect();
        addresses.sort_unstable();
        addresses.dedup();
        Ok(addresses)
    }

    fn namespace(&self) -> Option<&str> {
        self.namespace.as_deref()
    }

    fn wants_tls(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_wanted)
    }

    async fn encrypt(&self, stream: &mut RealStream, side: Side) -> io::Result<()> {
        let tls = self.tls.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        stream.encrypt(&tls.keys, side).await
    }

    fn record_opened(&self, stream: &RealStream) {
        let Some(tls) = &self.tls else { return };
        let count = if matches!(stream, RealStream::Tls(_)) { &tls.encrypted } else { &tls.plain };
        count.fetch_add(1, Ordering::Relaxed);
    }
}

impl Listener for TcpListener {
    type Stream = RealStream;

    async fn accept(&mut self) -> io::Result<RealStream> {
        let (stream, _) = TcpListener::accept(self).await?;
        configure_socket(&stream)?;
        Ok(RealStream::Plain(stream))
    }
}

/// Sends small frames without delay, and detects a dead peer machine in seconds instead of a quarter of an hour.
pub fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(PEER_TIMEOUT))?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(PEER_TIMEOUT / 2).with_interval(PEER_TIMEOUT / 4))
}

/// A directory. Each operation runs on a thread for blocking work.
#[derive(Clone, Debug)]
pub struct RealDisk {
    directory: Arc<Path>,
    /// Files open for appending.
    open: Arc<Mutex<BTreeMap<String, Arc<File>>>>,
}

impl RealDisk {
    /// Opens the directory, creating it if necessary.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        Ok(Self { directory: directory.into(), open: Arc::default() })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    fn append_now(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let file = self.open.lock().get(name).cloned();
        let file = match file {
            Some(file) => file,
            None => {
                let file = Arc::new(OpenOptions::new().create(true).append(true).open(self.path(name))?);
                sync_directory(&self.directory)?;
                self.open.lock().insert(name.to_owned(), Arc::clone(&file));
                file
            }
        };
        let length = file.metadata()?.len();
        let written = (&*file).write_all(bytes).and_then(|()| file.sync_data());
        if written.is_err() {
            // A partial write to a full disk would otherwise stay in front of the next append.
            file.set_len(length)?;
        }
        written
    }

    fn replace_now(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let temporary = self.path(&format!("{name}.new"));
        let written = File::create(&temporary).and_then(|mut file| {
            file.write_all(bytes)?;
            file.sync_data()
        });
        if let Err(error) = written {
            // On a full disk the temporary file would waste scarce space. It may not exist, so errors are ignored.
            drop(fs::remove_file(&temporary));
            return Err(error);
        }
        self.open.lock().remove(name);
        fs::rename(&temporary, self.path(name))?;
        sync_directory(&self.directory)
    }
}

impl Disk for RealDisk {
    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Vec<u8>>>> {
        let path = self.path(name);
        Box::pin(blocking(move || match fs::read(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }))
    }

    fn replace<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, io::Result<()>> {
        let disk = self.clone();
        let name = name.to_owned();
        Box::pin(blocking(move || disk.replace_now(&name, &bytes)))
    }

    fn append<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, io::Result<()>> {
        let disk = self.clone();
        let name = name.to_owned();
        Box::pin(blocking(move || disk.append_now(&name, &bytes)))
    }

    fn wait_for_space(&self) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(FULL_DISK_RETRY_INTERVAL))
    }
}

/// A rename is durable only once its directory is synced.
fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(stopped) => Err(io::Error::other(stopped)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_without_a_runtime_can_start_blocking_work() {
        let directory = std::env::temp_dir().join(format!("ringmaster-env-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        RealEnv::new("127.0.0.1", RealDisk::open(&directory).unwrap()).spawn_blocking(move || sender.send(7).unwrap());
        assert_eq!(receiver.recv(), Ok(7));
        std::fs::remove_dir_all(directory).unwrap();
    }
}
