//! Tests raising the memory of running members in place.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, SKIPPED};
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, wait_for};
use serde_json::json;

use crate::run_test;

const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const BEFORE: u64 = 48 << 20;
const AFTER: u64 = 256 << 20;

#[test]
fn memory_is_raised_under_load_without_a_new_pod() {
    run_test("memory_is_raised_under_load_without_a_new_pod", |fixture| async move {
        if !kubectl(&["get", "--raw", "/api/v1"]).await?.contains("pods/resize") {
            bail!("{SKIPPED}: this Kubernetes resizes no pods");
        }
        fixture.ensure_operator().await?;
        fixture.ensure_ledgers().await?;
        let cache = Cache::new(&fixture.kubernetes, "resized");
        cache.delete().await?;
        cache.apply(&json!({ "shards": 1, "copies": COPIES, "memory": { "max": BEFORE.to_string(), "policy": "noeviction" } })).await?;
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        let before = processes(&cache.pods().await?);
        let (primary, copy) = cache.primary_and_replica(0).await?;
        let primary = cache.pod_name(primary);
        let copy = cache.pod_name(copy);
        ensure!(
            cache.status_of(&primary).await?.room_bytes == Some(BEFORE),
            "{primary} does not know its container's limit"
        );
        let mut run = Run::start(&fixture, &cache, "resize", &[]).await?;

        run.phase("more memory").await?;
        let started = Instant::now();
        cache.patch(&json!({ "memory": { "max": AFTER.to_string() } })).await?;
        wait_for_resize(&primary).await?;
        wait_for_resize(&copy).await?;
        record(&fixture.settings, "resize", "48Mi to 256Mi", format!("took {:.1} s", started.elapsed().as_secs_f64()))?;
        run.phase("more data than there was room for").await?;
        fixture.preload_other(&cache, BEFORE / fixture.settings.value_bytes, "load").await?;
        ensure!(cache.status_of(&primary).await?.used_bytes > BEFORE, "the data would have fitted before");
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        let after = processes(&cache.pods().await?);
        ensure!(before == after, "members were touched: {before:?} -> {after:?}");
        run.finish().await?.check_no_disruption(COPIES)?;

        let stateful_set =
            kubectl(&["-n", NAMESPACE, "get", "statefulset", copy.trim_end_matches("-0"), "-o", "json"]).await?;
        ensure!(
            stateful_set.contains(&format!("--memory-max={AFTER}")),
            "the next pod would be small again: {stateful_set}"
        );
        cache.delete().await
    });
}

async fn wait_for_resize(pod: &str) -> Result<()> {
    let url = format!("/api/v1/namespaces/{NAMESPACE}/pods/{pod}:8379/proxy/metrics");
    wait_for(&format!("{pod} to take more data"), SETTLE_TIMEOUT, || async {
        let metrics = kubectl(&["get", "--raw", &url]).await?;
        let max = metrics.lines().find_map(|line| line.strip_prefix("ringmaster_max_bytes ")?.parse::<f64>().ok());
        Ok(if max == Some(AFTER as f64) { Ok(()) } else { Err(format!("it takes {max:?} bytes")) })
    })
    .await
}
