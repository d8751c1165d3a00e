//! Tests a team that has `edit` rights in one namespace, under the platform's rules: a required pod label, a quota, and
//! an operator that watches only this namespace.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::{Cache, condition};
use ringmaster_e2e::fixture::{Fixture, LINGER_S};
use ringmaster_e2e::settings::OPERATOR_NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run, run_with_input, try_run, wait_for};
use serde_json::{Value, json};

use crate::run_test;

const TEAM: &str = "ringmaster-e2e-team";
const RULES: &str = include_str!("tenants/namespace.yaml");
const MONITORING: &str = include_str!("tenants/monitoring.yaml");

#[test]
fn a_team_runs_a_cluster_under_a_policy_and_a_quota() {
    run_test("a_team_runs_a_cluster_under_a_policy_and_a_quota", |fixture| async move {
        fixture.ensure_operator().await?;
        let result = run_as_team(&fixture).await;
        // Restore the default installation, because the other tests need the operator to watch their namespace.
        kubectl(&["-n", TEAM, "delete", "cacheclusters", "--all", "--wait"]).await?;
        run_with_input("kubectl", &["delete", "--ignore-not-found", "-f", "-"], RULES).await?;
        fixture.install(&fixture.settings.chart(), &[]).await?;
        run_with_input("kubectl", &["delete", "--ignore-not-found", "-f", "-"], MONITORING).await?;
        fixture.kubernetes.wait_for_operator().await?;
        result
    });
}

async fn run_as_team(fixture: &Fixture) -> Result<()> {
    for manifest in [RULES, MONITORING] {
        run_with_input("kubectl", &["apply", "-f", "-"], manifest).await?;
    }
    let watched = format!("watchNamespaces={{{TEAM}}}");
    let values = ["--set", &watched, "--set", "monitoring.enabled=true"];
    validate_chart(fixture, &values).await?;
    fixture.install(&fixture.settings.chart(), &values).await?;
    let monitors = ["servicemonitors", "podmonitors", "prometheusrules"];
    for kind in monitors {
        let found = kubectl(&["-n", OPERATOR_NAMESPACE, "get", kind, "-o", "name"]).await?;
        ensure!(found.lines().count() == 1, "{kind}: {found}");
    }
    // A cluster in a namespace in which this operator has no rights.
    let elsewhere = Cache::new(&fixture.kubernetes, "elsewhere");
    elsewhere.apply(&json!({ "shards": 1, "copies": 2 })).await?;

    let maintenance = json!({ "lingerSeconds": LINGER_S });
    let mut spec = json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" }, "maintenance": maintenance });
    apply(&spec).await?;
    // The condition must quote the policy's demand, and name the field that fixes it.
    let message = wait_for_condition("Degraded", "True").await?;
    ensure!(message.contains("every pod needs the label team") && message.contains("spec.pod.labels"), "{message}");
    spec["pod"] = json!({ "labels": { "team": "shop" } });
    apply(&spec).await?;
    wait_settled().await?;
    run_client(fixture, "made").await?;
    spec["pod"]["annotations"] = json!({ "e2e.ringmaster.dev/rolled": "true" });
    apply(&spec).await?;
    wait_settled().await?;
    run_client(fixture, "rolled").await?;

    let ignored = elsewhere.object().await?;
    ensure!(
        ignored["status"]["observedGeneration"] == 0,
        "the operator looks after a namespace that it was not given: {ignored:#}"
    );
    kubectl(&["-n", ringmaster_e2e::settings::NAMESPACE, "delete", "cacheclusters", "elsewhere"]).await?;
    let (code, ..) = try_run("kubectl", &["--as=dev", "get", "cacheclusters", "--all-namespaces"], "").await?;
    ensure!(code != 0, "the team sees other namespaces");
    // The pods are deleted first. They must not spend their ten-minute grace period waiting for spares that can no
    // longer be created.
    kubectl(&["delete", "namespace", TEAM, "--timeout=90s"]).await?;
    Ok(())
}

/// Validates the chart's objects strictly, because `helm install` ignores unknown fields.
async fn validate_chart(fixture: &Fixture, values: &[&str]) -> Result<()> {
    let folder = fixture.settings.chart().folder;
    let folder = folder.to_string_lossy();
    let render = ["template", "ringmaster", &folder, "-n", OPERATOR_NAMESPACE, "--set", "crds.install=false"];
    let rendered = run("helm", &[&render, values].concat()).await?;
    // Pass no namespace, or kubectl would refuse the roles in other namespaces.
    let create = ["create", "--dry-run=server", "--validate=strict", "-f", "-"];
    let (_, _, errors) = try_run("kubectl", &create, &rendered).await?;
    // The objects of the installed release already exist.
    let refused: Vec<&str> = errors.lines().filter(|line| !line.contains("already exists")).collect();
    ensure!(refused.is_empty(), "{refused:#?}");
    Ok(())
}

/// Runs kubectl as a developer on the team.
async fn as_dev(arguments: &[&str], input: &str) -> Result<String> {
    run_with_input("kubectl", &[&["--as=dev", "-n", TEAM], arguments].concat(), input).await
}

async fn apply(spec: &Value) -> Result<()> {
    let version = "cache.ringmaster.dev/v1alpha1";
    let metadata = json!({ "name": "sessions" });
    let manifest = json!({ "apiVersion": version, "kind": "CacheCluster", "metadata": metadata, "spec": spec });
    as_dev(&["apply", "-f", "-"], &manifest.to_string()).await.map(drop)
}

async fn object() -> Result<Value> {
    Ok(serde_json::from_str(&as_dev(&["get", "cachecluster", "sessions", "-o", "json"], "").await?)?)
}

/// Waits until a condition has the given status, and returns its message.
async fn wait_for_condition(kind: &str, status: &str) -> Result<String> {
    wait_for(&format!("{kind}={status} of the team's cluster"), Duration::from_secs(120), || async {
        let object = object().await?;
        let found = condition(&object, kind).filter(|found| found["status"] == status);
        Ok(found.map(|found| found["message"].to_string()).ok_or_else(|| format!("{}", object["status"]["conditions"])))
    })
    .await
}

async fn wait_settled() -> Result<()> {
    wait_for("the team's cluster to settle", Duration::from_secs(240), || async {
        let object = object().await?;
        let is = |kind: &str, status: &str| condition(&object, kind).is_some_and(|found| found["status"] == status);
        let is_observed = object["status"]["observedGeneration"] == object["metadata"]["generation"];
        let is_settled = is_observed && is("Ready", "True") && is("Redundant", "True") && is("Progressing", "False");
        Ok(if is_settled { Ok(()) } else { Err(format!("{}", object["status"]["conditions"])) })
    })
    .await
}

/// Runs a client in the team's namespace, which writes for some seconds and reads everything back.
async fn run_client(fixture: &Fixture, prefix: &str) -> Result<()> {
    let mut pod = fixture.restricted_pod("client");
    pod["restartPolicy"] = json!("Never");
    let container = &mut pod["containers"][0];
    // Use a new prefix, or the ledger would mistake the keys of an earlier run for its own.
    let keys = format!("--keys-prefix={prefix}");
    container["command"] =
        json!(["python3", "/clients/python/ledger.py", "--host=sessions", "--seconds=3", "--rate=100", keys]);
    container["resources"] = json!({ "requests": { "memory": "64Mi" }, "limits": { "memory": "64Mi" } });
    let metadata = json!({ "name": "client", "labels": { "team": "shop" } });
    let manifest = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod });
    as_dev(&["create", "-f", "-"], &manifest.to_string()).await?;
    as_dev(&["wait", "pod/client", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=60s"], "").await?;
    let logs = as_dev(&["logs", "client"], "").await?;
    as_dev(&["delete", "pod", "client", "--wait"], "").await?;
    let summary: Value = serde_json::from_str(logs.lines().last().context("the client said nothing")?)?;
    let is_good = summary["errors"] == 0 && summary["lost"] == 0 && summary["verified"].as_u64() > Some(0);
    ensure!(is_good, "{summary}");
    Ok(())
}
