//! Tests the smallest pair, with a sidecar, Service annotations and a NetworkPolicy. The network of `e2e/cluster`
//! enforces no policies, so this only shows that the API server accepts the policy, and that the policy is updated with
//! the resource.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::settings::{NAMESPACE, OPERATOR_NAMESPACE};
use ringmaster_e2e::tools::{kubectl, run_with_input, try_run, wait_for};
use serde_json::{Value, json};

use crate::run_test;

const NAME: &str = "smallest";
const TIMEOUT: Duration = Duration::from_secs(120);
const ADMISSION: &str = include_str!("smallest/affinity.yaml");

/// Eight clients write 15 times `memory.max`. Only keys with a TTL may be evicted, and all others must survive.
const LOAD: &str = "
import sys
from concurrent.futures import ThreadPoolExecutor
sys.path.insert(0, '/clients/python')
import redis
cache = redis.Redis(sys.argv[1], socket_timeout=30)
def write(client):
    for batch in range(150):
        size = (1000, 4000, 20000)[batch // 50]
        pipeline = cache.pipeline(transaction=False)
        for key in range(210000 // size):
            pipeline.set(f'{client}:{batch}:{key}', b'x' * size, ex=3600)
        pipeline.set(f'kept:{client}:{batch}', batch).execute()
list(ThreadPoolExecutor(8).map(write, range(8)))
for client in range(8):
    assert cache.mget([f'kept:{client}:{batch}' for batch in range(150)]) == [b'%d' % batch for batch in range(150)]
assert 1200 + 400 < cache.dbsize() < 20000, cache.dbsize()
";

#[test]
fn the_smallest_pair_serves_within_its_requests_and_survives_bad_sidecars() {
    run_test("the_smallest_pair_serves_within_its_requests_and_survives_bad_sidecars", |fixture| async move {
        fixture.ensure_operator().await?;
        fixture.ensure_ledgers().await?;
        let cache = Cache::new(&fixture.kubernetes, NAME);
        cache.delete().await?;
        deny_affinity().await?;
        cache.apply(&spec(&fixture)).await?;
        let settled = cache.wait_settled(TIMEOUT).await;
        run_with_input("kubectl", &["delete", "-f", "-"], ADMISSION).await?;
        settled?;
        let before = processes(&cache.pods().await?);

        let client = fixture.ledger_pod(&[]).await?;
        kubectl(&["-n", NAMESPACE, "exec", &client, "--", "/usr/bin/python3", "-c", LOAD, NAME]).await?;
        check_within_requests(&fixture, &cache).await?;
        check_network_objects(&cache).await?;
        for (sidecar, reason, expected) in [
            (json!({ "name": "agent", "imag": "a" }), "InvalidSpec", "unknown field imag"),
            (
                json!({ "name": "agent", "image": "localhost/none:1", "imagePullPolicy": "Never" }),
                "SidecarNotStarted",
                "container agent",
            ),
        ] {
            cache.patch(&json!({ "pod": { "sidecars": [sidecar] } })).await?;
            wait_for(reason, TIMEOUT, || async {
                let conditions = cache.object().await?["status"]["conditions"].to_string();
                Ok(if conditions.contains(reason) && conditions.contains(expected) { Ok(()) } else { Err(conditions) })
            })
            .await?;
        }
        cache.patch(&json!({ "pod": spec(&fixture)["pod"] })).await?;
        cache.wait_settled(TIMEOUT).await?;
        let after = processes(&cache.pods().await?);
        ensure!(before == after, "members were restarted or replaced: {before:?} -> {after:?}");
        cache.delete().await
    });
}

fn spec(fixture: &Fixture) -> Value {
    let mounts = json!([{ "name": "scratch", "mountPath": "/scratch" }]);
    json!({
        "shards": 1, "copies": 2, "clusterMode": false,
        "memory": { "max": "16Mi", "clients": "64Mi", "policy": "volatile-lru" },
        "maintenance": { "lingerSeconds": 1 },
        "networkPolicy": { "monitoring": [{ "ipBlock": { "cidr": "0.0.0.0/0" } }] },
        "service": { "annotations": { "example.com/owner": "shop" } },
        "pod": {
            "sidecars": [{ "name": "agent", "image": fixture.settings.ledger_image, "volumeMounts": mounts }],
            "volumes": [{ "name": "scratch", "emptyDir": {} }],
            "volumeMounts": mounts,
            "env": [{ "name": "RINGMASTER_CONNECTIONS_MAX", "value": "500" }],
            "securityContext": { "runAsUser": 1000 },
        },
    })
}

/// Applies the admission policy, and returns once it is enforced.
async fn deny_affinity() -> Result<()> {
    run_with_input("kubectl", &["apply", "-f", "-"], ADMISSION).await?;
    let labels = json!({ "app.kubernetes.io/instance": NAME, "ringmaster.dev/shard": "witness" });
    let pod = json!({ "affinity": { "podAntiAffinity": {} }, "containers": [{ "name": "a", "image": "a" }] });
    let stateful_set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": "trial", "labels": labels },
        "spec": { "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": pod } },
    });
    wait_for("the admission policy", TIMEOUT, || async {
        let create = ["-n", NAMESPACE, "create", "--dry-run=server", "-f", "-"];
        let (_, _, error) = try_run("kubectl", &create, &stateful_set.to_string()).await?;
        Ok(if error.contains("too little CPU") { Ok(()) } else { Err(error) })
    })
    .await
}

async fn check_within_requests(fixture: &Fixture, cache: &Cache) -> Result<()> {
    let mut total_mib = 0.0;
    for (name, pod) in cache.pods().await? {
        let pod = json!(pod);
        ensure!(pod["status"]["initContainerStatuses"][0]["started"] == true, "{name} runs no sidecar");
        let request = pod["spec"]["containers"][0]["resources"]["requests"]["memory"].as_str().context("no request")?;
        let request_mib: f64 = request.trim_end_matches("Mi").parse()?;
        // The allocator keeps freed memory for a moment.
        let resident_mib = wait_for(&format!("{name} to fit into {request}"), TIMEOUT, || async {
            let metrics = cache.http_get(&name, "metrics").await?;
            let resident = metrics.lines().find_map(|line| line.strip_prefix("ringmaster_memory_resident_bytes "));
            let resident_mib = resident.context("no resident memory")?.parse::<f64>()? / f64::from(1 << 20);
            Ok(if resident_mib <= request_mib {
                Ok(resident_mib)
            } else {
                Err(format!("it holds {resident_mib:.0}Mi"))
            })
        })
        .await?;
        record(&fixture.settings, NAME, &name, format!("{resident_mib:.0}Mi resident of {request} requested"))?;
        total_mib += request_mib;
    }
    ensure!(total_mib <= 272.0, "the pair requests {total_mib}Mi");
    Ok(())
}

async fn check_network_objects(cache: &Cache) -> Result<()> {
    let get = [
        "-n",
        NAMESPACE,
        "get",
        "networkpolicy/smallest-members",
        "service/smallest",
        "--ignore-not-found",
        "-o",
        "yaml",
    ];
    let expected = [&format!("kubernetes.io/metadata.name: {OPERATOR_NAMESPACE}"), "example.com/owner: shop"];
    let objects = kubectl(&get).await?;
    ensure!(expected.iter().all(|line| objects.contains(line)), "{objects}");
    cache.patch(&json!({ "networkPolicy": null, "service": null })).await?;
    wait_for("the policy and the annotation to be removed", TIMEOUT, || async {
        let objects = kubectl(&get).await?;
        Ok(if expected.iter().any(|line| objects.contains(line)) { Err(objects) } else { Ok(()) })
    })
    .await
}
