//! Abstracts the node's environment: clocks, randomness, network, disk and tasks.
//!
//! Defines the trait [`Env`]. `real` implements it for production, and the simulator implements it deterministically
//! from a seed. No other module of the control plane opens a socket or a file, reads a clock or draws a random number.

mod aio;
mod appender;
mod files;
mod pages;
mod quota;
mod real;
mod stream;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

pub use aio::{Aio, ReadRequest};
pub use appender::DIRECT_BYTES_MIN;
pub use files::{DirectoryLocks, OPEN_DIVISOR, RealFiles, open_files_limit};
use futures::future::BoxFuture;
pub use quota::Quota;
pub use real::{RealDisk, RealEnv, boot_now, configure_socket, thread_cpu_time, wall_now_ms, wall_now_us};
use ringmaster_replica::Mono;
pub use ringmaster_tls::Side;
pub use stream::RealStream;
use tokio::io::{AsyncRead, AsyncWrite};

/// The environment of one process. Clones are handles to the same process.
pub trait Env: Clone + Send + Sync + 'static {
    /// A reliable, ordered connection, like TCP.
    type Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static;
    type Listener: Listener<Stream = Self::Stream>;

    /// Monotonic time that also counts while the machine is suspended: see [`boot_now`].
    fn now(&self) -> Mono;
    /// Milliseconds since 1970, by the machine's clock.
    fn wall_ms(&self) -> u64;
    /// The CPU time of the calling thread. Always zero in the simulation, where work takes no time.
    fn thread_cpu_time(&self) -> Duration {
        Duration::ZERO
    }
    fn random(&self) -> u64;
    fn disk(&self) -> Arc<dyn Disk>;
    /// Runs a task until it completes or the process exits.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static);
    /// Runs `work` in the background, where it may block while it waits for other threads.
    fn spawn_blocking(&self, work: impl FnOnce() + Send + 'static);
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send;
    fn listen(&self, port: u16) -> impl Future<Output = io::Result<Self::Listener>> + Send;
    fn connect(&self, host: &str, port: u16) -> impl Future<Output = io::Result<Self::Stream>> + Send;
    /// Moves a connection to the calling thread.
    ///
    /// # Errors
    /// The connection is lost.
    fn adopt(&self, stream: Self::Stream) -> io::Result<Self::Stream>;
    /// Resolves a DNS name to its addresses. An IP address resolves to itself.
    fn resolve(&self, host: &str) -> impl Future<Output = io::Result<Vec<String>>> + Send;
    /// The Kubernetes namespace in which this process runs, if it knows one.
    fn namespace(&self) -> Option<&str> {
        None
    }
    /// Whether this process wants TLS with other members.
    fn wants_tls(&self) -> bool {
        false
    }
    /// Upgrades the connection to TLS, using the members' key pair. After an error the connection is unusable.
    fn encrypt(&self, _stream: &mut Self::Stream, _side: Side) -> impl Future<Output = io::Result<()>> + Send {
        std::future::ready(Err(io::ErrorKind::Unsupported.into()))
    }
    /// Counts an authenticated connection to or from another member.
    fn record_opened(&self, _stream: &Self::Stream) {}
}

pub trait Listener: Send + 'static {
    type Stream;
    fn accept(&mut self) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

/// A few small named files that survive the process and, unless the disk is lost, the machine.
///
/// Used as `dyn`, so that Raft, which is large, is compiled once instead of once per disk type.
pub trait Disk: std::fmt::Debug + Send + Sync + 'static {
    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Vec<u8>>>>;
    /// Replaces the whole file durably. A crash leaves either the old or the new content.
    fn replace<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, io::Result<()>>;
    /// Appends durably. A crash may leave a partial append, but an error leaves none of it.
    fn append<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, io::Result<()>>;
    /// Waits briefly before a write to a full disk is retried.
    fn wait_for_space(&self) -> BoxFuture<'_, ()>;
}

/// Awaits `future` with a timeout on the clock of `env`. Returns `None` if it times out.
pub async fn within<E: Env, T>(env: &E, timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        value = future => Some(value),
        // A future that is ready needs no timer, and no reading of the clock.
        () = async { env.sleep(timeout).await } => None,
    }
}
