//! Tests a namespace that is copied while its original runs, and a cluster that is deleted with `--cascade=orphan` and
//! applied again.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run_with_input, wait_for};
use serde_json::{Value, json};

use crate::run_test;

const COPY: &str = "ringmaster-e2e-copy";
const KEYS: u64 = 1_000;
const TIMEOUT: Duration = Duration::from_secs(180);

#[test]
fn a_copied_namespace_and_an_orphaned_cluster_cost_no_data() {
    run_test("a_copied_namespace_and_an_orphaned_cluster_cost_no_data", |fixture| async move {
        fixture.delete_clusters_except(&[]).await?;
        fixture.ensure_ledgers().await?;
        let cache = Cache::new(&fixture.kubernetes, "copied");
        let spec =
            json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" }, "maintenance": { "lingerSeconds": 1 } });
        cache.apply(&spec).await?;
        cache.wait_settled(TIMEOUT).await?;
        fixture.preload_other(&cache, KEYS, "load").await?;

        copy_namespace(&cache).await?;
        wait_for("the copy to explain its problem", TIMEOUT, || async {
            let message =
                kubectl(&["-n", COPY, "get", "cachecluster", "copied", "-o=jsonpath={.status.message}"]).await?;
            Ok(if message.contains("restored or copied") { Ok(()) } else { Err(message) })
        })
        .await?;
        for member in 1..=3 {
            let path = format!("/api/v1/namespaces/{COPY}/pods/copied-{member}-0:8379/proxy/v1/status");
            let status = || async { Ok(kubectl(&["get", "--raw", &path]).await.map_err(|error| error.to_string())) };
            wait_for("a copied member to start", TIMEOUT, status).await?;
            tokio::time::sleep(Duration::from_secs(2)).await;
            let status: Value = serde_json::from_str(&wait_for("its status", TIMEOUT, status).await?)?;
            ensure!(status["ringEpoch"].is_null(), "a copied member has joined the original's ring: {status}");
        }
        kubectl(&["delete", "namespace", COPY, "--timeout=120s"]).await?;

        // Check that deleting the copy did not disband the original: disbanded members would exit without waiting for
        // their spares.
        kubectl(&["-n", NAMESPACE, "delete", "pods", "-l", &crate::volumes::selector_of(&cache), "--timeout=180s"])
            .await?;
        cache.wait_settled(TIMEOUT).await?;
        fixture.preload_other(&cache, KEYS, "check").await?;

        kubectl(&["-n", NAMESPACE, "delete", "cachecluster", "copied", "--cascade=orphan"]).await?;
        cache.apply(&spec).await?;
        let command = wait_for("the new cluster to name the orphans", TIMEOUT, || async {
            let message = cache.object().await?["status"]["message"].to_string();
            let command = message.split('`').find_map(|part| part.strip_prefix("kubectl delete ")).map(str::to_owned);
            Ok(command.ok_or(message))
        })
        .await?;
        fixture.preload_other(&cache, KEYS, "check").await?;
        kubectl(&["delete"].into_iter().chain(command.split(' ')).collect::<Vec<_>>()).await?;
        cache.wait_settled(TIMEOUT).await?;
        cache.delete().await?;
        kubectl(&["-n", NAMESPACE, "delete", "secrets", "-l", &crate::volumes::selector_of(&cache)]).await.map(drop)
    });
}

/// Copies a cluster and its objects as a backup tool does: without UIDs, owners and statuses.
async fn copy_namespace(cache: &Cache) -> Result<()> {
    let selector = crate::volumes::selector_of(cache);
    let listed =
        kubectl(&["-n", NAMESPACE, "get", "secrets,services,statefulsets", "-l", &selector, "-o=json"]).await?;
    let listed: Value = serde_json::from_str(&listed)?;
    let mut items = listed["items"].as_array().context("no list")?.clone();
    items.push(cache.object().await?);
    for item in &mut items {
        let metadata = &item["metadata"];
        item["metadata"] = json!({ "name": metadata["name"], "namespace": COPY, "labels": metadata["labels"] });
        item.as_object_mut().context("no object")?.remove("status");
        if let Some(spec) = item.get_mut("spec").and_then(Value::as_object_mut) {
            spec.retain(|field, value| field != "clusterIPs" && (field != "clusterIP" || value == "None"));
        }
    }
    kubectl(&["delete", "namespace", COPY, "--ignore-not-found"]).await?;
    kubectl(&["create", "namespace", COPY]).await?;
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
    run_with_input("kubectl", &["create", "-f", "-"], &list.to_string()).await.map(drop)
}
