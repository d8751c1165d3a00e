//! Measures how long a node takes to route a Service to another member: from the selector change, made as the operator
//! makes it, to the first new connection that reaches that member.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Service;
use kube::api::{Api, Patch, PatchParams};
use ringmaster_e2e::applications::CONTROL_PLANE;
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::{Distribution, record};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool};
use serde_json::json;

use super::SETTLE_TIMEOUT;
use crate::run_test;

const SERVICE: &str = "swapped";
const SWAPS: u32 = 8;
/// The time between swaps. It exceeds the one second that kube-proxy waits between updates, and is not a multiple of
/// it.
const SWAP_INTERVAL: Duration = Duration::from_millis(2_300);
/// Time for the client to start and for the Service to get an endpoint.
const STARTUP_TIME: Duration = Duration::from_secs(6);

/// Reconnects in a loop for some seconds, and prints the time whenever a different member replies.
const CLIENT: &str = r"
import socket, sys, time
last, end = None, time.time() + float(sys.argv[2])
while time.time() < end:
    try:
        with socket.create_connection((sys.argv[1], 6379), 0.2) as connection:
            connection.sendall(b'CLUSTER MYID\r\n')
            member = connection.recv(99) or last
    except OSError:
        member = last
    if last and member != last:
        print(time.time())
    last = member
    time.sleep(0.01)
";

#[test]
fn an_address_follows_its_selector_to_another_member() {
    run_test("an_address_follows_its_selector_to_another_member", |fixture| async move {
        fixture.require_node_access()?;
        fixture.delete_clusters_except(&[]).await?;
        let cache = Cache::new(&fixture.kubernetes, "swap");
        cache.apply(&json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" } })).await?;
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        let (primary, replica) = cache.primary_and_replica(0).await?;
        let services = Api::<Service>::namespaced(fixture.kubernetes.client.clone(), NAMESPACE);
        let route_to = async |member| {
            let manifest = json!({
                "apiVersion": "v1", "kind": "Service", "metadata": { "name": SERVICE },
                "spec": {
                    "ports": [{ "port": 6379, "protocol": "TCP" }], "publishNotReadyAddresses": true,
                    "selector": { "statefulset.kubernetes.io/pod-name": cache.pod_name(member) },
                },
            });
            services.patch(SERVICE, &PatchParams::apply("e2e").force(), &Patch::Apply(manifest)).await
        };
        let host = route_to(primary).await?.spec.and_then(|spec| spec.cluster_ip).context("it has no address")?;
        let seconds = (STARTUP_TIME + SWAP_INTERVAL * (SWAPS + 1)).as_secs().to_string();
        let client = ["beside", CONTROL_PLANE, "python3", "-c", CLIENT, &host, &seconds];
        let swap = async {
            tokio::time::sleep(STARTUP_TIME).await;
            let mut patched_s = Vec::new();
            for (_, member) in (0..SWAPS).zip([replica, primary].into_iter().cycle()) {
                patched_s.push(UNIX_EPOCH.elapsed()?.as_secs_f64());
                route_to(member).await?;
                tokio::time::sleep(SWAP_INTERVAL).await;
            }
            Ok::<_, anyhow::Error>(patched_s)
        };
        let (printed, patched_s) = tokio::try_join!(node_tool(&fixture.settings.root, &client), swap)?;
        let switched_s = printed.lines().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
        let delay_ms =
            |patched_s: &f64| Some((switched_s.iter().find(|at_s| *at_s > patched_s)? - patched_s) * 1_000.0);
        let delays_ms =
            Distribution::of(patched_s.iter().filter_map(delay_ms)).context("the address never followed")?;
        record(
            &fixture.settings,
            "addresses",
            "from a changed selector to the first connection that follows it",
            delays_ms,
        )?;
        kubectl(&["-n", NAMESPACE, "delete", "service", SERVICE]).await?;
        cache.delete().await
    });
}
