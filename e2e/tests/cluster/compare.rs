//! Runs the same maintenance and the same crash under the same ledgers on Ringmaster and on plain Valkey. Run it by
//! hand with `e2e/run compare`. Its purpose is the measurements, since other tests also check Ringmaster's guarantees.
//! `compare/README.md` describes the events and what is counted.

mod ringmaster;
mod valkey;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use ringmaster_e2e::bed::{Bed, COPIES};
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::{node_of, restarts_of};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, until};
use ringmaster_e2e::trial::{Score, Trial};

use crate::claim;
use ringmaster::Ringmaster;
use valkey::Valkey;

/// How long a cluster may take to get all its copies back.
const RECOVERS: Duration = Duration::from_secs(600);

/// An event, performed as each system's administrators would perform it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Drain,
    Roll,
    DeletePod,
    Kill,
}

/// A cluster of three shards with two copies each.
trait Contestant {
    /// The name of the cluster's Service.
    const HOST: &str;
    /// Creates and preloads the cluster.
    async fn make(bed: &Bed) -> Result<Self>
    where
        Self: Sized;
    /// Waits until every shard has all copies, and every pod is ready.
    async fn whole(&self) -> Result<()>;
    /// The pod of some shard's primary.
    async fn primary(&self) -> Result<Pod>;
    /// Triggers a rolling update of all pods.
    async fn roll(&self) -> Result<()>;
    async fn delete(self) -> Result<()>;
}

#[test]
fn ringmaster_loses_nothing_and_fails_no_request_in_maintenance() {
    claim("ringmaster_loses_nothing_and_fails_no_request_in_maintenance", |bed| async move {
        for (event, score) in scores::<Ringmaster>(&bed).await? {
            let score = score.with_context(|| format!("{event:?}"))?;
            ensure!(score.lost == 0 && score.unverified == 0 && score.silence.is_none(), "{event:?}: {score}");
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
    claim("valkey_in_a_stateful_set_is_measured", |bed| async move {
        // If Valkey does not recover from an event, that is recorded as the result, and does not fail the test.
        let scores = scores::<Valkey>(&bed).await?;
        let scores: Vec<_> = scores.into_iter().filter_map(|(event, score)| Some((event, score.ok()?))).collect();
        ensure!(!scores.is_empty(), "no event was measured");
        for (event, score) in scores {
            ensure!(score.acknowledged > 0 && score.phase(event.name()).longest_stall_ms > 0.0, "{event:?}: {score}");
        }
        Ok(())
    });
}

/// Measures every event. If one fails, the failure is recorded, and the next event gets a new cluster.
async fn scores<C: Contestant>(bed: &Bed) -> Result<Vec<(Event, Result<Score>)>> {
    bed.needs_nodes_at_hand()?;
    let mut sound: Option<C> = None;
    let mut scores = Vec::new();
    for event in [Event::Drain, Event::Roll, Event::DeletePod, Event::Kill] {
        let contestant = match sound.take() {
            Some(contestant) => contestant,
            None => alone(bed).await?,
        };
        let score = score(bed, &contestant, event).await;
        match &score {
            Ok(_) => sound = Some(contestant),
            Err(error) => note(&bed.settings, C::HOST, event.name(), format!("failed: {error:#}"))?,
        }
        scores.push((event, score));
    }
    if let Some(contestant) = sound {
        contestant.delete().await?;
    }
    Ok(scores)
}

/// Deletes all other clusters, and creates this one.
async fn alone<C: Contestant>(bed: &Bed) -> Result<C> {
    bed.with_no_clusters_but(&[]).await?;
    Valkey::clear_away(bed).await?;
    bed.with_ledgers().await?;
    C::make(bed).await
}

async fn score<C: Contestant>(bed: &Bed, contestant: &C, event: Event) -> Result<Score> {
    contestant.whole().await?;
    let primary = contestant.primary().await?;
    let node = node_of(&primary).unwrap_or_default();
    let name = event.name();
    let mut trial = Trial::start(bed, C::HOST, &format!("{}-{name}", C::HOST), &[node]).await?;
    trial.control().await?;
    trial.phase(name).await?;
    let began = Instant::now();
    let recovered = match happen(bed, contestant, event, &primary).await {
        Ok(()) => contestant.whole().await,
        failed => failed,
    };
    let took_s = began.elapsed().as_secs();
    let score = trial.finish().await?;
    let end = if recovered.is_ok() { "whole again" } else { "not whole" };
    note(&bed.settings, C::HOST, name, format!("{score}; {end} after {took_s} s"))?;
    recovered.map(|()| score)
}

async fn happen(bed: &Bed, contestant: &impl Contestant, event: Event, primary: &Pod) -> Result<()> {
    match event {
        Event::Drain => {
            let drained = bed.kubernetes.drain(node_of(primary).unwrap_or_default(), RECOVERS.as_secs()).await;
            // Administrators uncordon the node after their maintenance.
            bed.kubernetes.uncordon_all().await?;
            drained
        }
        Event::Roll => contestant.roll().await,
        Event::DeletePod => {
            let name = primary.metadata.name.as_deref().unwrap_or_default();
            kubectl(&["-n", NAMESPACE, "delete", "pod", name]).await.map(drop)
        }
        Event::Kill => {
            bed.kubernetes.signal(&bed.settings, primary, "KILL").await?;
            // The restart is the first visible sign of the kill.
            until("the kubelet to start it again", Duration::from_secs(60), || async {
                let now = bed.kubernetes.pods().get(primary.metadata.name.as_deref().unwrap_or_default()).await?;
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
            Self::Roll => "roll",
            Self::DeletePod => "delete-pod",
            Self::Kill => "kill-9",
        }
    }
}
