//! The list of benchmarks, and the helpers that they share. Each benchmark starts the servers that it compares,
//! measures them in turn for several rounds, and stops them.

use std::path::Path;
use std::time::Duration;

use crate::client::Until;
use crate::load::{LIMITER, LIMITER_SHA, Load, Request};
use crate::results::Measure;
use crate::servers::{Kind, Programs, Server, Setting};
use crate::{copy_check, cpu, disk, generators, latency, memory, one_address, stress, traces, training};

pub(crate) const CONNECTIONS: usize = 50;
/// Ringmaster without a replica, and its competitors with one thread.
pub(crate) const ALONE: [Kind; 5] = [Kind::Ringmaster, Kind::Before, Kind::Valkey, Kind::Redis, Kind::Memcached];
/// The standalone servers that speak RESP.
pub(crate) const ALONE_IN_RESP: [Kind; 4] = [Kind::Ringmaster, Kind::Before, Kind::Valkey, Kind::Redis];

pub(crate) struct Piece {
    pub(crate) name: &'static str,
    /// Whether it runs when the command line names no benchmark.
    pub(crate) is_usual: bool,
    pub(crate) run: fn(&Bench<'_>) -> anyhow::Result<Vec<Measure>>,
}

pub(crate) const PIECES: [Piece; 27] = [
    Piece { name: "strings", is_usual: true, run: cpu::strings },
    Piece { name: "commands", is_usual: true, run: cpu::commands },
    Piece { name: "valkey-benchmark", is_usual: true, run: generators::valkey_benchmark },
    Piece { name: "copies", is_usual: true, run: cpu::copies },
    Piece { name: "latency", is_usual: true, run: latency::at_half_rate },
    Piece { name: "memory", is_usual: true, run: memory::of_items },
    Piece { name: "idle", is_usual: true, run: memory::when_idle },
    Piece { name: "mixes", is_usual: true, run: cpu::mixes },
    Piece { name: "sizes", is_usual: true, run: cpu::sizes },
    Piece { name: "large", is_usual: true, run: cpu::large },
    Piece { name: "library", is_usual: true, run: generators::library },
    Piece { name: "threads", is_usual: true, run: cpu::threads },
    Piece { name: "expiry", is_usual: false, run: stress::expiry },
    Piece { name: "eviction", is_usual: false, run: stress::eviction },
    Piece { name: "full", is_usual: false, run: cpu::full },
    Piece { name: "traces", is_usual: false, run: traces::of_servers },
    Piece { name: "trace-layouts", is_usual: false, run: traces::by_layout },
    Piece { name: "hit-curve", is_usual: false, run: traces::curve_errors },
    Piece { name: "abuse", is_usual: false, run: stress::abuse },
    Piece { name: "volume", is_usual: false, run: disk::writes },
    Piece { name: "snapshot", is_usual: false, run: disk::snapshot },
    Piece { name: "tier", is_usual: false, run: disk::tier },
    Piece { name: "memcached", is_usual: false, run: cpu::memcached },
    Piece { name: "one-address", is_usual: false, run: one_address::run },
    Piece { name: "copy-check", is_usual: false, run: copy_check::run },
    Piece { name: "plain", is_usual: false, run: cpu::plain },
    Piece { name: "training", is_usual: false, run: training::run },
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
    pub(crate) span: Duration,
    /// How many keys `one-address` uses.
    pub(crate) keys: u64,
    /// The folder of traces.
    pub(crate) traces: Option<&'a Path>,
}

impl Bench<'_> {
    pub(crate) fn rounds(&self, usual: usize) -> usize {
        self.rounds.unwrap_or(usual)
    }

    pub(crate) fn measures(&self, row: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|name| row.starts_with(name.as_str()))
    }

    /// Starts a server of each of these kinds, unless the command line excludes it.
    pub(crate) fn start(&self, kinds: &[Kind], setting: Setting) -> anyhow::Result<Vec<Server>> {
        let kinds = kinds.iter().filter(|kind| self.kinds.contains(kind));
        kinds.map(|kind| self.programs.start(*kind, setting)).collect()
    }
}

/// Yields every server once per round. Each round starts with a different server, to even out the effects of the order.
pub(crate) fn turns<T>(servers: &[T], rounds: usize) -> impl Iterator<Item = (usize, &T)> {
    (0..rounds).flat_map(move |round| {
        let in_order = servers.iter().cycle().skip(round).take(servers.len());
        in_order.map(move |server| (round, server))
    })
}

/// Flushes the servers, then writes every key of a load.
pub(crate) fn fill(servers: &[Server], load: Load) -> anyhow::Result<()> {
    let filled = at_once(servers, |server| {
        server.flush()?;
        if load.request == Request::Limit {
            let sha = server.load_script(LIMITER)?;
            anyhow::ensure!(sha.contains(LIMITER_SHA), "{} names the script {sha}", server.kind.name());
        }
        let depth = if load.value_bytes > 1 << 10 { 4 } else { 128 };
        server.client(4, 1)?.closed(load.fill(), depth, Until::Count(load.keys))
    });
    filled.map(drop)
}

/// Runs `work` on each item, each in its own thread. Only for work that is not timed.
pub(crate) fn at_once<T: Sync, R: Send>(
    all: &[T],
    work: impl Fn(&T) -> anyhow::Result<R> + Sync,
) -> anyhow::Result<Vec<R>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = all.iter().map(|one| scope.spawn(|| work(one))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| anyhow::bail!("a client panicked"))).collect()
    })
}

pub(crate) fn per(sum: u64, count: u64) -> f64 {
    sum as f64 / count.max(1) as f64
}

pub(crate) fn seed(round: usize) -> u64 {
    0x9e37_79b9_7f4a_7c15 ^ ((round as u64 + 1) << 20)
}
