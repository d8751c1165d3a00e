//! One round: clients run while events happen, the cluster settles, and then its data is checked.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use parking_lot::Mutex;
use ringmaster_ring::FeatureLevel;

use crate::cluster::{Cluster, POLL_INTERVAL, wait_for};
use crate::events::EventRunner;
use crate::history::{History, short_list};
use crate::last_copy;
use crate::migration::Migration;
use crate::monitor::Monitor;
use crate::scenario::Scenario;
use crate::workloads::{self, Client, Registers};

/// The pause between a client's steps, which leaves CPU time to the members.
pub const THINK_TIME: Duration = Duration::from_millis(15);
/// The same in a round of crashes, each of which should hit requests in flight.
const BUSY_THINK_TIME: Duration = Duration::from_millis(2);
/// How long clients continue after the cluster has settled.
const SETTLED_TIME: Duration = Duration::from_secs(1);

/// Returns a summary, or the findings.
pub fn run(scenario: Scenario, program: Option<&Path>, directory: &Path) -> anyhow::Result<String> {
    let started = Instant::now();
    if directory.exists() {
        std::fs::remove_dir_all(directory)?;
    }
    std::fs::create_dir_all(directory)?;
    let cluster = Cluster::start(scenario, program, directory)?;
    let registers = Registers::default();
    let clients = workloads::create_clients(&cluster, &registers)?;
    let monitor = Monitor::new(&cluster);
    let history = History::create(directory, "events")?;
    let round = Round { findings: Mutex::default(), start: Barrier::new(clients.len() + 1), is_over: false.into() };
    let mut events = EventRunner::new(&cluster, &monitor, &history);
    events.settle()?;
    let mut migration = Migration::start(&cluster, program)?;
    thread::scope(|scope| {
        if let Some(migration) = &mut migration {
            scope.spawn(|| round.run_migration(migration));
        }
        let running: Vec<_> = clients.iter().map(|client| scope.spawn(|| round.run_client(client))).collect();
        scope.spawn(|| round.run_events(&cluster, &mut events));
        let mut is_healthy = true;
        while !running.iter().all(|client| client.is_finished()) {
            cluster.refresh_topology();
            is_healthy = is_healthy && round.check("members", || monitor.poll()).is_some();
            monitor.sample_scans();
            thread::sleep(POLL_INTERVAL);
        }
    });
    round.check("registers", || registers.check());
    if let Some(migration) = &mut migration {
        round.check("migration", || migration.finish());
    }
    round.check("copies", || compare_copies(&cluster));
    round.check("invariants", || check_invariants(&cluster));
    if cluster.scenario.loses_last_copy {
        round.check("last copy", || last_copy::lose(&cluster, &events));
    }
    round.check("logs", || monitor.save_and_check_logs());
    let findings = round.findings.into_inner();
    ensure!(findings.is_empty(), "{}\nEvents:\n{}", findings.join("\n"), history.tail());
    Ok(format!(
        "{}{}; renames, moves, copies and swaps: {}; peak memory {} of {} MiB; {} s",
        workloads::summary(&clients),
        cluster.sidecars.as_ref().map(|sidecars| format!("; {sidecars}")).unwrap_or_default(),
        cluster.scans,
        monitor.peak_bytes() >> 20,
        cluster.limit_bytes >> 20,
        started.elapsed().as_secs()
    ))
}

struct Round {
    findings: Mutex<Vec<String>>,
    /// Events begin once every client has written its initial data.
    start: Barrier,
    is_over: AtomicBool,
}

impl Round {
    /// Records an error or a panic as a finding.
    fn check<T>(&self, subject: &str, check: impl FnOnce() -> anyhow::Result<T>) -> Option<T> {
        let result = catch_unwind(AssertUnwindSafe(check)).unwrap_or_else(|_| Err(anyhow!("the test panicked")));
        result.map_err(|error| self.findings.lock().push(format!("FINDING, {subject}: {error:#}"))).ok()
    }

    fn run_client(&self, client: &Client<'_>) {
        let with_history = |error: anyhow::Error| anyhow!("{error:#}\n{}", client.history.tail());
        let workload = self.check(&client.name, || client.start().map_err(with_history));
        self.start.wait();
        let Some(mut workload) = workload else { return };
        let mut run = || {
            while !self.is_over.load(Ordering::Relaxed) {
                workload.step()?;
                ensure!(!client.has_noticed_a_fault(), "a request has failed");
                thread::sleep(if client.cluster.scenario.only_crashes { BUSY_THINK_TIME } else { THINK_TIME });
            }
            ensure!(client.has_executed_requests(), "no request was executed");
            workload.check_data()
        };
        self.check(&client.name, || run().map_err(with_history));
    }

    fn run_migration(&self, migration: &mut Migration) {
        self.check("migration", || migration.write_until(|| self.is_over.load(Ordering::Relaxed)));
    }

    fn run_events(&self, cluster: &Cluster, events: &mut EventRunner<'_>) {
        self.start.wait();
        self.check("events", || {
            for (pause, event) in &cluster.scenario.events {
                thread::sleep(*pause);
                events.apply(*event)?;
            }
            wait_for("a check that finds all copies equal", || Ok(cluster.check_copies().ok()))?;
            events.settle()
        });
        thread::sleep(SETTLED_TIME);
        self.is_over.store(true, Ordering::Relaxed);
    }
}

fn compare_copies(cluster: &Cluster) -> anyhow::Result<()> {
    for shard in cluster.playground.ring()?.shards.keys() {
        let slots = cluster.playground.diverged_slots(*shard)?;
        ensure!(slots.is_empty(), "in-sync copies differ in slots {}", short_list(&slots, " ", String::clone));
    }
    Ok(())
}

/// Has each copy check its keyspace and its log. Released members cannot, nor can builds without debug assertions.
fn check_invariants(cluster: &Cluster) -> anyhow::Result<()> {
    let topology = cluster.topology();
    let in_sync = topology.ring.shards.values().flat_map(|shard| shard.in_sync.keys());
    let can_check = cfg!(debug_assertions) && topology.ring.feature_level == FeatureLevel::SUPPORTED;
    for process in in_sync.filter(|_| can_check).filter_map(|member| topology.process(*member)) {
        let reply = cluster.call(process, "DEBUG CHECK-INVARIANTS")?;
        ensure!(reply.text() == b"OK", "member {}: {reply}", process.member);
    }
    Ok(())
}
