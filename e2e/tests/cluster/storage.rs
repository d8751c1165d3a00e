//! Data on volumes: it outlives all pods at once, and members get other volumes without a copy less.
//!
//! The volumes are folders of the workers, each tied to its node. Those of the cluster's own class are not: they would be empty on the next node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use ringmaster_e2e::bed::{Bed, COPIES, LINGER_S};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, run_with_input, until};
use ringmaster_e2e::trial::Trial;
use serde_json::{Value, json};

use crate::claim;

const SETTLES: Duration = Duration::from_secs(180);
const SHARDS: usize = 2;
const CLASSES: [&str; 2] = ["e2e-first", "e2e-second"];
/// Of each class on each worker: room for every member.
const VOLUMES: usize = SHARDS * COPIES;
const FOLDER: &str = "/var/ringmaster-e2e-volumes";
/// On the classes and volumes that are made here.
const LABEL: &str = "e2e.ringmaster.dev/storage";

#[test]
fn all_pods_deleted_by_force_at_once_lose_nothing_acknowledged() {
    claim("all_pods_deleted_by_force_at_once_lose_nothing_acknowledged", |bed| async move {
        let cache = filled(&bed, json!({ "sync": "always" })).await?;
        // go-redis would take minutes to find a cluster of which it knew only the addresses of pods that are gone.
        cache.names_addresses_of(SHARDS).await?;
        let (claims, before) = (claims_of(&cache).await?, processes(&cache.pods().await?));
        // The sampler of a `Run` follows members by their addresses, and all of these change.
        let mut trial = Trial::start(&bed, &cache.name, "power-cut", &[]).await?;
        trial.control().await?;
        trial.phase("cut").await?;
        let began = Instant::now();
        // The processes get SIGTERM before they are killed, and the kernel keeps what they wrote: this tries volumes and recovery, not fsync.
        kubectl(&["-n", NAMESPACE, "delete", "pods", "-l", &of(&cache), "--force", "--grace-period=0"]).await?;
        cache.settled(SETTLES).await?;
        note(&bed.settings, "power-cut", "every copy back after", format!("{} s", began.elapsed().as_secs()))?;
        let score = trial.finish().await?;
        note(&bed.settings, "power-cut", "ledger", &score)?;
        ensure!(score.acknowledged > 0 && score.lost == 0, "{score}");
        bed.preload_other(&cache, keys(&bed), "check").await?;
        ensure!(before.is_disjoint(&processes(&cache.pods().await?)), "a pod has stayed");
        // A process that was asked to end may have got a spare, which is taken back.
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

/// A new cluster with keys in it, on volumes of the first class.
async fn filled(bed: &Bed, mut storage: Value) -> Result<Cache> {
    bed.needs_nodes_at_hand()?;
    bed.with_operator().await?;
    bed.with_ledgers().await?;
    let cache = Cache::new(&bed.kubernetes, "stored");
    clear(&cache).await?;
    make_volumes(bed).await?;
    (storage["type"], storage["size"], storage["className"]) = (json!("Volume"), json!("1Gi"), json!(CLASSES[0]));
    let spec = json!({
        "shards": SHARDS,
        "copies": COPIES,
        "memory": { "max": "256Mi", "policy": "noeviction" },
        "resources": { "requests": { "cpu": "200m" } },
        "maintenance": { "lingerSeconds": LINGER_S, "maxSurge": SHARDS },
        "storage": storage,
    });
    cache.apply(&spec).await?;
    cache.settled(SETTLES).await?;
    bed.preload_other(&cache, keys(bed), "load").await?;
    cache.condition("Persistent", "True", SETTLES).await?;
    Ok(cache)
}

fn keys(bed: &Bed) -> u64 {
    bed.settings.keys / 10
}

async fn make_volumes(bed: &Bed) -> Result<()> {
    let metadata = |name: &str| json!({ "name": name, "labels": { LABEL: "true" } });
    let class = |name: &str| {
        json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": metadata(name),
            "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer",
        })
    };
    let mut items = CLASSES.map(class).to_vec();
    for node in bed.kubernetes.workers().await? {
        let mut paths = Vec::new();
        for (class, number) in CLASSES.iter().flat_map(|class| (0..VOLUMES).map(move |number| (class, number))) {
            let name = format!("{class}-{node}-{number}");
            let path = format!("{FOLDER}/{name}");
            let on_node = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] });
            items.push(json!({
                "apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata(&name),
                "spec": {
                    "capacity": { "storage": "1Gi" }, "accessModes": ["ReadWriteOnce"], "storageClassName": class,
                    "local": { "path": path },
                    "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [on_node] }] } },
                },
            }));
            paths.push(path);
        }
        // They are root's, as a new disk is: members can write to them only by their fsGroup.
        let make = format!("rm -rf {FOLDER} && mkdir -p -m 755 {}", paths.join(" "));
        node_tool(&bed.settings.root, &["sh", &node, &make]).await?;
    }
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
    run_with_input("kubectl", &["apply", "-f", "-"], &list.to_string()).await.map(drop)
}

/// Takes away the cluster, its claims, and what `make_volumes` has made in Kubernetes.
async fn clear(cache: &Cache) -> Result<()> {
    cache.delete().await?;
    kubectl(&["-n", NAMESPACE, "delete", "pvc", "-l", &of(cache), "--timeout=60s"]).await?;
    kubectl(&["delete", "pv,storageclass", "-l", LABEL, "--timeout=60s"]).await.map(drop)
}

/// Selects the objects of a cluster, and of earlier ones of its name.
fn of(cache: &Cache) -> String {
    format!("app.kubernetes.io/component=cache,app.kubernetes.io/instance={}", cache.name)
}

/// The class of each claim, by its UID.
async fn claims_of(cache: &Cache) -> Result<BTreeMap<String, String>> {
    let each = r#"jsonpath={range .items[*]}{.metadata.uid} {.spec.storageClassName}{"\n"}{end}"#;
    let listed = kubectl(&["-n", NAMESPACE, "get", "pvc", "-l", &of(cache), "-o", each]).await?;
    let claims = listed.lines().filter_map(|line| line.split_once(' '));
    Ok(claims.map(|(uid, class)| (uid.to_owned(), class.to_owned())).collect())
}

/// Waits until there is one claim for each of these classes, and no other.
async fn has_claims(cache: &Cache, classes: &[&str]) -> Result<()> {
    until(&format!("claims of {classes:?}"), Duration::from_secs(60), || async {
        let claims = claims_of(cache).await?;
        let are_these = claims.values().map(String::as_str).eq(classes.iter().copied());
        Ok(if are_these { Ok(()) } else { Err(format!("there are {claims:?}")) })
    })
    .await
}
