//! Tests data on volumes. It survives the loss of all pods at once, and a restart of the node with its only copy.
//! Members can switch volumes without losing a copy, and a full volume can grow.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, Fixture, LINGER_S};
use ringmaster_e2e::kubernetes::{node_of, processes};
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, wait_for};
use ringmaster_e2e::trial::Trial;
use serde_json::{Value, json};

use crate::run_test;
use crate::volumes::{CLASSES, FOLDER, Medium, clear, create_volumes, pvcs_of, selector_of, wait_for_pvcs};

const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);
const SHARDS: usize = 2;
/// The number of volumes of each class on each worker, enough for every member.
const VOLUMES: usize = SHARDS * COPIES;

#[test]
fn all_pods_deleted_by_force_at_once_lose_nothing_acknowledged() {
    run_test("all_pods_deleted_by_force_at_once_lose_nothing_acknowledged", |fixture| async move {
        let cache = create_filled(&fixture, json!({ "sync": "always" })).await?;
        // Wait for stable addresses. go-redis would take minutes to find the cluster if it knew only the addresses of
        // deleted pods.
        cache.wait_for_stable_addresses(SHARDS).await?;
        let pvcs = pvcs_of(&cache).await?;
        let before = processes(&cache.pods().await?);
        // Use a `Trial`, because the sampler of a `Run` tracks members by their addresses, all of which change here.
        let mut trial = Trial::start(&fixture, &cache.name, "power-cut", &[]).await?;
        trial.control_phase().await?;
        trial.phase("cut").await?;
        let started = Instant::now();
        // The processes get SIGTERM before they are killed, and the kernel keeps what they wrote. This tests volumes
        // and recovery, not fsync.
        kubectl(&["-n", NAMESPACE, "delete", "pods", "-l", &selector_of(&cache), "--force", "--grace-period=0"])
            .await?;
        // A process that is killed before it gives up its long lease delays recovery until that lease expires.
        cache.wait_settled(SETTLE_TIMEOUT + ringmaster_ring::LONG_LEASE).await?;
        record(&fixture.settings, "power-cut", "every copy back after", format!("{} s", started.elapsed().as_secs()))?;
        let score = trial.finish().await?;
        record(&fixture.settings, "power-cut", "ledger", &score)?;
        ensure!(score.acknowledged > 0 && score.lost == 0, "{score}");
        fixture.preload_other(&cache, keys(&fixture), "check").await?;
        ensure!(before.is_disjoint(&processes(&cache.pods().await?)), "a pod has stayed");
        // A terminating member may have been given a spare. Wait until that spare and its PVC are removed again.
        wait_for_pvcs(&cache, &[CLASSES[0]; VOLUMES]).await?;
        let after = pvcs_of(&cache).await?;
        ensure!(after == pvcs, "members have other volumes: {pvcs:?} -> {after:?}");
        cache.wait_for_condition("Persistent", "True", SETTLE_TIMEOUT).await?;
        cache.wait_for_condition("DataLost", "False", Duration::ZERO).await?;

        cache.delete().await?;
        ensure!(pvcs_of(&cache).await? == pvcs, "volumes were not retained");
        clear(&cache).await
    });
}

#[test]
fn a_new_cluster_adopts_all_data_from_the_volumes_of_a_deleted_one() {
    run_test("a_new_cluster_adopts_all_data_from_the_volumes_of_a_deleted_one", |fixture| async move {
        let cache = create_filled(&fixture, json!({})).await?;
        let pvcs = pvcs_of(&cache).await?;
        let mut adopting = spec(json!({}));
        adopting["adoptVolumesOf"] = cache.object().await?["metadata"]["uid"].clone();
        // The same manifest works again, as when a GitOps tool recreates the resource.
        for _ in 0..2 {
            cache.delete().await?;
            let started = Instant::now();
            cache.apply(&adopting).await?;
            cache.wait_settled(SETTLE_TIMEOUT + ringmaster_ring::LONG_LEASE).await?;
            record(&fixture.settings, "adoption", "settled after", format!("{} s", started.elapsed().as_secs()))?;
            // A shard may have resumed just now, and kube-proxy updates its stable addresses only once a second.
            tokio::time::sleep(Duration::from_secs(2)).await;
            fixture.preload_other(&cache, keys(&fixture), "check").await?;
            ensure!(pvcs_of(&cache).await? == pvcs, "the cluster has other volumes");
            cache.wait_for_condition("DataLost", "False", Duration::ZERO).await?;
        }
        ensure!(cache.patch(&json!({ "adoptVolumesOf": null })).await.is_err(), "adoptVolumesOf was removed");
        clear(&cache).await
    });
}

#[test]
fn members_switch_storage_class_without_ever_missing_a_copy() {
    run_test("members_switch_storage_class_without_ever_missing_a_copy", |fixture| async move {
        let cache = create_filled(&fixture, json!({ "onDelete": "Delete" })).await?;
        let mut run = Run::start(&fixture, &cache, "new-volumes", &[]).await?;
        run.control_phase().await?;
        run.phase("roll").await?;
        let started = Instant::now();
        cache.patch(&json!({ "storage": { "className": CLASSES[1] } })).await?;
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        wait_for_pvcs(&cache, &[CLASSES[1]; VOLUMES]).await?;
        record(
            &fixture.settings,
            "new-volumes",
            "every member replaced after",
            format!("{} s", started.elapsed().as_secs()),
        )?;
        run.finish().await?.check_no_disruption(COPIES)?;
        fixture.preload_other(&cache, keys(&fixture), "check").await?;
        cache.wait_for_condition("Persistent", "True", SETTLE_TIMEOUT).await?;

        cache.delete().await?;
        wait_for_pvcs(&cache, &[]).await?;
        clear(&cache).await
    });
}

#[test]
fn the_only_copy_of_a_shard_comes_back_with_its_node() {
    run_test("the_only_copy_of_a_shard_comes_back_with_its_node", |fixture| async move {
        let cache = prepare_volumes(&fixture, Medium::Folders).await?;
        let mut spec = spec(json!({ "sync": "always" }));
        spec["copies"] = json!(1);
        fill(&fixture, &cache, &spec).await?;
        cache.wait_for_stable_addresses(SHARDS).await?;
        let node = node_of_a_primary(&fixture, &cache).await?;
        let pvcs = pvcs_of(&cache).await?;
        let mut trial = Trial::start(&fixture, &cache.name, "node-killed", &[&node]).await?;
        trial.control_phase().await?;
        trial.phase("cut").await?;
        // The node's processes die without a signal that they could handle. The kernel belongs to the host, so it keeps
        // what they wrote.
        node_tool(&fixture.settings.root, &["kill", &node]).await?;
        let noticed = cache.wait_for_condition("Ready", "False", SETTLE_TIMEOUT).await;
        let started = Instant::now();
        node_tool(&fixture.settings.root, &["start", &node]).await?;
        noticed?;
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        let back = format!("{} s", started.elapsed().as_secs());
        record(&fixture.settings, "node-killed", "settled after the node's start", back)?;
        let score = trial.finish().await?;
        record(&fixture.settings, "node-killed", "ledger", &score)?;
        ensure!(score.acknowledged > 0 && score.lost == 0 && score.resume_error.is_none(), "{score}");
        fixture.preload_other(&cache, keys(&fixture), "check").await?;
        cache.wait_for_condition("DataLost", "False", Duration::ZERO).await?;
        let after = pvcs_of(&cache).await?;
        ensure!(pvcs.keys().all(|pvc| after.contains_key(pvc)), "volumes have gone: {pvcs:?} -> {after:?}");
        clear(&cache).await
    });
}

#[test]
fn a_full_volume_is_reported_and_written_again_once_it_has_grown() {
    run_test("a_full_volume_is_reported_and_written_again_once_it_has_grown", |fixture| async move {
        let cache = prepare_volumes(&fixture, Medium::Tmpfs(64)).await?;
        let mut spec = spec(json!({ "size": "64Mi" }));
        (spec["shards"], spec["memory"]["max"]) = (json!(1), json!("64Mi"));
        cache.apply(&spec).await?;
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        // These keys fit into memory, but a volume cannot hold them twice, as it must for a snapshot plus the log or
        // the next snapshot.
        let keys = (40 << 20) / (fixture.settings.value_bytes + 40);
        let before = processes(&cache.pods().await?);
        for _ in 0..3 {
            fixture.preload_other(&cache, keys, "load").await?;
        }
        let (reason, message) = cache.wait_for_condition("Persistent", "False", SETTLE_TIMEOUT).await?;
        ensure!(reason == "VolumeFull" && message.contains("storage.size"), "{reason}: {message}");
        record(&fixture.settings, "full-volume", "the status says", message)?;
        fixture.preload_other(&cache, keys, "check").await?;

        let started = Instant::now();
        cache.patch(&json!({ "storage": { "size": "256Mi" } })).await?;
        grow_volumes(&fixture, &cache, 256).await?;
        cache.wait_for_condition("Persistent", "True", SETTLE_TIMEOUT).await?;
        record(&fixture.settings, "full-volume", "written again after", format!("{} s", started.elapsed().as_secs()))?;
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        let pods = cache.pods().await?;
        ensure!(processes(&pods) == before, "a pod was restarted or replaced");

        // These keys are not in the snapshot, so the log must persist them, within the two seconds that `everySecond`
        // allows.
        let keys = keys + keys / 10;
        fixture.preload_other(&cache, keys, "load").await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        // Kill all copies at once, so that any data that comes back was read from the volumes.
        for signal in ["STOP", "KILL"] {
            for pod in pods.values() {
                fixture.kubernetes.signal(&fixture.settings, pod, signal).await?;
            }
        }
        wait_for("every process to have restarted", SETTLE_TIMEOUT, || async {
            let are_new = before.is_disjoint(&processes(&cache.pods().await?));
            Ok(if are_new { Ok(()) } else { Err("one has not".to_owned()) })
        })
        .await?;
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        fixture.preload_other(&cache, keys, "check").await?;
        clear(&cache).await?;
        // Unmount the tmpfs volumes, which use the machine's memory.
        for node in fixture.kubernetes.workers().await? {
            node_tool(&fixture.settings.root, &["sh", &node, &format!("umount --lazy {FOLDER}/*")]).await?;
        }
        Ok(())
    });
}

#[test]
fn storage_that_is_invalid_is_refused_or_reported() {
    run_test("storage_that_is_invalid_is_refused_or_reported", |fixture| async move {
        fixture.ensure_operator().await?;
        let cache = Cache::new(&fixture.kubernetes, "unstored");
        let spec = |storage: Value, acks: &str| json!({ "shards": 1, "copies": 1, "storage": storage, "consistency": { "acks": acks } });
        for (storage, acks, message) in [
            (json!({ "type": "Memory", "size": "4Gi" }), "inSync", "need storage.type: Volume or Ephemeral"),
            (json!({ "type": "Ephemeral", "className": "ssd" }), "inSync", "need storage.type: Volume"),
            (json!({ "type": "Volume", "size": "large" }), "inSync", "storage.size must be a quantity"),
            (json!({ "type": "Volume", "size": "512Mi" }), "inSync", "storage.size must be at least memory.max"),
            (json!({ "type": "Volume", "sync": "always" }), "primary", "always needs consistency.acks: inSync"),
        ] {
            let spec = spec(storage, acks);
            let Err(error) = cache.apply(&spec).await else { bail!("{spec} was accepted") };
            ensure!(format!("{error:#}").contains(message), "{spec} was refused without '{message}':\n{error:#}");
        }
        cache.apply(&spec(json!({ "type": "Volume", "className": "nowhere", "onDelete": "Delete" }), "inSync")).await?;
        wait_for("the class to be named", Duration::from_secs(60), || async {
            let status = &cache.object().await?["status"];
            Ok(if status["state"] == "StorageClassMissing" { Ok(()) } else { Err(status["message"].to_string()) })
        })
        .await?;
        cache.delete().await?;
        wait_for_pvcs(&cache, &[]).await
    });
}

/// Creates and preloads a cluster on volumes of the first class.
async fn create_filled(fixture: &Fixture, storage: Value) -> Result<Cache> {
    let cache = prepare_volumes(fixture, Medium::Folders).await?;
    fill(fixture, &cache, &spec(storage)).await?;
    Ok(cache)
}

/// Creates free volumes, and returns a handle to a cluster that does not exist yet.
async fn prepare_volumes(fixture: &Fixture, medium: Medium) -> Result<Cache> {
    fixture.require_node_access()?;
    fixture.ensure_operator().await?;
    fixture.ensure_ledgers().await?;
    let cache = Cache::new(&fixture.kubernetes, "stored");
    clear(&cache).await?;
    create_volumes(fixture, &CLASSES, medium, VOLUMES).await?;
    Ok(cache)
}

fn spec(mut storage: Value) -> Value {
    (storage["type"], storage["className"]) = (json!("Volume"), json!(CLASSES[0]));
    if storage["size"].is_null() {
        storage["size"] = json!("1Gi");
    }
    json!({
        "shards": SHARDS,
        "copies": COPIES,
        "memory": { "max": "256Mi", "policy": "noeviction" },
        "resources": { "requests": { "cpu": "200m" } },
        "maintenance": { "lingerSeconds": LINGER_S, "maxSurge": SHARDS },
        "storage": storage,
    })
}

async fn fill(fixture: &Fixture, cache: &Cache, spec: &Value) -> Result<()> {
    cache.apply(spec).await?;
    cache.wait_settled(SETTLE_TIMEOUT).await?;
    fixture.preload_other(cache, keys(fixture), "load").await?;
    cache.wait_for_condition("Persistent", "True", SETTLE_TIMEOUT).await.map(drop)
}

/// The node of a primary. Avoids the operator's node, because the operator must observe the failure.
async fn node_of_a_primary(fixture: &Fixture, cache: &Cache) -> Result<String> {
    let operator = fixture.kubernetes.leading_operator().await?;
    let mut nodes = Vec::new();
    for shard in cache.ring().await?.shards.values() {
        nodes.extend(node_of(&cache.pod(shard.primary.member).await?).map(str::to_owned));
    }
    let is_apart = |node: &String| node_of(&operator) != Some(node);
    nodes.into_iter().find(is_apart).context("all primaries stand beside the operator")
}

/// Acts as the storage provider: waits until the PVCs of one shard's members request `mib` MiB, and then expands their
/// volumes. A witness's volume does not need to grow.
async fn grow_volumes(fixture: &Fixture, cache: &Cache, mib: u32) -> Result<()> {
    let size = format!("{mib}Mi");
    let pvcs = wait_for(&format!("claims of {size}"), Duration::from_secs(60), || async {
        let listed = kubectl(&["-n", NAMESPACE, "get", "pvc", "-l", &selector_of(cache), "-o", "json"]).await?;
        let mut pvcs: Vec<Value> = serde_json::from_value(serde_json::from_str::<Value>(&listed)?["items"].take())?;
        pvcs.retain(|pvc| pvc["spec"]["resources"]["requests"]["storage"] == size);
        Ok(if pvcs.len() == COPIES { Ok(pvcs) } else { Err(format!("{} ask for that", pvcs.len())) })
    })
    .await?;
    for node in fixture.kubernetes.workers().await? {
        let grow = format!("for path in {FOLDER}/*; do mount -o remount,size={mib}m $path || exit; done");
        node_tool(&fixture.settings.root, &["sh", &node, &grow]).await?;
    }
    let grown = |part: &str| json!({ part: { "capacity": { "storage": size } } }).to_string();
    for pvc in &pvcs {
        let name = pvc["metadata"]["name"].as_str().context("a claim without a name")?;
        let volume = pvc["spec"]["volumeName"].as_str().context("a claim without a volume")?;
        kubectl(&["patch", "pv", volume, "-p", &grown("spec")]).await?;
        kubectl(&["-n", NAMESPACE, "patch", "pvc", name, "--subresource=status", "-p", &grown("status")]).await?;
    }
    Ok(())
}

fn keys(fixture: &Fixture) -> u64 {
    fixture.settings.keys / 10
}
