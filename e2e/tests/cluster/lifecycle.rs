//! Takes one cluster with volumes through its life, starting at the newest release: it is installed, upgraded, rolled
//! back, upgraded again, drained and scaled, and a primary is killed. Ledgers write throughout. CI runs this for every
//! commit.

mod stored;

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use ringmaster_e2e::bed::{Bed, COPIES, LINGER_S, ROLLS, SKIPPED};
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::{NAMESPACE, Release};
use ringmaster_e2e::tools::kubectl;
use ringmaster_ring::FeatureLevel;
use serde_json::{Value, json};

use crate::planned::{node_has_no_member, node_under};
use crate::upgrade::{CANARY_S, all_run, both_versions_serve, highest_level, served_alone_by};
use crate::volumes::{self, CLASSES, Medium};
use crate::{claim, crashes};
use stored::StoredData;

const SHARDS: u16 = 2;
/// The number of volumes on each worker. Every spare uses a new one.
const VOLUMES: usize = 14;
const SETTLES: Duration = Duration::from_secs(240);

#[test]
fn a_cluster_of_the_newest_release_is_upgraded_drained_scaled_and_outlives_a_crash() {
    claim("a_cluster_of_the_newest_release_is_upgraded_drained_scaled_and_outlives_a_crash", |mut bed| async move {
        bed.needs_nodes_at_hand()?;
        let Some(release) = bed.settings.newest_release.clone() else {
            bail!("{SKIPPED}: E2E_RELEASED names no release");
        };
        // Halve the load, because the same two cores also start pods and write volumes.
        bed.settings.writes_per_s /= 2;
        let stored = install(&bed, &release).await?;

        let mut run = Run::start(&bed, &bed.cache, "lifecycle", &[]).await?;
        run.control().await?;
        upgrade_operator(&bed, &mut run, &release).await?;
        upgrade_members(&bed, &mut run, &release).await?;
        drain(&bed, &mut run).await?;
        delete_pod(&bed, &mut run).await?;
        for shards in [SHARDS + 1, SHARDS] {
            run.phase(&format!("{shards} shards")).await?;
            bed.cache.scale(shards).await?;
            bed.cache.resized(shards, SETTLES).await?;
        }
        run.finish().await?.must_be_flawless(COPIES)?;

        // Clients may see errors in a crash, so it gets its own run. That run ends by checking the keys preloaded under
        // the old release.
        let (primary, _) = bed.cache.primary_and_replica(0).await?;
        crashes::kill(&bed, "lifecycle-crash", primary).await?;
        bed.cache.condition("Persistent", "True", SETTLES).await?;
        bed.cache.condition("DataLost", "False", Duration::ZERO).await?;
        bed.cache.check_copies().await?;
        bed.cache.delete().await?;

        stored.check(&bed).await?;
        volumes::clear(&bed.cache).await
    });
}

/// Installs the release, and creates and preloads the shared cluster with it.
async fn install(bed: &Bed, release: &Release) -> Result<StoredData> {
    bed.uninstall().await?;
    bed.install(&release.chart, &["-f", &release.values()]).await?;
    bed.with_ledgers().await?;
    stored::clear(bed).await?;
    volumes::clear(&bed.cache).await?;
    volumes::make_volumes(bed, &CLASSES[..1], Medium::Folders, VOLUMES).await?;
    let mut spec = bed.spec();
    (spec["shards"], spec["memory"]["max"], spec["storage"]) = (json!(SHARDS), json!("512Mi"), storage("everySecond"));
    (spec["maintenance"]["maxSurge"], spec["maintenance"]["canarySeconds"]) = (json!(SHARDS), json!(CANARY_S));
    bed.cache.apply(&spec).await?;
    let filled = async {
        bed.cache.settled(SETTLES).await?;
        bed.preload("load").await?;
        bed.cache.names_addresses_of(usize::from(SHARDS)).await?;
        bed.cache.condition("Persistent", "True", SETTLES).await
    };
    Ok(tokio::try_join!(StoredData::write(bed), filled)?.0)
}

fn storage(sync: &str) -> Value {
    json!({ "type": "Volume", "className": CLASSES[0], "size": "1Gi", "sync": sync, "onDelete": "Delete" })
}

async fn upgrade_operator(bed: &Bed, run: &mut Run, release: &Release) -> Result<()> {
    run.phase("new operator").await?;
    let before = processes(&bed.cache.pods().await?);
    bed.install(&bed.settings.chart(), &["-f", &release.values()]).await?;
    bed.kubernetes.operator_ready().await?;
    // Change a field that replaces no member. Once the change is observed, the new operator has reconciled the cluster.
    bed.cache.patch(&json!({ "maintenance": { "lingerSeconds": LINGER_S + 1 } })).await?;
    bed.cache.settled(SETTLES).await?;
    let after = processes(&bed.cache.pods().await?);
    ensure!(before == after, "members were touched: {before:?} -> {after:?}");
    Ok(())
}

async fn upgrade_members(bed: &Bed, run: &mut Run, release: &Release) -> Result<()> {
    let (cache, old, new) = (&bed.cache, &release.chart.node_image, &bed.settings.node_image);
    let level = cache.ring().await?.feature_level;
    run.phase("some members new").await?;
    cache.patch(&json!({ "image": new })).await?;
    both_versions_serve(cache, new).await?;

    run.phase("rolled back").await?;
    cache.patch(&json!({ "image": old })).await?;
    served_alone_by(cache, old, SHARDS).await?;
    ensure!(cache.ring().await?.feature_level == level, "the feature level rose beside old members");

    run.phase("all members new").await?;
    cache.patch(&json!({ "image": new })).await?;
    served_alone_by(cache, new, SHARDS).await?;
    cache.settled(ROLLS).await?;
    all_run(cache, new).await?;
    let risen = highest_level(cache).await?;
    ensure!(risen == FeatureLevel::SUPPORTED, "the ring stays at feature level {risen}");
    Ok(())
}

async fn drain(bed: &Bed, run: &mut Run) -> Result<()> {
    run.phase("drain").await?;
    let (primary, _) = bed.cache.primary_and_replica(0).await?;
    let (pod, node) = (bed.cache.pod_name(primary), node_under(&bed.cache, primary).await?);
    ensure!(bed.kubernetes.evict(&pod).await?.is_err(), "{pod} was evicted while nothing could replace it");
    // The S3 server's pod has no controller, and kubectl refuses to drain such a pod.
    let timeout = format!("--timeout={}s", SETTLES.as_secs());
    kubectl(&["drain", &node, "--ignore-daemonsets", "--delete-emptydir-data", "--pod-selector=app!=s3", &timeout])
        .await?;
    node_has_no_member(bed, &node).await?;
    bed.kubernetes.uncordon_all().await?;
    bed.cache.settled(SETTLES).await
}

async fn delete_pod(bed: &Bed, run: &mut Run) -> Result<()> {
    run.phase("delete pod").await?;
    let (primary, _) = bed.cache.primary_and_replica(1).await?;
    kubectl(&["-n", NAMESPACE, "delete", "pod", &bed.cache.pod_name(primary), "--timeout=240s"]).await?;
    bed.cache.settled(SETTLES).await
}
