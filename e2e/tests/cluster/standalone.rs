//! Runs the node's image without arguments, as `docker run` does.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::kubernetes::{is_ready, restarts_of};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run_with_input, wait_for};
use serde_json::json;

use crate::run_test;
use crate::volumes::{self, CLASSES, Medium};

const NAME: &str = "standalone";
const TIMEOUT: Duration = Duration::from_secs(120);

/// Expects the keys of all earlier rounds, and adds one. Only the client port may be open.
const CLIENT: &str = "
import socket, sys, time
sys.path.insert(0, '/clients/python')
import redis
host, round = sys.argv[1], int(sys.argv[2])
cache = redis.Redis(host, socket_timeout=30)
assert cache.lrange('rounds', 0, -1) == [b'%d' % it for it in range(round)], cache.lrange('rounds', 0, -1)
assert [port for port in (6378, 6379, 7379, 8379) if socket.socket().connect_ex((host, port)) == 0] == [6379]
cache.rpush('rounds', round)
# A write reaches the disk within two seconds.
time.sleep(3 if round == 0 else 0)
";

#[test]
fn the_image_serves_without_arguments_and_keeps_its_data_through_both_signals() {
    run_test("the_image_serves_without_arguments_and_keeps_its_data_through_both_signals", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_ledgers().await?;
        remove().await?;
        volumes::create_volumes(&fixture, &CLASSES[..1], Medium::Folders, 1).await?;
        create(&fixture).await?;
        let first = use_server(&fixture, 0, 0).await?;

        fixture.kubernetes.signal(&fixture.settings, &first, "KILL").await?;
        use_server(&fixture, 1, 1).await?;

        let began = Instant::now();
        kubectl(&["-n", NAMESPACE, "delete", "pod", NAME]).await?;
        ensure!(began.elapsed() < TIMEOUT, "the server ignored SIGTERM");
        create(&fixture).await?;
        let second = use_server(&fixture, 2, 0).await?;
        ensure!(address_of(&first)? != address_of(&second)?, "the pod has the same address");
        remove().await
    });
}

async fn create(fixture: &Fixture) -> Result<()> {
    let mut spec = fixture.restricted_pod(NAME);
    spec["terminationGracePeriodSeconds"] = json!(TIMEOUT.as_secs());
    spec["securityContext"]["fsGroup"] = json!(65_532);
    spec["volumes"] = json!([{ "name": "data", "persistentVolumeClaim": { "claimName": NAME } }]);
    let container = &mut spec["containers"][0];
    container["image"] = json!(fixture.settings.node_image);
    container["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
    container["readinessProbe"] = json!({ "exec": { "command": ["/ringmaster-node", "health"] }, "periodSeconds": 1 });
    let claim = json!({
        "storageClassName": CLASSES[0], "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } },
    });
    let items = [("PersistentVolumeClaim", claim), ("Pod", spec)]
        .map(|(kind, spec)| json!({ "apiVersion": "v1", "kind": kind, "metadata": { "name": NAME }, "spec": spec }));
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string();
    run_with_input("kubectl", &["-n", NAMESPACE, "apply", "-f", "-"], &list).await.map(drop)
}

/// Waits for the pod to be ready after this many restarts, and runs the client.
async fn use_server(fixture: &Fixture, round: u32, restarts: i32) -> Result<Pod> {
    let pod = wait_for("the server", TIMEOUT, || async {
        let pod = fixture.kubernetes.pods().get(NAME).await?;
        let is_serving = is_ready(&pod) && restarts_of(&pod) == restarts;
        Ok(if is_serving { Ok(pod) } else { Err(format!("{:?}", pod.status)) })
    })
    .await?;
    let (client, round) = (fixture.ledger_pod(&[]).await?, round.to_string());
    let python = ["-n", NAMESPACE, "exec", &client, "--", "/usr/bin/python3", "-c", CLIENT, address_of(&pod)?, &round];
    kubectl(&python).await?;
    Ok(pod)
}

fn address_of(pod: &Pod) -> Result<&str> {
    pod.status.as_ref().and_then(|status| status.pod_ip.as_deref()).context("the pod has no address")
}

async fn remove() -> Result<()> {
    kubectl(&["-n", NAMESPACE, "delete", "pod,persistentvolumeclaim", NAME, "--ignore-not-found"]).await?;
    volumes::delete_volumes().await
}
