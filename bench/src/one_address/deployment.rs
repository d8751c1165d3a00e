//! The sets of servers that `one-address` compares: how they start, where clients connect, and which processes are
//! measured.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use ringmaster_testkit::playground::{MemberPorts, Playground, Process};
use ringmaster_testkit::ports::free_port;
use ringmaster_testkit::process::KillOnDrop;

use super::Entry;
use crate::load::Protocol;
use crate::servers::{Kind, Programs, retry, spawn};
use crate::usage::cpu_ns;

/// The password of every user.
pub(super) const PASSWORD: &str = "bench";
/// HTTP as the bucket's user: `spread:bench` in base64.
pub(super) const HTTP: Protocol = Protocol::Http { credentials: "c3ByZWFkOmJlbmNo" };
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

const ONE_SHARD: &str = "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: bench}
spec: {shards: 1, copies: 2, threads: 1, memory: {max: 2Gi}, clusterMode: false, auth: {generatePassword: false}}
";
const THREE_SHARDS: &str = "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: bench}
spec: {shards: 3, copies: 2, threads: 1, memory: {max: 2Gi}, auth: {passwordSecret: {name: admin}}}
---
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheBucket
metadata: {name: spread}
spec: {cluster: bench, memory: 512Mi}
---
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheBucket
metadata: {name: one-shard}
spec: {cluster: bench, memory: 512Mi, placement: OneShard}
---
{apiVersion: v1, kind: Secret, metadata: {name: one-shard}, stringData: {password: bench}}
---
{apiVersion: v1, kind: Secret, metadata: {name: admin}, stringData: {password: bench}}
---
{apiVersion: v1, kind: Secret, metadata: {name: spread}, stringData: {password: bench}}
";

/// The servers to deploy. Every shard has a primary and a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topology {
    Valkey,
    /// Three shards of Valkey behind one twemproxy.
    Twemproxy,
    OneShard,
    /// As `OneShard`, with the node binary given by `--before`.
    OneShardBefore,
    /// As `OneShard`, with four serving threads in each member.
    FourThreads,
    /// As `OneShard`, with a certificate.
    WithTls,
    ThreeShards,
}

/// Running servers. Dropping this stops them.
#[derive(Default)]
pub(super) struct Deployment {
    folder: PathBuf,
    processes: Vec<KillOnDrop>,
    playground: Option<Playground>,
    /// The processes whose CPU time is measured. The playground, which stands in for Kubernetes, and the sidecar are left
    /// out.
    pids: Vec<u32>,
    sidecar_pid: Option<u32>,
    entries: Vec<(Entry, u16)>,
    /// The ports of the primaries that reply before their replica has a write.
    asynchronous: Vec<u16>,
}

impl Deployment {
    pub(super) fn start(programs: &Programs, topology: Topology) -> anyhow::Result<Self> {
        let mut new = Self { folder: programs.folder.join(format!("one-address-{topology:?}")), ..Self::default() };
        fs::create_dir_all(&new.folder)?;
        match topology {
            Topology::Valkey => new.start_valkey_shard(programs)?,
            Topology::Twemproxy => new.start_twemproxy(programs)?,
            Topology::OneShard => new.start_ringmaster(programs, &programs.node, (ONE_SHARD, &[]), 1, None)?,
            Topology::OneShardBefore => {
                let node = programs.before.as_ref().context("--before is missing")?;
                new.start_ringmaster(programs, node, (ONE_SHARD, &[]), 1, None)?;
            }
            Topology::FourThreads => {
                let manifest = ONE_SHARD.replace("threads: 1", "threads: 4");
                new.start_ringmaster(programs, &programs.node, (&manifest, &[]), 1, None)?;
            }
            Topology::WithTls => {
                let [certificate, key] = programs.write_certificate(Kind::Ringmaster)?;
                new.start_ringmaster(programs, &programs.node, (ONE_SHARD, &["--tls", &certificate, &key]), 1, None)?;
            }
            Topology::ThreeShards => {
                new.start_ringmaster(programs, &programs.node, (THREE_SHARDS, &[]), 3, Some("default"))?;
                await_reply(new.port(Entry::Proxy)?, Some("spread"), "DBSIZE")?;
                await_reply(new.port(Entry::ProxyAtReplica)?, Some("one-shard"), "DBSIZE")?;
            }
        }
        Ok(new)
    }

    pub(super) fn port(&self, entry: Entry) -> anyhow::Result<u16> {
        let entry = if entry == Entry::PrimaryWithWait { Entry::Primary } else { entry };
        self.entries.iter().find(|(other, _)| *other == entry).map(|(_, port)| *port).context("no such port")
    }

    pub(super) fn cpu_ns(&self) -> anyhow::Result<u64> {
        self.pids.iter().map(|pid| cpu_ns(*pid)).sum()
    }

    pub(super) fn sidecar_cpu_ns(&self) -> anyhow::Result<u64> {
        self.sidecar_pid.map_or(Ok(0), cpu_ns)
    }

    /// Waits until replicas have applied all writes, so that their work counts for the load that caused it.
    pub(super) fn await_replicas(&self) -> anyhow::Result<()> {
        self.asynchronous.iter().try_for_each(|port| {
            // WAIT covers only its own connection's writes and all earlier ones, so write a marker first.
            Ok(redis::pipe().set("marker", 1).cmd("WAIT").arg(1).arg(0).exec(&mut connect(*port, None)?)?)
        })
    }

    fn spawn(&mut self, command: &mut Command) -> anyhow::Result<u32> {
        let process = spawn(command, &self.folder.join(format!("{}.log", self.processes.len())))?;
        let pid = process.id();
        self.processes.push(process);
        Ok(pid)
    }

    fn start_valkey(&mut self, programs: &Programs, options: &[&str]) -> anyhow::Result<u16> {
        let port = free_port();
        let mut command = Command::new(&programs.valkey);
        command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--save", "", "--dir"]).arg(&self.folder);
        command.args(["--repl-diskless-sync-delay", "0", "--repl-diskless-load", "swapdb"]).args(options);
        let pid = self.spawn(&mut command)?;
        self.pids.push(pid);
        await_reply(port, None, "PING")?;
        Ok(port)
    }

    fn start_valkey_shard(&mut self, programs: &Programs) -> anyhow::Result<()> {
        let [certificate, key] = programs.write_certificate(Kind::Valkey)?;
        let tls_port = free_port();
        let tls = ["--tls-cert-file", &certificate, "--tls-key-file", &key, "--tls-auth-clients", "no"];
        let primary = self.start_valkey(programs, &[&tls[..], &["--tls-port", &tls_port.to_string()]].concat())?;
        self.start_valkey(programs, &["--replicaof", "127.0.0.1", &primary.to_string()])?;
        self.entries.extend([(Entry::Primary, primary), (Entry::Tls, tls_port)]);
        self.asynchronous.push(primary);
        self.await_replicas()
    }

    fn start_twemproxy(&mut self, programs: &Programs) -> anyhow::Result<()> {
        (0..3).try_for_each(|_| self.start_valkey_shard(programs))?;
        let port = free_port();
        let file = self.folder.join("twemproxy.yaml");
        let mut lines =
            vec![format!("bench:\n  listen: 127.0.0.1:{port}\n  redis: true\n  hash: murmur\n  servers:\n")];
        lines.extend(self.asynchronous.iter().map(|port| format!("    - 127.0.0.1:{port}:1\n")));
        fs::write(&file, lines.concat())?;
        let mut command = Command::new(&programs.twemproxy);
        command.arg("--output").arg(self.folder.join("twemproxy.log"));
        command.args(["--stats-addr", "127.0.0.1", "--stats-port", &free_port().to_string(), "--conf-file"]).arg(file);
        let pid = self.spawn(&mut command)?;
        self.pids.push(pid);
        self.entries.push((Entry::Proxy, port));
        retry(|| Ok(std::net::TcpStream::connect(("127.0.0.1", port)).map(drop)?))
    }

    fn start_ringmaster(
        &mut self,
        programs: &Programs,
        node: &Path,
        (manifest, arguments): (&str, &[&str]),
        shards: usize,
        user: Option<&str>,
    ) -> anyhow::Result<()> {
        let playground = self.playground.insert(programs.playground(node, manifest, arguments)?);
        let (primary, replica) = retry(|| roles(playground, shards))?;
        self.pids = playground.processes().iter().map(Process::id).collect();
        let sidecar = free_port();
        let route = format!("{sidecar}=127.0.0.1:{}", replica.client);
        self.sidecar_pid = Some(self.spawn(Command::new(node).args(["sidecar", "--http-port=0", &route]))?);
        self.entries = vec![
            (Entry::Primary, primary.client),
            (Entry::Tls, primary.client),
            (Entry::Replica, replica.client),
            (Entry::Proxy, primary.proxy),
            (Entry::ProxyAtReplica, replica.proxy),
            (Entry::Http, primary.http_api),
            (Entry::Memcached, primary.memcached),
            (Entry::Sidecar, sidecar),
        ];
        [replica.proxy, sidecar].into_iter().try_for_each(|port| await_reply(port, user, "DBSIZE"))
    }
}

/// The ports of a primary and of a replica, once every copy is in sync.
fn roles(playground: &Playground, shards: usize) -> anyhow::Result<(MemberPorts, MemberPorts)> {
    let members = playground.status()?.members;
    let first = |role: &str| {
        let mut in_sync = members.iter().filter(|member| member.role == role && member.state == "InSync");
        (in_sync.clone().count() == shards).then(|| in_sync.next()).flatten().map(|member| member.ports)
    };
    first("Primary").zip(first("Copy")).with_context(|| format!("not every copy is in sync: {members:?}"))
}

pub(super) fn connect(port: u16, user: Option<&str>) -> anyhow::Result<redis::Connection> {
    let credentials = user.map(|user| format!("{user}:{PASSWORD}@")).unwrap_or_default();
    let client = redis::Client::open(format!("redis://{credentials}127.0.0.1:{port}"))?;
    let connection = client.get_connection_with_timeout(REPLY_TIMEOUT)?;
    connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
    Ok(connection)
}

/// Waits until a server answers this command without an error.
fn await_reply(port: u16, user: Option<&str>, command: &str) -> anyhow::Result<()> {
    retry(|| Ok(redis::cmd(command).exec(&mut connect(port, user)?)?))
}
