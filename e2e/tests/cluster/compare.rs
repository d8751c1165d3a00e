//! Runs the same maintenance and the same crash under the same ledgers on Ringmaster and on plain Valkey. Run it by
//! hand with `e2e/run compare`. Its purpose is the measurements, since other tests also check Ringmaster's guarantees.
//! `compare/README.md` describes the events and what is counted.

mod ringmaster;
mod valkey;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, Fixture};
use ringmaster_e2e::kubernetes::{node_of, restarts_of};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, wait_for};
use ringmaster_e2e::trial::{Score, Trial};

use crate::run_test;
use ringmaster::Ringmaster;
use valkey::Valkey;

/// How long a cluster may take to get all its copies back.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);

/// An event, performed as each system's administrators would perform it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Drain,
    Rollout,
    DeletePod,
    Kill,
}

/// A cluster of three shards with two copies each.
trait System {
    /// The name of the cluster's Service.
    const HOST: &str;
    /// Creates and preloads the cluster.
    async fn create(fixture: &Fixture) -> Result<Self>
    where
        Self: Sized;
    /// Waits until every shard has all copies, and every pod is ready.
    async fn wait_healthy(&self) -> Result<()>;
    /// The pod of some shard's primary.
    async fn primary(&self) -> Result<Pod>;
    /// Triggers a rolling update of all pods. May return before it has finished.
    async fn rollout(&self) -> Result<()>;
    async fn delete(self) -> Result<()>;
}

#[test]
fn ringmaster_loses_nothing_and_fails_no_request_in_maintenance() {
    run_test("ringmaster_loses_nothing_and_fails_no_request_in_maintenance", |fixture| async move {
        for (event, score) in measure_all::<Ringmaster>(&fixture).await? {
            let score = score.with_context(|| format!("{event:?}"))?;
            ensure!(score.lost == 0 && score.unverified == 0 && score.resume_error.is_none(), "{event:?}: {score}");
            if event != Event::Kill {
                let fewest = score.phase(event.name()).fewest_copies;
                ensure!(score.failed == 0 && fewest >= Some(COPIES), "{event:?}: {score}");
            }
        }
        Ok(())
    });
}

#[test]
fn valkey_in_a_stateful_set_is_measured() {
    run_test("valkey_in_a_stateful_set_is_measured", |fixture| async move {
        // If Valkey does not recover from an event, that is recorded as the result, and does not fail the test.
        let scores = measure_all::<Valkey>(&fixture).await?;
        let scores: Vec<_> = scores.into_iter().filter_map(|(event, score)| Some((event, score.ok()?))).collect();
        ensure!(!scores.is_empty(), "no event was measured");
        for (event, score) in scores {
            ensure!(score.acknowledged > 0 && score.phase(event.name()).longest_stall_ms > 0.0, "{event:?}: {score}");
        }
        Ok(())
    });
}

/// Measures every event. If one fails, the failure is recorded, and the next event gets a new cluster.
async fn measure_all<C: System>(fixture: &Fixture) -> Result<Vec<(Event, Result<Score>)>> {
    fixture.require_node_access()?;
    let mut healthy: Option<C> = None;
    let mut scores = Vec::new();
    for event in [Event::Drain, Event::Rollout, Event::DeletePod, Event::Kill] {
        let system = match healthy.take() {
            Some(system) => system,
            None => create_alone(fixture).await?,
        };
        let score = measure(fixture, &system, event).await;
        match &score {
            Ok(_) => healthy = Some(system),
            Err(error) => record(&fixture.settings, C::HOST, event.name(), format!("failed: {error:#}"))?,
        }
        scores.push((event, score));
    }
    if let Some(system) = healthy {
        system.delete().await?;
    }
    Ok(scores)
}

/// Deletes all other clusters, and creates this one.
async fn create_alone<C: System>(fixture: &Fixture) -> Result<C> {
    fixture.delete_clusters_except(&[]).await?;
    Valkey::clean_up(fixture).await?;
    fixture.ensure_ledgers().await?;
    C::create(fixture).await
}

async fn measure<C: System>(fixture: &Fixture, system: &C, event: Event) -> Result<Score> {
    system.wait_healthy().await?;
    let primary = system.primary().await?;
    let node = node_of(&primary).unwrap_or_default();
    let name = event.name();
    let mut trial = Trial::start(fixture, C::HOST, &format!("{}-{name}", C::HOST), &[node]).await?;
    trial.control_phase().await?;
    trial.phase(name).await?;
    let started = Instant::now();
    let recovered = match trigger(fixture, system, event, &primary).await {
        Ok(()) => system.wait_healthy().await,
        failed => failed,
    };
    let took_s = started.elapsed().as_secs();
    let score = trial.finish().await?;
    let state = if recovered.is_ok() { "whole again" } else { "not whole" };
    record(&fixture.settings, C::HOST, name, format!("{score}; {state} after {took_s} s"))?;
    // `bench/run maintenance` reads these.
    record(&fixture.settings, C::HOST, &format!("{name}: failed requests"), score.failed)?;
    let stall_s = score.phase(name).longest_stall_ms / 1e3;
    record(&fixture.settings, C::HOST, &format!("{name}: longest stall, s"), format!("{stall_s:.3}"))?;
    recovered.map(|()| score)
}

async fn trigger(fixture: &Fixture, system: &impl System, event: Event, primary: &Pod) -> Result<()> {
    match event {
        Event::Drain => {
            let drained =
                fixture.kubernetes.drain(node_of(primary).unwrap_or_default(), RECOVERY_TIMEOUT.as_secs()).await;
            // Administrators uncordon the node after their maintenance.
            fixture.kubernetes.uncordon_all().await?;
            drained
        }
        Event::Rollout => system.rollout().await,
        Event::DeletePod => {
            let name = primary.metadata.name.as_deref().unwrap_or_default();
            kubectl(&["-n", NAMESPACE, "delete", "pod", name]).await.map(drop)
        }
        Event::Kill => {
            fixture.kubernetes.signal(&fixture.settings, primary, "KILL").await?;
            // The restart is the first visible sign of the kill.
            wait_for("the kubelet to start it again", Duration::from_secs(60), || async {
                let now = fixture.kubernetes.pods().get(primary.metadata.name.as_deref().unwrap_or_default()).await?;
                Ok(if restarts_of(&now) > restarts_of(primary) { Ok(()) } else { Err("it has not".to_owned()) })
            })
            .await
        }
    }
}

impl Event {
    const fn name(self) -> &'static str {
        match self {
            Self::Drain => "drain",
            Self::Rollout => "roll",
            Self::DeletePod => "delete-pod",
            Self::Kill => "kill-9",
        }
    }
}
