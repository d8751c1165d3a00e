//! Starts the servers under test, and finds their ports and the processes to measure.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf, absolute};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use ringmaster_ring::{MemberStatus, Role};
use ringmaster_testkit::playground::{Options, Playground, Process};
use ringmaster_testkit::ports::{free_port, free_ports};
use ringmaster_testkit::process::KillOnDrop;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::client::{Client, StopAfter};
use crate::load::{Protocol, Request};

/// How long a server may take to start serving.
const START_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a member may take to be replaced and exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(180);
/// The size of a disk tier, as a multiple of the memory limit.
pub(crate) const TIER_FACTOR: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// One member, `acks: primary`.
    Ringmaster,
    /// A primary and a replica, `acks: primary`.
    RingmasterAsync,
    /// A primary and a replica, `acks: inSync`.
    RingmasterInSync,
    /// As [`Kind::Ringmaster`], with a volume and `sync: everySecond`.
    RingmasterVolume,
    /// As [`Kind::RingmasterVolume`], with a disk tier.
    RingmasterTiered,
    /// As [`Kind::Ringmaster`], but another build, for before-and-after comparisons.
    Before,
    Valkey,
    /// With at least two `io-threads`.
    ValkeyThreads,
    Redis,
    Memcached,
}

/// The paths of the binaries.
#[derive(Clone, Debug)]
pub(crate) struct Programs {
    /// `ringmaster`, whose playground starts the members.
    pub(crate) playground: PathBuf,
    /// `ringmaster-node`, and another build of it.
    pub(crate) node: PathBuf,
    pub(crate) before: Option<PathBuf>,
    pub(crate) valkey: PathBuf,
    pub(crate) valkey_benchmark: PathBuf,
    pub(crate) redis: PathBuf,
    pub(crate) memcached: PathBuf,
    pub(crate) twemproxy: PathBuf,
    pub(crate) haproxy: PathBuf,
    /// For logs and configuration.
    pub(crate) folder: PathBuf,
}

/// The options that a server is started with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerConfig {
    pub(crate) threads: u16,
    /// `None` means no effective limit.
    pub(crate) memory: Option<MemoryLimit>,
    /// Gives Ringmaster, Valkey or Redis a replica, even if its kind has none.
    pub(crate) has_replica: bool,
    /// Lets Ringmaster, Valkey or Redis accept clients with TLS, too.
    pub(crate) has_tls: bool,
    /// Ringmaster's `clusterMode`.
    pub(crate) is_cluster_mode: bool,
    /// Ringmaster's `memory.compression`.
    pub(crate) compression: &'static str,
}

impl ServerConfig {
    pub(crate) const DEFAULT: Self = Self {
        threads: 1,
        memory: None,
        has_replica: false,
        has_tls: false,
        is_cluster_mode: true,
        compression: "None",
    };
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryLimit {
    pub(crate) max_bytes: u64,
    /// The eviction policy, by its name in Redis.
    pub(crate) policy: &'static str,
}

/// A running server. Dropping this stops it.
pub(crate) struct Server {
    pub(crate) kind: Kind,
    pub(crate) port: u16,
    /// The protocol that `port` speaks.
    pub(crate) protocol: Protocol,
    /// The process that clients connect to.
    pub(crate) pid: u32,
    /// The replica's process, if there is one.
    pub(crate) replica_pid: Option<u32>,
    owner: Owner,
}

/// What keeps a server running.
enum Owner {
    Playground(Playground),
    /// A competitor's process, and that of its replica.
    Processes(KillOnDrop, Option<KillOnDrop>),
}

impl Kind {
    /// In the order of the tables' columns.
    pub(crate) const ALL: [Self; 10] = [
        Self::Ringmaster,
        Self::RingmasterAsync,
        Self::RingmasterInSync,
        Self::RingmasterVolume,
        Self::RingmasterTiered,
        Self::Before,
        Self::Valkey,
        Self::ValkeyThreads,
        Self::Redis,
        Self::Memcached,
    ];

    pub(crate) fn is_competitor(self) -> bool {
        matches!(self, Self::Valkey | Self::ValkeyThreads | Self::Redis | Self::Memcached)
    }

    fn has_replica(self) -> bool {
        matches!(self, Self::RingmasterAsync | Self::RingmasterInSync)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ringmaster => "Ringmaster",
            Self::RingmasterAsync => "Ringmaster, acks: primary",
            Self::RingmasterInSync => "Ringmaster, inSync",
            Self::RingmasterVolume => "Ringmaster, with a volume",
            Self::RingmasterTiered => "Ringmaster, with a tier",
            Self::Before => "Before",
            Self::Valkey => "Valkey",
            Self::ValkeyThreads => "Valkey, io-threads",
            Self::Redis => "Redis",
            Self::Memcached => "memcached",
        }
    }

    pub(crate) fn protocol(self) -> Protocol {
        if self == Self::Memcached { Protocol::Memcached } else { Protocol::Resp }
    }
}

impl Programs {
    fn program(&self, kind: Kind) -> anyhow::Result<&Path> {
        let program = match kind {
            Kind::Ringmaster
            | Kind::RingmasterAsync
            | Kind::RingmasterInSync
            | Kind::RingmasterVolume
            | Kind::RingmasterTiered => Some(&self.node),
            Kind::Before => self.before.as_ref(),
            Kind::Valkey | Kind::ValkeyThreads => Some(&self.valkey),
            Kind::Redis => Some(&self.redis),
            Kind::Memcached => Some(&self.memcached),
        };
        program.map(PathBuf::as_path).with_context(|| format!("no program for {}", kind.name()))
    }

    /// The server's name and version, from `--version`.
    pub(crate) fn version(&self, kind: Kind) -> anyhow::Result<String> {
        let program = self.program(kind)?;
        let output = Command::new(program).arg("--version").output().with_context(|| program.display().to_string())?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let words = text.split_whitespace().map(|word| word.trim_start_matches("v="));
        let version = words.into_iter().find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
        Ok(format!("{} {}", kind.name().split(',').next().unwrap_or_default(), version.unwrap_or("?")))
    }

    /// Starts a playground whose members run `node`.
    pub(crate) fn playground(&self, node: &Path, manifest: &str, arguments: &[&str]) -> anyhow::Result<Playground> {
        Playground::start(Options {
            program: Some(&self.playground),
            manifest: Some(manifest),
            arguments,
            variables: &[("RINGMASTER_PLAYGROUND_NODE", node.to_str().context("the node's path is not UTF-8")?)],
            parent: Some(&self.folder),
        })
    }

    pub(crate) fn start(&self, kind: Kind, config: ServerConfig) -> anyhow::Result<Server> {
        let (port, owner) = if kind.is_competitor() {
            // The second port is for TLS.
            let port = free_ports(1 + u16::from(config.has_tls));
            (port, self.start_competitor(kind, config, port)?)
        } else {
            let tls = config.has_tls.then(|| self.write_certificate(kind)).transpose()?;
            let arguments = Vec::from_iter(tls.iter().flat_map(|[certificate, key]| ["--tls", certificate, key]));
            (0, Owner::Playground(self.playground(self.program(kind)?, &cluster_manifest(kind, config), &arguments)?))
        };
        let mut server = Server { kind, port, protocol: kind.protocol(), pid: 0, replica_pid: None, owner };
        let exit = retry(|| match server.exit_status()? {
            None => server.probe(config.has_replica || kind.has_replica()).map(|()| None),
            exit => Ok(exit),
        });
        if let Some(status) = exit.with_context(|| format!("{} does not serve", kind.name()))? {
            anyhow::bail!("{} ended with {status}", kind.name());
        }
        Ok(server)
    }

    fn start_competitor(&self, kind: Kind, config: ServerConfig, port: u16) -> anyhow::Result<Owner> {
        let ServerConfig { threads, memory, has_replica, has_tls, .. } = config;
        // Servers that run at the same time differ in kind or policy, so this name is unique.
        let name = [kind.name(), memory.map_or("", |memory| memory.policy)].join(" ");
        let mut command = Command::new(self.program(kind)?);
        if kind == Kind::Memcached {
            command.args(["-l", "127.0.0.1", "-U", "0", "-m", "4096", "-t", &threads.to_string()]);
            command.args(["-u", &whoami()?, "-p", &port.to_string()]);
        } else {
            // Otherwise the server would load a snapshot left by an earlier benchmark.
            drop(fs::remove_file(self.folder.join("dump.rdb")));
            let threads = threads.max(if kind == Kind::ValkeyThreads { 2 } else { 1 }).to_string();
            command.args(["--bind", "127.0.0.1", "--save", "", "--appendonly", "no", "--io-threads", &threads]);
            command.arg("--port").arg(port.to_string()).arg("--dir").arg(&self.folder);
            if has_tls {
                let [certificate, key] = self.write_certificate(kind)?;
                command.args(["--tls-port", &(port + 1).to_string(), "--tls-auth-clients", "no"]);
                command.args(["--tls-cert-file", &certificate, "--tls-key-file", &key]);
            }
            if has_replica {
                command.args(["--repl-diskless-sync-delay", "0", "--repl-diskless-load", "swapdb"]);
            }
            if let Some(MemoryLimit { max_bytes, policy }) = memory {
                command.args(["--maxmemory", &max_bytes.to_string(), "--maxmemory-policy", policy]);
            }
        }
        let primary = spawn(&mut command, &self.folder.join(format!("{}.log", name.trim_end())))?;
        let replica = has_replica.then(|| {
            // The last `--port` counts.
            command.args(["--port", &free_port().to_string(), "--replicaof", "127.0.0.1", &port.to_string()]);
            spawn(&mut command, &self.folder.join(format!("{} replica.log", kind.name())))
        });
        Ok(Owner::Processes(primary, replica.transpose()?))
    }

    /// Writes a self-signed P-256 certificate for `localhost` and its key, and returns their paths.
    pub(crate) fn write_certificate(&self, kind: Kind) -> anyhow::Result<[String; 2]> {
        let signed = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
        let stem = absolute(self.folder.join(kind.name()))?;
        let [certificate, key] = ["crt", "key"].map(|extension| format!("{}.{extension}", stem.display()));
        fs::write(&certificate, signed.cert.pem())?;
        fs::write(&key, signed.signing_key.serialize_pem())?;
        Ok([certificate, key])
    }
}

impl Server {
    pub(crate) fn client(&self, connections: usize, seed: u64) -> anyhow::Result<Client> {
        Client::connect(self.port, self.protocol, connections, seed)
    }

    /// A connection for requests that are not measured.
    pub(crate) fn connect(&self) -> anyhow::Result<redis::Connection> {
        let connection = redis::Client::open(("127.0.0.1", self.port))?.get_connection()?;
        connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(connection)
    }

    /// Reads a number from a section of `INFO`.
    pub(crate) fn info(&self, section: &str, field: &str) -> anyhow::Result<u64> {
        let info: redis::InfoDict = redis::cmd("INFO").arg(section).query(&mut self.connect()?)?;
        info.get(field).with_context(|| format!("INFO lacks {field}"))
    }

    /// The port for clients with TLS, if the server was started with `has_tls`.
    pub(crate) fn tls_port(&self) -> u16 {
        self.port + u16::from(self.kind.is_competitor())
    }

    /// All members, including a witness. A competitor has none.
    pub(crate) fn members(&self) -> Vec<Process> {
        let Owner::Playground(playground) = &self.owner else { return Vec::new() };
        playground.processes()
    }

    /// The member that clients connect to.
    pub(crate) fn member(&self) -> anyhow::Result<Process> {
        let member = self.members().into_iter().find(|member| member.id() == self.pid);
        member.with_context(|| format!("{} has no running member", self.kind.name()))
    }

    /// Makes later clients connect to the member's memcached port.
    pub(crate) fn switch_to_memcached(&mut self) -> anyhow::Result<()> {
        self.port = self.member()?.memcached_port;
        self.protocol = Protocol::Memcached;
        Ok(())
    }

    /// Deletes all keys. Fails for HTTP.
    pub(crate) fn flush(&self) -> anyhow::Result<()> {
        let command: &[u8] = match self.protocol {
            Protocol::Resp => b"FLUSHALL\r\n",
            Protocol::Memcached => b"flush_all\r\n",
            Protocol::Http { .. } => anyhow::bail!("no benchmark flushes over HTTP"),
        };
        let reply = self.query(command)?;
        anyhow::ensure!(reply.contains("OK"), "{} does not flush: {reply}", self.kind.name());
        Ok(())
    }

    pub(crate) fn key_count(&self) -> anyhow::Result<u64> {
        let reply = self.query(b"DBSIZE\r\n")?;
        reply.trim_end().strip_prefix(':').and_then(|count| count.parse().ok()).context(reply)
    }

    /// Sends SCRIPT LOAD and returns the reply, which contains the script's SHA-1.
    pub(crate) fn load_script(&self, script: &str) -> anyhow::Result<String> {
        self.query(format!("SCRIPT LOAD \"{script}\"\r\n").as_bytes())
    }

    /// Sends one inline command, and returns the first chunk of the reply.
    pub(crate) fn query(&self, line: &[u8]) -> anyhow::Result<String> {
        query(self.port, line)
    }

    /// Sends SIGTERM to the members, and waits until they are replaced and have exited normally. Stopping the
    /// playground would kill them instead.
    pub(crate) fn replace_members(&self) -> anyhow::Result<()> {
        for pid in self.replica_pid.into_iter().chain([self.pid]) {
            let process = Pid::from_raw(i32::try_from(pid)?).context("a member without a process")?;
            kill_process(process, Signal::TERM)?;
            let began = Instant::now();
            while test_kill_process(process).is_ok() {
                anyhow::ensure!(began.elapsed() < EXIT_TIMEOUT, "a member of {} does not end", self.kind.name());
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        Ok(())
    }

    /// `Some` if a competitor's process has exited.
    fn exit_status(&mut self) -> std::io::Result<Option<ExitStatus>> {
        let Owner::Processes(primary, _) = &mut self.owner else { return Ok(None) };
        primary.try_wait()
    }

    /// Finds the primary and its replica, and checks that they serve.
    fn probe(&mut self, has_replica: bool) -> anyhow::Result<()> {
        match &self.owner {
            Owner::Playground(playground) => {
                let (primaries, others): (Vec<_>, Vec<_>) = playground.processes().into_iter().partition(|member| {
                    member.get::<MemberStatus>("/v1/status").is_ok_and(|status| status.role == Role::Primary)
                });
                let primary = primaries.first().context("no primary yet")?;
                (self.pid, self.port) = (primary.id(), primary.client_port);
                anyhow::ensure!(
                    self.query(b"SET begun yes\r\n")?.starts_with("+OK"),
                    "the primary takes no writes yet"
                );
                if has_replica {
                    self.replica_pid = Some(others.first().context("no copy yet")?.id());
                }
            }
            Owner::Processes(primary, replica) => {
                (self.pid, self.replica_pid) = (primary.id(), replica.as_ref().map(|replica| replica.id()));
            }
        }
        if has_replica {
            anyhow::ensure!(self.query(b"INFO replication\r\n")?.contains("state=online"), "no copy in sync yet");
        }
        let mut client = Client::connect(self.port, self.protocol, 1, 1)?;
        client.closed_loop(Request::Set.load(), 1, StopAfter::Count(1)).map(drop)
    }
}

pub(crate) fn spawn(command: &mut Command, log: &Path) -> anyhow::Result<KillOnDrop> {
    let log = fs::File::create(log)?;
    let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn();
    child.map(KillOnDrop).with_context(|| format!("cannot start {}", command.get_program().display()))
}

/// Repeats `attempt` while servers start.
pub(crate) fn retry<T>(mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(_) if began.elapsed() < START_TIMEOUT => std::thread::sleep(Duration::from_millis(100)),
            result => return result,
        }
    }
}

fn cluster_manifest(kind: Kind, config: ServerConfig) -> String {
    let ServerConfig { threads, memory, has_replica, has_tls: _, is_cluster_mode, compression } = config;
    let copies = if has_replica || kind.has_replica() { 2 } else { 1 };
    let acks = if kind == Kind::RingmasterInSync { "inSync" } else { "primary" };
    let MemoryLimit { max_bytes, policy } = memory.unwrap_or(MemoryLimit { max_bytes: 8 << 30, policy: "noeviction" });
    let storage = match kind {
        Kind::RingmasterVolume => "type: Volume".to_owned(),
        Kind::RingmasterTiered => format!("type: Volume, tier: {{size: \"{}\"}}", TIER_FACTOR * max_bytes),
        _ => "type: Memory".to_owned(),
    };
    format!(
        "apiVersion: cache.ringmaster.dev/v1alpha1\nkind: CacheCluster\nmetadata: {{name: bench}}\nspec:\n  shards: 1\n  \
         copies: {copies}\n  threads: {threads}\n  memory: {{max: \"{max_bytes}\", policy: {policy}, compression: {compression}}}\n  \
         consistency: {{acks: {acks}}}\n  storage: {{{storage}}}\n  auth: {{generatePassword: false}}\n  \
         maintenance: {{lingerSeconds: 1}}\n  clusterMode: {is_cluster_mode}\n"
    )
}

/// Sends one inline command, and returns the first chunk of the reply.
fn query(port: u16, line: &[u8]) -> anyhow::Result<String> {
    use std::io::{Read as _, Write as _};
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    stream.write_all(line)?;
    let mut reply = vec![0; 8 << 10];
    let count = stream.read(&mut reply)?;
    Ok(String::from_utf8_lossy(reply.get(..count).unwrap_or_default()).into_owned())
}

fn whoami() -> anyhow::Result<String> {
    let output = Command::new("id").arg("-un").output()?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
