//! Checks with a real Prometheus that each alert fires for its cause, and that none fires in a drain or a rolling
//! update.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::bed::{Bed, COPIES, ROLLS};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::prometheus::{Prometheus, Times};
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::{NAMESPACE, OPERATOR_NAMESPACE};
use ringmaster_e2e::tools::{kubectl, node_tool};
use serde_json::json;

use crate::claim;
use crate::tls::put_secret;

/// How long an alert with a short delay may take to fire: a scrape, an evaluation, and the pending time.
const SOON: Duration = Duration::from_secs(90);

const ADDRESS: &str = r#"jsonpath={.items[0].status.addresses[?(@.type=="InternalIP")].address}"#;

/// Creates a small cluster for this test only, and a Prometheus that monitors it.
async fn watched(bed: &Bed, name: &str, on_data_loss: &str) -> Result<(Cache, Prometheus)> {
    bed.with_no_clusters_but(&[&bed.cache.name]).await?;
    let cache = Cache::new(&bed.kubernetes, name);
    let spec = json!({
        "shards": 1, "copies": 2, "memory": { "max": "64Mi", "policy": "noeviction" },
        "consistency": { "onDataLoss": on_data_loss },
    });
    cache.apply(&spec).await?;
    cache.settled(Duration::from_secs(120)).await?;
    let prometheus = Prometheus::start(&bed.settings, Times::Short).await?;
    prometheus.is_quiet(name).await?;
    Ok((cache, prometheus))
}

#[test]
fn the_loss_of_every_copy_is_told_while_its_shard_waits_and_when_it_goes_on_empty() {
    claim("the_loss_of_every_copy_is_told_while_its_shard_waits_and_when_it_goes_on_empty", |bed| async move {
        bed.needs_nodes_at_hand()?;
        let (cache, prometheus) = watched(&bed, "alerts-loss", "Wait").await?;
        let ring = cache.ring().await?;
        // Stop all copies before killing any. Otherwise the first would be back in sync before the second is killed.
        for signal in ["STOP", "KILL"] {
            for member in ring.shards.values().flat_map(|shard| shard.in_sync.keys()) {
                bed.kubernetes.signal(&bed.settings, &cache.pod(*member).await?, signal).await?;
            }
        }
        cache.condition("Ready", "False", SOON).await?;
        prometheus.fires("ShardNotServed", &cache.name, SOON).await?;
        cache.patch(&json!({ "consistency": { "onDataLoss": "StartEmpty" } })).await?;
        cache.condition("Ready", "True", SOON).await?;
        prometheus.fires("DataLost", &cache.name, SOON).await?;
        cache.delete().await
    });
}

#[test]
fn a_selector_that_no_node_has_is_told() {
    claim("a_selector_that_no_node_has_is_told", |bed| async move {
        let (cache, prometheus) = watched(&bed, "alerts-selector", "StartEmpty").await?;
        cache.patch(&json!({ "placement": { "nodeSelector": { "e2e.ringmaster.dev/nowhere": "true" } } })).await?;
        prometheus.fires("ReplacementStuck", &cache.name, SOON).await?;
        let (_, copy) = cache.primary_and_replica(0).await?;
        let told = async {
            // Cordon all nodes, because the replica's StatefulSet lacks the selector and would recreate its pod within
            // seconds.
            bed.kubernetes.cordon_all().await?;
            kubectl(&["-n", NAMESPACE, "delete", "pod", &cache.pod_name(copy), "--force", "--grace-period=0"]).await?;
            prometheus.fires("CopiesMissing", &cache.name, SOON).await
        };
        let told = told.await;
        bed.kubernetes.uncordon_all().await?;
        told?;
        cache.delete().await
    });
}

/// These causes do not mask each other, so one test waits for all three alerts at once.
#[test]
fn a_full_shard_refused_clients_and_paused_maintenance_are_told() {
    claim("a_full_shard_refused_clients_and_paused_maintenance_are_told", |bed| async move {
        bed.with_ledgers().await?;
        let (cache, prometheus) = watched(&bed, "alerts-full", "StartEmpty").await?;
        let (primary, _) = cache.primary_and_replica(0).await?;
        let used = async || Ok::<_, anyhow::Error>(cache.status_of(&cache.pod_name(primary)).await?.used_bytes);
        // Keys with more digits may need a larger allocation, so the sample must cover most of the final keys.
        let (max, sample) = (64_u64 << 20, 100_000);
        let before = used().await?;
        bed.preload_other(&cache, sample, "load").await?;
        let bytes_per_key = (used().await?.saturating_sub(before)) / sample;
        let room = (max * 94 / 100).saturating_sub(before);
        let keys = room.checked_div(bytes_per_key).context("keys take no memory")?;
        bed.preload_other(&cache, keys, "load").await?;
        cache.patch(&json!({ "maintenance": { "paused": true } })).await?;
        let ledger = bed.ledger_pod(&[]).await?;
        let program = format!(
            "import socket, time
first = socket.create_connection(('{name}', 6379)); first.sendall(b'CONFIG SET maxclients 10\\r\\n'); first.recv(99)
kept = [socket.create_connection(('{name}', 6379)) for _ in range(40)]
for _ in range(15):
    kept.append(socket.create_connection(('{name}', 6379))); time.sleep(1)",
            name = cache.name
        );
        kubectl(&["-n", NAMESPACE, "exec", &ledger, "--", "/usr/bin/python3", "-c", &program]).await?;
        for alert in ["MemoryFull", "Paused", "ClientsRefused"] {
            prometheus.fires(alert, &cache.name, SOON).await?;
        }
        cache.delete().await
    });
}

#[test]
fn a_missing_operator_is_told() {
    claim("a_missing_operator_is_told", |bed| async move {
        bed.with_operator().await?;
        let prometheus = Prometheus::start(&bed.settings, Times::Short).await?;
        let scale = async |replicas: &str| {
            kubectl(&["-n", OPERATOR_NAMESPACE, "scale", "deployment", "--all", &format!("--replicas={replicas}")])
                .await
        };
        scale("0").await?;
        let told = prometheus.fires("OperatorMissing", "", SOON).await;
        scale("1").await?;
        bed.kubernetes.operator_ready().await?;
        told
    });
}

#[test]
fn a_certificate_near_its_end_is_told() {
    claim("a_certificate_near_its_end_is_told", |bed| async move {
        bed.with_no_clusters_but(&[&bed.cache.name]).await?;
        let prometheus = Prometheus::start(&bed.settings, Times::Short).await?;
        // Both certificates are valid for three hours in total. The numbers are the minutes that remain.
        let caches = [("alerts-fresh", 55), ("alerts-expiring", 10)]
            .map(|(name, left)| (Cache::new(&bed.kubernetes, name), left));
        for (cache, left) in &caches {
            let name = &cache.name;
            let mut wanted =
                rcgen::CertificateParams::new([name.clone(), format!("*.{name}-members.{NAMESPACE}.svc")])?;
            wanted.not_after =
                rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed()? + Duration::from_secs(left * 60);
            wanted.not_before = wanted.not_after - Duration::from_secs(3 * 3_600);
            let key = rcgen::KeyPair::generate()?;
            put_secret(name, &wanted.self_signed(&key)?.pem(), &key.serialize_pem()).await?;
            let tls = json!({ "secretName": name, "mode": "Optional" });
            cache.apply(&json!({ "shards": 1, "copies": 1, "memory": { "max": "64Mi" }, "tls": tls })).await?;
            cache.settled(Duration::from_secs(120)).await?;
        }
        let [(fresh, _), (expiring, _)] = caches;
        prometheus.fires("CertificateExpires", &expiring.name, SOON).await?;
        ensure!(!prometheus.firing(&fresh.name).await?.contains("CertificateExpires"), "it fires for a fresh one, too");
        fresh.delete().await?;
        expiring.delete().await
    });
}

/// Imitates a NetworkPolicy that admits the operator but not Prometheus, which scrapes from outside the pod network
/// here.
#[test]
fn members_that_prometheus_cannot_read_are_told() {
    claim("members_that_prometheus_cannot_read_are_told", |bed| async move {
        bed.needs_nodes_at_hand()?;
        let (cache, prometheus) = watched(&bed, "alerts-unread", "StartEmpty").await?;
        let nodes = kubectl(&["get", "nodes", "-l", "node-role.kubernetes.io/control-plane", "-o", ADDRESS]).await?;
        let rule = format!("FORWARD --source {} --protocol tcp --dport 8379 --jump DROP", nodes.trim());
        let everywhere = async |action: &str| {
            for node in bed.kubernetes.workers().await? {
                node_tool(&bed.settings.root, &["sh", &node, &format!("iptables {action} {rule}")]).await?;
            }
            Ok::<_, anyhow::Error>(())
        };
        everywhere("--insert").await?;
        let told = prometheus.fires("MetricsMissing", &cache.name, SOON).await;
        everywhere("--delete").await?;
        told?;
        cache.delete().await
    });
}

#[test]
fn no_alert_fires_in_a_drain_and_a_roll_and_the_dashboard_shows_them() {
    claim("no_alert_fires_in_a_drain_and_a_roll_and_the_dashboard_shows_them", |bed| async move {
        bed.with_no_clusters_but(&[&bed.cache.name]).await?;
        bed.preloaded().await?;
        let prometheus = Prometheus::start(&bed.settings, Times::Real).await?;
        let mut run = Run::start(&bed, &bed.cache, "alerts", &[]).await?;
        run.phase("drain").await?;
        let node = bed.kubernetes.workers().await?.into_iter().next().context("no worker")?;
        let drained = bed.kubernetes.drain(&node, 300).await;
        bed.kubernetes.uncordon_all().await?;
        drained?;
        run.phase("roll").await?;
        let again =
            json!({ "pod": { "annotations": { "e2e.ringmaster.dev/rolled-by": std::process::id().to_string() } } });
        bed.cache.patch(&again).await?;
        bed.cache.settled(ROLLS).await?;
        // Most alerts stay pending for longer than this test runs, so also check that none was pending for more than a
        // minute in total (twelve evaluations).
        for (state, evaluations) in [("firing", 0), ("pending", 12)] {
            let alerts = format!(r#"ALERTS{{alertstate="{state}", cachecluster=~"|{}"}}"#, bed.cache.name);
            let found = prometheus.query(&format!("count_over_time({alerts}[1h]) > {evaluations}")).await?;
            ensure!(found.is_empty(), "{found:?}");
        }
        let empty = prometheus.empty_panels(&bed.settings.root, &bed.cache.name).await?;
        ensure!(empty.is_empty(), "the dashboard shows nothing for {empty:?}");
        run.finish().await?.must_be_flawless(COPIES)
    });
}
