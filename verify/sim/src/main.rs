//! The simulation's command line. Runs many seeds to search for failures, or one seed to debug it.

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use anyhow::Context as _;
use clap::Parser;
use ringmaster_replica::{Mutations, Rule};
use ringmaster_ring::SyncMode;
use ringmaster_sim::growth::{self, Measurement};
use ringmaster_sim::scenario::FaultProfile;
use ringmaster_sim::scripted::ScriptedScenario;
use ringmaster_sim::world::{Options, Report, run};
use tracing_subscriber::EnvFilter;

/// Seeded simulation of a Ringmaster cluster. Every failure prints the command that repeats it.
#[derive(Debug, Parser)]
#[command(name = "ringmaster-sim", version)]
struct Arguments {
    /// Seeds to run: FIRST..END.
    #[arg(long, default_value = "0..100", value_parser = parse_seeds, conflicts_with = "seed")]
    seeds: (u64, u64),
    /// One seed to run.
    #[arg(long)]
    seed: Option<u64>,
    /// Print what happens.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Print what the members log as well, by a filter such as `info` or `info,openraft=debug`.
    #[arg(long, requires = "trace")]
    log: Option<String>,
    /// Have this weather in every run, by its name in the code.
    #[arg(long, value_parser = |text: &str| parse_name(text, &[FaultProfile::Planned, FaultProfile::Showers, FaultProfile::Storm]))]
    weather: Option<FaultProfile>,
    /// Have this happen in every run, by its name in the code.
    #[arg(long, value_parser = |text: &str| parse_name(text, &ScriptedScenario::ALL))]
    plot: Option<ScriptedScenario>,
    /// Give members volumes that sync in this way, and cut the power of all.
    #[arg(long, value_parser = |text: &str| parse_name(text, &[SyncMode::Always, SyncMode::EverySecond]))]
    storage: Option<SyncMode>,
    /// Have slots move in every run, in a storm unless --weather says otherwise, under a client of tags, refill tokens and buckets.
    #[arg(long)]
    moves: bool,
    /// Run so many shards and a quarter as many, and check that the traffic between members grows about linearly.
    #[arg(long, value_parser = clap::value_parser!(u16).range(8..=200), conflicts_with_all = ["weather", "plot", "storage", "moves"])]
    shards: Option<u16>,
    /// A rule of the protocol to do without, by its name in the code. Only in a program with debug assertions, as from `--profile system`.
    #[arg(long, value_parser = |text: &str| parse_name(text, &[&Rule::OF_SHARDS[..], &Rule::OF_MOVES, &Rule::OF_DISKS, &Rule::OF_GRANTS, &Rule::OF_READS].concat()))]
    without: Option<Rule>,
    /// Threads; each runs whole seeds.
    #[arg(long, default_value_t = 2)]
    threads: u32,
    /// Go on after a failure.
    #[arg(long)]
    keep_going: bool,
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    if let Some(filter) = &arguments.log {
        tracing_subscriber::fmt().with_env_filter(EnvFilter::try_new(filter)?).with_ansi(false).without_time().init();
    }
    let mutations = match arguments.without {
        Some(rule) => Mutations::without(rule)
            .context("--without: this program keeps every rule; build it with --profile system")?,
        None => Mutations::none(),
    };
    let (first, end) = arguments.seed.map_or(arguments.seeds, |seed| (seed, seed + 1));
    let next = AtomicU64::new(first);
    let stop = AtomicBool::new(false);
    let totals = Mutex::new(Totals::default());
    let began = Instant::now();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..arguments.threads.max(1))
            .map(|_| {
                scope.spawn(|| -> anyhow::Result<()> {
                    while !stop.load(Ordering::Relaxed) {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed >= end {
                            break;
                        }
                        let Arguments { weather, plot, storage, moves, trace: is_verbose, .. } = arguments;
                        let options = Options {
                            is_verbose,
                            mutations,
                            profile: weather,
                            scripted: plot,
                            storage,
                            moves,
                            ..Options::of_seed(seed)
                        };
                        let report =
                            arguments.shards.map_or_else(|| run(&options), |shards| growth::run(&options, shards));
                        let report = report.with_context(|| format!("seed {seed}"))?;
                        let failed = !report.violations.is_empty();
                        print_report(&report, &arguments);
                        if let Ok(mut totals) = totals.lock() {
                            totals.add(&report);
                            if totals.runs % 100 == 0 {
                                eprintln!("{} runs in {:.0} s", totals.runs, began.elapsed().as_secs_f32());
                            }
                        }
                        if failed && !arguments.keep_going {
                            stop.store(true, Ordering::Relaxed);
                        }
                    }
                    Ok(())
                })
            })
            .collect();
        workers.into_iter().try_for_each(|worker| match worker.join() {
            Ok(result) => result,
            Err(_) => Err(anyhow::anyhow!("a thread panicked")),
        })
    })?;
    let totals = totals.into_inner().unwrap_or_default();
    let Totals {
        runs,
        failed,
        writes,
        reads,
        unknown,
        losses,
        recoveries,
        resumes,
        moved,
        flushed,
        refills,
        faults,
        simulated_ms,
    } = totals;
    println!(
        "{runs} runs, {failed} failed, in {:.1} s: {} s simulated, {faults} faults and planned changes, {writes} writes and {reads} reads \
         acknowledged, {unknown} writes of unknown outcome, {losses} declared losses, {recoveries} recoveries from disks, \
         {resumes} from stale copies, {moved} parts of the slots moved, \
         {flushed} keys flushed by tags, {refills} void refills refused",
        began.elapsed().as_secs_f32(),
        simulated_ms / 1_000,
    );
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[derive(Debug, Default)]
struct Totals {
    runs: u64,
    failed: u64,
    writes: u64,
    reads: u64,
    unknown: u64,
    losses: u64,
    recoveries: usize,
    resumes: usize,
    moved: usize,
    flushed: u64,
    refills: u64,
    faults: u64,
    simulated_ms: u64,
}

impl Totals {
    fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.failed += u64::from(!report.violations.is_empty());
        self.writes += report.counts.writes;
        self.reads += report.counts.reads;
        self.unknown += report.counts.unknown;
        self.losses += u64::from(report.losses);
        self.recoveries += report.recoveries;
        self.resumes += report.resumes;
        self.moved += report.moved;
        self.flushed += report.cache.flushed;
        self.refills += report.cache.refills_void;
        self.faults += report.faults;
        self.simulated_ms += report.simulated_ms;
    }
}

/// Prints a run's violations and the command that reproduces them. For a single seed, also prints the run's hash.
fn print_report(report: &Report, arguments: &Arguments) {
    if arguments.seed.is_some() {
        println!("seed {} went the way {:016x}", report.seed, report.hash);
    }
    for Measurement { shards, phase, traffic } in &report.traffic {
        println!(
            "seed {}, {shards} shards, {phase:?}: {} messages, {} bytes",
            report.seed, traffic.messages, traffic.bytes
        );
    }
    if report.violations.is_empty() {
        return;
    }
    println!("seed {} failed after {} ms:", report.seed, report.simulated_ms);
    for violation in report.violations.iter().take(5) {
        println!("  {violation}");
    }
    let Arguments { weather, plot, storage, moves, shards, without, .. } = arguments;
    let profile = if without.is_some() { "--profile system" } else { "--release" };
    let mut command = format!("cargo run {profile} -p ringmaster-sim -- --seed {}", report.seed);
    command.extend(weather.map(|weather| format!(" --weather {weather:?}")));
    command.extend(plot.map(|plot| format!(" --plot {plot:?}")));
    command.extend(storage.map(|sync| format!(" --storage {sync:?}")));
    command.extend(moves.then_some(" --moves"));
    command.extend(shards.map(|shards| format!(" --shards {shards}")));
    command.extend(without.map(|rule| format!(" --without {rule:?}")));
    println!("  {command} --trace");
}

fn parse_seeds(text: &str) -> Result<(u64, u64), String> {
    let (first, end) = text.split_once("..").ok_or("expected FIRST..END")?;
    let number = |text: &str| text.parse::<u64>().map_err(|_| format!("{text} is no number"));
    Ok((number(first)?, number(end)?))
}

/// Finds the value in `all` whose `Debug` name is `text`.
fn parse_name<T: Copy + std::fmt::Debug>(text: &str, all: &[T]) -> Result<T, String> {
    let found = all.iter().copied().find(|value| format!("{value:?}") == text);
    found.ok_or_else(|| {
        let names: Vec<String> = all.iter().map(|value| format!("{value:?}")).collect();
        format!("there are {}", names.join(", "))
    })
}
