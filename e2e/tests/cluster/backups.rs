//! Tests manual and scheduled backups to a real S3 server, and restoring a new cluster from one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::{Cache, condition};
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, plugin, run, wait_for};
use serde_json::{Value, json};

use crate::resources::Resources;
use crate::run_test;
use crate::s3::{self, apply_secret, weed};

const ORIGIN: &str = "origin";
const BACKUPS: Resources = Resources { kind: "CacheBackup", cluster: ORIGIN };
const KEYS: u64 = 50_000;
const TIMEOUT: Duration = Duration::from_secs(180);

#[test]
fn a_manual_backup_is_restored_into_twice_as_many_shards() {
    run_test("a_manual_backup_is_restored_into_twice_as_many_shards", |fixture| async move {
        let origin = create_origin(&fixture).await?;
        fixture.ensure_ledgers().await?;
        fixture.preload_other(&origin, KEYS, "load").await?;
        let started = Instant::now();
        run(plugin()?, &["backup", ORIGIN, "-n", NAMESPACE]).await?;
        let status = backups().await?.into_values().next().context("the command has made no CacheBackup")?;
        ensure!(status["verified"] == true && status["keys"] == KEYS, "its status is {status}");
        let size = status["size"].as_str().context("it has no size")?;
        record(
            &fixture.settings,
            "backups",
            "a backup of 50,000 keys",
            format!("{size} in {} s", started.elapsed().as_secs()),
        )?;
        let table = kubectl(&["-n", NAMESPACE, "get", "cachebackups"]).await?;
        ensure!(
            ["VERIFIED", "Completed", size, "true"].iter().all(|word| table.contains(word)),
            "kubectl says:\n{table}"
        );
        let before = digests(&origin).await?;
        let from = json!({ "restoreFrom": { "url": status["url"], "secretName": "s3-late" } });
        let refusal = origin.patch(&from).await.err().context("restoreFrom was added to a cluster")?;
        ensure!(refusal.to_string().contains("only when a cluster is created"), "{refusal}");
        origin.delete().await?;

        // The restore's credentials are wrong at first. The cluster must not serve meanwhile, and must continue by
        // itself once they are corrected.
        apply_secret("s3-late", "wrong").await?;
        let restored = Cache::new(&fixture.kubernetes, "restored");
        let mut spec = spec_of(4);
        spec["restoreFrom"] = from["restoreFrom"].clone();
        restored.apply(&spec).await?;
        wait_for("the status to name the credentials", TIMEOUT, || async {
            let object = restored.object().await?;
            let field_of =
                |kind, field: &str| condition(&object, kind).and_then(|it| it[field].as_str()).unwrap_or_default();
            let is_reported =
                field_of("Ready", "reason") == "Restoring" && field_of("Progressing", "reason") == "CredentialsRefused";
            Ok(if is_reported { Ok(()) } else { Err(format!("it is {}", object["status"]["conditions"])) })
        })
        .await?;
        apply_secret("s3-late", "secret").await?;
        restored.wait_settled(TIMEOUT).await?;
        ensure!(digests(&restored).await? == before, "the restored cluster holds other data");
        fixture.preload_other(&restored, KEYS, "check").await?;
        clear(&fixture).await
    });
}

#[test]
fn a_schedule_keeps_the_newest_and_leaves_other_backups_alone() {
    run_test("a_schedule_keeps_the_newest_and_leaves_other_backups_alone", |fixture| async move {
        let origin = create_origin(&fixture).await?;
        // This name sorts before the names of scheduled backups.
        BACKUPS.apply("0-by-hand", json!({})).await?;
        wait_for_backup("0-by-hand", "Completed").await?;
        let pods = kubectl(&[
            "-n",
            NAMESPACE,
            "get",
            "pods",
            "-l",
            "app.kubernetes.io/component=backup,team=payments",
            "-o",
            "name",
        ]);
        ensure!(!pods.await?.trim().is_empty(), "the pod of the Job lacks the labels of spec.pod");
        let before = processes(&origin.pods().await?);
        origin.patch(&json!({ "backup": { "schedule": "* * * * *", "keep": 1 } })).await?;
        let completed = || async {
            let mut all = backups().await?;
            all.retain(|name, status| name != "0-by-hand" && status["phase"] == "Completed");
            anyhow::Ok(all.into_keys().collect::<Vec<_>>())
        };
        let first = wait_for("a scheduled backup", TIMEOUT, || async {
            Ok(completed().await?.into_iter().next().ok_or_else(|| "none is completed".to_owned()))
        })
        .await?;
        let later = wait_for("the next one to take its place", TIMEOUT, || async {
            Ok(match &completed().await?[..] {
                [only] if *only != first => Ok(only.clone()),
                others => Err(format!("{others:?} are completed")),
            })
        })
        .await?;
        origin.patch(&json!({ "backup": { "schedule": null } })).await?;
        let folder_of = |name: &str| name.trim_start_matches("origin-").to_owned();
        for (name, is_kept) in [(folder_of(&first), false), (folder_of(&later), true), ("0-by-hand".to_owned(), true)] {
            let objects = weed(&format!("fs.ls /buckets/backups/e2e/{ORIGIN}/{name}")).await?;
            ensure!(
                objects.contains("backup.json") == is_kept && objects.contains(".zst") == is_kept,
                "{name} holds: {objects}"
            );
        }
        ensure!(backups().await?.contains_key("0-by-hand"), "the resource of the backup by hand is gone");
        ensure!(processes(&origin.pods().await?) == before, "backups have replaced or restarted a member");
        clear(&fixture).await
    });
}

#[test]
fn wrong_credentials_and_a_wrong_bucket_are_reported() {
    run_test("wrong_credentials_and_a_wrong_bucket_are_reported", |fixture| async move {
        let origin = create_origin(&fixture).await?;
        apply_secret("s3-wrong", "wrong").await?;
        BACKUPS.apply("credentials", json!({ "secretName": "s3-wrong" })).await?;
        BACKUPS.apply("bucket", json!({ "to": "s3://absent" })).await?;
        BACKUPS.apply("secret", json!({ "secretName": "s3-absent", "deadlineSeconds": 45 })).await?;
        for (name, reason, word) in [
            ("credentials", "CredentialsRefused", "SignatureDoesNotMatch"),
            ("bucket", "NoSuchBucket", "absent"),
            ("secret", "DeadlineExceeded", "s3-absent"),
        ] {
            let status = wait_for_backup(name, "Failed").await?;
            let is_reported =
                status["reason"] == reason && status["message"].as_str().is_some_and(|message| message.contains(word));
            ensure!(is_reported && status["verified"] == false, "the status of {name} is {status}");
        }
        for (name, spec, expected) in
            [("new", json!({ "to": "gs://bucket" }), "must be an S3 URL"), ("bucket", json!({}), "cannot be changed")]
        {
            BACKUPS.ensure_refused(name, spec, expected).await?;
        }
        origin.wait_settled(TIMEOUT).await?;
        clear(&fixture).await
    });
}

fn spec_of(shards: u16) -> Value {
    json!({ "shards": shards, "copies": 2, "memory": { "max": "64Mi" }, "pod": { "labels": { "team": "payments" } } })
}

/// Starts an S3 server with the empty bucket `backups`, and a cluster that backs up to it.
async fn create_origin(fixture: &Fixture) -> Result<Cache> {
    fixture.ensure_operator().await?;
    clear(fixture).await?;
    let origin = Cache::new(&fixture.kubernetes, ORIGIN);
    let mut spec = spec_of(2);
    spec["backup"] = json!({ "to": "s3://backups/e2e", "secretName": "s3" });
    origin.apply(&spec).await?;
    s3::start(fixture).await?;
    origin.wait_settled(TIMEOUT).await?;
    Ok(origin)
}

/// The status of each backup, by its name.
async fn backups() -> Result<BTreeMap<String, Value>> {
    let list: Value = serde_json::from_str(&kubectl(&["-n", NAMESPACE, "get", "cachebackups", "-o", "json"]).await?)?;
    let entry = |item: &Value| Some((item["metadata"]["name"].as_str()?.to_owned(), item["status"].clone()));
    Ok(list["items"].as_array().into_iter().flatten().filter_map(entry).collect())
}

pub(crate) async fn wait_for_backup(name: &str, phase: &str) -> Result<Value> {
    let status = wait_for(&format!("the backup {name} to end"), TIMEOUT, || async {
        let status = backups().await?.remove(name).unwrap_or_default();
        Ok(if status["finishedAt"].is_string() { Ok(status) } else { Err(format!("its status is {status}")) })
    })
    .await?;
    ensure!(status["phase"] == phase, "the status of {name} is {status}");
    Ok(status)
}

/// The digest of each non-empty slot, read from the primaries.
async fn digests(cache: &Cache) -> Result<serde_json::Map<String, Value>> {
    wait_for("the digests", TIMEOUT, || async {
        let mut all = serde_json::Map::new();
        for shard in cache.ring().await?.shards.values() {
            let response: Value =
                serde_json::from_str(&cache.http_get(&cache.pod_name(shard.primary.member), "v1/digests").await?)?;
            all.extend(response["digests"].as_object().context("there are no digests")?.clone());
        }
        Ok(Ok(all))
    })
    .await
}

async fn clear(fixture: &Fixture) -> Result<()> {
    for name in [ORIGIN, "restored"] {
        Cache::new(&fixture.kubernetes, name).delete().await?;
    }
    kubectl(&["-n", NAMESPACE, "delete", "cachebackups", "--all"]).await?;
    s3::delete().await
}
