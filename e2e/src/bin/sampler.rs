//! `sampler watch` polls a ring's members many times per second until its standard input ends. An input line
//! `phase NAME` starts a phase. `sampler digests` compares the data of all copies while nothing writes. Both print JSON
//! lines, the last of which is the result.

use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use clap::{Parser, Subcommand};
use ringmaster_e2e::sampler::{Checker, compare_digests, lock, watch};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};

#[derive(Parser)]
struct Options {
    #[command(subcommand)]
    mode: Mode,
    /// HOST:PORT of any member's HTTP, or of a name of several.
    #[arg(long, global = true, default_value = "127.0.0.1:8379")]
    seed: String,
}

#[derive(Subcommand)]
enum Mode {
    Watch {
        #[arg(long, default_value_t = 50)]
        period_ms: u64,
    },
    Digests,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let options = Options::parse();
    let result = match options.mode {
        Mode::Watch { period_ms } => watch_ring(&options.seed, Duration::from_millis(period_ms)).await,
        Mode::Digests => compare(&options.seed).await,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{}", json!({ "kind": "failed", "error": format!("{error:#}") }));
            ExitCode::FAILURE
        }
    }
}

async fn watch_ring(seed: &str, period: Duration) -> Result<()> {
    let checker = Arc::new(Mutex::new(Checker::new()));
    println!("{}", json!({ "kind": "started" }));
    let stopped = follow_phases(Arc::clone(&checker));
    watch(seed, period, Arc::clone(&checker), stopped).await?;
    let summary = lock(&checker).summary();
    println!("{}", json!({ "kind": "summary", "phases": summary.phases, "findings": summary.findings }));
    Ok(())
}

async fn follow_phases(checker: Arc<Mutex<Checker>>) {
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        if let Some(name) = line.strip_prefix("phase ") {
            lock(&checker).begin_phase(name.trim());
        }
    }
}

async fn compare(seed: &str) -> Result<()> {
    let pairs = compare_digests(seed).await?;
    println!("{}", json!({ "kind": "digests", "pairs": pairs }));
    Ok(())
}
