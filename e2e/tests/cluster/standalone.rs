//! Runs the node's image as `docker run` and Compose do: without arguments, and with those of Redis's image.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::kubernetes::{is_ready, restarts_of};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run_with_input, wait_for};
use serde_json::{Value, json};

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

/// Writes a key, and prints the memory settings.
const CLIENT_WITH_PASSWORD: &str = "
import sys
sys.path.insert(0, '/clients/python')
import redis
cache = redis.Redis(sys.argv[1], password=sys.argv[2] or None, socket_timeout=30, decode_responses=True)
assert cache.set('key', 'value') and cache.get('key') == 'value'
print(*(cache.config_get(name)[name] for name in ('maxmemory', 'maxmemory-policy')))
";

#[test]
fn the_image_takes_the_commands_and_health_checks_of_redis_and_valkey() {
    run_test("the_image_takes_the_commands_and_health_checks_of_redis_and_valkey", |fixture| async move {
        fixture.ensure_ledgers().await?;
        let cases = [
            ("--requirepass secret --maxmemory-policy noeviction", "secret", "0 noeviction"),
            ("redis-server --appendonly yes --requirepass secret", "secret", "0 noeviction"),
            ("valkey-server --save 60 1 --loglevel warning --maxmemory 128mb", "", "134217728 noeviction"),
            ("redis-server /data/redis.conf", "filed", "1048576 allkeys-lfu"),
        ];
        let file = json!({ "redis.conf": "requirepass filed\nmaxmemory 1mb\nmaxmemory-policy allkeys-lfu\ndir ./\n" });
        let metadata = |name: &str| json!({ "name": name, "labels": { "test": NAME } });
        let mut items =
            vec![json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata(NAME), "data": file })];
        for (number, (arguments, password, _)) in cases.iter().enumerate() {
            let spec = pod_as_redis(&fixture, arguments, password);
            items.push(json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata(&format!("{NAME}-{number}")), "spec": spec }));
        }
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string();
        run_with_input("kubectl", &["-n", NAMESPACE, "apply", "-f", "-"], &list).await?;
        let client = fixture.ledger_pod(&[]).await?;
        for (number, (arguments, password, expected)) in cases.into_iter().enumerate() {
            let name = format!("{NAME}-{number}");
            kubectl(&["-n", NAMESPACE, "wait", "pod", &name, "--for=condition=Ready", "--timeout=120s"]).await?;
            let pod = fixture.kubernetes.pods().get(&name).await?;
            let python = ["-n", NAMESPACE, "exec", &client, "--", "/usr/bin/python3", "-c", CLIENT_WITH_PASSWORD];
            let shown = kubectl(&[&python[..], &[address_of(&pod)?, password]].concat()).await?;
            ensure!(shown.trim() == expected, "{arguments}: {shown}");
        }
        kubectl(&["-n", NAMESPACE, "delete", "pod,configmap", "--selector", &format!("test={NAME}")]).await.map(drop)
    });
}

fn pod_as_redis(fixture: &Fixture, arguments: &str, password: &str) -> Value {
    let mut spec = fixture.restricted_pod(NAME);
    spec["volumes"] = json!([{ "name": "data", "emptyDir": {} }, { "name": "file", "configMap": { "name": NAME } }]);
    let container = &mut spec["containers"][0];
    container["image"] = json!(fixture.settings.node_image);
    container["args"] = json!(arguments.split(' ').collect::<Vec<_>>());
    container["volumeMounts"] = json!([
        { "name": "data", "mountPath": "/data" },
        { "name": "file", "mountPath": "/data/redis.conf", "subPath": "redis.conf" },
    ]);
    container["startupProbe"] =
        json!({ "exec": { "command": ["redis-cli", "ping"] }, "periodSeconds": 1, "failureThreshold": 60 });
    container["readinessProbe"] =
        json!({ "exec": { "command": ["redis-cli", "-e", "-a", password, "ping"] }, "periodSeconds": 1 });
    spec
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
    let client = fixture.ledger_pod(&[]).await?;
    let round = round.to_string();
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
