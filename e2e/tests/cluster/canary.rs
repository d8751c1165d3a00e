//! Checks that a bad image costs only one spare, which is rolled back automatically. `e2e/run` builds the bad images by
//! wrapping the real node.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use ringmaster_e2e::bed::{Bed, COPIES, LINGER_S};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::prometheus::{Prometheus, Times};
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, until};
use serde_json::json;

use crate::claim;

/// The time allowed from the image change until the canary has lost its role, with the default `canarySeconds`.
const TAKEN_BACK_WITHIN: Duration = Duration::from_secs(180);
const SETTLES: Duration = Duration::from_secs(120);
/// The epoch of a shard that was just formed.
const FIRST_EPOCH: u64 = 1;

/// Each image gets its own cluster, so that the long waits overlap.
#[test]
fn bad_images_are_taken_back_unnoticed_and_a_sound_one_passes() {
    claim("bad_images_are_taken_back_unnoticed_and_a_sound_one_passes", |mut bed| async move {
        let prometheus = prepare(&mut bed).await?;
        let caches = ["broken", "crashing", "slow"].map(|tag| Cache::new(&bed.kubernetes, &format!("canary-{tag}")));
        let [broken, crashing, slow] = &caches;
        let verdicts = futures::join!(
            async {
                let mut run = is_taken_back(&bed, &prometheus, broken, ("broken", "DoesNotStart")).await?;
                passes(&bed, &prometheus, broken, &mut run).await?;
                was_not_noticed(run).await
            },
            async { was_not_noticed(is_taken_back(&bed, &prometheus, crashing, ("crashing", "Ended")).await?).await },
            async { was_not_noticed(is_taken_back(&bed, &prometheus, slow, ("slow", "Slow")).await?).await },
        );
        let verdicts = caches.iter().zip(<[Result<()>; 3]>::from(verdicts));
        let failures: Vec<String> =
            verdicts.filter_map(|(cache, verdict)| Some(format!("{}: {:#}", cache.name, verdict.err()?))).collect();
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        futures::future::try_join_all(caches.iter().map(Cache::delete)).await.map(drop)
    });
}

/// An image that crashes after a minute is still a replica then. This image runs long enough to become primary.
#[test]
fn a_canary_that_crashes_as_primary_loses_no_write() {
    claim("a_canary_that_crashes_as_primary_loses_no_write", |mut bed| async move {
        let prometheus = prepare(&mut bed).await?;
        let cache = Cache::new(&bed.kubernetes, "canary-crashing-later");
        let run = is_taken_back(&bed, &prometheus, &cache, ("crashing-later", "Ended")).await?;
        crashed_as_primary(&cache).await?;
        run.writing().await?;
        // Requests may fail during the failover. The measurements record how many.
        run.finish().await?.must_have_kept_all()?;
        cache.delete().await
    });
}

async fn prepare(bed: &mut Bed) -> Result<Prometheus> {
    bed.needs_nodes_at_hand()?;
    bed.with_operator().await?;
    bed.with_ledgers().await?;
    bed.settings.writes_per_s /= 5;
    Prometheus::start(&bed.settings, Times::Real).await
}

fn image(tag: &str) -> String {
    format!("localhost/ringmaster-node:{tag}")
}

/// Creates the cluster, updates it to a bad image while the ledgers write, and checks the rollback.
async fn is_taken_back(bed: &Bed, prometheus: &Prometheus, cache: &Cache, (tag, reason): (&str, &str)) -> Result<Run> {
    let spec = json!({
        "shards": 1, "copies": COPIES, "memory": { "max": "256Mi", "policy": "noeviction" },
        "maintenance": { "lingerSeconds": LINGER_S },
    });
    cache.delete().await?;
    cache.apply(&spec).await?;
    cache.settled(SETTLES).await?;
    let (before, canary) = (processes(&cache.pods().await?), cache.ring().await?.next_serial);
    let mut run = Run::start(bed, cache, &cache.name, &[]).await?;
    ensure!(!prometheus.firing(&cache.name).await?.contains("RollAborted"), "RollAborted fires before any roll");

    run.phase("bad image").await?;
    let began = Instant::now();
    cache.patch(&json!({ "image": image(tag) })).await?;
    let asked = cache.object().await?;
    let report = until("the canary to be taken back", TAKEN_BACK_WITHIN, || async {
        let status = cache.object().await?["status"].take();
        let is_over = status["canary"]["phase"] == "Aborted" && status["replacing"][0].is_null();
        Ok(if is_over {
            Ok(status["canary"].clone())
        } else {
            Err(format!("{}, {}", status["canary"], status["message"]))
        })
    })
    .await?;
    note(
        &bed.settings,
        &cache.name,
        "taken back",
        format!("after {} s: {}", began.elapsed().as_secs(), report["message"]),
    )?;
    ensure!(report["reason"] == reason && report["image"] == image(tag), "{report}");

    cache.settled(SETTLES).await?;
    let (_, degraded) = cache.condition("Degraded", "True", SETTLES).await?;
    ensure!(degraded.contains(&format!("the rolling update to {} was aborted", image(tag))), "{degraded}");
    event(cache, "RollAborted").await?;
    prometheus.fires("RollAborted", &cache.name, SETTLES).await?;
    let (now, after) = (cache.object().await?, processes(&cache.pods().await?));
    ensure!(now["spec"] == asked["spec"], "the specification was changed to {}", now["spec"]);
    ensure!(before == after, "members were touched: {before:?} -> {after:?}");
    ensure!(cache.ring().await?.next_serial == canary.next(), "more than one member was made");
    Ok(run)
}

/// Updates to the same program under another tag. The canary must pass its comparison although the other clusters keep
/// the machine busy, and the image must replace every member.
async fn passes(bed: &Bed, prometheus: &Prometheus, cache: &Cache, run: &mut Run) -> Result<()> {
    run.phase("sound image").await?;
    cache.patch(&json!({ "image": image("sound"), "maintenance": { "canarySeconds": 15 } })).await?;
    let said = event(cache, "CanaryPassed").await?;
    note(&bed.settings, &cache.name, "sound image", &said)?;
    ensure!(said.contains("times as long"), "{said}");
    cache.settled(2 * SETTLES).await?;
    let images = cache.images().await?;
    ensure!(images.values().all(|found| *found == image("sound")), "{images:?}");
    ensure!(!prometheus.firing(&cache.name).await?.contains("RollAborted"), "RollAborted goes on firing");
    Ok(())
}

/// Checks that the canary became primary and crashed before handing its shard back. A crash as replica would not
/// exercise a failover.
async fn crashed_as_primary(cache: &Cache) -> Result<()> {
    let (report, ring) = (cache.object().await?["status"]["canary"].take(), cache.ring().await?);
    let changes = ring.shards.values().map(|shard| shard.epoch.0.saturating_sub(FIRST_EPOCH)).sum::<u64>();
    let doubts = report["doubts"].as_u64().unwrap_or(0);
    ensure!(
        changes >= 2 && doubts == 0,
        "the canary did not crash as primary, which changed {changes} times: {report}"
    );
    Ok(())
}

async fn was_not_noticed(run: Run) -> Result<()> {
    run.writing().await?;
    run.finish().await?.must_be_flawless(COPIES)
}

/// Waits for a Kubernetes event of the cluster, and returns its message.
async fn event(cache: &Cache, reason: &str) -> Result<String> {
    let object = cache.object().await?;
    let uid = object["metadata"]["uid"].as_str().unwrap_or_default();
    let selector = format!("--field-selector=involvedObject.uid={uid},reason={reason}");
    until(&format!("the event {reason}"), SETTLES, || async {
        let said =
            kubectl(&["-n", NAMESPACE, "get", "events", &selector, "-o", "jsonpath={.items[*].message}"]).await?;
        Ok(if said.trim().is_empty() { Err("there is none".to_owned()) } else { Ok(said) })
    })
    .await
}
