//! `ringmaster-bench` runs the same loads on Ringmaster, Valkey, Redis and memcached, interleaved over several rounds.
//!
//! In: the paths of the server binaries (`bench/run` finds them), and the benchmarks to run. Out: each benchmark's raw
//! results as JSON in a folder, and the tables and the chart under `docs/`, generated from all results in that folder.
//! Servers are compared by ratios within each round, because absolute figures depend on the machine.
//!
//! ```text
//! benchmarks (cpu, memory, latency and others) ─ servers ─ client (loads, replies checked) ─ usage (CPU, RSS)
//!    └── results ─ report (markdown) ─ chart (SVG)
//! ```

mod abuse;
mod benchmarks;
mod chart;
mod client;
mod compression;
mod copy_check;
mod cpu;
mod disk;
mod eviction;
mod generators;
mod latency;
mod load;
mod lua;
mod maintenance;
mod memory;
mod one_address;
mod readme;
mod report;
mod results;
mod serial_share;
mod servers;
mod shapes;
mod sidecar;
mod stress;
mod sweep;
mod tls;
mod traces;
mod training;
mod usage;
mod valkey_benchmark;
mod wakeups;

use std::fs;
use std::path::{PathBuf, absolute};
use std::time::{Duration, Instant};

use clap::Parser;
use clap::builder::PossibleValuesParser;

use benchmarks::{BENCHMARKS, Bench};
use results::Results;
use servers::{Kind, Programs};

/// The default duration of one measurement.
const DURATION_MS: u64 = 500;

/// Measures Ringmaster beside its peers. A run with --quick, --only, --row or --before changes no page, unless it has --record.
#[derive(Debug, Parser)]
struct Options {
    /// Which pieces to run; without a name those of docs/benchmarks/performance.md. `readme` runs those of the README's table.
    /// `report` runs none, and writes the tables anew.
    #[arg(value_parser = PossibleValuesParser::new(BENCHMARKS.iter().map(|entry| entry.name).chain(["readme", "report"])))]
    pieces: Vec<String>,
    /// Two rounds.
    #[arg(long)]
    quick: bool,
    #[arg(long)]
    rounds: Option<usize>,
    /// How long one measurement takes.
    #[arg(long, default_value_t = DURATION_MS)]
    span_ms: u64,
    /// Only servers of these names.
    #[arg(long)]
    only: Vec<String>,
    /// Only traces, and rows of CPU, memory, Lua and the sweep, whose names begin with one of these.
    #[arg(long)]
    row: Vec<String>,
    /// How many keys `one-address` uses.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Makes the sweep draw other sizes, shapes and options than those of its table.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// The folder of traces that `traces`, `trace-layouts` and `hit-curve` replay.
    #[arg(long)]
    traces: Option<PathBuf>,
    /// A folder of JSON or HTML files, from which `compression` takes its values. Can be repeated.
    #[arg(long)]
    corpus: Vec<PathBuf>,
    /// How many megabytes `compression` takes from each folder, at most.
    #[arg(long, default_value_t = 100)]
    megabytes: usize,
    /// Write the results to the pages, whatever the other options are.
    #[arg(long)]
    record: bool,
    /// The folder with `ringmaster` and `ringmaster-node`, unless --playground and --node name them.
    #[arg(long, default_value = "target/release")]
    programs: PathBuf,
    /// `ringmaster`. Its playground starts the members, and is not measured.
    #[arg(long)]
    playground: Option<PathBuf>,
    /// `ringmaster-node`.
    #[arg(long)]
    node: Option<PathBuf>,
    /// Another build of the node, or its folder, measured beside it.
    #[arg(long)]
    before: Option<PathBuf>,
    #[arg(long, default_value = "valkey-server")]
    valkey: PathBuf,
    #[arg(long, default_value = "valkey-benchmark")]
    valkey_benchmark: PathBuf,
    #[arg(long, default_value = "redis-server")]
    redis: PathBuf,
    #[arg(long, default_value = "memcached")]
    memcached: PathBuf,
    #[arg(long, default_value = "nutcracker")]
    twemproxy: PathBuf,
    #[arg(long, default_value = "haproxy")]
    haproxy: PathBuf,
    /// For raw results and logs.
    #[arg(long)]
    folder: PathBuf,
    /// Where the pages are.
    #[arg(long)]
    docs: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    fs::create_dir_all(&options.folder)?;
    let node_at = |path: PathBuf| absolute(if path.is_dir() { path.join("ringmaster-node") } else { path });
    let programs = Programs {
        playground: options.playground.unwrap_or_else(|| options.programs.join("ringmaster")),
        node: node_at(options.node.unwrap_or(options.programs))?,
        before: options.before.map(node_at).transpose()?,
        valkey: options.valkey,
        valkey_benchmark: options.valkey_benchmark,
        redis: options.redis,
        memcached: options.memcached,
        twemproxy: options.twemproxy,
        haproxy: options.haproxy,
        folder: options.folder,
    };
    let kinds: Vec<Kind> = Kind::ALL
        .into_iter()
        .filter(|kind| *kind != Kind::Before || programs.before.is_some())
        .filter(|kind| options.only.is_empty() || options.only.iter().any(|name| kind.name() == name))
        .collect();
    let mut versions = kinds.iter().map(|kind| programs.version(*kind)).collect::<anyhow::Result<Vec<_>>>()?;
    versions.dedup();
    let rounds = options.rounds.or(options.quick.then_some(2));
    let duration = Duration::from_millis(options.span_ms);
    let keys = options.keys;
    let traces = options.traces.as_deref();
    let bench = Bench {
        programs: &programs,
        kinds: &kinds,
        rows: &options.row,
        rounds,
        duration,
        keys,
        seed: options.seed,
        traces,
        corpora: &options.corpus,
        corpus_bytes_max: options.megabytes * 1_000_000,
    };
    let is_complete = !options.quick && options.only.is_empty() && options.row.is_empty() && programs.before.is_none();
    let is_recorded = is_complete || options.record;
    let is_named = |name: &str| options.pieces.iter().any(|piece| piece == name);
    let is_selected = |name: &str| is_named(name) || is_named("readme") && readme::BENCHMARKS.contains(&name);
    for benchmark in BENCHMARKS
        .iter()
        .filter(|benchmark| is_selected(benchmark.name) || options.pieces.is_empty() && benchmark.is_default)
    {
        let began = Instant::now();
        let measures = (benchmark.run)(&bench)?;
        let results = Results { machine: machine(), date: today(), versions: versions.clone(), measures };
        let summary = match benchmark.name {
            "sweep" | "sweep-check" => sweep::summary,
            "lua" => lua::summary,
            _ => report::summary,
        };
        println!("== {}, in {} s\n{}", benchmark.name, began.elapsed().as_secs(), summary(&results));
        if is_recorded {
            results.write(&programs.folder, benchmark.name)?;
        }
        anyhow::ensure!(results.measures.iter().all(|row| row.failure.is_none()), "rows of {} failed", benchmark.name);
    }
    if is_recorded {
        report::write_pages(&programs.folder, &options.docs)?;
    }
    Ok(())
}

/// Describes the machine that the benchmarks run on.
fn machine() -> String {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split(": ").nth(1)).unwrap_or("CPU");
    let count = cpus.lines().filter(|line| line.starts_with("processor")).count();
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let kernel = kernel.split('-').next().unwrap_or_default().trim();
    format!("{count} virtual CPUs ({model}), Linux {kernel}")
}

fn today() -> String {
    let output = std::process::Command::new("date").arg("+%F").output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}
