//! The cluster of one round: starts its playground, keeps its current topology, and opens connections to it.

use std::io::{self, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use parking_lot::Mutex;
use rand::seq::IteratorRandom;
use ringmaster_differential::reply::Reply;
use ringmaster_plan::Spec;
use ringmaster_plan::build::MemberMemory;
use ringmaster_ring::{MemberId, Ring};
use ringmaster_testkit::http;
use ringmaster_testkit::playground::{Options, Playground, Ports, Process, SKIP_WAITS};
use ringmaster_testkit::sidecar::CONSTANT_MOVES;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use tokio_rustls::TlsConnector;

use crate::request::words;
use crate::scans::Scans;
use crate::scenario::Scenario;
use crate::session::write;
use crate::sidecars::Sidecars;

/// A request or a wait that takes longer than this has hung. No fault of a round lasts a tenth as long.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
const TLS_NAME: &str = "localhost";

pub struct Cluster {
    pub scenario: Scenario,
    pub playground: Playground,
    pub ports: Ports,
    /// Holds the round's histories and logs.
    pub directory: PathBuf,
    /// The memory limit that the operator would give a member's container.
    pub limit_bytes: u64,
    pub scans: Scans,
    /// `None` in rounds without sidecars, and for members that do not support them.
    pub sidecars: Option<Sidecars>,
    topology: Arc<Mutex<Arc<Topology>>>,
    tls: Option<Arc<ClientConfig>>,
}

pub struct Topology {
    pub ring: Ring,
    pub processes: Vec<Process>,
}

pub trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

pub struct Connection {
    pub stream: BufReader<Box<dyn Stream>>,
    /// The socket below `stream`, for setting timeouts.
    pub socket: TcpStream,
}

impl Cluster {
    pub fn start(scenario: Scenario, program: Option<&Path>, directory: &Path) -> anyhow::Result<Self> {
        let limit_bytes = limit_bytes(scenario.cluster())?;
        // Members read the limit as they would in a pod. The monitor enforces it.
        std::fs::write(directory.join("memory.max"), limit_bytes.to_string())?;
        let mut variables = vec![
            ("RINGMASTER_CGROUP_DIR", directory.to_str().context("the round's directory is not UTF-8")?),
            SKIP_WAITS,
            ("RINGMASTER_TEST_HOOKS", "1"),
            ("RINGMASTER_TEST_EAGER_COMPRESSION", "1"),
        ];
        variables.extend(scenario.moves_connections.then_some(CONSTANT_MOVES));
        let identity = rcgen::generate_simple_self_signed([TLS_NAME.to_owned(), "127.0.0.1".to_owned()])?;
        let certificate = identity.cert.pem();
        let tls = ringmaster_tls::Authorities::parse(certificate.as_bytes())?.client_config()?.with_no_client_auth();
        let manifest = scenario.manifest(&certificate, &identity.signing_key.serialize_pem());
        let options = Options { program, manifest: Some(&manifest), variables: &variables, ..Options::default() };
        let mut playground = Playground::start(options)?;
        for bucket in &scenario.tenants[1..] {
            playground.wait_for_line(&format!("Bucket {}: ", bucket.name))?;
        }
        let topology = Arc::new(Mutex::new(Topology::read(&playground)?));
        let tls = scenario.has_tls.then(|| Arc::new(tls));
        Ok(Self {
            ports: playground.status()?.ports,
            sidecars: scenario.has_sidecars.then(|| Sidecars::start(&topology, tls.as_ref())),
            topology,
            tls,
            directory: directory.to_owned(),
            scans: Scans::default(),
            scenario,
            playground,
            limit_bytes,
        })
    }

    /// The topology as of the last refresh.
    pub fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.topology.lock())
    }

    /// `None` while no member answers.
    pub fn refresh_topology(&self) -> Option<Arc<Topology>> {
        let topology = Topology::read(&self.playground).ok()?;
        let mut newest = self.topology.lock();
        if topology.ring.epoch >= newest.ring.epoch {
            *newest = topology;
        }
        Some(Arc::clone(&newest))
    }

    /// Asks the members to compare their copies of all data. Fails unless the copies are equal.
    pub fn check_copies(&self) -> anyhow::Result<()> {
        self.playground.run(&["check", "--timeout-seconds", "60"]).map(drop)
    }

    pub fn connect(&self, port: u16) -> anyhow::Result<Connection> {
        self.connect_to(localhost(port))
    }

    pub fn connect_to(&self, address: SocketAddr) -> anyhow::Result<Connection> {
        let sidecar = self.sidecars.as_ref().and_then(|sidecars| sidecars.at(address.port()));
        let socket = match sidecar.filter(|_| address == localhost(address.port()) && rand::random()) {
            // A `TcpStream` reads and writes any stream socket.
            Some(sidecar) => OwnedFd::from(UnixStream::connect(&sidecar.path)?).into(),
            None => TcpStream::connect(address).and_then(|socket| socket.set_nodelay(true).map(|()| socket))?,
        };
        socket.set_read_timeout(Some(HANG_TIMEOUT))?;
        socket.set_write_timeout(Some(HANG_TIMEOUT))?;
        let plain = socket.try_clone()?;
        let stream: Box<dyn Stream> = match self.tls.as_ref().filter(|_| sidecar.is_none()) {
            Some(tls) => {
                Box::new(StreamOwned::new(ClientConnection::new(Arc::clone(tls), TLS_NAME.try_into()?)?, plain))
            }
            None => Box::new(plain),
        };
        Ok(Connection { stream: BufReader::new(stream), socket })
    }

    /// Sends one command to a member's client port, as the default user.
    pub fn call(&self, process: &Process, command: &str) -> anyhow::Result<Reply> {
        let mut connection = self.connect(process.client_port)?;
        write(&mut connection.stream, &[words("AUTH default default"), words(command)])?;
        Reply::read(&mut connection.stream)?;
        Reply::read(&mut connection.stream)
    }

    /// Returns the status and the body of the response.
    pub fn send_http(&self, port: u16, request: &http::Request<'_>) -> anyhow::Result<(u16, Vec<u8>)> {
        let Some(tls) = &self.tls else { return Ok(request.send(port, HANG_TIMEOUT)?) };
        let connector = TlsConnector::from(Arc::clone(tls));
        let name = TLS_NAME.try_into()?;
        Ok(http::block_on(HANG_TIMEOUT, async {
            let socket = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
            socket.set_nodelay(true)?;
            request.send_over(connector.connect(name, socket).await?).await
        })?)
    }
}

impl Topology {
    fn read(playground: &Playground) -> anyhow::Result<Arc<Self>> {
        Ok(Arc::new(Self { ring: playground.ring()?, processes: playground.processes() }))
    }

    pub fn process(&self, member: MemberId) -> Option<&Process> {
        self.processes.iter().find(|process| process.member == member)
    }

    /// A random in-sync copy, as a Service would choose it.
    pub fn any_copy(&self) -> Option<&Process> {
        self.copies().choose(&mut rand::thread_rng())
    }

    /// The in-sync copy with this index, modulo their number.
    pub fn copy(&self, index: usize) -> Option<&Process> {
        self.copies().nth(index.checked_rem(self.copies().count())?)
    }

    fn copies(&self) -> impl Iterator<Item = &Process> {
        let copies = self.ring.shards.values().flat_map(|shard| shard.in_sync.keys());
        copies.filter_map(|member| self.process(*member))
    }
}

pub fn limit_bytes(mut resource: serde_json::Value) -> anyhow::Result<u64> {
    resource["metadata"]["uid"] = format!("{:032x}", 1).into();
    resource["metadata"]["namespace"] = "default".into();
    let spec = Spec::of(&serde_json::from_value(resource)?, "image").map_err(|problems| anyhow!("{problems:?}"))?;
    Ok(MemberMemory::for_spec(&spec, spec.memory_max).limit().0)
}

pub fn localhost(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Polls until `poll` returns a value.
pub fn wait_for<T>(what: &str, mut poll: impl FnMut() -> anyhow::Result<Option<T>>) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        if let Some(value) = poll()? {
            return Ok(value);
        }
        ensure!(started.elapsed() < HANG_TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Turns a refused or broken connection into `None`. A timeout or a malformed reply remains an error.
pub fn unless_disconnected<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    let Err(error) = &result else { return result.map(Some) };
    match error.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
            Err(anyhow!("the server sent nothing for {HANG_TIMEOUT:?}"))
        }
        Some(_) => Ok(None),
        None => result.map(Some),
    }
}
