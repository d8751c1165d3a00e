//! A zone-aware client reads in its own zone, and `top` reaches the members from outside Kubernetes.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, plugin, run, wait_for};
use serde_json::json;

use crate::run_test;

const NAME: &str = "zones";
/// How many keys one run of the client reads. All reads are misses.
const READS: u64 = 100;

#[test]
fn a_zone_aware_client_reads_in_its_own_zone() {
    run_test("a_zone_aware_client_reads_in_its_own_zone", |fixture| async move {
        fixture.ensure_operator().await?;
        fixture.ensure_ledgers().await?;
        let cache = Cache::new(&fixture.kubernetes, NAME);
        cache.apply(&json!({ "shards": 1, "copies": 3, "memory": { "max": "64Mi" } })).await?;
        cache.wait_settled(Duration::from_secs(120)).await?;
        let client = fixture.ledger_pod(&[]).await?;
        let zones = misses_by_zone(&cache).await?;
        ensure!(zones.len() > 1, "all copies are in one zone: {zones:?}");
        for zone in zones.keys() {
            // kube-proxy may take a moment to point each address at its replica.
            let attempt = || async { Ok(read_in(&cache, &client, zone).await.map_err(|error| format!("{error:#}"))) };
            wait_for(&format!("all reads to stay in {zone}"), Duration::from_secs(30), attempt).await?;
        }

        let set = format!("import redis; redis.RedisCluster('{NAME}').set('large', 'x' * 100000)");
        let set = format!("import sys; sys.path.append('/clients/python'); {set}");
        kubectl(&["-n", NAMESPACE, "exec", &client, "--", "/usr/bin/python3", "-c", &set]).await?;
        let top = run(plugin()?, &["top", "-n", NAMESPACE, NAME, "--seconds", "1"]).await?;
        ensure!(top.contains("\"large\"") && !top.contains("is missing"), "{top}");
        cache.delete().await
    });
}

async fn read_in(cache: &Cache, client: &str, zone: &str) -> Result<()> {
    let mut expected = misses_by_zone(cache).await?;
    let address = format!("{NAME}:6379");
    for source in ["hello", "info"] {
        kubectl(&["-n", NAMESPACE, "exec", client, "--", "/clients/bin/zones", &address, zone, source]).await?;
        *expected.entry(zone.to_owned()).or_default() += READS;
    }
    let found = misses_by_zone(cache).await?;
    ensure!(found == expected, "the reads by zone are {found:?}, not {expected:?}");
    Ok(())
}

/// The keyspace misses of all members, summed by the zone label of their nodes.
async fn misses_by_zone(cache: &Cache) -> Result<BTreeMap<String, u64>> {
    const ZONE: &str = r"jsonpath={.metadata.labels.topology\.kubernetes\.io/zone}";
    let mut misses = BTreeMap::new();
    for (name, pod) in cache.pods().await? {
        let zone = kubectl(&["get", "node", node_of(&pod).context("a pod has no node")?, "-o", ZONE]).await?;
        let metrics = cache.http_get(&name, "metrics").await?;
        let count = metrics.lines().find_map(|line| line.strip_prefix("ringmaster_keyspace_misses_total "));
        *misses.entry(zone.trim().to_owned()).or_default() += count.context("no count of misses")?.parse::<u64>()?;
    }
    Ok(misses)
}
