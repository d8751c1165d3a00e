//! The list of benchmarks, and the helpers that they share. Each benchmark starts the servers that it compares,
//! measures them in turn for several rounds, and stops them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::client::StopAfter;
use crate::load::{LIMITER, LIMITER_SHA, Load, Request};
use crate::results::Measure;
use crate::servers::{Kind, MemoryLimit, Programs, Server, ServerConfig};
use crate::{
    compression, copy_check, cpu, disk, generators, latency, lua, maintenance, memory, one_address, serial_share,
    shapes, sidecar, stress, sweep, tls, traces, training, wakeups,
};

pub(crate) const CONNECTIONS: usize = 50;
/// Ringmaster without a replica, and its competitors with one thread.
pub(crate) const STANDALONE: [Kind; 5] = [Kind::Ringmaster, Kind::Before, Kind::Valkey, Kind::Redis, Kind::Memcached];
/// The standalone servers that speak RESP.
pub(crate) const STANDALONE_RESP: [Kind; 4] = [Kind::Ringmaster, Kind::Before, Kind::Valkey, Kind::Redis];
/// A cache of 1Gi with Ringmaster's default policy.
pub(crate) const SMALL_CACHE: ServerConfig =
    ServerConfig { memory: Some(MemoryLimit { max_bytes: 1 << 30, policy: "allkeys-lru" }), ..ServerConfig::DEFAULT };

pub(crate) struct Benchmark {
    pub(crate) name: &'static str,
    /// Whether it runs when the command line names no benchmark.
    pub(crate) is_default: bool,
    pub(crate) run: fn(&Bench<'_>) -> anyhow::Result<Vec<Measure>>,
}

pub(crate) const BENCHMARKS: [Benchmark; 38] = [
    Benchmark { name: "strings", is_default: true, run: cpu::strings },
    Benchmark { name: "commands", is_default: true, run: cpu::commands },
    Benchmark { name: "valkey-benchmark", is_default: true, run: generators::valkey_benchmark },
    Benchmark { name: "copies", is_default: true, run: cpu::copies },
    Benchmark { name: "latency", is_default: true, run: latency::at_half_rate },
    Benchmark { name: "memory", is_default: true, run: memory::per_item },
    Benchmark { name: "idle", is_default: true, run: memory::when_idle },
    Benchmark { name: "mixes", is_default: true, run: cpu::mixes },
    Benchmark { name: "sizes", is_default: true, run: cpu::sizes },
    Benchmark { name: "large", is_default: true, run: cpu::large },
    Benchmark { name: "library", is_default: true, run: generators::library },
    Benchmark { name: "threads", is_default: true, run: cpu::threads },
    Benchmark { name: "expiry", is_default: false, run: stress::expiry },
    Benchmark { name: "eviction", is_default: false, run: stress::eviction },
    Benchmark { name: "full", is_default: false, run: cpu::full },
    Benchmark { name: "traces", is_default: false, run: traces::on_servers },
    Benchmark { name: "trace-layouts", is_default: false, run: traces::by_layout },
    Benchmark { name: "hit-curve", is_default: false, run: traces::curve_errors },
    Benchmark { name: "abuse", is_default: false, run: stress::abuse },
    Benchmark { name: "volume", is_default: false, run: disk::writes },
    Benchmark { name: "snapshot", is_default: false, run: disk::snapshot },
    Benchmark { name: "tier", is_default: false, run: disk::tier },
    Benchmark { name: "memcached", is_default: false, run: cpu::memcached },
    Benchmark { name: "one-address", is_default: false, run: one_address::run },
    Benchmark { name: "copy-check", is_default: false, run: copy_check::run },
    Benchmark { name: "plain", is_default: false, run: cpu::plain },
    Benchmark { name: "shapes", is_default: false, run: shapes::run },
    Benchmark { name: "sweep", is_default: false, run: sweep::run },
    Benchmark { name: "sweep-check", is_default: false, run: sweep::check },
    Benchmark { name: "lua", is_default: false, run: lua::run },
    Benchmark { name: "tls", is_default: false, run: tls::run },
    Benchmark { name: "sidecar", is_default: false, run: sidecar::run },
    Benchmark { name: "connections", is_default: false, run: one_address::connections::run },
    Benchmark { name: "compression", is_default: false, run: compression::run },
    Benchmark { name: "serial-share", is_default: false, run: serial_share::run },
    Benchmark { name: "wakeups", is_default: false, run: wakeups::run },
    Benchmark { name: "maintenance", is_default: false, run: maintenance::run },
    Benchmark { name: "training", is_default: false, run: training::run },
];

/// The programs and options that all benchmarks use.
pub(crate) struct Bench<'a> {
    pub(crate) programs: &'a Programs,
    /// The kinds of server that the command line selects.
    pub(crate) kinds: &'a [Kind],
    /// Only rows whose names start with one of these are measured. Empty means all rows.
    pub(crate) rows: &'a [String],
    /// Overrides each benchmark's own number of rounds.
    pub(crate) rounds: Option<usize>,
    /// How long one measurement takes.
    pub(crate) duration: Duration,
    /// How many keys `one-address` uses.
    pub(crate) keys: u64,
    /// What the sweep draws its sizes, shapes and options from.
    pub(crate) seed: u64,
    /// The folder of traces.
    pub(crate) traces: Option<&'a Path>,
    /// The folders from which `compression` takes its values, and how much it takes from each.
    pub(crate) corpora: &'a [PathBuf],
    pub(crate) corpus_bytes_max: usize,
}

impl Bench<'_> {
    pub(crate) fn rounds(&self, default_rounds: usize) -> usize {
        self.rounds.unwrap_or(default_rounds)
    }

    pub(crate) fn is_selected(&self, row: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|name| row.starts_with(name.as_str()))
    }

    /// Starts a server of each of these kinds, unless the command line excludes it.
    pub(crate) fn start(&self, kinds: &[Kind], config: ServerConfig) -> anyhow::Result<Vec<Server>> {
        let kinds = kinds.iter().filter(|kind| self.kinds.contains(kind));
        kinds.map(|kind| self.programs.start(*kind, config)).collect()
    }
}

/// Yields every server once per round. Each round starts with a different server, to even out the effects of the order.
pub(crate) fn interleave<T>(servers: &[T], rounds: usize) -> impl Iterator<Item = (usize, &T)> {
    (0..rounds).flat_map(move |round| {
        let in_order = servers.iter().cycle().skip(round).take(servers.len());
        in_order.map(move |server| (round, server))
    })
}

/// Flushes the servers, then writes every key of a load.
pub(crate) fn fill(servers: &[Server], load: Load) -> anyhow::Result<()> {
    let filled = in_parallel(servers, |server| {
        server.flush()?;
        if load.request == Request::RateLimit {
            let sha = server.load_script(LIMITER)?;
            anyhow::ensure!(sha.contains(LIMITER_SHA), "{} names the script {sha}", server.kind.name());
        }
        let depth = if load.value_bytes > 1 << 10 { 4 } else { 128 };
        server.client(4, 1)?.closed_loop(load.fill_load(), depth, StopAfter::Count(load.keys))
    });
    filled.map(drop)
}

/// Runs `work` on each item, each in its own thread. Only for work that is not timed.
pub(crate) fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> anyhow::Result<R> + Sync,
) -> anyhow::Result<Vec<R>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| anyhow::bail!("a client panicked"))).collect()
    })
}

pub(crate) fn per(sum: u64, count: u64) -> f64 {
    sum as f64 / count.max(1) as f64
}

pub(crate) fn seed(round: usize) -> u64 {
    0x9e37_79b9_7f4a_7c15 ^ ((round as u64 + 1) << 20)
}
