//! Takes one cluster with volumes through its life, starting at the newest release: it is installed, upgraded, rolled
//! back, upgraded again, drained and scaled, and a primary is killed. Ledgers write throughout. CI runs this for every
//! commit.

mod stored;

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use ringmaster_e2e::fixture::{COPIES, Fixture, LINGER_S, ROLLOUT_TIMEOUT, SKIPPED};
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::{NAMESPACE, Release};
use ringmaster_e2e::tools::kubectl;
use ringmaster_ring::FeatureLevel;
use serde_json::{Value, json};

use crate::planned::{check_drained, node_of_member};
use crate::upgrade::{CANARY_S, check_all_images, wait_for_highest_level, wait_for_image, wait_for_mixed_versions};
use crate::volumes::{self, CLASSES, Medium};
use crate::{crashes, run_test};
use stored::StoredData;

const SHARDS: u16 = 2;
/// The number of volumes on each worker. Every spare uses a new one.
const VOLUMES: usize = 14;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(240);

#[test]
fn the_newest_release_survives_an_upgrade_a_drain_scaling_and_a_crash() {
    run_test("the_newest_release_survives_an_upgrade_a_drain_scaling_and_a_crash", |mut fixture| async move {
        fixture.require_node_access()?;
        let Some(release) = fixture.settings.newest_release.clone() else {
            bail!("{SKIPPED}: E2E_RELEASED names no release");
        };
        // Halve the load, because the same two cores also start pods and write volumes.
        fixture.settings.writes_per_s /= 2;
        let stored = install(&fixture, &release).await?;

        let mut run = Run::start(&fixture, &fixture.cache, "lifecycle", &[]).await?;
        run.control_phase().await?;
        upgrade_operator(&fixture, &mut run, &release).await?;
        upgrade_members(&fixture, &mut run, &release).await?;
        drain(&fixture, &mut run).await?;
        delete_pod(&fixture, &mut run).await?;
        for shards in [SHARDS + 1, SHARDS] {
            run.phase(&format!("{shards} shards")).await?;
            fixture.cache.scale(shards).await?;
            fixture.cache.wait_resized(shards, SETTLE_TIMEOUT).await?;
        }
        run.finish().await?.check_no_disruption(COPIES)?;

        // Clients may see errors in a crash, so it gets its own run. That run ends by checking the keys preloaded under
        // the old release.
        let (primary, _) = fixture.cache.primary_and_replica(0).await?;
        crashes::kill(&fixture, "lifecycle-crash", primary).await?;
        fixture.cache.wait_for_condition("Persistent", "True", SETTLE_TIMEOUT).await?;
        fixture.cache.wait_for_condition("DataLost", "False", Duration::ZERO).await?;
        fixture.cache.check_copies().await?;
        fixture.cache.delete().await?;

        stored.check(&fixture).await?;
        volumes::clear(&fixture.cache).await
    });
}

/// Installs the release, and creates and preloads the shared cluster with it.
async fn install(fixture: &Fixture, release: &Release) -> Result<StoredData> {
    fixture.uninstall().await?;
    fixture.install(&release.chart, &["-f", &release.values()]).await?;
    fixture.ensure_ledgers().await?;
    stored::clear(fixture).await?;
    volumes::clear(&fixture.cache).await?;
    volumes::create_volumes(fixture, &CLASSES[..1], Medium::Folders, VOLUMES).await?;
    let mut spec = fixture.spec();
    (spec["shards"], spec["memory"]["max"], spec["storage"]) = (json!(SHARDS), json!("512Mi"), storage("everySecond"));
    (spec["maintenance"]["maxSurge"], spec["maintenance"]["canarySeconds"]) = (json!(SHARDS), json!(CANARY_S));
    // Without `auth`, the release makes an open cluster, and the upgrade must not close it.
    fixture.cache.apply_unchanged(&spec).await?;
    let filled = async {
        fixture.cache.wait_settled(SETTLE_TIMEOUT).await?;
        fixture.preload("load").await?;
        fixture.cache.wait_for_stable_addresses(usize::from(SHARDS)).await?;
        fixture.cache.wait_for_condition("Persistent", "True", SETTLE_TIMEOUT).await
    };
    Ok(tokio::try_join!(StoredData::write(fixture), filled)?.0)
}

fn storage(sync: &str) -> Value {
    json!({ "type": "Volume", "className": CLASSES[0], "size": "1Gi", "sync": sync, "onDelete": "Delete" })
}

async fn upgrade_operator(fixture: &Fixture, run: &mut Run, release: &Release) -> Result<()> {
    run.phase("new operator").await?;
    let before = processes(&fixture.cache.pods().await?);
    fixture.install(&fixture.settings.chart(), &["-f", &release.values()]).await?;
    fixture.kubernetes.wait_for_operator().await?;
    // Change a field that replaces no member. Once the change is observed, the new operator has reconciled the cluster.
    fixture.cache.patch(&json!({ "maintenance": { "lingerSeconds": LINGER_S + 1 } })).await?;
    fixture.cache.wait_settled(SETTLE_TIMEOUT).await?;
    let after = processes(&fixture.cache.pods().await?);
    ensure!(before == after, "members were touched: {before:?} -> {after:?}");
    Ok(())
}

async fn upgrade_members(fixture: &Fixture, run: &mut Run, release: &Release) -> Result<()> {
    let cache = &fixture.cache;
    let old = &release.chart.node_image;
    let new = &fixture.settings.node_image;
    let level = cache.ring().await?.feature_level;
    run.phase("some members new").await?;
    cache.patch(&json!({ "image": new })).await?;
    wait_for_mixed_versions(cache, new).await?;

    run.phase("rolled back").await?;
    cache.patch(&json!({ "image": old })).await?;
    wait_for_image(cache, old, SHARDS).await?;
    ensure!(cache.ring().await?.feature_level == level, "the feature level rose beside old members");

    run.phase("all members new").await?;
    cache.patch(&json!({ "image": new })).await?;
    wait_for_image(cache, new, SHARDS).await?;
    cache.wait_settled(ROLLOUT_TIMEOUT).await?;
    check_all_images(cache, new).await?;
    let new_level = wait_for_highest_level(cache).await?;
    ensure!(new_level == FeatureLevel::SUPPORTED, "the ring stays at feature level {new_level}");
    Ok(())
}

async fn drain(fixture: &Fixture, run: &mut Run) -> Result<()> {
    run.phase("drain").await?;
    let (primary, _) = fixture.cache.primary_and_replica(0).await?;
    let pod = fixture.cache.pod_name(primary);
    let node = node_of_member(&fixture.cache, primary).await?;
    ensure!(fixture.kubernetes.evict(&pod).await?.is_err(), "{pod} was evicted while nothing could replace it");
    // The S3 server's pod has no controller, and kubectl refuses to drain such a pod.
    let timeout = format!("--timeout={}s", SETTLE_TIMEOUT.as_secs());
    kubectl(&["drain", &node, "--ignore-daemonsets", "--delete-emptydir-data", "--pod-selector=app!=s3", &timeout])
        .await?;
    check_drained(fixture, &node).await?;
    fixture.kubernetes.uncordon_all().await?;
    fixture.cache.wait_settled(SETTLE_TIMEOUT).await
}

async fn delete_pod(fixture: &Fixture, run: &mut Run) -> Result<()> {
    run.phase("delete pod").await?;
    let (primary, _) = fixture.cache.primary_and_replica(1).await?;
    kubectl(&["-n", NAMESPACE, "delete", "pod", &fixture.cache.pod_name(primary), "--timeout=240s"]).await?;
    fixture.cache.wait_settled(SETTLE_TIMEOUT).await
}
