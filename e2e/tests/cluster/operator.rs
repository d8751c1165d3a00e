//! Tests the operator itself: it writes nothing while idle, and its restarts do not affect members.

use std::fs::File;
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, LINGER_S};
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::{NAMESPACE, OPERATOR_NAMESPACE};
use ringmaster_e2e::tools::{kubectl, wait_for};
use serde_json::{Value, json};

use crate::run_test;

#[test]
fn an_idle_cluster_causes_no_api_writes() {
    run_test("an_idle_cluster_causes_no_api_writes", |fixture| async move {
        fixture.require_node_access()?;
        let log = fixture.settings.audit_log.clone().context("no audit log")?;
        fixture.ensure_preloaded().await?;
        fixture.cache.wait_settled(Duration::from_secs(60)).await?;
        // The operator notices only at its next reconciliation that an earlier load has ended.
        let before = wait_for("the status to count no connections", Duration::from_secs(90), || async {
            let status = fixture.cache.object().await?["status"].take();
            Ok(if status["connections"].is_null() { Ok(status) } else { Err(status["connections"].to_string()) })
        })
        .await?;
        let from = std::fs::metadata(&log)?.len();
        // This sleep is the observation period, not a wait for a condition.
        tokio::time::sleep(Duration::from_secs(fixture.settings.quiet_s)).await;
        let (renewals, others) = operator_writes(&log, from)?;
        record(
            &fixture.settings,
            "quiet",
            &format!("writing requests of the operator in {} s", fixture.settings.quiet_s),
            format!("{} and {renewals} renewals of its Lease", others.len()),
        )?;
        let after = fixture.cache.object().await?["status"].take();
        ensure!(others.is_empty(), "the operator wrote: {others:#?}\nstatus before: {before}\nafter: {after}");
        ensure!(renewals > 0, "not even the Lease was renewed: the log or its reading is wrong");
        Ok(())
    });
}

#[test]
fn a_restart_of_the_operator_restarts_no_member() {
    run_test("a_restart_of_the_operator_restarts_no_member", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let before = processes(&fixture.cache.pods().await?);
        let old = fixture.kubernetes.operator_pods().await?;
        kubectl(&["-n", OPERATOR_NAMESPACE, "rollout", "restart", "deployment"]).await?;
        kubectl(&["-n", OPERATOR_NAMESPACE, "rollout", "status", "deployment", "--timeout=120s"]).await?;
        let new = fixture.kubernetes.operator_pods().await?;
        ensure!(new.iter().any(|pod| !old.iter().any(|o| o.metadata.uid == pod.metadata.uid)), "nothing restarted");
        // Prove that the new operator leads and has reconciled: no other process would observe this harmless spec
        // change.
        let linger = LINGER_S + 1 + std::process::id() % 3;
        fixture.cache.patch(&json!({ "maintenance": { "lingerSeconds": linger } })).await?;
        fixture.cache.wait_settled(Duration::from_secs(90)).await?;
        let after = processes(&fixture.cache.pods().await?);
        ensure!(before == after, "members were touched: {before:?} -> {after:?}");
        Ok(())
    });
}

#[test]
fn a_cluster_that_cannot_be_read_does_not_stop_the_operator_for_others() {
    run_test("a_cluster_that_cannot_be_read_does_not_stop_the_operator_for_others", |fixture| async move {
        fixture.ensure_operator().await?;
        let [deep, other] = ["deep", "other"].map(|name| Cache::new(&fixture.kubernetes, name));
        let cpu = (0..140).fold(json!(1), |inner, _| json!({ "a": inner }));
        deep.apply(&json!({ "shards": 1, "copies": 1, "resources": { "requests": { "cpu": cpu } } })).await?;
        // An operator lists all clusters when it starts.
        kubectl(&["-n", OPERATOR_NAMESPACE, "delete", "pods", "--all"]).await?;
        other.apply(&json!({ "shards": 1, "copies": 1, "memory": { "max": "64Mi" } })).await?;
        let settled = other.wait_settled(Duration::from_secs(90)).await;
        deep.delete().await?;
        other.delete().await?;
        settled
    });
}

#[test]
fn a_deleted_cluster_can_be_recreated_at_once_under_the_same_name() {
    run_test("a_deleted_cluster_can_be_recreated_at_once_under_the_same_name", |fixture| async move {
        fixture.ensure_operator().await?;
        let cache = Cache::new(&fixture.kubernetes, "namesake");
        let spec = json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" } });
        cache.apply(&spec).await?;
        cache.wait_settled(Duration::from_secs(120)).await?;
        let first = cache.ring().await?.cluster;
        // Recreate the cluster immediately, while the pods of the first one are still terminating.
        let started = Instant::now();
        kubectl(&["-n", NAMESPACE, "delete", "cachecluster", &cache.name, "--wait"]).await?;
        cache.apply(&spec).await?;
        cache.wait_settled(Duration::from_secs(90)).await?;
        let after = format!("{:.1} s", started.elapsed().as_secs_f64());
        record(&fixture.settings, "namesake", "deleted, made again, Ready after", after)?;
        ensure!(cache.ring().await?.cluster != first, "the namesake has its predecessor's ring");
        cache.delete().await
    });
}

#[test]
fn a_restarted_stateful_set_gets_its_spare_first() {
    run_test("a_restarted_stateful_set_gets_its_spare_first", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let (_, copy) = fixture.cache.primary_and_replica(0).await?;
        let stateful_set = format!("statefulset/{}-{copy}", fixture.cache.name);
        let mut run = Run::start(&fixture, &fixture.cache, "restart", &[]).await?;
        run.control_phase().await?;
        run.phase("rollout restart").await?;
        kubectl(&["-n", NAMESPACE, "rollout", "restart", &stateful_set]).await?;
        wait_for(&format!("{stateful_set} to be replaced"), Duration::from_secs(120), || async {
            let exists = fixture.cache.pods().await?.contains_key(&fixture.cache.pod_name(copy));
            Ok(if exists { Err("its pod is there".to_owned()) } else { Ok(()) })
        })
        .await?;
        fixture.cache.wait_settled(Duration::from_secs(60)).await?;
        run.finish().await?.check_no_disruption(COPIES)
    });
}

#[test]
fn members_of_a_deleted_cluster_exit_without_an_operator() {
    run_test("members_of_a_deleted_cluster_exit_without_an_operator", |fixture| async move {
        fixture.ensure_operator().await?;
        let cache = Cache::new(&fixture.kubernetes, "orphans");
        cache.apply(&json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" } })).await?;
        cache.wait_settled(Duration::from_secs(120)).await?;
        fixture.kubernetes.set_operator_running(false).await?;
        let started = Instant::now();
        // The pods must not spend their ten-minute grace period waiting for spares that no operator creates.
        let deleted = cache.delete().await;
        let after = format!("{:.1} s", started.elapsed().as_secs_f64());
        fixture.kubernetes.set_operator_running(true).await?;
        deleted?;
        record(&fixture.settings, "orphans", "deleted without an operator, last pod gone after", after)
    });
}

/// The operator's writes in the audit log after offset `from`: the number of Lease renewals, and all other writes.
fn operator_writes(log: &Path, from: u64) -> Result<(usize, Vec<String>)> {
    let user = format!("system:serviceaccount:{OPERATOR_NAMESPACE}:");
    let mut file = File::open(log)?;
    file.seek(SeekFrom::Start(from))?;
    let mut renewals = 0;
    let mut others = Vec::new();
    for line in BufReader::new(file).lines() {
        let Ok(event) = serde_json::from_str::<Value>(&line?) else { continue };
        let by_operator = event["user"]["username"].as_str().is_some_and(|name| name.starts_with(&user));
        let writes =
            matches!(event["verb"].as_str(), Some("create" | "update" | "patch" | "delete" | "deletecollection"));
        if !by_operator || !writes || event["stage"] != "ResponseComplete" {
            continue;
        }
        if event["objectRef"]["resource"] == "leases" {
            renewals += 1;
        } else {
            others.push(format!("{} {} -> {}", event["verb"], event["requestURI"], event["responseStatus"]["code"]));
        }
    }
    Ok((renewals, others))
}
