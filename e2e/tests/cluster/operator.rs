//! Tests the operator itself: it writes nothing while idle, and its restarts do not affect members.

use std::fs::File;
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::bed::{COPIES, LINGER_S};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::{NAMESPACE, OPERATOR_NAMESPACE};
use ringmaster_e2e::tools::{kubectl, until};
use serde_json::{Value, json};

use crate::claim;

#[test]
fn a_quiet_cluster_costs_no_writing_request() {
    claim("a_quiet_cluster_costs_no_writing_request", |bed| async move {
        bed.needs_nodes_at_hand()?;
        let log = bed.settings.audit_log.clone().context("no audit log")?;
        bed.preloaded().await?;
        bed.cache.settled(Duration::from_secs(60)).await?;
        let from = std::fs::metadata(&log)?.len();
        // This sleep is the observation period, not a wait for a condition.
        tokio::time::sleep(Duration::from_secs(bed.settings.quiet_s)).await;
        let (renewals, others) = writing_requests(&log, from)?;
        note(
            &bed.settings,
            "quiet",
            &format!("writing requests of the operator in {} s", bed.settings.quiet_s),
            format!("{} and {renewals} renewals of its Lease", others.len()),
        )?;
        ensure!(others.is_empty(), "the operator wrote: {others:#?}");
        ensure!(renewals > 0, "not even the Lease was renewed: the log or its reading is wrong");
        Ok(())
    });
}

#[test]
fn a_restart_of_the_operator_restarts_no_member() {
    claim("a_restart_of_the_operator_restarts_no_member", |bed| async move {
        bed.preloaded().await?;
        let before = processes(&bed.cache.pods().await?);
        let old = bed.kubernetes.operator_pods().await?;
        kubectl(&["-n", OPERATOR_NAMESPACE, "rollout", "restart", "deployment"]).await?;
        kubectl(&["-n", OPERATOR_NAMESPACE, "rollout", "status", "deployment", "--timeout=120s"]).await?;
        let new = bed.kubernetes.operator_pods().await?;
        ensure!(new.iter().any(|pod| !old.iter().any(|o| o.metadata.uid == pod.metadata.uid)), "nothing restarted");
        // Prove that the new operator leads and has reconciled: no other process would observe this harmless spec
        // change.
        let linger = LINGER_S + 1 + std::process::id() % 3;
        bed.cache.patch(&json!({ "maintenance": { "lingerSeconds": linger } })).await?;
        bed.cache.settled(Duration::from_secs(90)).await?;
        let after = processes(&bed.cache.pods().await?);
        ensure!(before == after, "members were touched: {before:?} -> {after:?}");
        Ok(())
    });
}

#[test]
fn a_cluster_that_cannot_be_read_does_not_stop_the_operator_for_others() {
    claim("a_cluster_that_cannot_be_read_does_not_stop_the_operator_for_others", |bed| async move {
        bed.with_operator().await?;
        let [deep, other] = ["deep", "other"].map(|name| Cache::new(&bed.kubernetes, name));
        let cpu = (0..140).fold(json!(1), |inner, _| json!({ "a": inner }));
        deep.apply(&json!({ "shards": 1, "copies": 1, "resources": { "requests": { "cpu": cpu } } })).await?;
        // An operator lists all clusters when it starts.
        kubectl(&["-n", OPERATOR_NAMESPACE, "delete", "pods", "--all"]).await?;
        other.apply(&json!({ "shards": 1, "copies": 1, "memory": { "max": "64Mi" } })).await?;
        let settled = other.settled(Duration::from_secs(90)).await;
        deep.delete().await?;
        other.delete().await?;
        settled
    });
}

#[test]
fn a_deleted_cluster_leaves_at_once_and_a_namesake_forms() {
    claim("a_deleted_cluster_leaves_at_once_and_a_namesake_forms", |bed| async move {
        bed.with_operator().await?;
        let cache = Cache::new(&bed.kubernetes, "namesake");
        let spec = json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" } });
        cache.apply(&spec).await?;
        cache.settled(Duration::from_secs(120)).await?;
        let first = cache.ring().await?.cluster;
        // Recreate the cluster immediately, while the pods of the first one are still terminating.
        let began = Instant::now();
        kubectl(&["-n", NAMESPACE, "delete", "cachecluster", &cache.name, "--wait"]).await?;
        cache.apply(&spec).await?;
        cache.settled(Duration::from_secs(90)).await?;
        let after = format!("{:.1} s", began.elapsed().as_secs_f64());
        note(&bed.settings, "namesake", "deleted, made again, Ready after", after)?;
        ensure!(cache.ring().await?.cluster != first, "the namesake has its predecessor's ring");
        cache.delete().await
    });
}

#[test]
fn a_restarted_stateful_set_gets_its_spare_first() {
    claim("a_restarted_stateful_set_gets_its_spare_first", |bed| async move {
        bed.preloaded().await?;
        let (_, copy) = bed.cache.primary_and_replica(0).await?;
        let set = format!("statefulset/{}-{copy}", bed.cache.name);
        let mut run = Run::start(&bed, &bed.cache, "restart", &[]).await?;
        run.control().await?;
        run.phase("rollout restart").await?;
        kubectl(&["-n", NAMESPACE, "rollout", "restart", &set]).await?;
        until(&format!("{set} to be replaced"), Duration::from_secs(120), || async {
            let is_there = bed.cache.pods().await?.contains_key(&bed.cache.pod_name(copy));
            Ok(if is_there { Err("its pod is there".to_owned()) } else { Ok(()) })
        })
        .await?;
        bed.cache.settled(Duration::from_secs(60)).await?;
        run.finish().await?.must_be_flawless(COPIES)
    });
}

#[test]
fn members_of_a_deleted_cluster_end_without_an_operator() {
    claim("members_of_a_deleted_cluster_end_without_an_operator", |bed| async move {
        bed.with_operator().await?;
        let cache = Cache::new(&bed.kubernetes, "orphans");
        cache.apply(&json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" } })).await?;
        cache.settled(Duration::from_secs(120)).await?;
        let scale = async |replicas: &str| {
            kubectl(&["-n", OPERATOR_NAMESPACE, "scale", "deployment", "--all", replicas]).await.map(drop)
        };
        scale("--replicas=0").await?;
        let began = Instant::now();
        // The pods must not spend their ten-minute grace period waiting for spares that no operator creates.
        let deleted = cache.delete().await;
        scale("--replicas=1").await?;
        deleted?;
        let after = format!("{:.1} s", began.elapsed().as_secs_f64());
        note(&bed.settings, "orphans", "deleted without an operator, last pod gone after", after)?;
        bed.kubernetes.operator_ready().await
    });
}

/// The operator's writes in the audit log after offset `from`: the number of Lease renewals, and all other writes.
fn writing_requests(log: &Path, from: u64) -> Result<(usize, Vec<String>)> {
    let user = format!("system:serviceaccount:{OPERATOR_NAMESPACE}:");
    let mut file = File::open(log)?;
    file.seek(SeekFrom::Start(from))?;
    let (mut renewals, mut others) = (0, Vec::new());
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
