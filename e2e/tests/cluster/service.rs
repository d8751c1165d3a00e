//! Checks that the Service of a cluster with `clusterMode: false` accepts new connections whichever copy is the
//! primary.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::kubernetes::restarts_of;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, wait_for};
use serde_json::{Value, json};

use crate::run_test;

const NAME: &str = "one-server";
const TIMEOUT: Duration = Duration::from_secs(120);
const CONNECTIONS: u64 = 100;
/// Increments a counter once per connection, without retries, and prints its last value.
const CLIENT: &str = r"
import socket, sys, time
address = (socket.gethostbyname(sys.argv[1]), 6379)
for _ in range(int(sys.argv[2])):
    with socket.create_connection(address, timeout=10) as connection:
        connection.sendall(b'INCR count\r\n')
        reply = connection.recv(256)
    assert reply.startswith(b':'), reply
    time.sleep(0.02)
print(int(reply[1:]))
";

#[test]
fn new_connections_survive_a_handover_and_a_failover_without_the_operator() {
    run_test("new_connections_survive_a_handover_and_a_failover_without_the_operator", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_operator().await?;
        fixture.ensure_ledgers().await?;
        let cache = Cache::new(&fixture.kubernetes, NAME);
        cache.apply(&json!({ "shards": 1, "copies": 2, "clusterMode": false, "memory": { "max": "64Mi" } })).await?;
        cache.wait_settled(TIMEOUT).await?;
        let count = hand_over(&fixture, &cache).await?;
        cache.wait_settled(TIMEOUT).await?;
        fixture.kubernetes.set_operator_running(false).await?;
        let after_failover = fail_over(&fixture, &cache).await;
        fixture.kubernetes.set_operator_running(true).await?;
        ensure!(after_failover? >= count + CONNECTIONS, "the failover lost acknowledged writes");
        cache.delete().await
    });
}

#[test]
fn the_documented_linger_time_outlasts_a_kube_proxy_that_syncs_every_ten_seconds() {
    run_test("the_documented_linger_time_outlasts_a_kube_proxy_that_syncs_every_ten_seconds", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_operator().await?;
        fixture.ensure_ledgers().await?;
        let cache = Cache::new(&fixture.kubernetes, NAME);
        let maintenance = json!({ "lingerSeconds": 15, "canarySeconds": 0 });
        let memory = json!({ "max": "64Mi" });
        let spec =
            json!({ "shards": 1, "copies": 2, "clusterMode": false, "memory": memory, "maintenance": maintenance });
        cache.apply(&spec).await?;
        cache.wait_settled(TIMEOUT).await?;
        set_min_sync_period("10s").await?;
        let result = roll_out_while_connecting(&fixture, &cache).await;
        set_min_sync_period("1s").await?;
        result?;
        cache.delete().await
    });
}

async fn set_min_sync_period(period: &str) -> Result<()> {
    let in_system = async |arguments: &[&str]| kubectl(&[&["-n", "kube-system"], arguments].concat()).await;
    let config = in_system(&["get", "configmap", "kube-proxy", "-o", r"jsonpath={.data.config\.conf}"]).await?;
    let mut config: Value = serde_yaml::from_str(&config)?;
    for mode in ["iptables", "nftables"] {
        config[mode]["minSyncPeriod"] = json!(period);
    }
    let patch = json!({ "data": { "config.conf": config.to_string() } }).to_string();
    in_system(&["patch", "configmap", "kube-proxy", "-p", &patch]).await?;
    in_system(&["rollout", "restart", "daemonset/kube-proxy"]).await?;
    in_system(&["rollout", "status", "daemonset/kube-proxy", "--timeout=120s"]).await.map(drop)
}

async fn roll_out_while_connecting(fixture: &Fixture, cache: &Cache) -> Result<()> {
    increment_once_usable(fixture).await?;
    let is_done = Cell::new(false);
    let rollout = async {
        cache.patch(&json!({ "pod": { "annotations": { "rolled": "once" } } })).await?;
        cache.wait_settled(3 * TIMEOUT).await?;
        is_done.set(true);
        Ok(())
    };
    let connect = async {
        while !is_done.get() {
            increment(fixture).await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(rollout, connect).map(drop)
}

/// Promotes the replica while clients connect. Returns the counter.
async fn hand_over(fixture: &Fixture, cache: &Cache) -> Result<u64> {
    let (_, replica) = cache.primary_and_replica(0).await?;
    let mut count = increment_once_usable(fixture).await?;
    let is_promoted = Cell::new(false);
    let clients = async {
        loop {
            let is_last = is_promoted.get();
            count += CONNECTIONS;
            ensure!(increment(fixture).await? == count, "a write was lost or repeated");
            if is_last {
                return Ok(count);
            }
        }
    };
    let promotion = async {
        // The client has to start first.
        tokio::time::sleep(Duration::from_secs(1)).await;
        cache.promote(replica).await.map(|()| is_promoted.set(true))
    };
    Ok(tokio::try_join!(clients, promotion)?.0)
}

/// Freezes the primary until the Service works without it. Returns the counter.
async fn fail_over(fixture: &Fixture, cache: &Cache) -> Result<u64> {
    let (primary, _) = cache.primary_and_replica(0).await?;
    let pod = cache.pod(primary).await?;
    fixture.kubernetes.signal(&fixture.settings, &pod, "STOP").await?;
    let count = increment_once_usable(fixture).await;
    let has_restarted = restarts_of(&cache.pod(primary).await?) > restarts_of(&pod);
    ensure!(!has_restarted, "the Service did not work before the old primary restarted");
    fixture.kubernetes.signal(&fixture.settings, &pod, "CONT").await?;
    count
}

async fn increment_once_usable(fixture: &Fixture) -> Result<u64> {
    let attempt = || async { Ok(increment(fixture).await.map_err(|error| format!("{error:#}"))) };
    wait_for("the Service to serve every connection", TIMEOUT, attempt).await
}

async fn increment(fixture: &Fixture) -> Result<u64> {
    let pod = fixture.ledger_pod(&[]).await?;
    let connections = CONNECTIONS.to_string();
    let command = ["-n", NAMESPACE, "exec", &pod, "--", "/usr/bin/python3", "-c", CLIENT, NAME, &connections];
    Ok(kubectl(&command).await?.trim().parse()?)
}
