//! Everything that the node takes from outside: clocks, randomness, network, disk and tasks.
//!
//! Owns the trait [`Env`]; `real` implements it for production, the simulator implements it under a seed. No other
//! module of the control plane opens a socket or a file, reads a clock or draws a random number.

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

pub use aio::{Aio, Wanted};
pub use appender::DIRECT_BYTES_MIN;
pub use files::{DirectoryLocks, OPEN_DIVISOR, RealFiles, files_allowed};
use futures::future::BoxFuture;
pub use quota::Quota;
pub use real::{RealDisk, RealEnv, boot_now, set_up, thread_cpu_time, wall_now_ms, wall_now_us};
use ringmaster_replica::Mono;
pub use ringmaster_tls::Side;
pub use stream::RealStream;
use tokio::io::{AsyncRead, AsyncWrite};

/// The outside of one process. Cloning gives another handle on the same process.
pub trait Env: Clone + Send + Sync + 'static {
    /// A reliable ordered connection, as TCP's.
    type Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static;
    type Listener: Listener<Stream = Self::Stream>;

    /// Monotonic time that also counts while the machine is suspended: see [`boot_now`].
    fn now(&self) -> Mono;
    /// Milliseconds since 1970, as good as the machine's clock.
    fn wall_ms(&self) -> u64;
    /// The CPU time of the calling thread. Where work takes no time, as in the simulation, it stays zero.
    fn thread_cpu_time(&self) -> Duration {
        Duration::ZERO
    }
    fn random(&self) -> u64;
    fn disk(&self) -> Arc<dyn Disk>;
    /// Runs a task until it ends or the process does.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static);
    /// Runs work that may have to wait for other threads, where nobody waits for it.
    fn spawn_blocking(&self, work: impl FnOnce() + Send + 'static);
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send;
    fn listen(&self, port: u16) -> impl Future<Output = io::Result<Self::Listener>> + Send;
    fn connect(&self, host: &str, port: u16) -> impl Future<Output = io::Result<Self::Stream>> + Send;
    /// Takes a connection over to the thread of the caller.
    ///
    /// # Errors
    /// The connection is lost.
    fn adopt(&self, stream: Self::Stream) -> io::Result<Self::Stream>;
    /// The addresses behind a DNS name; the name itself where it is an address.
    fn resolve(&self, host: &str) -> impl Future<Output = io::Result<Vec<String>>> + Send;
    /// The Kubernetes namespace in which this process runs, if it knows one.
    fn namespace(&self) -> Option<&str> {
        None
    }
    /// Whether this process wants TLS with other members; none where its network has no TLS.
    fn wants_tls(&self) -> Option<bool> {
        None
    }
    /// Goes on with TLS, by the key pair of the ring's members. After an error the connection is of no further use.
    fn encrypt(&self, _stream: &mut Self::Stream, _side: Side) -> impl Future<Output = io::Result<()>> + Send {
        std::future::ready(Err(io::ErrorKind::Unsupported.into()))
    }
    /// Counts a connection to or from another member that has proved itself.
    fn note_opened(&self, _stream: &Self::Stream) {}
}

pub trait Listener: Send + 'static {
    type Stream;
    fn accept(&mut self) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

/// A few small named files that survive the process and, unless the disk is lost, the machine.
///
/// Used as `dyn`, so that Raft, which is large, is compiled for one kind of disk and not for each.
pub trait Disk: std::fmt::Debug + Send + Sync + 'static {
    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Vec<u8>>>>;
    /// Replaces the whole file: afterwards it is durable, and a crash leaves either the old or the new one.
    fn replace<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, io::Result<()>>;
    /// Appends: afterwards it is durable, and a crash meanwhile may leave a part of it. On an error nothing of it stays.
    fn append<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, io::Result<()>>;
    /// Returns after a moment in which a full disk may have got space.
    fn wait_for_space(&self) -> BoxFuture<'_, ()>;
}

/// `future`, or `None` once `limit` has passed by the clock of `env`.
pub async fn within<E: Env, T>(env: &E, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        value = future => Some(value),
        () = env.sleep(limit) => None,
    }
}
