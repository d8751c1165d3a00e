//! Benchmarks of a server's CPU time per operation, in microseconds, under our own load generator.

use std::time::Instant;

use crate::benchmarks::{Bench, CONNECTIONS, STANDALONE, STANDALONE_RESP, fill, interleave, per, seed};
use crate::client::StopAfter;
use crate::load::{Load, Request};
use crate::results::{Comparison, Measure};
use crate::servers::{Kind, MemoryLimit, Server, ServerConfig};
use crate::usage::cpu_ns;

pub(crate) const ROUNDS: usize = 7;
/// The column name for the replica's own cost, with `acks: inSync`.
pub(crate) const REPLICA: &str = "its replica";
/// The requests per second at which thread counts are compared. Every server sustains this rate with one thread.
const FIXED_RATE: u64 = 200_000;

/// A row of a table.
struct Row {
    load: Load,
    /// The pipeline depth.
    depth: usize,
    /// Extra text for the row's name, between the request and the depth.
    detail: &'static str,
    goal: Option<f64>,
}

impl Row {
    fn new(load: Load, depth: usize, detail: &'static str) -> Self {
        Self { load, depth, detail, goal: None }
    }

    fn with_goal(request: Request, depth: usize) -> Self {
        Self { goal: goal(request, depth), ..Self::new(request.load(), depth, "") }
    }

    fn name(&self) -> String {
        format!("{}{}, P={}", self.load.request.name(), self.detail, self.depth)
    }
}

/// The goal for Ringmaster's CPU time with a million random keys, as a fraction of the best competitor's.
pub(crate) fn goal(request: Request, depth: usize) -> Option<f64> {
    match (request, depth) {
        (Request::Set, 1) => Some(0.8),
        (Request::Get, 1) => Some(0.7),
        (Request::Get, 16) => Some(0.5),
        (Request::Set | Request::Incr | Request::Hset | Request::Lpush | Request::Zadd, 16) => Some(0.6),
        _ => None,
    }
}

pub(crate) fn strings(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let servers = bench.start(&[&STANDALONE[..], &[Kind::ValkeyThreads]].concat(), ServerConfig::DEFAULT)?;
    measure(bench, &servers, &at_both_depths(&[Request::Set, Request::Get]))
}

pub(crate) fn commands(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let requests = [Request::Incr, Request::Hset, Request::Lpush, Request::Zadd, Request::RateLimit];
    let mut measures = Vec::new();
    for row in requests.map(|request| Row::with_goal(request, 16)) {
        // Use new servers for each row. Otherwise a server that frees flushed data in the background would be charged
        // for that.
        if bench.is_selected(&row.name()) {
            measures.extend(measure(bench, &bench.start(&STANDALONE_RESP, ServerConfig::DEFAULT)?, &[row])?);
        }
    }
    Ok(measures)
}

pub(crate) fn mixes(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let popular = Load { is_zipf: true, ..Request::Mix(9).load() };
    let rows = [
        Row::new(Request::Mix(1).load(), 16, ""),
        Row::new(Request::Mix(9).load(), 16, ""),
        Row::new(popular, 16, ", Zipf"),
        Row::new(popular, 1, ", Zipf"),
    ];
    measure(bench, &bench.start(&STANDALONE, ServerConfig::DEFAULT)?, &rows)
}

pub(crate) fn sizes(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut measures = Vec::new();
    // About a gigabyte in each server.
    for (keys, value_bytes, depth, detail) in
        [(1_000_000, 1 << 10, 16, " of 1 KiB"), (50_000, 16 << 10, 1, " of 16 KiB")]
    {
        let row = |request: Request| Row::new(Load { keys, value_bytes, ..request.load() }, depth, detail);
        let servers = bench.start(&STANDALONE, ServerConfig::DEFAULT)?;
        measures.extend(measure(bench, &servers, &[Request::Set, Request::Get].map(row))?);
    }
    Ok(measures)
}

pub(crate) fn large(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let load = |request: Request, is_zipf| Load { keys: 10_000_000, is_zipf, ..request.load() };
    let rows = [
        Row::new(load(Request::Set, false), 16, ", 10M keys"),
        Row::new(load(Request::Get, false), 16, ", 10M keys"),
        Row::new(load(Request::Mix(9), true), 16, ", Zipf, 10M keys"),
    ];
    measure(bench, &bench.start(&STANDALONE, ServerConfig::DEFAULT)?, &rows)
}

/// SETs into a full cache. Nine in ten of them evict a key.
pub(crate) fn full(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let load = Load { keys: 1_000_000, value_bytes: 600, ..Request::Set.load() };
    let memory = Some(MemoryLimit { max_bytes: 64 << 20, policy: "allkeys-lru" });
    let servers = bench
        .start(&[Kind::Ringmaster, Kind::Before, Kind::Valkey], ServerConfig { memory, ..ServerConfig::DEFAULT })?;
    measure(bench, &servers, &[1, 16].map(|depth| Row::new(load, depth, " into a full cache")))
}

/// A primary's CPU time per write when it has a replica, for each `acks` setting.
pub(crate) fn copies(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    compare_writes(bench, &[Kind::Ringmaster, Kind::RingmasterAsync, Kind::RingmasterInSync], 1.5)
}

/// Measures SETs on these servers. The reported ratio is the last server's cost over the second last's.
pub(crate) fn compare_writes(bench: &Bench<'_>, kinds: &[Kind], goal: f64) -> anyhow::Result<Vec<Measure>> {
    let [.., without, with] = kinds else { anyhow::bail!("a pair takes two servers") };
    let compared = Comparison::Pair(with.name().to_owned(), without.name().to_owned());
    let measures = measure(bench, &bench.start(kinds, ServerConfig::DEFAULT)?, &at_both_depths(&[Request::Set]))?;
    Ok(measures
        .into_iter()
        .map(|measure| Measure { goal: Some(goal), compared: compared.clone(), ..measure })
        .collect())
}

/// Compares a member's memcached port with memcached itself.
pub(crate) fn memcached(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut servers = bench.start(&[Kind::Ringmaster, Kind::Before, Kind::Memcached], ServerConfig::DEFAULT)?;
    servers.iter_mut().filter(|server| !server.kind.is_competitor()).try_for_each(Server::switch_to_memcached)?;
    let row = |row: Row| Row::new(Load { keys: 100_000, ..row.load }, row.depth, "");
    let rows: Vec<Row> = at_both_depths(&[Request::Set, Request::Get]).into_iter().map(row).collect();
    measure(bench, &servers, &rows)
}

/// Only the basic commands, as a quick check of a change's effect.
pub(crate) fn plain(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let servers = bench.start(&[Kind::Ringmaster, Kind::Before], ServerConfig::DEFAULT)?;
    let rows = at_both_depths(&[Request::Set, Request::Get]).into_iter().chain([Row::with_goal(Request::Del, 16)]);
    measure(bench, &servers, &rows.collect::<Vec<_>>())
}

/// For one, two and four threads, measures the CPU time at a fixed rate, the maximum throughput, and the client's own
/// CPU usage at that throughput.
pub(crate) fn threads(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let load = Request::Mix(1).load();
    let mut costs = Vec::new();
    let mut rates = Vec::new();
    let mut shares = Vec::new();
    for (threads, name) in [(1, "1 thread"), (2, "2 threads"), (4, "4 threads")] {
        let servers = bench.start(&STANDALONE, ServerConfig { threads, ..ServerConfig::DEFAULT })?;
        fill(&servers, load)?;
        let mut cost = Measure::new_cost(format!("{name}: µs at {FIXED_RATE} a second"), None);
        for (round, server) in interleave(&servers, bench.rounds(ROUNDS)) {
            let mut client = server.client(CONNECTIONS, seed(round))?;
            client.open_loop(load, 16, FIXED_RATE, bench.duration / 10)?;
            let before = cpu_ns(server.pid)?;
            let operations = client.open_loop(load, 16, FIXED_RATE, bench.duration)?.len();
            cost.record(server.kind.name(), per(cpu_ns(server.pid)? - before, operations as u64) / 1e3);
        }
        let mut rate = Measure::new(format!("{name}: thousands a second at full speed"));
        let mut share = Measure::new(format!("{name}: % of a CPU that the client takes for it"));
        for (round, server) in interleave(&servers, bench.rounds(3)) {
            let mut client = server.client(CONNECTIONS, seed(round))?;
            let before = cpu_ns(std::process::id())?;
            let began = Instant::now();
            let result = client.closed_loop(load, 16, StopAfter::Time(bench.duration))?;
            let client_cpu_ns = cpu_ns(std::process::id())? - before;
            rate.record(server.kind.name(), result.operations as f64 / result.elapsed.as_secs_f64() / 1e3);
            share.record(server.kind.name(), client_cpu_ns as f64 / 1e7 / began.elapsed().as_secs_f64());
        }
        costs.push(cost);
        rates.push(rate);
        shares.push(share);
    }
    Ok([costs, rates, shares].concat())
}

fn at_both_depths(requests: &[Request]) -> Vec<Row> {
    requests.iter().flat_map(|request| [1, 16].map(|depth| Row::with_goal(*request, depth))).collect()
}

/// Measures each row on all servers. Refills them only if a row needs different data than the previous one.
fn measure(bench: &Bench<'_>, servers: &[Server], rows: &[Row]) -> anyhow::Result<Vec<Measure>> {
    let mut measures = Vec::new();
    let mut filled = None;
    for row in rows.iter().filter(|row| bench.is_selected(&row.name())) {
        let Row { load, depth, goal, .. } = *row;
        if filled.replace(load.fill_load()) != Some(load.fill_load()) {
            fill(servers, load)?;
        }
        let mut measure = Measure::new_cost(row.name(), goal);
        for (round, server) in interleave(servers, bench.rounds(ROUNDS)) {
            let mut client = server.client(CONNECTIONS, seed(round))?;
            let stop_after = if load.request == Request::Del {
                client.closed_loop(load.fill_load(), depth, StopAfter::Count(load.keys))?;
                filled = None;
                StopAfter::Count(load.keys)
            } else {
                client.closed_loop(load, depth, StopAfter::Time(bench.duration / 10))?;
                StopAfter::Time(bench.duration)
            };
            let replica = server.replica_pid.filter(|_| server.kind == Kind::RingmasterInSync);
            let replica_before = replica.map(cpu_ns).transpose()?;
            let before = cpu_ns(server.pid)?;
            let operations = client.closed_loop(load, depth, stop_after)?.operations;
            measure.record(server.kind.name(), per(cpu_ns(server.pid)? - before, operations) / 1e3);
            if let Some((pid, before)) = replica.zip(replica_before) {
                measure.record(REPLICA, per(cpu_ns(pid)? - before, operations) / 1e3);
            }
        }
        measures.push(measure);
    }
    Ok(measures)
}
