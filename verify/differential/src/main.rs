//! Sends the same commands to Ringmaster and to a real Valkey, and compares every reply and the final data.
//!
//! In: seeds, a Valkey (`bench/peers valkey` provides one), and the Ringmaster under test: a node in this process, a
//! node's address, or a cluster of processes reached by one of three routes. Out: statistics, and each difference with
//! the seed and step number that reproduce it. The exit code is 1 if anything differed or if a command was never
//! compared.
//!
//! Each seed is one sequence, which starts with empty databases. Even seeds use RESP2, and odd seeds RESP3. It has
//! random steps on small values, and then takes large values across the limits of their encodings.
//!
//! ```text
//! grammar ─┬─ generate ─┬─ sequence ─┬─ Valkey ─────────────────────┬─ compare ─ tally
//! scripts ─┘     large ─┘            └─ node, address or cluster ───┘
//! ```

#![allow(clippy::indexing_slicing, reason = "a test tool fails by panicking")]

mod cluster;
mod cluster_client;
mod coverage;
mod effects;
mod large;
mod sequence;
mod table;
mod tally;
mod valkey;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Instant;

use clap::Parser;
use ringmaster_differential::{compare, generate, grammar, node, reply, state, target};
use ringmaster_engine::Protocol;

use cluster::{Cluster, Route};
use grammar::{Grammar, Templates};
use sequence::{Sequence, Subject};
use tally::Tally;
use target::Server;
use valkey::Valkey;

#[derive(Parser)]
#[command(about = "Compares Ringmaster's replies with Valkey's")]
struct Options {
    /// Which sequences, as FIRST..END.
    #[arg(long, default_value = "0..50", value_parser = seeds)]
    seeds: Range<u64>,
    /// How many random steps a sequence has, before those on large values. A transaction is one.
    #[arg(long, default_value_t = 20_000)]
    steps: usize,
    /// The Valkey to compare with: its program. Without it, `bench/peers valkey` is asked.
    #[arg(long)]
    valkey: Option<PathBuf>,
    /// A node of Ringmaster, HOST:PORT, with cluster mode off. Without it, a node in this process.
    #[arg(long, conflicts_with = "cluster")]
    ringmaster: Option<String>,
    /// A cluster of processes, and the route by which it is reached.
    #[arg(long, num_args = 0..=1, default_missing_value = "handovers")]
    cluster: Option<Route>,
    /// Also compares the counters and keyspace notifications of each step. Steps are not pipelined then.
    #[arg(long)]
    effects: bool,
    /// Connects through a sidecar, whose connection moves to another member every few requests. Not with `handovers`.
    #[arg(long, requires = "cluster", conflicts_with = "effects")]
    sidecar: bool,
    /// Compresses every string, and keeps replacing the dictionary.
    #[arg(long, conflicts_with = "ringmaster")]
    compression: bool,
    /// The program that runs the cluster: `ringmaster`. Without it, the one beside this program.
    #[arg(long, requires = "cluster")]
    program: Option<PathBuf>,
    /// Only these sections of the grammar, separated by commas, beside `keys`. `large` names the large values.
    #[arg(long)]
    only: Option<String>,
    /// Prints every step that names this key, with Valkey's reply: how a difference came about.
    #[arg(long)]
    about: Option<String>,
    /// Compares the tables of commands instead.
    #[arg(long)]
    table: bool,
    /// How many differences to print.
    #[arg(long, default_value_t = 20)]
    show: usize,
}

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let (first, end) = text.split_once("..").ok_or("FIRST..END")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| error.to_string());
    Ok(number(first)?..number(end)?)
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let valkey = Valkey::start(options.valkey.as_deref())?;
    let mut reference = Server::connect(&valkey.endpoint(), Protocol::Resp2)?;
    if options.table {
        let lines = table::differences(&mut reference)?;
        lines.iter().for_each(|line| println!("{line}"));
        anyhow::ensure!(lines.is_empty(), "{} differences", lines.len());
        return Ok(());
    }
    let in_cluster = options.cluster.is_some_and(|route| route != Route::Replica);
    let grammar = Grammar::parse(grammar::RULES, options.only.as_deref(), in_cluster)?;
    let templates = Templates::parse(grammar::TEMPLATES, in_cluster)?;
    let cluster = options
        .cluster
        .map(|route| Cluster::start(options.program.as_deref(), route, options.compression, options.sidecar))
        .transpose()?;
    let mut tally = Tally::new(options.show, options.about.clone());
    let has_large_values = options.only.as_ref().is_none_or(|only| only.split(',').any(|one| one == "large"));
    let started = Instant::now();
    for seed in options.seeds.clone() {
        let subject = match (&cluster, &options.ringmaster) {
            (Some(cluster), _) => Subject::Cluster(cluster),
            (None, Some(address)) => Subject::Address(address),
            (None, None) => Subject::Node { compresses: options.compression },
        };
        Sequence::new(seed, &valkey.endpoint(), subject, options.effects, (&grammar, &templates), &mut tally)?
            .run(options.steps, has_large_values)?;
    }
    tally.print(started.elapsed());
    let mut failed = tally.has_differences() || tally.is_empty();
    if let Some(cluster) = cluster {
        if let Some(sidecar) = &cluster.sidecar {
            let moves = sidecar.counters.moved.load(Ordering::Relaxed);
            println!("{moves} moves of a connection");
            failed |= moves == 0;
        }
        failed |= cluster.route == Route::Handovers && !cluster.report();
    } else if !options.effects {
        let missing = coverage::report(&mut reference, &tally.by_name, &tally.in_scripts)?;
        failed |= !missing.is_empty() && options.only.is_none();
        missing.iter().for_each(|name| println!("{name} was never compared"));
    }
    drop(valkey);
    if failed {
        std::process::exit(1);
    }
    Ok(())
}
