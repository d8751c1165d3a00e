//! Tests raising the memory of running members in place.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use ringmaster_e2e::bed::{COPIES, SKIPPED};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, until};
use serde_json::json;

use crate::claim;

const SETTLES: Duration = Duration::from_secs(120);
const BEFORE: u64 = 48 << 20;
const AFTER: u64 = 256 << 20;

#[test]
fn memory_is_raised_under_load_without_a_new_pod() {
    claim("memory_is_raised_under_load_without_a_new_pod", |bed| async move {
        if !kubectl(&["get", "--raw", "/api/v1"]).await?.contains("pods/resize") {
            bail!("{SKIPPED}: this Kubernetes resizes no pods");
        }
        bed.with_operator().await?;
        bed.with_ledgers().await?;
        let cache = Cache::new(&bed.kubernetes, "resized");
        cache.delete().await?;
        cache.apply(&json!({ "shards": 1, "copies": COPIES, "memory": { "max": BEFORE.to_string(), "policy": "noeviction" } })).await?;
        cache.settled(SETTLES).await?;
        let before = processes(&cache.pods().await?);
        let (primary, copy) = cache.primary_and_replica(0).await?;
        let (primary, copy) = (cache.pod_name(primary), cache.pod_name(copy));
        ensure!(
            cache.status_of(&primary).await?.room_bytes == Some(BEFORE),
            "{primary} does not know its container's limit"
        );
        let mut run = Run::start(&bed, &cache, "resize", &[]).await?;

        run.phase("more memory").await?;
        let began = Instant::now();
        cache.patch(&json!({ "memory": { "max": AFTER.to_string() } })).await?;
        has_grown(&primary).await?;
        has_grown(&copy).await?;
        note(&bed.settings, "resize", "48Mi to 256Mi", format!("took {:.1} s", began.elapsed().as_secs_f64()))?;
        run.phase("more data than there was room for").await?;
        bed.preload_other(&cache, BEFORE / bed.settings.value_bytes, "load").await?;
        ensure!(cache.status_of(&primary).await?.used_bytes > BEFORE, "the data would have fitted before");
        cache.settled(SETTLES).await?;
        let after = processes(&cache.pods().await?);
        ensure!(before == after, "members were touched: {before:?} -> {after:?}");
        run.finish().await?.must_be_flawless(COPIES)?;

        let set = kubectl(&["-n", NAMESPACE, "get", "statefulset", copy.trim_end_matches("-0"), "-o", "json"]).await?;
        ensure!(set.contains(&format!("--memory-max={AFTER}")), "the next pod would be small again: {set}");
        cache.delete().await
    });
}

async fn has_grown(pod: &str) -> Result<()> {
    let url = format!("/api/v1/namespaces/{NAMESPACE}/pods/{pod}:8379/proxy/metrics");
    until(&format!("{pod} to take more data"), SETTLES, || async {
        let metrics = kubectl(&["get", "--raw", &url]).await?;
        let max = metrics.lines().find_map(|line| line.strip_prefix("ringmaster_max_bytes ")?.parse::<f64>().ok());
        Ok(if max == Some(AFTER as f64) { Ok(()) } else { Err(format!("it takes {max:?} bytes")) })
    })
    .await
}
