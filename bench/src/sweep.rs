//! The sweep: the CPU time of a primary and its replica for each data command, at three sizes, beside Valkey's.
//!
//! In: the table in `sweep/rows.txt`. Out: a measure for each row and size, in microseconds per request. A row fails,
//! and has no figures, if a server replies with an error or a miss, or if its request changes the size of the data.

mod rows;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::benchmarks::{Bench, in_parallel, interleave, per};
use crate::client::StopAfter;
use crate::results::Measure;
use crate::servers::{Kind, Server, ServerConfig};
use crate::usage::cpu_ns;
use rows::{Commands, Row};
pub(crate) use summary::{mean, ranked, summary};

const ROUNDS: usize = 5;
/// One measurement takes this fraction of the usual duration, because the sweep has thousands of them.
const DURATION_DIVISOR: u32 = 5;
/// The pipeline is as deep as the slowest server can answer in this time, up to `DEPTH_MAX` requests.
const BATCH_DURATION: Duration = Duration::from_millis(10);
const DEPTH_MAX: u128 = 64;

/// A server that holds a row's data, and has answered its request.
struct Prepared<'a> {
    server: &'a Server,
    request: Commands,
    /// The shortest time in which the server answered the request.
    latency: Duration,
}

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    sweep(bench, bench.rounds(ROUNDS))
}

/// Checks every row's replies, and measures nothing.
pub(crate) fn check(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    sweep(bench, 0)
}

fn sweep(bench: &Bench<'_>, rounds: usize) -> anyhow::Result<Vec<Measure>> {
    let config = ServerConfig { has_replica: true, is_cluster_mode: false, ..ServerConfig::DEFAULT };
    let servers = bench.start(&[Kind::Ringmaster, Kind::Before, Kind::Valkey], config)?;
    let known: Vec<BTreeSet<String>> =
        in_parallel(&servers, |server| Ok(redis::cmd("COMMAND").arg("LIST").query(&mut server.connect()?)?))?;
    let mut measures = Vec::new();
    let mut set_ups = BTreeMap::new();
    for row in rows::all(bench.seed)? {
        // Only a competitor may lack a command. Ringmaster is then measured alone.
        let able = servers.iter().zip(&known).filter(|(server, known)| {
            !server.kind.is_competitor() || row.command_names().all(|name| known.contains(&name))
        });
        let able: Vec<&Server> = able.map(|(server, _)| server).collect();
        for size in row.sizes.into_iter().filter(|size| bench.is_selected(&row.name_at(*size))) {
            let empty = Measure::new_cost(row.name_at(size), None);
            let set_up =
                &*set_ups.entry((row.set_up.clone(), size)).or_insert_with(|| Commands::expand(&row.set_up, size, &[]));
            let prepared = in_parallel(&able, |server| prepare(server, set_up, &row, size).context(server.kind.name()));
            let measured = prepared.and_then(|prepared| measure(bench, &prepared, rounds, empty.clone()));
            measures.push(measured.unwrap_or_else(|error| Measure { failure: Some(format!("{error:#}")), ..empty }));
        }
    }
    anyhow::ensure!(!measures.is_empty(), "no row of the sweep has such a name");
    Ok(measures)
}

/// Replaces the server's data with the row's, and checks that the request succeeds and has a steady state.
fn prepare<'a>(server: &'a Server, set_up: &Commands, row: &Row, size: usize) -> anyhow::Result<Prepared<'a>> {
    let mut client = server.client(1, 1)?;
    let mut connection = server.connect()?;
    server.flush()?;
    client.closed_loop(set_up, 1, StopAfter::Count(1)).context("set-up")?;
    let dump: Vec<u8> =
        if row.request.contains("$dump") { redis::cmd("DUMP").arg("a").query(&mut connection)? } else { Vec::new() };
    let request = Commands::expand(&row.request, size, &dump);
    let mut send = || anyhow::Ok(client.closed_loop(&request, 1, StopAfter::Count(1))?.elapsed);
    let first = send()?;
    let before = data_sizes(&mut connection)?;
    let latency = first.min(send()?).min(send()?);
    let after = data_sizes(&mut connection)?;
    anyhow::ensure!(before == after, "the request has no steady state: the sizes went from {before:?} to {after:?}");
    Ok(Prepared { server, request, latency })
}

/// Uses one connection, because another one could run between a command and the command that restores the data.
fn measure(bench: &Bench<'_>, all: &[Prepared<'_>], rounds: usize, mut measure: Measure) -> anyhow::Result<Measure> {
    let slowest = all.iter().map(|prepared| prepared.latency).max().unwrap_or_default();
    let depth = usize::try_from((BATCH_DURATION.as_nanos() / slowest.as_nanos().max(1)).clamp(1, DEPTH_MAX))?;
    let duration = bench.duration / DURATION_DIVISOR;
    for (_, prepared) in interleave(all, rounds) {
        let name = prepared.server.kind.name();
        measure.record(name, cost_us(prepared, depth, duration).context(name)?);
    }
    Ok(measure)
}

/// The CPU time of the primary and the replica for one request.
fn cost_us(Prepared { server, request, .. }: &Prepared<'_>, depth: usize, duration: Duration) -> anyhow::Result<f64> {
    let mut client = server.client(1, 1)?;
    let mut connection = server.connect()?;
    let replica = server.replica_pid.context("the server has no replica")?;
    let mut settled_cpu_ns = || {
        wait_for_replica(&mut connection)?;
        anyhow::Ok(cpu_ns(server.pid)? + cpu_ns(replica)?)
    };
    client.closed_loop(request, depth, StopAfter::Count(depth as u64))?;
    let before = settled_cpu_ns()?;
    let began = Instant::now();
    let mut operations = 0;
    while operations == 0 || began.elapsed() < duration {
        operations += client.closed_loop(request, depth, StopAfter::Count(depth as u64))?.operations;
    }
    Ok(per(settled_cpu_ns()?.saturating_sub(before), operations) / 1e3)
}

/// Waits until the replica has all earlier writes. `WAIT` covers only its own connection, hence the marker.
fn wait_for_replica(connection: &mut redis::Connection) -> anyhow::Result<()> {
    let mut pipeline = redis::pipe();
    pipeline.set("marker", 1).ignore().del("marker").ignore().cmd("WAIT").arg(1).arg(20_000);
    let (replicas,): (u64,) = pipeline.query(connection)?;
    anyhow::ensure!(replicas == 1, "the replica does not catch up");
    Ok(())
}

/// The number of keys, and the length of each collection that the rows use.
fn data_sizes(connection: &mut redis::Connection) -> anyhow::Result<Vec<u64>> {
    let mut sizes = vec![redis::cmd("DBSIZE").query(connection)?];
    for key in ["a", "b", "c"] {
        let length_command = match redis::cmd("TYPE").arg(key).query::<String>(connection)?.as_str() {
            "hash" => "HLEN",
            "list" => "LLEN",
            "set" => "SCARD",
            "stream" => "XLEN",
            "zset" => "ZCARD",
            // A counter's length changes with its value.
            _ => continue,
        };
        sizes.push(redis::cmd(length_command).arg(key).query(connection)?);
    }
    Ok(sizes)
}
