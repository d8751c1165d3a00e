//! Checks that a bad image costs only one spare, which is rolled back automatically. `e2e/run` builds the bad images by
//! wrapping the real node.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, Fixture, LINGER_S};
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::prometheus::{AlertDelay, Prometheus};
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, wait_for};
use serde_json::json;

use crate::run_test;

/// The time allowed from the image change until the canary has lost its role, with the default `canarySeconds`.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(180);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The epoch of a shard that was just formed.
const FIRST_EPOCH: u64 = 1;

/// Each image gets its own cluster, so that the long waits overlap.
#[test]
fn bad_images_are_rolled_back_unnoticed_and_a_good_one_passes() {
    run_test("bad_images_are_rolled_back_unnoticed_and_a_good_one_passes", |mut fixture| async move {
        let prometheus = prepare(&mut fixture).await?;
        let caches =
            ["broken", "crashing", "slow"].map(|tag| Cache::new(&fixture.kubernetes, &format!("canary-{tag}")));
        let [broken, crashing, slow] = &caches;
        let results = futures::join!(
            async {
                let mut run = check_rollback(&fixture, &prometheus, broken, ("broken", "DoesNotStart")).await?;
                check_good_image(&fixture, &prometheus, broken, &mut run).await?;
                finish_and_check(run).await
            },
            async {
                finish_and_check(check_rollback(&fixture, &prometheus, crashing, ("crashing", "Ended")).await?).await
            },
            async { finish_and_check(check_rollback(&fixture, &prometheus, slow, ("slow", "Slow")).await?).await },
        );
        let results = caches.iter().zip(<[Result<()>; 3]>::from(results));
        let failures: Vec<String> =
            results.filter_map(|(cache, result)| Some(format!("{}: {:#}", cache.name, result.err()?))).collect();
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        futures::future::try_join_all(caches.iter().map(Cache::delete)).await.map(drop)
    });
}

/// An image that crashes after a minute is still a replica then. This image runs long enough to become primary.
#[test]
fn a_canary_that_crashes_as_primary_loses_no_write() {
    run_test("a_canary_that_crashes_as_primary_loses_no_write", |mut fixture| async move {
        let prometheus = prepare(&mut fixture).await?;
        let cache = Cache::new(&fixture.kubernetes, "canary-crashing-later");
        let run = check_rollback(&fixture, &prometheus, &cache, ("crashing-later", "Ended")).await?;
        check_crashed_as_primary(&cache).await?;
        run.wait_writing().await?;
        // Requests may fail during the failover. The measurements record how many.
        run.finish().await?.check_safety()?;
        cache.delete().await
    });
}

async fn prepare(fixture: &mut Fixture) -> Result<Prometheus> {
    fixture.require_node_access()?;
    fixture.ensure_operator().await?;
    fixture.ensure_ledgers().await?;
    fixture.settings.writes_per_s /= 5;
    Prometheus::start(&fixture.settings, AlertDelay::Real).await
}

fn image(tag: &str) -> String {
    format!("localhost/ringmaster-node:{tag}")
}

/// Creates the cluster, updates it to a bad image while the ledgers write, and checks the rollback.
async fn check_rollback(
    fixture: &Fixture,
    prometheus: &Prometheus,
    cache: &Cache,
    (tag, reason): (&str, &str),
) -> Result<Run> {
    let spec = json!({
        "shards": 1, "copies": COPIES, "memory": { "max": "256Mi", "policy": "noeviction" },
        "maintenance": { "lingerSeconds": LINGER_S },
    });
    cache.delete().await?;
    cache.apply(&spec).await?;
    cache.wait_settled(SETTLE_TIMEOUT).await?;
    let before = processes(&cache.pods().await?);
    let canary = cache.ring().await?.next_serial;
    let mut run = Run::start(fixture, cache, &cache.name, &[]).await?;
    ensure!(!prometheus.firing(&cache.name).await?.contains("RollAborted"), "RollAborted fires before any roll");

    run.phase("bad image").await?;
    let started = Instant::now();
    cache.patch(&json!({ "image": image(tag) })).await?;
    let patched = cache.object().await?;
    let report = wait_for("the canary to be taken back", ROLLBACK_TIMEOUT, || async {
        let status = cache.object().await?["status"].take();
        let is_over = status["canary"]["phase"] == "Aborted" && status["replacing"][0].is_null();
        Ok(if is_over {
            Ok(status["canary"].clone())
        } else {
            Err(format!("{}, {}", status["canary"], status["message"]))
        })
    })
    .await?;
    record(
        &fixture.settings,
        &cache.name,
        "taken back",
        format!("after {} s: {}", started.elapsed().as_secs(), report["message"]),
    )?;
    ensure!(report["reason"] == reason && report["image"] == image(tag), "{report}");

    cache.wait_settled(SETTLE_TIMEOUT).await?;
    let (_, degraded) = cache.wait_for_condition("Degraded", "True", SETTLE_TIMEOUT).await?;
    ensure!(degraded.contains(&format!("the rolling update to {} was aborted", image(tag))), "{degraded}");
    wait_for_event(cache, "RollAborted").await?;
    prometheus.wait_for_alert("RollAborted", &cache.name, SETTLE_TIMEOUT).await?;
    let now = cache.object().await?;
    let after = processes(&cache.pods().await?);
    ensure!(now["spec"] == patched["spec"], "the specification was changed to {}", now["spec"]);
    ensure!(before == after, "members were touched: {before:?} -> {after:?}");
    ensure!(cache.ring().await?.next_serial == canary.next(), "more than one member was made");
    Ok(run)
}

/// Updates to the same program under another tag. The canary must pass its comparison although the other clusters keep
/// the machine busy, and the image must replace every member.
async fn check_good_image(fixture: &Fixture, prometheus: &Prometheus, cache: &Cache, run: &mut Run) -> Result<()> {
    run.phase("sound image").await?;
    cache.patch(&json!({ "image": image("sound"), "maintenance": { "canarySeconds": 15 } })).await?;
    let message = wait_for_event(cache, "CanaryPassed").await?;
    record(&fixture.settings, &cache.name, "sound image", &message)?;
    ensure!(message.contains("times as long"), "{message}");
    cache.wait_settled(2 * SETTLE_TIMEOUT).await?;
    let images = cache.images().await?;
    ensure!(images.values().all(|found| *found == image("sound")), "{images:?}");
    ensure!(!prometheus.firing(&cache.name).await?.contains("RollAborted"), "RollAborted goes on firing");
    Ok(())
}

/// Checks that the canary became primary and crashed before handing its shard back. A crash as replica would not
/// exercise a failover.
async fn check_crashed_as_primary(cache: &Cache) -> Result<()> {
    let report = cache.object().await?["status"]["canary"].take();
    let ring = cache.ring().await?;
    let changes = ring.shards.values().map(|shard| shard.epoch.0.saturating_sub(FIRST_EPOCH)).sum::<u64>();
    let doubts = report["doubts"].as_u64().unwrap_or(0);
    ensure!(
        changes >= 2 && doubts == 0,
        "the canary did not crash as primary, which changed {changes} times: {report}"
    );
    Ok(())
}

async fn finish_and_check(run: Run) -> Result<()> {
    run.wait_writing().await?;
    run.finish().await?.check_no_disruption(COPIES)
}

/// Waits for a Kubernetes event of the cluster, and returns its message.
async fn wait_for_event(cache: &Cache, reason: &str) -> Result<String> {
    let object = cache.object().await?;
    let uid = object["metadata"]["uid"].as_str().unwrap_or_default();
    let selector = format!("--field-selector=involvedObject.uid={uid},reason={reason}");
    wait_for(&format!("the event {reason}"), SETTLE_TIMEOUT, || async {
        let message =
            kubectl(&["-n", NAMESPACE, "get", "events", &selector, "-o", "jsonpath={.items[*].message}"]).await?;
        Ok(if message.trim().is_empty() { Err("there is none".to_owned()) } else { Ok(message) })
    })
    .await
}
