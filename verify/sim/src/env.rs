//! The simulated `Env`: the clocks, randomness, network and disk that a real process gets from the kernel.
//!
//! Each process has its own tokio runtime and timers, which run only when the simulation gives it a turn. Killing a
//! process therefore drops all of its tasks, including Raft's. A stopped process runs no task, while its machine's
//! clock keeps advancing.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use ringmaster_replica::Mono;
use ringmaster_runtime::env::{Disk, Env};

use crate::disk::{MountedDisk, SimDisk};
use crate::net::{HostId, Net, ProcessId, SimListener, SimStream};
use crate::time::Timers;

/// A machine's clocks, as functions of the simulation's true time.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The reading of the monotonic clock (time since boot) when the simulation starts.
    pub offset_ns: u64,
    /// How much faster than true time the clocks run, in parts per million.
    pub drift_ppm: i64,
    /// The wall clock's reading when the simulation starts.
    pub wall_ms: u64,
}

impl Clock {
    /// The reading of the monotonic clock (time since boot) at a given simulation time.
    #[must_use]
    pub fn mono(&self, true_ns: u64) -> Mono {
        Mono(self.offset_ns.saturating_add(self.drifted(true_ns)))
    }

    /// The wall clock's reading at a given simulation time.
    #[must_use]
    pub fn wall(&self, true_ns: u64) -> u64 {
        self.wall_ms.saturating_add(self.drifted(true_ns) / 1_000_000)
    }

    fn drifted(&self, true_ns: u64) -> u64 {
        let true_ns = i128::from(true_ns);
        let drifted_ns = true_ns + true_ns * i128::from(self.drift_ppm) / 1_000_000;
        u64::try_from(drifted_ns).unwrap_or(0)
    }
}

/// The simulated DNS: maps each name to its addresses.
pub type Directory = Arc<Mutex<BTreeMap<String, Vec<String>>>>;

/// The environment of one process. Clones share it.
#[derive(Clone, Debug)]
pub struct SimEnv {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    net: Net,
    host: HostId,
    process: ProcessId,
    disk: Arc<MountedDisk>,
    clock: Clock,
    timers: Timers,
    directory: Directory,
    random: Mutex<StdRng>,
}

/// The arguments of [`SimEnv::new`].
#[derive(Clone, Debug)]
pub struct EnvParts {
    pub net: Net,
    pub host: HostId,
    pub process: ProcessId,
    pub disk: SimDisk,
    pub clock: Clock,
    pub timers: Timers,
    pub directory: Directory,
    pub seed: u64,
}

impl SimEnv {
    #[must_use]
    pub fn new(parts: EnvParts) -> Self {
        let EnvParts { net, host, process, disk, clock, timers, directory, seed } = parts;
        let disk = Arc::new(MountedDisk::new(disk, timers.clone()));
        let random = Mutex::new(StdRng::seed_from_u64(seed));
        let inner = Inner { net, host, process, disk, clock, timers, directory, random };
        Self { inner: Arc::new(inner) }
    }

    fn true_ns(&self) -> u64 {
        self.inner.timers.time().ms() * 1_000_000
    }
}

impl Env for SimEnv {
    type Stream = SimStream;
    type Listener = SimListener;

    fn now(&self) -> Mono {
        self.inner.clock.mono(self.true_ns())
    }

    fn wall_ms(&self) -> u64 {
        self.inner.clock.wall(self.true_ns())
    }

    fn random(&self) -> u64 {
        self.inner.random.lock().next_u64()
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.inner.disk) as Arc<dyn Disk>
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(task);
    }

    fn spawn_blocking(&self, work: impl FnOnce() + Send + 'static) {
        // No thread is needed: in the simulation, no task holds a lane's lock across an await.
        tokio::spawn(async move { work() });
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send {
        self.inner.timers.sleep(duration)
    }

    async fn listen(&self, port: u16) -> io::Result<SimListener> {
        self.inner.net.listen(self.inner.host, self.inner.process, port)
    }

    async fn connect(&self, host: &str, port: u16) -> io::Result<SimStream> {
        let to = HostId::of_name(host).ok_or(io::ErrorKind::AddrNotAvailable)?;
        self.inner.net.connect(self.inner.host, self.inner.process, to, port).await
    }

    fn adopt(&self, stream: SimStream) -> io::Result<SimStream> {
        Ok(stream)
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<String>> {
        if HostId::of_name(host).is_some() {
            return Ok(vec![host.to_owned()]);
        }
        Ok(self.inner.directory.lock().get(host).cloned().unwrap_or_default())
    }
}
