//! Runs `valkey-benchmark`: for a number of requests, or as a steady load under which CPU time is sampled.

use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use ringmaster_testkit::process::KillOnDrop;

use crate::benchmarks::{Bench, CONNECTIONS, per};
use crate::load::Load;
use crate::servers::{Server, retry, spawn};
use crate::usage::cpu_ns;

/// More requests than any steady load has time to send.
const ENDLESS: u64 = 1_000_000_000;
/// Connections take turns, so all have finished their handshakes after this many requests.
const WARM_UP_REQUESTS: u64 = 100 * CONNECTIONS as u64;

/// Sends `count` requests. It fails if any reply is an error.
pub(crate) fn run(bench: &Bench<'_>, server: &Server, load: Load, count: u64, options: &[&str]) -> anyhow::Result<()> {
    let output = command(bench, server.port, load, count).args(options).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "valkey-benchmark failed at {}: {stderr}", server.kind.name());
    Ok(())
}

/// Writes every key of a load.
pub(crate) fn fill(bench: &Bench<'_>, server: &Server, load: Load) -> anyhow::Result<()> {
    run(bench, server, load.fill_load(), load.keys, &["-P", "64", "--sequential"])
}

/// The command for a [`SteadyLoad`]. A request that is appended to it replaces the load's own.
pub(crate) fn endless(bench: &Bench<'_>, port: u16, load: Load, depth: usize) -> Command {
    let mut command = command(bench, port, load, ENDLESS);
    command.args(["-P", &depth.to_string()]);
    command
}

/// The server's CPU time per request of an [`endless`] command, in microseconds.
pub(crate) fn cost_us(bench: &Bench<'_>, server: &Server, command: &mut Command) -> anyhow::Result<f64> {
    let [cost] = SteadyLoad::start(bench, server, command)?.costs_us(bench.duration, || Ok([cpu_ns(server.pid)?]))?;
    Ok(cost)
}

/// A load that runs until this is dropped. Its requests are counted by the server that executes them.
pub(crate) struct SteadyLoad<'a> {
    server: &'a Server,
    process: KillOnDrop,
    log: PathBuf,
}

impl<'a> SteadyLoad<'a> {
    /// Waits for the previous load's clients to leave, starts an [`endless`] command, and waits for its warm-up.
    pub(crate) fn start(bench: &Bench<'_>, server: &'a Server, command: &mut Command) -> anyhow::Result<Self> {
        retry(|| {
            let clients = server.info("clients", "connected_clients")?;
            anyhow::ensure!(clients < CONNECTIONS as u64, "{clients} clients are still connected");
            Ok(())
        })?;
        let warm = requests(server)? + WARM_UP_REQUESTS;
        let log = bench.programs.folder.join("valkey-benchmark.log");
        let mut process = spawn(command, &log)?;
        retry(|| {
            anyhow::ensure!(process.try_wait()?.is_some() || requests(server)? > warm, "the load does not start");
            Ok(())
        })?;
        Ok(Self { server, process, log })
    }

    /// Calls `read_ns` before and after `duration`, and returns each CPU time's growth per request, in microseconds.
    pub(crate) fn costs_us<const N: usize>(
        &mut self,
        duration: Duration,
        read_ns: impl Fn() -> anyhow::Result<[u64; N]>,
    ) -> anyhow::Result<[f64; N]> {
        let requests_before = requests(self.server)?;
        let before = read_ns()?;
        sleep(duration);
        let count = requests(self.server)? - requests_before;
        let mut spent = read_ns()?;
        anyhow::ensure!(self.process.try_wait()?.is_none(), "valkey-benchmark has ended: see {}", self.log.display());
        spent.iter_mut().zip(before).for_each(|(ns, before)| *ns = ns.saturating_sub(before));
        Ok(spent.map(|ns| per(ns, count) / 1e3))
    }
}

fn requests(server: &Server) -> anyhow::Result<u64> {
    server.info("stats", "total_commands_processed")
}

fn command(bench: &Bench<'_>, port: u16, load: Load, count: u64) -> Command {
    let mut command = Command::new(&bench.programs.valkey_benchmark);
    command.args(["-h", "127.0.0.1", "-p", &port.to_string(), "-q", "-c", &CONNECTIONS.to_string()]);
    command.args(["-t", &load.request.name(), "-r", &load.keys.to_string(), "-d", &load.value_bytes.to_string()]);
    command.args(["-n", &count.to_string()]);
    command
}
