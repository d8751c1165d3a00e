//! Tests a bucket from `kubectl apply` to its deletion, as a tenant sees it from another pod. `buckets/client.py` plays
//! the tenant.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Secret;
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run_with_input, wait_for};
use serde_json::{Value, json};

use crate::resources::Resources;
use crate::run_test;

const CLUSTER: &str = "customers";
const BUCKETS: Resources = Resources { kind: "CacheBucket", cluster: CLUSTER };
const CLIENT: &str = include_str!("buckets/client.py");
const TIMEOUT: Duration = Duration::from_secs(45);

/// Host, user and password, from a bucket's Secret.
pub(crate) type Credential = [String; 3];

#[test]
fn buckets_have_their_own_keys_credentials_and_limits() {
    run_test("buckets_have_their_own_keys_credentials_and_limits", |fixture| async move {
        fixture.ensure_operator().await?;
        fixture.ensure_ledgers().await?;
        let cache = Cache::new(&fixture.kubernetes, CLUSTER);
        clear(&cache).await?;
        let auth = admin_password().await?;
        // Apply the bucket before its cluster, as can happen with a folder of manifests.
        BUCKETS.apply("blog", json!({ "memory": "1Mi", "requestsPerSecond": 100, "memcached": "Open" })).await?;
        wait_for_state("blog", "ClusterMissing").await?;
        cache.apply(&json!({ "shards": 2, "copies": 2, "memory": { "max": "64Mi" }, "auth": auth })).await?;
        check_validation().await?;
        cache.wait_settled(Duration::from_secs(120)).await?;
        wait_for_state("blog", "Served").await?;
        let before = processes(&cache.pods().await?);
        check_lifecycle(&fixture, &cache).await?;
        ensure!(processes(&cache.pods().await?) == before, "a bucket has replaced or restarted a member");
        clear(&cache).await
    });
}

/// Creates the Secret with a cluster's admin password, and returns the `auth` field that refers to it.
pub(crate) async fn admin_password() -> Result<Value> {
    let admin = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": { "name": "customers-admin", "namespace": NAMESPACE },
        "stringData": { "password": "admin-password" },
    });
    run_with_input("kubectl", &["apply", "-f", "-"], &admin.to_string()).await?;
    Ok(json!({ "passwordSecret": { "name": "customers-admin" } }))
}

async fn check_lifecycle(fixture: &Fixture, cache: &Cache) -> Result<()> {
    let pod = fixture.ledger_pod(&[]).await?;
    let spec = json!({ "memory": "32Mi", "ttl": { "default": "1h", "max": "24h" } });
    let started = Instant::now();
    BUCKETS.apply("shop", spec.clone()).await?;
    wait_for_state("shop", "Served").await?;
    let served = started.elapsed();
    let shop = credential("shop").await?;
    client(&pod, "reach", &[&shop]).await?;
    let took = format!(
        "Ready after {:.1} s, answered in another pod after {:.1} s",
        served.as_secs_f64(),
        started.elapsed().as_secs_f64()
    );
    record(&fixture.settings, "buckets", "from kubectl apply", took)?;

    let blog = credential("blog").await?;
    client(&pod, "reach", &[&blog]).await?;
    client(&pod, "use", &[&shop, &blog]).await?;
    record(
        &fixture.settings,
        "buckets",
        "median of a GET over HTTP",
        client(&pod, "limits", &[&shop, &blog]).await?.trim(),
    )?;
    BUCKETS.apply("greedy", json!({ "memory": "1Gi" })).await?;
    wait_for_state("greedy", "NoRoom").await?;

    // The operator reads Secrets and counts keys every 30 s, and immediately after the resource changes.
    kubectl(&["-n", NAMESPACE, "delete", "secret", "shop"]).await?;
    kubectl(&["-n", NAMESPACE, "annotate", "--overwrite", "cachebucket", "shop", "exchanged=1"]).await?;
    let renewed = credential("shop").await?;
    ensure!(renewed != shop, "the new Secret has the old password");
    client(&pod, "exchanged", &[&shop, &renewed]).await?;
    wait_for("the status to count the keys", TIMEOUT, || async {
        let status = object("shop").await?["status"].clone();
        Ok(if status["keys"].as_i64() >= Some(20) { Ok(()) } else { Err(format!("it is {status}")) })
    })
    .await?;

    delete("shop").await?;
    wait_for("all members to be rid of its keys", TIMEOUT, || async {
        for pod in cache.pods().await?.keys() {
            let buckets = cache.status_of(pod).await?.buckets;
            if buckets.len() > 1 {
                return Ok(Err(format!("{pod} holds {buckets:?}")));
            }
        }
        Ok(Ok(()))
    })
    .await?;
    BUCKETS.apply("shop", spec).await?;
    wait_for_state("shop", "Served").await?;
    client(&pod, "replaced", &[&renewed, &credential("shop").await?]).await.map(drop)
}

/// Checks that the API server refuses invalid buckets with the right messages.
async fn check_validation() -> Result<()> {
    let wrong = [
        ("tiny", json!({ "memory": "1Ki" }), "at least 1Mi"),
        ("daily", json!({ "ttl": { "max": "1d" } }), "such as 90s"),
        ("default", json!({}), "not be default"),
        (CLUSTER, json!({}), "must differ from spec.cluster"),
        ("blog", json!({ "cluster": "sessions" }), "cannot be changed"),
    ];
    for (name, spec, message) in wrong {
        BUCKETS.ensure_refused(name, spec, message).await?;
    }
    Ok(())
}

async fn object(name: &str) -> Result<Value> {
    Ok(serde_json::from_str(&kubectl(&["-n", NAMESPACE, "get", "cachebucket", name, "-o", "json"]).await?)?)
}

pub(crate) async fn wait_for_state(name: &str, expected: &str) -> Result<()> {
    wait_for(&format!("the bucket {name} to be {expected}"), TIMEOUT, || async {
        let status = object(name).await?["status"].clone();
        Ok(if status["state"] == expected { Ok(()) } else { Err(format!("its status is {status}")) })
    })
    .await
}

pub(crate) async fn credential(name: &str) -> Result<Credential> {
    let text = wait_for(&format!("the Secret {name}"), TIMEOUT, || async {
        Ok(Ok(kubectl(&["-n", NAMESPACE, "get", "secret", name, "-o", "json"]).await?))
    })
    .await?;
    let data = serde_json::from_str::<Secret>(&text)?.data.unwrap_or_default();
    let entry = |key: &str| -> Result<String> {
        Ok(String::from_utf8(data.get(key).with_context(|| format!("the Secret {name} has no {key}"))?.0.clone())?)
    };
    Ok([entry("host")?, entry("username")?, entry("password")?])
}

/// Runs one step of the tenant's script, and returns its output.
pub(crate) async fn client(pod: &str, step: &str, buckets: &[&Credential]) -> Result<String> {
    let mut arguments = vec!["-n", NAMESPACE, "exec", "-i", pod, "--", "/usr/bin/python3", "-", step];
    arguments.extend(buckets.iter().flat_map(|credential| credential.iter()).map(String::as_str));
    run_with_input("kubectl", &arguments, CLIENT).await
}

/// Deletes a bucket, and waits until its Service and its Secret are deleted too.
pub(crate) async fn delete(name: &str) -> Result<()> {
    kubectl(&["-n", NAMESPACE, "delete", "cachebucket", name, "--ignore-not-found"]).await?;
    let service = format!("service/{name}");
    let secret = format!("secret/{name}");
    wait_for(&format!("the objects of the bucket {name} to go"), TIMEOUT, || async {
        let left = kubectl(&["-n", NAMESPACE, "get", &service, &secret, "--ignore-not-found", "-o", "name"]).await?;
        Ok(if left.trim().is_empty() { Ok(()) } else { Err(format!("there is {left}")) })
    })
    .await
}

async fn clear(cache: &Cache) -> Result<()> {
    for name in ["shop", "blog", "greedy"] {
        delete(name).await?;
    }
    cache.delete().await
}
