//! Checks with a real Prometheus that each alert fires for its cause, and that none fires in a drain or a rolling
//! update.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::fixture::{COPIES, Fixture, ROLLOUT_TIMEOUT};
use ringmaster_e2e::prometheus::{AlertDelay, Prometheus};
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool};
use serde_json::json;

use crate::run_test;
use crate::tls::apply_tls_secret;

/// How long an alert with a short delay may take to fire: a scrape, an evaluation, and the pending time.
const ALERT_TIMEOUT: Duration = Duration::from_secs(90);

const ADDRESS: &str = r#"jsonpath={.items[0].status.addresses[?(@.type=="InternalIP")].address}"#;

/// Creates a small cluster for this test only, and a Prometheus that monitors it.
async fn monitored_cluster(fixture: &Fixture, name: &str, on_data_loss: &str) -> Result<(Cache, Prometheus)> {
    fixture.delete_clusters_except(&[&fixture.cache.name]).await?;
    let cache = Cache::new(&fixture.kubernetes, name);
    let spec = json!({
        "shards": 1, "copies": 2, "memory": { "max": "64Mi", "policy": "noeviction" },
        "consistency": { "onDataLoss": on_data_loss },
    });
    cache.apply(&spec).await?;
    cache.wait_settled(Duration::from_secs(120)).await?;
    let prometheus = Prometheus::start(&fixture.settings, AlertDelay::Short).await?;
    prometheus.wait_for_no_alerts(name).await?;
    Ok((cache, prometheus))
}

#[test]
fn losing_every_copy_alerts_while_the_shard_waits_and_when_it_restarts_empty() {
    run_test("losing_every_copy_alerts_while_the_shard_waits_and_when_it_restarts_empty", |fixture| async move {
        fixture.require_node_access()?;
        let (cache, prometheus) = monitored_cluster(&fixture, "alerts-loss", "Wait").await?;
        let ring = cache.ring().await?;
        // Stop all copies before killing any. Otherwise the first would be back in sync before the second is killed.
        for signal in ["STOP", "KILL"] {
            for member in ring.shards.values().flat_map(|shard| shard.in_sync.keys()) {
                fixture.kubernetes.signal(&fixture.settings, &cache.pod(*member).await?, signal).await?;
            }
        }
        cache.wait_for_condition("Ready", "False", ALERT_TIMEOUT).await?;
        prometheus.wait_for_alert("ShardNotServed", &cache.name, ALERT_TIMEOUT).await?;
        cache.patch(&json!({ "consistency": { "onDataLoss": "StartEmpty" } })).await?;
        cache.wait_for_condition("Ready", "True", ALERT_TIMEOUT).await?;
        prometheus.wait_for_alert("DataLost", &cache.name, ALERT_TIMEOUT).await?;
        cache.delete().await
    });
}

#[test]
fn a_selector_that_matches_no_node_fires_alerts() {
    run_test("a_selector_that_matches_no_node_fires_alerts", |fixture| async move {
        let (cache, prometheus) = monitored_cluster(&fixture, "alerts-selector", "StartEmpty").await?;
        cache.patch(&json!({ "placement": { "nodeSelector": { "e2e.ringmaster.dev/nowhere": "true" } } })).await?;
        prometheus.wait_for_alert("ReplacementStuck", &cache.name, ALERT_TIMEOUT).await?;
        let (_, copy) = cache.primary_and_replica(0).await?;
        let fired = async {
            // Cordon all nodes, because the replica's StatefulSet lacks the selector and would recreate its pod within
            // seconds.
            fixture.kubernetes.cordon_all().await?;
            kubectl(&["-n", NAMESPACE, "delete", "pod", &cache.pod_name(copy), "--force", "--grace-period=0"]).await?;
            prometheus.wait_for_alert("CopiesMissing", &cache.name, ALERT_TIMEOUT).await
        };
        let fired = fired.await;
        fixture.kubernetes.uncordon_all().await?;
        fired?;
        cache.delete().await
    });
}

/// These causes do not mask each other, so one test waits for all three alerts at once.
#[test]
fn a_full_shard_refused_clients_and_paused_maintenance_fire_alerts() {
    run_test("a_full_shard_refused_clients_and_paused_maintenance_fire_alerts", |fixture| async move {
        fixture.ensure_ledgers().await?;
        let (cache, prometheus) = monitored_cluster(&fixture, "alerts-full", "StartEmpty").await?;
        let (primary, _) = cache.primary_and_replica(0).await?;
        let used = async || Ok::<_, anyhow::Error>(cache.status_of(&cache.pod_name(primary)).await?.used_bytes);
        // Keys with more digits may need a larger allocation, so the sample must cover most of the final keys.
        let max = 64_u64 << 20;
        let sample = 100_000;
        let before = used().await?;
        fixture.preload_other(&cache, sample, "load").await?;
        let bytes_per_key = (used().await?.saturating_sub(before)) / sample;
        let room = (max * 94 / 100).saturating_sub(before);
        let keys = room.checked_div(bytes_per_key).context("keys take no memory")?;
        fixture.preload_other(&cache, keys, "load").await?;
        cache.patch(&json!({ "maintenance": { "paused": true } })).await?;
        let ledger = fixture.ledger_pod(&[]).await?;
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
            prometheus.wait_for_alert(alert, &cache.name, ALERT_TIMEOUT).await?;
        }
        cache.delete().await
    });
}

#[test]
fn a_missing_operator_fires_an_alert() {
    run_test("a_missing_operator_fires_an_alert", |fixture| async move {
        fixture.ensure_operator().await?;
        let prometheus = Prometheus::start(&fixture.settings, AlertDelay::Short).await?;
        fixture.kubernetes.set_operator_running(false).await?;
        let fired = prometheus.wait_for_alert("OperatorMissing", "", ALERT_TIMEOUT).await;
        fixture.kubernetes.set_operator_running(true).await?;
        fired
    });
}

#[test]
fn an_expiring_certificate_fires_an_alert() {
    run_test("an_expiring_certificate_fires_an_alert", |fixture| async move {
        fixture.delete_clusters_except(&[&fixture.cache.name]).await?;
        let prometheus = Prometheus::start(&fixture.settings, AlertDelay::Short).await?;
        // Both certificates are valid for three hours in total. The numbers are the minutes that remain.
        let caches = [("alerts-fresh", 55), ("alerts-expiring", 10)]
            .map(|(name, left)| (Cache::new(&fixture.kubernetes, name), left));
        for (cache, left) in &caches {
            let name = &cache.name;
            let mut params =
                rcgen::CertificateParams::new([name.clone(), format!("*.{name}-members.{NAMESPACE}.svc")])?;
            params.not_after =
                rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed()? + Duration::from_secs(left * 60);
            params.not_before = params.not_after - Duration::from_secs(3 * 3_600);
            let key = rcgen::KeyPair::generate()?;
            apply_tls_secret(name, &params.self_signed(&key)?.pem(), &key.serialize_pem()).await?;
            let tls = json!({ "secretName": name, "mode": "Optional" });
            cache.apply(&json!({ "shards": 1, "copies": 1, "memory": { "max": "64Mi" }, "tls": tls })).await?;
            cache.wait_settled(Duration::from_secs(120)).await?;
        }
        let [(fresh, _), (expiring, _)] = caches;
        prometheus.wait_for_alert("CertificateExpires", &expiring.name, ALERT_TIMEOUT).await?;
        ensure!(!prometheus.firing(&fresh.name).await?.contains("CertificateExpires"), "it fires for a fresh one, too");
        fresh.delete().await?;
        expiring.delete().await
    });
}

/// Imitates a NetworkPolicy that admits the operator but not Prometheus, which scrapes from outside the pod network
/// here.
#[test]
fn members_that_prometheus_cannot_scrape_fire_an_alert() {
    run_test("members_that_prometheus_cannot_scrape_fire_an_alert", |fixture| async move {
        fixture.require_node_access()?;
        let (cache, prometheus) = monitored_cluster(&fixture, "alerts-unread", "StartEmpty").await?;
        let nodes = kubectl(&["get", "nodes", "-l", "node-role.kubernetes.io/control-plane", "-o", ADDRESS]).await?;
        let rule = format!("FORWARD --source {} --protocol tcp --dport 8379 --jump DROP", nodes.trim());
        let iptables = async |action: &str| {
            for node in fixture.kubernetes.workers().await? {
                node_tool(&fixture.settings.root, &["sh", &node, &format!("iptables {action} {rule}")]).await?;
            }
            Ok::<_, anyhow::Error>(())
        };
        iptables("--insert").await?;
        let fired = prometheus.wait_for_alert("MetricsMissing", &cache.name, ALERT_TIMEOUT).await;
        iptables("--delete").await?;
        fired?;
        cache.delete().await
    });
}

#[test]
fn a_drain_and_a_rollout_fire_no_alert_and_show_on_the_dashboard() {
    run_test("a_drain_and_a_rollout_fire_no_alert_and_show_on_the_dashboard", |fixture| async move {
        fixture.delete_clusters_except(&[&fixture.cache.name]).await?;
        fixture.ensure_preloaded().await?;
        let prometheus = Prometheus::start(&fixture.settings, AlertDelay::Real).await?;
        let mut run = Run::start(&fixture, &fixture.cache, "alerts", &[]).await?;
        run.phase("drain").await?;
        let node = fixture.kubernetes.workers().await?.into_iter().next().context("no worker")?;
        let drained = fixture.kubernetes.drain(&node, 300).await;
        fixture.kubernetes.uncordon_all().await?;
        drained?;
        run.phase("roll").await?;
        let change =
            json!({ "pod": { "annotations": { "e2e.ringmaster.dev/rolled-by": std::process::id().to_string() } } });
        fixture.cache.patch(&change).await?;
        fixture.cache.wait_settled(ROLLOUT_TIMEOUT).await?;
        // Most alerts stay pending for longer than this test runs, so also check that none was pending for more than a
        // minute in total (twelve evaluations).
        for (state, evaluations) in [("firing", 0), ("pending", 12)] {
            let alerts = format!(r#"ALERTS{{alertstate="{state}", cachecluster=~"|{}"}}"#, fixture.cache.name);
            let found = prometheus.query(&format!("count_over_time({alerts}[1h]) > {evaluations}")).await?;
            ensure!(found.is_empty(), "{found:?}");
        }
        let empty = prometheus.empty_panels(&fixture.settings.root, &fixture.cache.name).await?;
        ensure!(empty.is_empty(), "the dashboard shows nothing for {empty:?}");
        run.finish().await?.check_no_disruption(COPIES)
    });
}
