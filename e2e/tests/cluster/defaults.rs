//! Applies the README's manifests unchanged, as someone who reads no manual would.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use ringmaster_e2e::cache::{Cache, condition};
use ringmaster_e2e::fixture::{Fixture, ROLLOUT_TIMEOUT, SKIPPED};
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::ledgers::UnsampledLedgers;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, plugin, run, run_with_input, wait_for};
use serde_json::json;

use crate::upgrade::{CANARY_S, check_all_images, wait_for_image};
use crate::volumes::{self, IS_DEFAULT, selector_of};
use crate::{buckets, run_test};

const TIMEOUT: Duration = Duration::from_secs(240);
/// Prints the reply to a `GET` without a password at the host in the first argument.
const STRANGER: &str = "import socket, sys
connection = socket.create_connection((sys.argv[1], 6379), 10)
connection.sendall(b'GET greeting\\r\\n')
print(connection.recv(100).decode())";

#[test]
fn the_readme_clusters_refuse_strangers_and_the_queue_outlives_its_pods() {
    run_test("the_readme_clusters_refuse_strangers_and_the_queue_outlives_its_pods", |fixture| async move {
        fixture.require_node_access()?;
        fixture.delete_clusters_except(&[]).await?;
        fixture.ensure_ledgers().await?;
        let jobs = Cache::new(&fixture.kubernetes, "jobs");
        volumes::clear(&jobs).await?;
        volumes::create_default_volumes(&fixture, 3).await?;
        let outcome = use_the_readme_clusters(&fixture).await;
        // A default class that stays behind would fail later tests too.
        outcome.and(volumes::clear(&jobs).await)
    });
}

async fn use_the_readme_clusters(fixture: &Fixture) -> Result<()> {
    let jobs = apply_from_readme(fixture, "jobs").await?;
    let sessions = apply_from_readme(fixture, "sessions").await?;
    for cache in [&jobs, &sessions] {
        cache.wait_settled(TIMEOUT).await?;
        let pod = fixture.ledger_pod(&[]).await?;
        // kube-proxy learns of the Service's endpoints a moment after the cluster has settled.
        let reply = wait_for("an answer at the Service", TIMEOUT, || async {
            kubectl(&["-n", NAMESPACE, "exec", &pod, "--", "python3", "-c", STRANGER, &cache.name]).await.map(Ok)
        })
        .await?;
        ensure!(reply.starts_with("-NOAUTH"), "{} answers a client without a password: {reply}", cache.name);
        // These keys are on three shards.
        ensure!(cli(cache, &["MSET", "a", "1", "b", "2", "c", "3"]).await? == "OK\n");
    }
    for command in ["status", "plan"] {
        let output = run(plugin()?, &[command, "jobs", "-n", NAMESPACE]).await?;
        ensure!(output.contains("a password, storage.type Volume, onDataLoss Wait"), "{output}");
    }
    ensure!(cli(&sessions, &["FLUSHALL"]).await? == "OK\n");
    wait_for("an event that names who flushed", TIMEOUT, || async {
        let selector = "--field-selector=reason=Flushed,involvedObject.name=sessions";
        let events = kubectl(&["-n", NAMESPACE, "get", "events", selector]).await?;
        Ok(if events.contains("User default at") { Ok(()) } else { Err(events) })
    })
    .await?;
    sessions.delete().await?;

    let [_, _, password] = buckets::credential("jobs-connection").await?;
    let mut ledgers = UnsampledLedgers::plain(fixture, "readme-queue", "jobs", &password).await?;
    // The second time, the grace period is too short for spares, so the data has to come from the volumes.
    for grace in ["--grace-period=-1", "--grace-period=2"] {
        ledgers.phase(grace.trim_start_matches('-')).await?;
        let before = processes(&jobs.pods().await?);
        kubectl(&["-n", NAMESPACE, "delete", "pods", "-l", &selector_of(&jobs), grace, "--timeout=240s"]).await?;
        jobs.wait_settled(TIMEOUT).await?;
        ensure!(processes(&jobs.pods().await?) != before, "the pods are the same");
    }
    ledgers.finish_without_loss().await.map(drop)
}

#[test]
fn without_a_default_storage_class_the_status_names_both_ways_out() {
    run_test("without_a_default_storage_class_the_status_names_both_ways_out", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_operator().await?;
        let set_default = async |value: &str| {
            kubectl(&["annotate", "--overwrite", "storageclass", "standard", &format!("{IS_DEFAULT}={value}")]).await
        };
        set_default("false").await?;
        let outcome = async {
            let jobs = apply_from_readme(&fixture, "jobs").await?;
            wait_for("the cause and both ways out", Duration::from_secs(60), || async {
                let status = &jobs.object().await?["status"];
                let message = status["message"].to_string();
                let is_named = ["no storage class", "className", "type: Memory"].iter().all(|it| message.contains(it));
                Ok(if status["state"] == "StorageClassMissing" && is_named { Ok(()) } else { Err(message) })
            })
            .await?;
            jobs.patch(&json!({ "storage": { "type": "Memory" } })).await?;
            jobs.wait_settled(TIMEOUT).await?;
            volumes::wait_for_pvcs(&jobs, &[]).await?;
            jobs.delete().await
        };
        let outcome = outcome.await;
        set_default("true").await?;
        outcome
    });
}

#[test]
fn an_unprepared_upgrade_locks_nobody_out_and_loses_no_key() {
    run_test("an_unprepared_upgrade_locks_nobody_out_and_loses_no_key", |mut fixture| async move {
        let Some(release) = fixture.settings.newest_release.clone() else {
            bail!("{SKIPPED}: E2E_RELEASED names no release");
        };
        // Two clusters are updated, each under load.
        fixture.settings.writes_per_s /= 3;
        fixture.uninstall().await?;
        fixture.install(&release.chart, &[]).await?;
        fixture.ensure_ledgers().await?;
        // The README of 0.4.0 has these two.
        let open = Cache::new(&fixture.kubernetes, "sessions");
        open.apply_unchanged(&json!({ "shards": 3, "copies": 2 })).await?;
        let protected = Cache::new(&fixture.kubernetes, "jobs");
        let queue = json!({
            "clusterMode": false, "shards": 1, "copies": 2, "memory": { "max": "1Gi", "policy": "noeviction" },
            "auth": { "generatePassword": true },
        });
        protected.apply_unchanged(&queue).await?;
        open.wait_settled(TIMEOUT).await?;
        protected.wait_settled(TIMEOUT).await?;
        let [_, _, password] = buckets::credential("jobs-connection").await?;
        let of_open = UnsampledLedgers::start(&fixture, "upgrade-open", "sessions", &[]).await?;
        let of_protected = UnsampledLedgers::plain(&fixture, "upgrade-protected", "jobs", &password).await?;

        let before = [processes(&open.pods().await?), processes(&protected.pods().await?)];
        fixture.install(&fixture.settings.chart(), &[]).await?;
        let (reason, _) = open.wait_for_condition("Stalled", "True", TIMEOUT).await?;
        ensure!(reason == "PasswordUndecided", "the open cluster is stalled with {reason}");
        ensure!(
            before == [processes(&open.pods().await?), processes(&protected.pods().await?)],
            "members were touched"
        );
        let image = &fixture.settings.node_image;
        for (cache, shards) in [(&open, 3), (&protected, 1)] {
            cache.patch(&json!({ "image": image, "maintenance": { "canarySeconds": CANARY_S } })).await?;
            wait_for_image(cache, image, shards).await?;
        }
        for cache in [&open, &protected] {
            cache.wait_settled(ROLLOUT_TIMEOUT).await?;
            check_all_images(cache, image).await?;
        }
        of_open.finish_and_check().await?;
        of_protected.finish_and_check().await?;
        ensure!(cli(&open, &["PING"]).await? == "PONG\n");
        volumes::wait_for_pvcs(&protected, &[]).await?;

        open.patch(&json!({ "auth": { "generatePassword": false } })).await?;
        for cache in [&open, &protected] {
            cache.wait_settled(TIMEOUT).await?;
            ensure!(condition(&cache.object().await?, "Stalled").is_none(), "{} is stalled", cache.name);
            cache.delete().await?;
        }
        Ok(())
    });
}

async fn apply_from_readme(fixture: &Fixture, name: &str) -> Result<Cache> {
    let readme = std::fs::read_to_string(fixture.settings.root.join("README.md"))?;
    let mut manifests = readme.split("```").filter_map(|block| block.strip_prefix("yaml"));
    let manifest = manifests.find(|it| it.contains(&format!("metadata: {{name: {name}}}"))).context("no manifest")?;
    run_with_input("kubectl", &["-n", NAMESPACE, "apply", "-f", "-"], manifest).await?;
    Ok(Cache::new(&fixture.kubernetes, name))
}

/// Runs a command with `kubectl ringmaster cli`.
async fn cli(cache: &Cache, command: &[&str]) -> Result<String> {
    run(plugin()?, &[&["cli", &cache.name, "-n", NAMESPACE, "--"], command].concat()).await
}
