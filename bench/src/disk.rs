//! Benchmarks of `storage`: a volume's cost per write, a snapshot's effect on latency, and the latency of reads from
//! the disk tier.

use std::slice::from_ref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::benchmarks::{Bench, CONNECTIONS, fill, interleave, per, seed};
use crate::cpu::{self, ROUNDS};
use crate::latency::quantile_us;
use crate::load::{Load, Request};
use crate::results::{Comparison, Measure};
use crate::servers::{Kind, MemoryLimit, Server, ServerConfig, TIER_FACTOR};
use crate::usage::cpu_ns;

const VALUE_BYTES: usize = 1_000;
/// The size of the data in the snapshot benchmark, and the memory limit in the tier benchmark.
const MEMORY_BYTES: u64 = 256 << 20;
const FITTING_KEYS: u64 = MEMORY_BYTES / VALUE_BYTES as u64;
/// Requests per second.
const SNAPSHOT_RATE: u64 = 10_000;
const TIER_RATES: [u64; 2] = [5_000, 20_000];
/// A few machine stalls can dominate a 99th percentile, so latency measurements run this many times longer than CPU
/// measurements, and for more rounds.
const DURATION_FACTOR: u32 = 2;
const LATENCY_ROUNDS: usize = 2 * ROUNDS + 1;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn writes(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    cpu::compare_writes(bench, &[Kind::Ringmaster, Kind::RingmasterVolume], 1.1)
}

/// The 99th percentile of latency during back-to-back snapshots, and without snapshots.
pub(crate) fn snapshot(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let idle = "at rest";
    let during = "during a snapshot";
    let load = load_with_keys(Request::Mix(1), FITTING_KEYS);
    let servers = bench.start(&[Kind::RingmasterVolume, Kind::Valkey], ServerConfig::DEFAULT)?;
    fill(&servers, load)?;
    let mut measures = Vec::new();
    for server in &servers {
        let mut measure = Measure {
            goal: (!server.kind.is_competitor()).then_some(1.2),
            compared: Comparison::Pair(during.to_owned(), idle.to_owned()),
            ..Measure::new(server.kind.name())
        };
        for round in 0..bench.rounds(LATENCY_ROUNDS) {
            let mut client = server.client(CONNECTIONS, seed(round))?;
            // The background thread sends commands in both cases, so that only the snapshot differs.
            for (column, line) in [(idle, &b"PING\r\n"[..]), (during, b"BGSAVE\r\n")] {
                await_snapshot(server)?;
                let mut latencies = while_sending(server, line, || {
                    client.open_loop(load, 1, SNAPSHOT_RATE, bench.duration * DURATION_FACTOR)
                })?;
                measure.record(column, quantile_us(&mut latencies, 0.99));
            }
        }
        await_snapshot(server)?;
        anyhow::ensure!(persistence_stat(server, "rdb_saves")? > 0, "{} has written no snapshot", server.kind.name());
        measures.push(measure);
    }
    Ok(measures)
}

/// GETs on a member whose data is several times its memory, compared with a member whose data fills three quarters of
/// its memory.
pub(crate) fn tier(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let memory = Some(MemoryLimit { max_bytes: MEMORY_BYTES, policy: "noeviction" });
    let servers = bench
        .start(&[Kind::RingmasterVolume, Kind::RingmasterTiered], ServerConfig { memory, ..ServerConfig::DEFAULT })?;
    let has_tier = |server: &Server| server.kind == Kind::RingmasterTiered;
    let load_of = |server: &Server| match has_tier(server) {
        true => load_with_keys(Request::Get, TIER_FACTOR * FITTING_KEYS),
        false => load_with_keys(Request::Get, FITTING_KEYS * 3 / 4),
    };
    let reads = |server: &Server| if has_tier(server) { persistence_stat(server, "tier_reads") } else { Ok(0) };
    for server in &servers {
        fill(from_ref(server), load_of(server))?;
        await_snapshot(server)?;
    }
    let mut measures = Vec::new();
    for rate in TIER_RATES {
        let names = ["p50, µs", "p99, µs", "CPU for a GET, µs", "% read from the disk"];
        let mut rows = names.map(|name| Measure::new(format!("{rate} a second: {name}")));
        for (round, server) in interleave(&servers, bench.rounds(LATENCY_ROUNDS)) {
            let mut client = server.client(CONNECTIONS, seed(round) ^ rate << 32)?;
            client.open_loop(load_of(server), 1, rate, bench.duration / 10)?;
            let before = (reads(server)?, cpu_ns(server.pid)?);
            let mut latencies = client.open_loop(load_of(server), 1, rate, bench.duration * DURATION_FACTOR)?;
            let count = latencies.len() as u64;
            let cpu_us = per(cpu_ns(server.pid)? - before.1, count) / 1e3;
            let [p50, p99] = [0.5, 0.99].map(|quantile| quantile_us(&mut latencies, quantile));
            let values = [p50, p99, cpu_us, 100.0 * per(reads(server)? - before.0, count)];
            rows.iter_mut().zip(values).for_each(|(measure, value)| measure.record(server.kind.name(), value));
        }
        measures.extend(rows);
    }
    Ok(measures)
}

fn load_with_keys(request: Request, keys: u64) -> Load {
    Load { keys, value_bytes: VALUE_BYTES, ..request.load() }
}

/// Sends the command `line` repeatedly while `work` runs. Ignores the replies, since a server refuses BGSAVE while the
/// previous one is in progress.
fn while_sending<T>(server: &Server, line: &[u8], work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let sender = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                server.query(line)?;
                std::thread::sleep(POLL_INTERVAL);
            }
            anyhow::Ok(())
        });
        let outcome = work();
        is_done.store(true, Ordering::Relaxed);
        sender.join().unwrap_or_else(|_| anyhow::bail!("a client panicked")).and(outcome)
    })
}

/// Returns once no snapshot is being written.
fn await_snapshot(server: &Server) -> anyhow::Result<()> {
    let began = Instant::now();
    while persistence_stat(server, "rdb_bgsave_in_progress")? != 0 {
        anyhow::ensure!(began.elapsed() < SNAPSHOT_TIMEOUT, "the snapshot of {} does not end", server.kind.name());
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn persistence_stat(server: &Server, name: &str) -> anyhow::Result<u64> {
    let info = server.query(b"INFO persistence\r\n")?;
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok());
    value.with_context(|| format!("{} does not tell {name}", server.kind.name()))
}
