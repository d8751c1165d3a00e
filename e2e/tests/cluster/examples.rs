//! Applies every manifest in `docs/examples` to a real API server, and has it check those in the manual's text.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::tools::{kubectl, run, try_run, wait_for};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::run_test;

/// The examples get their own namespace, because one has the name of the cluster that other tests share.
const NAMESPACE: &str = "ringmaster-examples";

#[test]
fn every_example_is_accepted_and_can_be_deleted() {
    run_test("every_example_is_accepted_and_can_be_deleted", |fixture| async move {
        fixture.ensure_operator().await?;
        let files: Vec<_> =
            std::fs::read_dir(fixture.settings.root.join("docs/examples"))?.collect::<Result<_, _>>()?;
        ensure!(!files.is_empty(), "there are no examples");
        kubectl(&["create", "namespace", NAMESPACE]).await?;
        let outcome = async {
            for file in &files {
                let path = file.path().to_string_lossy().into_owned();
                create_and_delete(&path).await.context(path)?;
            }
            Ok(())
        };
        let outcome = outcome.await;
        // Without its CacheCluster a member stops at once, and does not wait for a replacement.
        kubectl(&["-n", NAMESPACE, "delete", "cacheclusters", "--all"]).await?;
        kubectl(&["delete", "namespace", NAMESPACE, "--timeout=180s"]).await?;
        outcome
    });
}

#[test]
fn every_manifest_in_the_manual_is_accepted() {
    run_test("every_manifest_in_the_manual_is_accepted", |fixture| async move {
        fixture.ensure_operator().await?;
        let root = &fixture.settings.root;
        let crd: Value = serde_yaml::from_str(&std::fs::read_to_string(root.join("crds/cachecluster.yaml"))?)?;
        let fields = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"];
        let pages = run("find", &[&root.join("docs").to_string_lossy(), "-name", "*.md"]).await?;
        let mut checked = 0;
        let mut refusals = Vec::new();
        for page in pages.lines().map(Path::new).chain([root.join("README.md").as_path()]) {
            for manifest in yaml_in(page)?.into_iter().filter_map(|document| as_manifest(document, fields)) {
                let apply = ["-n", "default", "apply", "--dry-run=server", "--validate=strict", "-f", "-"];
                let (status, _, error) = try_run("kubectl", &apply, &manifest.to_string()).await?;
                refusals.extend((status != 0).then(|| format!("{}: {error}", page.display())));
                checked += 1;
            }
        }
        ensure!(checked > 30, "only {checked} manifests were found");
        ensure!(refusals.is_empty(), "{}", refusals.concat());
        Ok(())
    });
}

/// The documents in a page's YAML blocks.
fn yaml_in(page: &Path) -> Result<Vec<Value>> {
    let text = std::fs::read_to_string(page)?;
    let blocks = text.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
    let documents = blocks.flat_map(serde_yaml::Deserializer::from_str).map(Value::deserialize);
    documents.collect::<Result<_, _>>().with_context(|| page.display().to_string())
}

/// One of our resources as it is, or a CacheCluster around some fields of its spec. `None` for any other document.
fn as_manifest(document: Value, spec_fields: &Value) -> Option<Value> {
    const API_VERSION: &str = "cache.ringmaster.dev/v1alpha1";
    if let Some(version) = document["apiVersion"].as_str() {
        return (version == API_VERSION).then_some(document);
    }
    let shown = document.get("spec").unwrap_or(&document).as_object()?;
    let mut spec = json!({ "shards": 1, "copies": 2 });
    spec.as_object_mut()?.extend(shown.clone());
    let manifest =
        json!({ "apiVersion": API_VERSION, "kind": "CacheCluster", "metadata": { "name": "manual" }, "spec": spec });
    shown.keys().any(|name| spec_fields.get(name).is_some()).then_some(manifest)
}

async fn create_and_delete(path: &str) -> Result<()> {
    kubectl(&["-n", NAMESPACE, "apply", "--validate=strict", "-f", path]).await?;
    // The operator validates the spec again, and creates members only if it is valid.
    wait_for("the operator to create members", Duration::from_secs(60), || async {
        let list = kubectl(&["-n", NAMESPACE, "get", "cacheclusters", "-o", "json"]).await?;
        let list: Value = serde_json::from_str(&list)?;
        let status = &list["items"][0]["status"];
        Ok(if status["members"][0].is_object() { Ok(()) } else { Err(status.to_string()) })
    })
    .await?;
    kubectl(&["-n", NAMESPACE, "delete", "-f", path, "--timeout=120s"]).await?;
    Ok(())
}
