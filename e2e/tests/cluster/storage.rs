//! Tests data on volumes. It survives the loss of all pods at once, and a restart of the node with its only copy.
//! Members can switch volumes without losing a copy, and a full volume can grow.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use ringmaster_e2e::bed::{Bed, COPIES, LINGER_S};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::{node_of, processes};
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, until};
use ringmaster_e2e::trial::Trial;
use serde_json::{Value, json};

use crate::claim;
use crate::volumes::{CLASSES, FOLDER, Medium, claims_of, clear, has_claims, make_volumes, of};

const SETTLES: Duration = Duration::from_secs(180);
const SHARDS: usize = 2;
/// The number of volumes of each class on each worker, enough for every member.
const VOLUMES: usize = SHARDS * COPIES;

#[test]
fn all_pods_deleted_by_force_at_once_lose_nothing_acknowledged() {
    claim("all_pods_deleted_by_force_at_once_lose_nothing_acknowledged", |bed| async move {
        let cache = filled(&bed, json!({ "sync": "always" })).await?;
        // Wait for stable addresses. go-redis would take minutes to find the cluster if it knew only the addresses of
        // deleted pods.
        cache.names_addresses_of(SHARDS).await?;
        let (claims, before) = (claims_of(&cache).await?, processes(&cache.pods().await?));
        // Use a `Trial`, because the sampler of a `Run` tracks members by their addresses, all of which change here.
        let mut trial = Trial::start(&bed, &cache.name, "power-cut", &[]).await?;
        trial.control().await?;
        trial.phase("cut").await?;
        let began = Instant::now();
        // The processes get SIGTERM before they are killed, and the kernel keeps what they wrote. This tests volumes
        // and recovery, not fsync.
        kubectl(&["-n", NAMESPACE, "delete", "pods", "-l", &of(&cache), "--force", "--grace-period=0"]).await?;
        // A process that is killed before it gives up its long lease delays recovery until that lease expires.
        cache.settled(SETTLES + ringmaster_ring::LONG_LEASE).await?;
        note(&bed.settings, "power-cut", "every copy back after", format!("{} s", began.elapsed().as_secs()))?;
        let score = trial.finish().await?;
        note(&bed.settings, "power-cut", "ledger", &score)?;
        ensure!(score.acknowledged > 0 && score.lost == 0, "{score}");
        bed.preload_other(&cache, keys(&bed), "check").await?;
        ensure!(before.is_disjoint(&processes(&cache.pods().await?)), "a pod has stayed");
        // A terminating member may have been given a spare. Wait until that spare and its PVC are removed again.
        has_claims(&cache, &[CLASSES[0]; VOLUMES]).await?;
        let after = claims_of(&cache).await?;
        ensure!(after == claims, "members have other volumes: {claims:?} -> {after:?}");
        cache.condition("Persistent", "True", SETTLES).await?;
        cache.condition("DataLost", "False", Duration::ZERO).await?;

        cache.delete().await?;
        ensure!(claims_of(&cache).await? == claims, "volumes were not retained");
        clear(&cache).await
    });
}

#[test]
fn a_new_cluster_has_all_data_of_the_volumes_that_a_deleted_one_left() {
    claim("a_new_cluster_has_all_data_of_the_volumes_that_a_deleted_one_left", |bed| async move {
        let cache = filled(&bed, json!({})).await?;
        let (claims, mut adopting) = (claims_of(&cache).await?, spec(json!({})));
        adopting["adoptVolumesOf"] = cache.object().await?["metadata"]["uid"].clone();
        // The same manifest works again, as when a GitOps tool recreates the resource.
        for _ in 0..2 {
            cache.delete().await?;
            let began = Instant::now();
            cache.apply(&adopting).await?;
            cache.settled(SETTLES + ringmaster_ring::LONG_LEASE).await?;
            note(&bed.settings, "adoption", "settled after", format!("{} s", began.elapsed().as_secs()))?;
            bed.preload_other(&cache, keys(&bed), "check").await?;
            ensure!(claims_of(&cache).await? == claims, "the cluster has other volumes");
            cache.condition("DataLost", "False", Duration::ZERO).await?;
        }
        ensure!(cache.patch(&json!({ "adoptVolumesOf": null })).await.is_err(), "adoptVolumesOf was removed");
        clear(&cache).await
    });
}

#[test]
fn members_get_volumes_of_another_class_and_no_copy_is_ever_missing() {
    claim("members_get_volumes_of_another_class_and_no_copy_is_ever_missing", |bed| async move {
        let cache = filled(&bed, json!({ "onDelete": "Delete" })).await?;
        let mut run = Run::start(&bed, &cache, "new-volumes", &[]).await?;
        run.control().await?;
        run.phase("roll").await?;
        let began = Instant::now();
        cache.patch(&json!({ "storage": { "className": CLASSES[1] } })).await?;
        cache.settled(SETTLES).await?;
        has_claims(&cache, &[CLASSES[1]; VOLUMES]).await?;
        note(&bed.settings, "new-volumes", "every member replaced after", format!("{} s", began.elapsed().as_secs()))?;
        run.finish().await?.must_be_flawless(COPIES)?;
        bed.preload_other(&cache, keys(&bed), "check").await?;
        cache.condition("Persistent", "True", SETTLES).await?;

        cache.delete().await?;
        has_claims(&cache, &[]).await?;
        clear(&cache).await
    });
}

#[test]
fn the_only_copy_of_a_shard_comes_back_with_its_node() {
    claim("the_only_copy_of_a_shard_comes_back_with_its_node", |bed| async move {
        let cache = with_volumes(&bed, Medium::Folders).await?;
        let mut spec = spec(json!({ "sync": "always" }));
        spec["copies"] = json!(1);
        fill(&bed, &cache, &spec).await?;
        cache.names_addresses_of(SHARDS).await?;
        let node = node_of_a_primary(&bed, &cache).await?;
        let claims = claims_of(&cache).await?;
        let mut trial = Trial::start(&bed, &cache.name, "node-killed", &[&node]).await?;
        trial.control().await?;
        trial.phase("cut").await?;
        // The node's processes die without a signal that they could handle. The kernel belongs to the host, so it keeps
        // what they wrote.
        node_tool(&bed.settings.root, &["kill", &node]).await?;
        let noticed = cache.condition("Ready", "False", SETTLES).await;
        let began = Instant::now();
        node_tool(&bed.settings.root, &["start", &node]).await?;
        noticed?;
        cache.settled(SETTLES).await?;
        let back = format!("{} s", began.elapsed().as_secs());
        note(&bed.settings, "node-killed", "settled after the node's start", back)?;
        let score = trial.finish().await?;
        note(&bed.settings, "node-killed", "ledger", &score)?;
        ensure!(score.acknowledged > 0 && score.lost == 0 && score.silence.is_none(), "{score}");
        bed.preload_other(&cache, keys(&bed), "check").await?;
        cache.condition("DataLost", "False", Duration::ZERO).await?;
        let after = claims_of(&cache).await?;
        ensure!(claims.keys().all(|claim| after.contains_key(claim)), "volumes have gone: {claims:?} -> {after:?}");
        clear(&cache).await
    });
}

#[test]
fn a_full_volume_is_named_and_written_again_once_it_has_grown() {
    claim("a_full_volume_is_named_and_written_again_once_it_has_grown", |bed| async move {
        let cache = with_volumes(&bed, Medium::Limited(64)).await?;
        let mut spec = spec(json!({ "size": "64Mi" }));
        (spec["shards"], spec["memory"]["max"]) = (json!(1), json!("64Mi"));
        cache.apply(&spec).await?;
        cache.settled(SETTLES).await?;
        // These keys fit into memory, but a volume cannot hold them twice, as it must for a snapshot plus the log or
        // the next snapshot.
        let keys = (40 << 20) / (bed.settings.value_bytes + 40);
        let before = processes(&cache.pods().await?);
        for _ in 0..3 {
            bed.preload_other(&cache, keys, "load").await?;
        }
        let (reason, message) = cache.condition("Persistent", "False", SETTLES).await?;
        ensure!(reason == "VolumeFull" && message.contains("storage.size"), "{reason}: {message}");
        note(&bed.settings, "full-volume", "the status says", message)?;
        bed.preload_other(&cache, keys, "check").await?;

        let began = Instant::now();
        cache.patch(&json!({ "storage": { "size": "256Mi" } })).await?;
        grow_volumes(&bed, &cache, 256).await?;
        cache.condition("Persistent", "True", SETTLES).await?;
        note(&bed.settings, "full-volume", "written again after", format!("{} s", began.elapsed().as_secs()))?;
        cache.settled(SETTLES).await?;
        let pods = cache.pods().await?;
        ensure!(processes(&pods) == before, "a pod was restarted or replaced");

        // These keys are not in the snapshot, so the log must persist them, within the two seconds that `everySecond`
        // allows.
        let keys = keys + keys / 10;
        bed.preload_other(&cache, keys, "load").await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        // Kill all copies at once, so that any data that comes back was read from the volumes.
        for signal in ["STOP", "KILL"] {
            for pod in pods.values() {
                bed.kubernetes.signal(&bed.settings, pod, signal).await?;
            }
        }
        until("every process to have restarted", SETTLES, || async {
            let are_new = before.is_disjoint(&processes(&cache.pods().await?));
            Ok(if are_new { Ok(()) } else { Err("one has not".to_owned()) })
        })
        .await?;
        cache.settled(SETTLES).await?;
        bed.preload_other(&cache, keys, "check").await?;
        clear(&cache).await?;
        // Unmount the tmpfs volumes, which use the machine's memory.
        for node in bed.kubernetes.workers().await? {
            node_tool(&bed.settings.root, &["sh", &node, &format!("umount --lazy {FOLDER}/*")]).await?;
        }
        Ok(())
    });
}

#[test]
fn storage_that_cannot_be_is_refused_or_named() {
    claim("storage_that_cannot_be_is_refused_or_named", |bed| async move {
        bed.with_operator().await?;
        let cache = Cache::new(&bed.kubernetes, "unstored");
        let spec = |storage: Value, acks: &str| json!({ "shards": 1, "copies": 1, "storage": storage, "consistency": { "acks": acks } });
        for (storage, acks, message) in [
            (json!({ "size": "4Gi" }), "inSync", "need storage.type: Volume or Ephemeral"),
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
        until("the class to be named", Duration::from_secs(60), || async {
            let status = &cache.object().await?["status"];
            Ok(if status["state"] == "StorageClassMissing" { Ok(()) } else { Err(status["message"].to_string()) })
        })
        .await?;
        cache.delete().await?;
        has_claims(&cache, &[]).await
    });
}

/// Creates and preloads a cluster on volumes of the first class.
async fn filled(bed: &Bed, storage: Value) -> Result<Cache> {
    let cache = with_volumes(bed, Medium::Folders).await?;
    fill(bed, &cache, &spec(storage)).await?;
    Ok(cache)
}

/// Creates free volumes, and returns a handle to a cluster that does not exist yet.
async fn with_volumes(bed: &Bed, medium: Medium) -> Result<Cache> {
    bed.needs_nodes_at_hand()?;
    bed.with_operator().await?;
    bed.with_ledgers().await?;
    let cache = Cache::new(&bed.kubernetes, "stored");
    clear(&cache).await?;
    make_volumes(bed, &CLASSES, medium, VOLUMES).await?;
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

async fn fill(bed: &Bed, cache: &Cache, spec: &Value) -> Result<()> {
    cache.apply(spec).await?;
    cache.settled(SETTLES).await?;
    bed.preload_other(cache, keys(bed), "load").await?;
    cache.condition("Persistent", "True", SETTLES).await.map(drop)
}

/// The node of a primary. Avoids the operator's node, because the operator must observe the failure.
async fn node_of_a_primary(bed: &Bed, cache: &Cache) -> Result<String> {
    let operators = bed.kubernetes.operator_pods().await?;
    let mut nodes = Vec::new();
    for shard in cache.ring().await?.shards.values() {
        nodes.extend(node_of(&cache.pod(shard.primary.member).await?).map(str::to_owned));
    }
    let is_apart = |node: &String| operators.iter().all(|pod| node_of(pod) != Some(node));
    nodes.into_iter().find(is_apart).context("all primaries stand beside the operator")
}

/// Acts as the storage provider: waits until the PVCs of one shard's members request `mib` MiB, and then expands their
/// volumes. A witness's volume does not need to grow.
async fn grow_volumes(bed: &Bed, cache: &Cache, mib: u32) -> Result<()> {
    let size = format!("{mib}Mi");
    let claims = until(&format!("claims of {size}"), Duration::from_secs(60), || async {
        let listed = kubectl(&["-n", NAMESPACE, "get", "pvc", "-l", &of(cache), "-o", "json"]).await?;
        let mut claims: Vec<Value> = serde_json::from_value(serde_json::from_str::<Value>(&listed)?["items"].take())?;
        claims.retain(|claim| claim["spec"]["resources"]["requests"]["storage"] == size);
        Ok(if claims.len() == COPIES { Ok(claims) } else { Err(format!("{} ask for that", claims.len())) })
    })
    .await?;
    for node in bed.kubernetes.workers().await? {
        let grow = format!("for path in {FOLDER}/*; do mount -o remount,size={mib}m $path || exit; done");
        node_tool(&bed.settings.root, &["sh", &node, &grow]).await?;
    }
    let grown = |part: &str| json!({ part: { "capacity": { "storage": size } } }).to_string();
    for claim in &claims {
        let name = claim["metadata"]["name"].as_str().context("a claim without a name")?;
        let volume = claim["spec"]["volumeName"].as_str().context("a claim without a volume")?;
        kubectl(&["patch", "pv", volume, "-p", &grown("spec")]).await?;
        kubectl(&["-n", NAMESPACE, "patch", "pvc", name, "--subresource=status", "-p", &grown("status")]).await?;
    }
    Ok(())
}

fn keys(bed: &Bed) -> u64 {
    bed.settings.keys / 10
}
