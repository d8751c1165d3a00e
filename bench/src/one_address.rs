//! Measures the cost of a request from a client without cluster support: the CPU time of all server processes, as a
//! ratio to a Valkey primary with its replica. `docs/benchmarks/one-address.md` has the method.

mod cluster_client;
pub(crate) mod connections;
mod deployment;

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use self::deployment::{Deployment, PASSWORD, Topology};
use crate::benchmarks::{Bench, CONNECTIONS, interleave, per, seed};
use crate::client::{Client, StopAfter};
use crate::load::{Load, Protocol, Request};
use crate::results::Measure;

const ROUNDS: usize = 7;
/// A load has so few keys that its values take at most this much.
const VALUES_BYTES_MAX: u64 = 32 << 20;
/// About how many bytes of values a connection writes at a time before a measurement.
const FILL_BATCH_BYTES: usize = 8 << 10;
pub(crate) const BASELINE_NAME: &str = "Valkey with a replica, µs";
pub(crate) const BOTH_MEMBERS_NAME: &str = "both members of 1 × 2";

/// The path of a request: a row of the table.
struct Row {
    name: &'static str,
    topology: Topology,
    entry: Entry,
    /// `None` if the servers need no password.
    user: Option<&'static str>,
}

/// Where clients connect.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Entry {
    Primary,
    /// The primary, where each batch of writes is followed by `WAIT 1 0`.
    PrimaryWithWait,
    Replica,
    /// Half of the connections go to each member of a pair, as through its Service.
    Both,
    /// twemproxy, or the proxy port of a primary.
    Proxy,
    ProxyAtReplica,
    Http,
    Memcached,
    /// A sidecar, whose Service leads to a replica.
    Sidecar,
    /// The nodes that a cluster client sees through that sidecar.
    SidecarNodes,
    /// The primary, with TLS.
    Tls,
}

const fn row(name: &'static str, topology: Topology, entry: Entry, user: Option<&'static str>) -> Row {
    Row { name, topology, entry, user }
}

const BASELINE: Row = row(BASELINE_NAME, Topology::Valkey, Entry::Primary, None);
const ROWS: [Row; 18] = [
    row("Valkey with `WAIT 1`", Topology::Valkey, Entry::PrimaryWithWait, None),
    row("Valkey with TLS", Topology::Valkey, Entry::Tls, None),
    row("primary of 1 × 2", Topology::OneShard, Entry::Primary, None),
    row("primary of 1 × 2, before", Topology::OneShardBefore, Entry::Primary, None),
    row("replica of 1 × 2", Topology::OneShard, Entry::Replica, None),
    row(BOTH_MEMBERS_NAME, Topology::OneShard, Entry::Both, None),
    row("sidecar of 1 × 2", Topology::OneShard, Entry::Sidecar, None),
    row("memcached of 1 × 2, at a primary", Topology::OneShard, Entry::Memcached, None),
    row("primary of 1 × 2, four threads", Topology::FourThreads, Entry::Primary, None),
    row("primary of 1 × 2, with TLS", Topology::WithTls, Entry::Tls, None),
    row("sidecar of 3 × 2, cluster client", Topology::ThreeShards, Entry::SidecarNodes, Some("default")),
    row("sidecar of 3 × 2, other client", Topology::ThreeShards, Entry::Sidecar, Some("default")),
    row("port 6378 of 3 × 2, at a primary", Topology::ThreeShards, Entry::Proxy, Some("default")),
    row("port 6378 of 3 × 2, at a replica", Topology::ThreeShards, Entry::ProxyAtReplica, Some("default")),
    row("bucket of 3 × 2, at a primary", Topology::ThreeShards, Entry::Proxy, Some("spread")),
    row("bucket on one shard, at a replica", Topology::ThreeShards, Entry::ProxyAtReplica, Some("one-shard")),
    row("HTTP API of 3 × 2, at a primary", Topology::ThreeShards, Entry::Http, Some("spread")),
    row("twemproxy with 3 × 2 Valkey", Topology::Twemproxy, Entry::Proxy, None),
];

/// A load: a column of the table.
struct Column {
    name: &'static str,
    request: Request,
    clients: usize,
    depth: usize,
    value_bytes: usize,
}

const fn column(name: &'static str, request: Request, clients: usize, depth: usize, value_bytes: usize) -> Column {
    Column { name, request, clients, depth, value_bytes }
}

/// For each size, reads come first: our own client checks the values, which valkey-benchmark overwrites.
const COLUMNS: [Column; 9] = [
    column("GET, P=1", Request::Get, CONNECTIONS, 1, 64),
    column("GET, P=16", Request::Get, CONNECTIONS, 16, 64),
    column("SET, P=1", Request::Set, CONNECTIONS, 1, 64),
    column("SET, P=16", Request::Set, CONNECTIONS, 16, 64),
    column("SET, one client", Request::Set, 1, 1, 64),
    column("GET, 16 KiB", Request::Get, 8, 1, 16 << 10),
    column("SET, 16 KiB", Request::Set, 8, 1, 16 << 10),
    column("GET, 256 KiB", Request::Get, 8, 1, 256 << 10),
    column("SET, 256 KiB", Request::Set, 8, 1, 256 << 10),
];

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let can_run = |row: &Row| row.topology != Topology::OneShardBefore || bench.programs.before.is_some();
    let chosen = ROWS.iter().filter(|row| bench.is_selected(row.name) && can_run(row));
    let rows: Vec<&Row> = [&BASELINE].into_iter().chain(chosen).collect();
    let mut deployments = BTreeMap::new();
    for row in &rows {
        if let std::collections::btree_map::Entry::Vacant(vacant) = deployments.entry(row.topology) {
            vacant.insert(Deployment::start(bench.programs, row.topology).context(row.name)?);
        }
    }
    let mut targets: Vec<Target<'_>> = Vec::new();
    for row in &rows {
        targets.push(Target { bench, row, deployment: deployments.get(&row.topology).context(row.name)? });
    }
    let mut costs = Vec::new();
    let mut filled = BTreeSet::new();
    for column in &COLUMNS {
        for target @ Target { row, .. } in &targets {
            if filled.insert((row.topology, row.user, column.value_bytes)) {
                target.fill(column).context(row.name)?;
            }
        }
        costs.push(measure(bench, &targets, column)?);
    }
    Ok(rows.iter().map(|row| ratios(row.name, &costs)).collect())
}

/// The CPU time per request of each row under one load, in microseconds.
fn measure(bench: &Bench<'_>, targets: &[Target<'_>], column: &Column) -> anyhow::Result<Measure> {
    let targets = targets.iter().filter(|target| match target.row.entry {
        // HTTP clients do not pipeline.
        Entry::Http => column.depth == 1,
        Entry::Both | Entry::SidecarNodes => column.clients > 1,
        Entry::PrimaryWithWait => column.request == Request::Set,
        _ => true,
    });
    let sized = targets.map(|target| Ok((target, target.warm_up(column).context(target.row.name)?)));
    let sized = sized.collect::<anyhow::Result<Vec<_>>>()?;
    let mut costs = Measure::new(column.name);
    for (round, (target, batches)) in interleave(&sized, bench.rounds(ROUNDS)) {
        let before = target.deployment.cpu_ns()?;
        let requests = target.send(column, *batches, round).context(target.row.name)?;
        target.deployment.await_replicas()?;
        costs.record(target.row.name, per(target.deployment.cpu_ns()?.saturating_sub(before), requests) / 1e3);
    }
    Ok(costs)
}

/// Builds a row of the table: each round's cost divided by the baseline's in that round. The baseline's own row stays
/// in microseconds.
fn ratios(row: &str, costs: &[Measure]) -> Measure {
    let mut ratios = Measure::new(row);
    for column in costs {
        let rounds = |row: &str| column.rounds.get(row).into_iter().flatten();
        for (cost, baseline) in rounds(row).zip(rounds(BASELINE.name)) {
            ratios.record(&column.name, if row == BASELINE.name { *cost } else { cost / baseline });
        }
    }
    ratios
}

/// A row with its running servers.
struct Target<'a> {
    bench: &'a Bench<'a>,
    row: &'a Row,
    deployment: &'a Deployment,
}

impl Target<'_> {
    fn load(&self, &Column { request, value_bytes, .. }: &Column) -> Load {
        let keys = self.bench.keys.min(VALUES_BYTES_MAX / value_bytes as u64);
        Load { keys, value_bytes, ..request.load() }
    }

    fn fill(&self, column: &Column) -> anyhow::Result<()> {
        let entry = match self.row.entry {
            Entry::Http | Entry::SidecarNodes => Entry::Proxy,
            Entry::Both | Entry::Memcached | Entry::Tls => Entry::Primary,
            entry => entry,
        };
        let mut client = Client::connect(self.deployment.port(entry)?, Protocol::Resp, 4, 1)?;
        if let Some(user) = self.row.user {
            client.authenticate(user, PASSWORD)?;
        }
        let load = self.load(column).fill_load();
        client.closed_loop(load, FILL_BATCH_BYTES.div_ceil(load.value_bytes), StopAfter::Count(load.keys))?;
        self.deployment.await_replicas()
    }

    /// Returns how many batches per client take about `Bench::duration`.
    fn warm_up(&self, column: &Column) -> anyhow::Result<usize> {
        let time = |batches| {
            let began = Instant::now();
            self.send(column, batches, self.bench.rounds(ROUNDS)).map(|_| began.elapsed())
        };
        // With TLS, valkey-benchmark takes long to connect, so the run has to be longer.
        let start = if self.row.entry == Entry::Tls { time(1)? } else { Duration::ZERO };
        let mut batches = 1;
        loop {
            let elapsed = time(batches)?;
            let scale = (self.bench.duration + 4 * start).div_duration_f64(elapsed);
            // A much shorter run would mostly time the start of the client.
            if scale < 2.0 {
                return Ok((batches as f64 * scale).ceil() as usize);
            }
            batches *= (scale / 2.0).max(2.0) as usize;
        }
    }

    /// Returns how many requests were answered. An error reply fails the run.
    fn send(&self, column: &Column, batches: usize, round: usize) -> anyhow::Result<u64> {
        let entries = match self.row.entry {
            entry @ (Entry::Http | Entry::Memcached) => {
                let protocol = if entry == Entry::Http { deployment::HTTP } else { Protocol::Memcached };
                let mut client = Client::connect(self.deployment.port(entry)?, protocol, column.clients, seed(round))?;
                let load = self.load(column);
                let stop = StopAfter::Time(self.bench.duration);
                return Ok(client.closed_loop(load, column.depth, stop)?.operations);
            }
            Entry::SidecarNodes => return cluster_client::send(self, column, round),
            Entry::Both => vec![Entry::Primary, Entry::Replica],
            entry => vec![entry],
        };
        let part = Column { clients: column.clients / entries.len(), ..*column };
        let requests = batches * part.clients * part.depth;
        let running = entries.iter().map(|entry| self.start_clients(*entry, &part, requests, round));
        for child in running.collect::<anyhow::Result<Vec<_>>>()? {
            let output = child.wait_with_output()?;
            let errors = String::from_utf8_lossy(&output.stderr);
            anyhow::ensure!(output.status.success(), "valkey-benchmark failed: {errors}");
        }
        Ok((requests * entries.len()) as u64)
    }

    fn start_clients(&self, entry: Entry, column: &Column, requests: usize, round: usize) -> anyhow::Result<Child> {
        let port = self.deployment.port(entry)?;
        let load = self.load(column);
        let mut command = Command::new(&self.bench.programs.valkey_benchmark);
        command.args(["-h", "127.0.0.1", "-p", &port.to_string(), "-q", "--seed", &(round + 1).to_string()]);
        command.args(["-r", &load.keys.to_string(), "-d", &load.value_bytes.to_string()]);
        command.args(["-c", &column.clients.to_string()]);
        command.args(self.row.user.iter().flat_map(|user| ["--user", user, "-a", PASSWORD]));
        if entry == Entry::Tls {
            command.args(["--tls", "--insecure"]);
        }
        let depth = column.depth.to_string();
        if entry == Entry::PrimaryWithWait {
            // Each WAIT counts as a request there.
            command.args(["-n", &(requests + requests / column.depth).to_string(), "--", &depth]);
            command.args(["SET", "key:__rand_int__", "__data__", ";", "WAIT", "1", "0"]);
        } else {
            command.args(["-n", &requests.to_string(), "-P", &depth, "-t", &load.request.name()]);
        }
        Ok(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_is_compared_with_the_same_round_of_the_baseline() {
        let mut costs = [Measure::new("GET"), Measure::new("SET")];
        for (row, cost) in [(BASELINE.name, 2.0), ("proxy", 3.0), (BASELINE.name, 4.0), ("proxy", 8.0)] {
            costs[0].record(row, cost);
        }
        costs[1].record(BASELINE.name, 5.0);
        assert_eq!(ratios("proxy", &costs).rounds, BTreeMap::from([("GET".to_owned(), vec![1.5, 2.0])]));
        assert_eq!(ratios(BASELINE.name, &costs).rounds["SET"], [5.0]);
    }
}
