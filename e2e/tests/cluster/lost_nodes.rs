//! Tests that the Services follow the ring when a node is lost, without waiting for Kubernetes to notice.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::kubernetes::{is_ready, node_of};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, wait_for};
use ringmaster_ring::MemberId;
use serde_json::json;

use crate::run_test;

const TIMEOUT: Duration = Duration::from_secs(180);
/// Sends `PING` to each host over a new connection, 20 times a second, with a timeout of 1 s. It ends once none has
/// failed for 3 s since the first failure, and prints the time of the last one.
const CLIENT: &str = r"
import socket, sys, threading, time
began, failures = time.time(), []
def probe(host):
    while time.time() < (max(failures) + 3 if failures else began + 30) and time.time() < began + 120:
        try:
            with socket.create_connection((host, 6379), 1) as connection:
                connection.sendall(b'PING\r\n')
                assert connection.recv(64) == b'+PONG\r\n'
        except (OSError, AssertionError):
            failures.append(time.time())
        time.sleep(0.05)
threads = [threading.Thread(target=probe, args=[host]) for host in sys.argv[1:]]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
print(max(failures))
";

#[test]
fn a_silent_node_leaves_the_services_before_kubernetes_notices_it() {
    run_test("a_silent_node_leaves_the_services_before_kubernetes_notices_it", |fixture| async move {
        fixture.require_node_access()?;
        fixture.delete_clusters_except(&[]).await?;
        fixture.ensure_ledgers().await?;
        let cache = Cache::new(&fixture.kubernetes, "pair");
        cache.apply(&json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" } })).await?;
        for (role, is_paused) in [("primary", false), ("replica", false), ("primary", true)] {
            if is_paused {
                // A standby on the frozen node could not be stopped.
                fixture.kubernetes.reduce_operator_to(1).await?;
            }
            cache.wait_settled(TIMEOUT).await?;
            let (member, node) = apart_from_the_leader(&fixture, &cache, role).await?;
            cache.patch(&json!({ "maintenance": { "paused": is_paused } })).await?;
            cache.wait_settled(TIMEOUT).await?;
            let seconds = seconds_of_failures(&fixture, &cache, "pause", &node).await;
            let taints = kubectl(&["get", "node", &node, "-o", "jsonpath={.spec.taints}"]).await;
            // The pod must come back even without an operator.
            let stopped = fixture.kubernetes.set_operator_running(!is_paused).await;
            node_tool(&fixture.settings.root, &["unpause", &node]).await?;
            stopped?;
            let returned = wait_for("the pod to be ready again", TIMEOUT, || async {
                Ok(if is_ready(&cache.pod(member).await?) { Ok(()) } else { Err("it is not".to_owned()) })
            });
            let returned = returned.await;
            fixture.kubernetes.set_operator_running(true).await?;
            let what = format!("last failure after the {role}'s node froze, paused: {is_paused}");
            record(&fixture.settings, "silent-node", &what, format!("{:.1} s", seconds?))?;
            ensure!(!taints?.contains("unreachable"), "connections failed until Kubernetes noticed the node");
            returned?;
        }
        cache.delete().await
    });
}

#[test]
fn the_standby_takes_over_when_the_leading_operators_node_is_lost() {
    run_test("the_standby_takes_over_when_the_leading_operators_node_is_lost", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_preloaded().await?;
        let cache = &fixture.cache;
        let leader = fixture.kubernetes.leading_operator().await?;
        let node = node_of(&leader).context("the leader has no node")?;
        let operators = fixture.kubernetes.operator_pods().await?;
        ensure!(operators.iter().any(|pod| node_of(pod) != Some(node)), "the operator's pods share {node}");
        let before = cache.ring().await?;
        ensure!(before.members.values().any(|member| member.placement.node == node), "no member runs on {node}");
        let started = Instant::now();
        let seconds = seconds_of_failures(&fixture, cache, "kill", node).await?;
        record(&fixture.settings, "lose-leader", "last failure at any address", format!("{seconds:.1} s"))?;
        wait_for("the lost copies to be replaced", TIMEOUT, || async {
            let ring = cache.ring().await?;
            let is_left = ring.members.values().any(|member| member.is_active() && member.placement.node == node);
            Ok(if is_left || ring.fewest_copies() < 2 { Err("they are not".to_owned()) } else { Ok(()) })
        })
        .await?;
        record(
            &fixture.settings,
            "lose-leader",
            "copies replaced after",
            format!("{} s", started.elapsed().as_secs()),
        )?;
        node_tool(&fixture.settings.root, &["start", node]).await?;
        cache.wait_settled(TIMEOUT).await?;
        fixture.preload("check").await
    });
}

/// A copy on another node than the leading operator's, with that node. The copy is given this role.
async fn apart_from_the_leader(fixture: &Fixture, cache: &Cache, role: &str) -> Result<(MemberId, String)> {
    let leader = fixture.kubernetes.leading_operator().await?;
    let (primary, replica) = cache.primary_and_replica(0).await?;
    let is_beside = node_of(&cache.pod(primary).await?) == node_of(&leader);
    let (chosen, other) = if is_beside { (replica, primary) } else { (primary, replica) };
    let wanted = if role == "primary" { chosen } else { other };
    if wanted != primary {
        cache.promote(wanted).await?;
    }
    Ok((chosen, node_of(&cache.pod(chosen).await?).context("the pod has no node")?.to_owned()))
}

/// Pauses or kills a node. Returns for how many seconds new connections to the cluster's Service or to one of its
/// stable addresses kept failing.
async fn seconds_of_failures(fixture: &Fixture, cache: &Cache, action: &str, node: &str) -> Result<f64> {
    let service =
        kubectl(&["-n", NAMESPACE, "get", "service", &cache.name, "-o", "jsonpath={.spec.clusterIP}"]).await?;
    let ring = cache.ring().await?;
    let pod = fixture.ledger_pod(&[node]).await?;
    let mut command = vec!["-n", NAMESPACE, "exec", &pod, "--", "/usr/bin/python3", "-c", CLIENT, &service];
    command.extend(ring.stable_addresses.addresses.hosts.values().flatten().map(String::as_str));
    let event = async {
        // The client has to start first.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let at = SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64();
        node_tool(&fixture.settings.root, &[action, node]).await.map(|_| at)
    };
    let (last_failure, at) = tokio::try_join!(kubectl(&command), event)?;
    Ok(last_failure.trim().parse::<f64>()? - at)
}
