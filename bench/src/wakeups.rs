//! Measures the wakeups and the CPU time of a whole idle installation: a pair and its witness, beside a Valkey primary
//! with a replica and three Sentinels. All servers run at once.

use std::fs;
use std::net::TcpStream;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use ringmaster_testkit::playground::Process;
use ringmaster_testkit::ports::free_port;
use ringmaster_testkit::process::KillOnDrop;
use rustix::process::{Pid, Signal, kill_process};

use crate::benchmarks::Bench;
use crate::results::Measure;
use crate::servers::{Kind, Programs, Server, ServerConfig, retry, spawn};
use crate::usage::{cpu_ns, status_field, wakeups};

const ROUNDS: usize = 3;
/// One measurement takes this multiple of the usual duration.
const DURATION_FACTOR: u32 = 10;
/// Members slow their timers down after two seconds without activity.
const SETTLE_TIME: Duration = Duration::from_secs(5);
const PAIR: ServerConfig = ServerConfig { has_replica: true, is_cluster_mode: false, ..ServerConfig::DEFAULT };
const SENTINELS: usize = 3;

/// Running servers. The fields drop in this order, because a paused playground cannot stop its members.
struct Installation {
    name: &'static str,
    pids: Vec<u32>,
    _pause: Option<Pause>,
    _sentinels: Vec<KillOnDrop>,
    _pair: Server,
}

/// A process that is stopped until this is dropped.
struct Pause(Pid);

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut installations = vec![start_ringmaster(bench.programs, Kind::Ringmaster.name())?];
    if let Some(node) = bench.programs.before.clone() {
        installations.push(start_ringmaster(&Programs { node, ..bench.programs.clone() }, Kind::Before.name())?);
    }
    installations.push(start_valkey(bench.programs)?);
    let totals = || installations.iter().map(Installation::totals).collect::<anyhow::Result<Vec<_>>>();
    let [mut woken, mut busy] = ["wakeups a second", "CPU, % of one"].map(|name| Measure::new_cost(name, None));
    sleep(SETTLE_TIME);
    for _ in 0..bench.rounds(ROUNDS) {
        let began = Instant::now();
        let before = totals()?;
        sleep(bench.duration * DURATION_FACTOR);
        let seconds = began.elapsed().as_secs_f64();
        for ((installation, before), after) in installations.iter().zip(before).zip(totals()?) {
            woken.record(installation.name, after.wakeups.saturating_sub(before.wakeups) as f64 / seconds);
            busy.record(installation.name, after.cpu_ns.saturating_sub(before.cpu_ns) as f64 / 1e7 / seconds);
        }
    }
    Ok(vec![woken, busy])
}

/// Pauses the playground, so that its polls do not wake the members.
fn start_ringmaster(programs: &Programs, name: &'static str) -> anyhow::Result<Installation> {
    let pair = programs.start(Kind::RingmasterInSync, PAIR)?;
    let pids = Vec::from_iter(pair.members().iter().map(Process::id));
    anyhow::ensure!(pids.len() == 3, "a pair and its witness have {} processes", pids.len());
    let playground = Pid::from_raw(status_field(pair.pid, "PPid")?.try_into()?).context("no playground")?;
    kill_process(playground, Signal::STOP)?;
    Ok(Installation { name, pids, _pause: Some(Pause(playground)), _sentinels: Vec::new(), _pair: pair })
}

fn start_valkey(programs: &Programs) -> anyhow::Result<Installation> {
    let pair = programs.start(Kind::Valkey, PAIR)?;
    let mut pids = vec![pair.pid, pair.replica_pid.context("no replica")?];
    let mut sentinels = Vec::new();
    for number in 0..SENTINELS {
        let file = programs.folder.join(format!("sentinel {number}.conf"));
        let port = free_port();
        fs::write(&file, format!("bind 127.0.0.1\nport {port}\nsentinel monitor pair 127.0.0.1 {} 2\n", pair.port))?;
        let sentinel = spawn(Command::new(&programs.valkey).arg(&file).arg("--sentinel"), &file.with_extension("log"))?;
        retry(|| Ok(TcpStream::connect(("127.0.0.1", port))?)).context("a Sentinel does not serve")?;
        pids.push(sentinel.id());
        sentinels.push(sentinel);
    }
    Ok(Installation { name: pair.kind.name(), pids, _pause: None, _sentinels: sentinels, _pair: pair })
}

/// The sums over an installation's processes, since they started.
struct Totals {
    wakeups: u64,
    cpu_ns: u64,
}

impl Installation {
    fn totals(&self) -> anyhow::Result<Totals> {
        let sum = |read: fn(u32) -> anyhow::Result<u64>| self.pids.iter().copied().map(read).sum::<Result<u64, _>>();
        Ok(Totals { wakeups: sum(wakeups)?, cpu_ns: sum(cpu_ns)? })
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        // This fails only if the process has exited.
        let _ = kill_process(self.0, Signal::CONT);
    }
}
