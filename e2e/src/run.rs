//! A run under load: the ledgers write and the sampler monitors the cluster while a test acts on it, in named phases.
//! Afterwards all data is read back and compared.
//!
//! In: a fixture. Out: a `RunOutcome`, which the test checks.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use ringmaster_ring::ShardId;
use serde_json::Value;

use crate::cache::Cache;
use crate::figures::record;
use crate::fixture::Fixture;
use crate::ledgers::{
    LIGHT_WRITERS, Ledgers, PLAIN_WRITERS, PROXY_WRITERS, PhaseFigures, Program, SMALL_WRITERS, WRITERS, Writer,
    WriterSummary,
};
use crate::sampler;
use crate::settings::{NAMESPACE, Settings};
use crate::tools::run;

/// The running ledgers and sampler.
#[derive(Debug)]
pub struct Run {
    name: String,
    pod: String,
    cache: Cache,
    settings: Settings,
    ledgers: Ledgers,
    sampler: Program,
}

/// The results of a run.
#[derive(Debug)]
pub struct RunOutcome {
    pub name: String,
    pub writers: BTreeMap<String, WriterSummary>,
    pub sampled: sampler::Summary,
    /// The number of (slot, replica) pairs whose data equalled the primary's after the load had stopped.
    pub equal_pairs: u64,
    settings: Settings,
}

impl Run {
    /// Starts all writers and the sampler on a node outside `avoided_nodes`, and waits until every writer has a write
    /// acknowledged.
    pub async fn start(fixture: &Fixture, cache: &Cache, name: &str, avoided_nodes: &[&str]) -> Result<Self> {
        Self::start_writers(fixture, (cache, &cache.name), name, avoided_nodes, &WRITERS).await
    }

    /// Like [`Self::start`], but half of the writes go to slots that migrate when three shards become five. Those are
    /// two fifths of all slots, and an extra ledger writes to just one of them.
    pub async fn start_on_moving_slots(fixture: &Fixture, cache: &Cache, name: &str) -> Result<Self> {
        let ring = cache.ring().await?;
        let slot = ring.shards.values().find_map(sampler::first_slot_to_migrate).context("no shard has slots")?;
        let mut run = Self::start_writers(fixture, (cache, &cache.name), name, &[], &SMALL_WRITERS).await?;
        // kind's nodes get equal shares of a busy machine's CPU, and one share is too little for all ledgers.
        let pods = fixture.ledger_pods_avoiding(&[]).await?;
        let others = [1, 2].map(|index| pods.get(index).unwrap_or(&run.pod).as_str());
        run.ledgers.add_go_writers(slot, &run.settings, name, &cache.name, others)?;
        run.wait_writing().await?;
        Ok(run)
    }

    /// Like [`Self::start`], with one ledger that uses little CPU, so that measurements reflect the members rather than
    /// the clients.
    pub async fn start_light(fixture: &Fixture, cache: &Cache, name: &str) -> Result<Self> {
        Self::start_writers(fixture, (cache, &cache.name), name, &[], &LIGHT_WRITERS).await
    }

    /// Like [`Self::start`], for a cluster with `clusterMode: false`.
    pub async fn start_plain(fixture: &Fixture, cache: &Cache, name: &str) -> Result<Self> {
        Self::start_writers(fixture, (cache, &cache.name), name, &[], &PLAIN_WRITERS).await
    }

    /// Like [`Self::start`], with a client of the proxy port, through the Service that `expose` creates.
    pub async fn start_via_proxy(fixture: &Fixture, cache: &Cache, name: &str) -> Result<Self> {
        let host = format!("{}-outside", cache.name);
        Self::start_writers(fixture, (cache, &host), name, &[], &PROXY_WRITERS).await
    }

    async fn start_writers(
        fixture: &Fixture,
        (cache, host): (&Cache, &str),
        name: &str,
        avoided_nodes: &[&str],
        chosen: &[Writer<'_>],
    ) -> Result<Self> {
        let pod = fixture.ledger_pod(avoided_nodes).await?;
        let settings = fixture.settings.clone();
        let ledgers = Ledgers::start(&settings, name, &pod, host, chosen)?;
        let seed = format!("{}-members:8379", cache.name);
        let sampler =
            Program::start(&settings, name, "sampler", &pod, &["/clients/bin/sampler", "watch", "--seed", &seed])?;
        let started = Self { name: name.to_owned(), pod, cache: cache.clone(), settings, ledgers, sampler };
        started.wait_writing().await?;
        Ok(started)
    }

    /// Starts a new phase, which is measured separately.
    pub async fn phase(&mut self, name: &str) -> Result<()> {
        eprintln!("    {}: {name}", self.name);
        self.ledgers.phase(name).await?;
        self.sampler.send(&format!("phase {name}\n")).await
    }

    /// Runs a control phase without events, as a baseline for stalls.
    pub async fn control_phase(&mut self) -> Result<()> {
        self.phase("control").await?;
        tokio::time::sleep(Duration::from_secs(self.settings.control_s)).await;
        Ok(())
    }

    /// Waits until every writer has a new write acknowledged.
    pub async fn wait_writing(&self) -> Result<()> {
        self.ledgers.wait_writing().await
    }

    /// Stops the load, reads everything back, and compares the copies.
    pub async fn finish(self) -> Result<RunOutcome> {
        let outcome = self.finish_without_phases().await?;
        outcome.record_phases()?;
        Ok(outcome)
    }

    /// Like [`Self::finish`], but does not record measurements for each phase.
    pub async fn finish_without_phases(self) -> Result<RunOutcome> {
        let writers = self.ledgers.finish().await?;
        let sampled = serde_json::from_value(self.sampler.finish().await.context("the sampler")?)?;
        let seed = format!("{}-members:8379", self.cache.name);
        let arguments = ["-n", NAMESPACE, "exec", &self.pod, "--", "/clients/bin/sampler", "digests", "--seed", &seed];
        let compared = run("kubectl", &arguments).await.context("the comparison of copies at rest")?;
        let compared: Value = serde_json::from_str(compared.trim())?;
        let equal_pairs = compared["pairs"].as_u64().unwrap_or(0);
        let outcome = RunOutcome { name: self.name, writers, sampled, equal_pairs, settings: self.settings };
        outcome.record_ledgers()?;
        Ok(outcome)
    }
}

impl RunOutcome {
    /// Checks [`Self::check_safety`], and also that no client saw an error and that no shard ever had fewer than
    /// `copies` copies.
    pub fn check_no_disruption(&self, copies: usize) -> Result<()> {
        self.check_safety()?;
        for (writer, summary) in &self.writers {
            summary.check_no_errors(writer)?;
        }
        // Skip the time before the first named phase, when the sampler may not have polled yet.
        for phase in self.sampled.phases.iter().skip(1) {
            ensure!(phase.statuses > 0, "phase {}: no member gave its status", phase.name);
            let (Some(in_sync), Some(present)) = (phase.fewest_in_sync, phase.fewest_present) else {
                bail!("phase {}: the sampler saw no ring", phase.name);
            };
            ensure!(phase.epochs_unseen == 0, "phase {}: {} rings were not seen", phase.name, phase.epochs_unseen);
            ensure!(
                in_sync >= copies && present >= copies,
                "phase {}: {in_sync} copies in sync, {present} of them there: {:?}",
                phase.name,
                self.sampled.findings
            );
        }
        Ok(())
    }

    /// Checks the guarantees that hold under any fault: no acknowledged write is lost, no shard has two primaries, each
    /// slot has one owner, and the copies end up equal.
    pub fn check_safety(&self) -> Result<()> {
        for (writer, summary) in &self.writers {
            summary.check_no_loss(writer)?;
        }
        let two_primaries: u64 = self.sampled.phases.iter().map(|phase| phase.two_primaries).sum();
        ensure!(two_primaries == 0, "two primaries at a time: {:?}", self.sampled.findings);
        let misowned: u64 = self.sampled.phases.iter().map(|phase| phase.slots_astray).sum();
        ensure!(misowned == 0, "slots without an owner, or with two: {:?}", self.sampled.findings);
        let downgrades: u64 = self.sampled.phases.iter().map(|phase| phase.level_falls).sum();
        ensure!(downgrades == 0, "the ring's feature level fell: {:?}", self.sampled.findings);
        ensure!(self.sampled.phases.iter().any(|phase| phase.rings > 0), "the sampler saw nothing");
        ensure!(self.sampled.phases.iter().any(|phase| phase.pulses > 0), "the sampler could not write");
        let unread: u64 = self.sampled.phases.iter().map(|phase| phase.unread).sum();
        ensure!(unread == 0, "{unread} answers of members could not be read: {:?}", self.sampled.findings);
        // With one copy per shard there is nothing to compare.
        let copied = self.sampled.phases.iter().any(|phase| phase.fewest_in_sync > Some(1));
        ensure!(self.equal_pairs > 0 || !copied, "no contents were compared");
        Ok(())
    }

    /// The highest latency of any writer's request in a phase.
    #[must_use]
    pub fn longest_stall_ms(&self, phase: &str) -> f64 {
        self.phases(phase).map(|(_, figures)| figures.max_ms).fold(0.0, f64::max)
    }

    #[must_use]
    pub fn writes_per_s(&self, phase: &str) -> f64 {
        self.phases(phase).map(|(_, figures)| figures.writes as f64 / figures.seconds.max(0.001)).sum()
    }

    /// The errors that reached the applications in a phase.
    #[must_use]
    pub fn errors(&self, phase: &str) -> u64 {
        self.phases(phase).map(|(_, figures)| figures.errors).sum()
    }

    /// What the sampler saw in a phase.
    pub fn sampled_in(&self, phase: &str) -> Result<&sampler::PhaseSummary> {
        self.sampled.phases.iter().find(|sampled| sampled.name == phase).with_context(|| format!("no phase {phase}"))
    }

    /// The longest time in a phase for which a shard acknowledged no probe write.
    pub fn longest_write_gap_ms(&self, phase: &str, shard: ShardId) -> Result<f64> {
        let longest = self.sampled_in(phase)?.longest_pulses_ms.get(&shard);
        longest.copied().with_context(|| format!("phase {phase}: shard {shard} took no write"))
    }

    /// How often in a phase one shard accepted no writes while another accepted many.
    #[must_use]
    pub fn shard_stalls(&self, phase: &str) -> u64 {
        self.sampled.phases.iter().filter(|sampled| sampled.name == phase).map(|sampled| sampled.stops).sum()
    }

    fn phases<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, &'a PhaseFigures)> {
        self.writers.iter().flat_map(move |(writer, summary)| {
            summary.phases.iter().filter(move |phase| phase.name == name).map(move |phase| (writer.as_str(), phase))
        })
    }

    fn record_ledgers(&self) -> Result<()> {
        let total = |count: fn(&WriterSummary) -> u64| self.writers.values().map(count).sum::<u64>();
        let line = format!(
            "{} acknowledged, {} lost, {} doubled, {} repeated by clients, {} errors, {} unknown, {} read back, {} (slot, copy) pairs equal",
            total(|s| s.acknowledged),
            total(|s| s.lost),
            total(|s| s.doubled),
            total(|s| s.repeated),
            total(|s| s.errors),
            total(|s| s.unknown),
            total(|s| s.verified),
            self.equal_pairs,
        );
        record(&self.settings, &self.name, "ledger", line)
    }

    fn record_phases(&self) -> Result<()> {
        let names: Vec<String> = self.sampled.phases.iter().map(|phase| phase.name.clone()).collect();
        for (name, sampled) in names.iter().zip(&self.sampled.phases).skip(1) {
            let slowest =
                |field: fn(&PhaseFigures) -> f64| self.phases(name).map(|(_, f)| field(f)).fold(0.0, f64::max);
            let longest = sampled.longest_pulses_ms.iter().map(|(shard, ms)| format!("shard {shard} {ms:.0} ms"));
            let longest: Vec<String> = longest.collect();
            let line = format!(
                "{:.0} writes/s, p50 {:.1} p99 {:.1} p99.9 {:.1} longest {:.1} ms, longest gap of a counter {:.0} ms; longest without a write: {} ({} tried, {} stops); fewest copies {} ({} rings, {} epochs unseen)",
                self.writes_per_s(name),
                slowest(|f| f.p50_ms),
                slowest(|f| f.p99_ms),
                slowest(|f| f.p999_ms),
                slowest(|f| f.max_ms),
                slowest(|f| f.gap_ms),
                longest.join(", "),
                sampled.pulses,
                sampled.stops,
                sampled.fewest_present.map_or("?".to_owned(), |fewest| fewest.to_string()),
                sampled.rings,
                sampled.epochs_unseen,
            );
            record(&self.settings, &self.name, name, line)?;
        }
        Ok(())
    }
}
