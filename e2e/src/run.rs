//! A run: ledgers write and the sampler watches while something happens to the cluster, in named phases; afterwards
//! everything is read back and compared. In: a bed. Out: an `RunOutcome`, which claims judge.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use ringmaster_ring::ShardId;
use serde_json::Value;

use crate::bed::Bed;
use crate::cache::Cache;
use crate::figures::note;
use crate::ledgers::{
    LIGHT_WRITERS, Ledgers, OUTSIDE_WRITERS, PLAIN_WRITERS, PhaseFigures, Program, SMALL_WRITERS, WRITERS, Writer,
    WriterSummary,
};
use crate::sampler;
use crate::settings::{NAMESPACE, Settings};
use crate::tools::run;

/// Ledgers and sampler at work.
#[derive(Debug)]
pub struct Run {
    name: String,
    pod: String,
    cache: Cache,
    settings: Settings,
    ledgers: Ledgers,
    sampler: Program,
}

/// What came of it.
#[derive(Debug)]
pub struct RunOutcome {
    pub name: String,
    pub writers: BTreeMap<String, WriterSummary>,
    pub sampled: sampler::Summary,
    /// (slot, copy) pairs whose contents were equal to the primary's at rest.
    pub equal_pairs: u64,
    settings: Settings,
}

impl Run {
    /// Starts all writers and the sampler on a node that is none of `avoided_nodes`, and waits until every writer writes.
    pub async fn start(bed: &Bed, cache: &Cache, name: &str, avoided_nodes: &[&str]) -> Result<Self> {
        Self::start_writers(bed, (cache, &cache.name), name, avoided_nodes, &WRITERS).await
    }

    /// The same with half of the writes on slots that move when three shards become five. Those are two fifths of all slots, and one more ledger writes to
    /// one of them alone.
    pub async fn start_on_moving_slots(bed: &Bed, cache: &Cache, name: &str) -> Result<Self> {
        let ring = cache.ring().await?;
        let slot = ring.shards.values().find_map(sampler::first_to_move).context("no shard has slots")?;
        let mut run = Self::start_writers(bed, (cache, &cache.name), name, &[], &SMALL_WRITERS).await?;
        // The nodes of kind share a busy machine in equal parts, and one part is too little for all ledgers.
        let pods = bed.ledger_pods_but_on(&[]).await?;
        let others = [1, 2].map(|place| pods.get(place).unwrap_or(&run.pod).as_str());
        run.ledgers.add_bulk(slot, &run.settings, name, &cache.name, others)?;
        run.writing().await?;
        Ok(run)
    }

    /// The same with one ledger that takes little of the processor: for figures that are to be the members' own.
    pub async fn start_light(bed: &Bed, cache: &Cache, name: &str) -> Result<Self> {
        Self::start_writers(bed, (cache, &cache.name), name, &[], &LIGHT_WRITERS).await
    }

    /// The same for a cluster with `clusterMode: false`.
    pub async fn start_plain(bed: &Bed, cache: &Cache, name: &str) -> Result<Self> {
        Self::start_writers(bed, (cache, &cache.name), name, &[], &PLAIN_WRITERS).await
    }

    /// The same with clients that use the Service which `expose` makes.
    pub async fn start_outside(bed: &Bed, cache: &Cache, name: &str) -> Result<Self> {
        let host = format!("{}-outside", cache.name);
        Self::start_writers(bed, (cache, &host), name, &[], &OUTSIDE_WRITERS).await
    }

    async fn start_writers(
        bed: &Bed,
        (cache, host): (&Cache, &str),
        name: &str,
        avoided_nodes: &[&str],
        chosen: &[Writer<'_>],
    ) -> Result<Self> {
        let pod = bed.ledger_pod(avoided_nodes).await?;
        let settings = bed.settings.clone();
        let ledgers = Ledgers::start(&settings, name, &pod, host, chosen)?;
        let seed = format!("{}-members:8379", cache.name);
        let sampler =
            Program::start(&settings, name, "sampler", &pod, &["/clients/bin/sampler", "watch", "--seed", &seed])?;
        let started = Self { name: name.to_owned(), pod, cache: cache.clone(), settings, ledgers, sampler };
        started.writing().await?;
        Ok(started)
    }

    /// Begins a phase with figures of its own.
    pub async fn phase(&mut self, name: &str) -> Result<()> {
        eprintln!("    {}: {name}", self.name);
        self.ledgers.phase(name).await?;
        self.sampler.say(&format!("phase {name}\n")).await
    }

    /// A phase in which nothing happens: what stalls are compared with.
    pub async fn control(&mut self) -> Result<()> {
        self.phase("control").await?;
        tokio::time::sleep(Duration::from_secs(self.settings.control_s)).await;
        Ok(())
    }

    /// Waits until every writer had something acknowledged, from now on.
    pub async fn writing(&self) -> Result<()> {
        self.ledgers.writing().await
    }

    /// Stops the load, reads everything back, compares the copies.
    pub async fn finish(self) -> Result<RunOutcome> {
        let outcome = self.finish_briefly().await?;
        outcome.note_phases()?;
        Ok(outcome)
    }

    /// The same without a line of figures for each phase.
    pub async fn finish_briefly(self) -> Result<RunOutcome> {
        let writers = self.ledgers.finish().await?;
        let sampled = serde_json::from_value(self.sampler.finish().await.context("the sampler")?)?;
        let seed = format!("{}-members:8379", self.cache.name);
        let arguments = ["-n", NAMESPACE, "exec", &self.pod, "--", "/clients/bin/sampler", "digests", "--seed", &seed];
        let compared = run("kubectl", &arguments).await.context("the comparison of copies at rest")?;
        let compared: Value = serde_json::from_str(compared.trim())?;
        let equal_pairs = compared["pairs"].as_u64().unwrap_or(0);
        let outcome = RunOutcome { name: self.name, writers, sampled, equal_pairs, settings: self.settings };
        outcome.note_ledgers()?;
        Ok(outcome)
    }
}

impl RunOutcome {
    /// Nothing that a client could notice, never a copy too few, never two writers.
    pub fn must_be_flawless(&self, copies: usize) -> Result<()> {
        self.must_have_kept_all()?;
        for (writer, summary) in &self.writers {
            summary.must_have_noticed_nothing(writer)?;
        }
        // Before the first phase the sampler may not have looked yet.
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

    /// Whatever happened: no acknowledged write is lost, never two writers, each slot has one owner, and the copies are equal at rest.
    pub fn must_have_kept_all(&self) -> Result<()> {
        for (writer, summary) in &self.writers {
            summary.must_have_kept_all(writer)?;
        }
        let two: u64 = self.sampled.phases.iter().map(|phase| phase.two_primaries).sum();
        ensure!(two == 0, "two primaries at a time: {:?}", self.sampled.findings);
        let astray: u64 = self.sampled.phases.iter().map(|phase| phase.slots_astray).sum();
        ensure!(astray == 0, "slots without an owner, or with two: {:?}", self.sampled.findings);
        let falls: u64 = self.sampled.phases.iter().map(|phase| phase.level_falls).sum();
        ensure!(falls == 0, "the ring's feature level fell: {:?}", self.sampled.findings);
        ensure!(self.sampled.phases.iter().any(|phase| phase.rings > 0), "the sampler saw nothing");
        ensure!(self.sampled.phases.iter().any(|phase| phase.pulses > 0), "the sampler could not write");
        let unread: u64 = self.sampled.phases.iter().map(|phase| phase.unread).sum();
        ensure!(unread == 0, "{unread} answers of members could not be read: {:?}", self.sampled.findings);
        // Single copies have nothing to be compared with.
        let copied = self.sampled.phases.iter().any(|phase| phase.fewest_in_sync > Some(1));
        ensure!(self.equal_pairs > 0 || !copied, "no contents were compared");
        Ok(())
    }

    /// The longest that one request took in a phase, over all writers.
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

    /// The longest that a shard took no write in a phase.
    pub fn longest_pulse_ms(&self, phase: &str, shard: ShardId) -> Result<f64> {
        let longest = self.sampled_in(phase)?.longest_pulses_ms.get(&shard);
        longest.copied().with_context(|| format!("phase {phase}: shard {shard} took no write"))
    }

    /// How often a shard took no writes in a phase while another one took many.
    #[must_use]
    pub fn stops(&self, phase: &str) -> u64 {
        self.sampled.phases.iter().filter(|sampled| sampled.name == phase).map(|sampled| sampled.stops).sum()
    }

    fn phases<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, &'a PhaseFigures)> {
        self.writers.iter().flat_map(move |(writer, summary)| {
            summary.phases.iter().filter(move |phase| phase.name == name).map(move |phase| (writer.as_str(), phase))
        })
    }

    fn note_ledgers(&self) -> Result<()> {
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
        note(&self.settings, &self.name, "ledger", line)
    }

    fn note_phases(&self) -> Result<()> {
        let names: Vec<String> = self.sampled.phases.iter().map(|phase| phase.name.clone()).collect();
        for (name, sampled) in names.iter().zip(&self.sampled.phases).skip(1) {
            let slowest = |of: fn(&PhaseFigures) -> f64| self.phases(name).map(|(_, f)| of(f)).fold(0.0, f64::max);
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
            note(&self.settings, &self.name, name, line)?;
        }
        Ok(())
    }
}
