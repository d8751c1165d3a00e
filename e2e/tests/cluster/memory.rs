//! Fills a cache that has the default resources with values whose sizes drift (`bench/drift`). No member may restart,
//! and both copies must stay in sync.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{run_with_input, wait_for};
use serde_json::{Value, json};

use crate::run_test;

const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const NAME: &str = "drifting";

#[test]
fn values_of_every_kind_drift_in_the_default_cache() {
    run_test("values_of_every_kind_drift_in_the_default_cache", |fixture| async move {
        drift(&fixture, None, &["growing", "shrinking", "hashes", "sorted-sets", "deletion"]).await
    });
}

#[test]
fn values_grow_under_every_other_policy() {
    run_test("values_grow_under_every_other_policy", |fixture| async move {
        let evicting = ["allkeys-lfu", "allkeys-random", "allkeys-s3fifo", "allkeys-density"];
        let volatile = ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"];
        for policy in ["noeviction"].into_iter().chain(evicting).chain(volatile) {
            drift(&fixture, Some(policy), &["growing"]).await?;
        }
        Ok(())
    });
}

async fn drift(fixture: &Fixture, policy: Option<&str>, loads: &[&str]) -> Result<()> {
    fixture.delete_clusters_except(&[]).await?;
    fixture.ensure_ledgers().await?;
    let cache = Cache::new(&fixture.kubernetes, NAME);
    let mut spec = json!({ "shards": 1, "copies": 2, "clusterMode": false });
    if let Some(policy) = policy {
        spec["memory"] = json!({ "policy": policy });
    }
    cache.apply(&spec).await?;
    cache.wait_settled(SETTLE_TIMEOUT).await?;
    let before = (processes(&cache.pods().await?), cache.ring().await?.shards);
    let (primary, replica) = cache.primary_and_replica(0).await?;
    let pods = [primary, replica].map(|member| cache.pod_name(member));
    let script = std::fs::read_to_string(fixture.settings.root.join("bench/drift"))?;
    for load in loads {
        python(fixture, &format!("import redis; redis.Redis('{NAME}').flushall()"), &[]).await?;
        // The script fails on a lost write, and on any error except the `OOM` of `noeviction`.
        let figures = python(fixture, &script, &[NAME, "6379", load, "--settle=0"]).await?;
        record(
            &fixture.settings,
            "memory",
            &format!("{load}, {}", policy.unwrap_or("default policy")),
            figures.trim(),
        )?;
        let after = (processes(&cache.pods().await?), cache.ring().await?.shards);
        ensure!(before == after, "{load}: a member restarted or fell out of sync: {before:?} -> {after:?}");
        wait_for("equal copies", SETTLE_TIMEOUT, || async {
            let (one, other) =
                tokio::try_join!(keys_and_position(&cache, &pods[0]), keys_and_position(&cache, &pods[1]))?;
            Ok(if one == other { Ok(()) } else { Err(format!("{one} and {other}")) })
        })
        .await?;
    }
    let metrics = cache.http_get(&pods[1], "metrics").await?;
    let limit = metrics.lines().find_map(|line| line.strip_prefix("ringmaster_memory_container_limit_bytes "));
    let limit: f64 = limit.context("no limit among the metrics")?.parse()?;
    ensure!(limit == f64::from(1_600 << 20), "{} takes its limit to be {limit} bytes", pods[1]);
    cache.delete().await
}

async fn keys_and_position(cache: &Cache, pod: &str) -> Result<Value> {
    let status = cache.status_of(pod).await?;
    Ok(json!([status.keys, status.position.seq.0]))
}

/// Runs a script in a ledger's pod, which has redis-py.
async fn python(fixture: &Fixture, script: &str, arguments: &[&str]) -> Result<String> {
    let pod = fixture.ledger_pod(&[]).await?;
    let start = "import sys; sys.path.insert(0, '/clients/python'); exec(sys.stdin.read())";
    let command = ["-n", NAMESPACE, "exec", "-i", &pod, "--", "/usr/bin/python3", "-c", start];
    run_with_input("kubectl", &[&command, arguments].concat(), script).await
}
