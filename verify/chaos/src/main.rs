//! The chaos test: runs the real programs with many features at once, under maintenance and faults.
//!
//! In: seeds. Each seed determines the spec, clients and events of one round on a playground. Out: a summary of each
//! round or, with exit code 1, its findings, its seed and its history. Timing is not seeded, so reproducing a finding
//! may take several runs. With `--sweep`, it runs the [sweep of bystanders](sweep) instead.
//!
//! ```text
//! scenario ─ round ─┬─ workloads ─ session ─┬─ cluster ─ playground
//!                   ├─ events ──────────────┤
//!                   ├─ monitor ─────────────┤
//!                   └─ migration ───────────┘
//! ```

#![allow(clippy::indexing_slicing, reason = "a panic fails the test, like any other finding")]

mod cluster;
mod cut_off;
mod events;
mod history;
mod last_copy;
mod migration;
mod monitor;
mod request;
mod round;
mod scans;
mod scenario;
mod session;
mod sidecars;
mod sweep;
mod workloads;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Parser;

use scenario::Scenario;

#[derive(Parser)]
#[command(about = "Checks Ringmaster's guarantees under random specs, clients and faults")]
struct Options {
    /// The seed of the first round. Later rounds count up. Default: a random one.
    #[arg(long)]
    seed: Option<u32>,
    /// Start further rounds for this long. Default: one round.
    #[arg(long, default_value_t = 0)]
    seconds: u64,
    /// Compress in every round, instead of in a third of them.
    #[arg(long)]
    compression: bool,
    /// Use sidecars in every round, instead of in half of them, and move each connection every few requests.
    #[arg(long)]
    sidecars: bool,
    /// In each round, kill members 20 times and pause them 5 times. Clients behind sidecars must get no error.
    #[arg(long, conflicts_with_all = ["compression", "sidecars"])]
    crashes: bool,
    /// Continue after a round with findings.
    #[arg(long)]
    keep_going: bool,
    /// Instead of rounds, send every command to values of this many elements, and check that no copy or other client suffers.
    #[arg(long, value_name = "ELEMENTS", conflicts_with_all = ["seed", "seconds"])]
    sweep: Option<usize>,
    /// Sweep only the rows that contain this text.
    #[arg(long, default_value = "", requires = "sweep")]
    only: String,
    /// The `ringmaster` to test, of version 0.4.0 or later. Default: the one beside this program.
    #[arg(long)]
    program: Option<PathBuf>,
    /// Where a round with findings leaves its histories and the members' logs.
    #[arg(long, default_value = "target/chaos")]
    out: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    if let Some(elements) = options.sweep {
        let directory = std::path::absolute(options.out.join("sweep"))?;
        let findings = sweep::run(elements, &options.only, options.program.as_deref(), &directory)?;
        anyhow::ensure!(findings == 0, "the sweep has {findings} findings");
        return Ok(std::fs::remove_dir_all(&directory)?);
    }
    let deadline = Instant::now() + Duration::from_secs(options.seconds);
    let mut passed = 0;
    let mut failed = Vec::new();
    for seed in u64::from(options.seed.unwrap_or_else(rand::random)).. {
        let scenario = match options.crashes {
            true => Scenario::of_crashes(seed),
            false => Scenario::generate(seed, options.compression, options.sidecars),
        };
        println!("seed {seed}: {scenario}");
        let directory = std::path::absolute(options.out.join(format!("seed-{seed}")))?;
        match round::run(scenario, options.program.as_deref(), &directory) {
            Ok(summary) => {
                println!("  passed: {summary}");
                std::fs::remove_dir_all(&directory)?;
                passed += 1;
            }
            Err(findings) => {
                println!("{findings:#}\nFAILED: --seed {seed}. Histories and logs are in {}", directory.display());
                failed.push(seed);
            }
        }
        if Instant::now() >= deadline || !(failed.is_empty() || options.keep_going) {
            break;
        }
    }
    println!("rounds without a finding: {passed}");
    anyhow::ensure!(failed.is_empty(), "seeds with findings: {failed:?}");
    Ok(())
}
