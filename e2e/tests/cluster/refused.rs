//! Tests that a refused spec stops only its own change: the status stays true, lost copies return, and drains end.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, Fixture};
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, plugin, run, run_with_input, wait_for};
use serde_json::{Value, json};

use crate::run_test;

const TIMEOUT: Duration = Duration::from_secs(180);
const CRD: &str = "cacheclusters.cache.ringmaster.dev";
const POLICY: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: no-experiments}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [apps], apiVersions: [v1], operations: [CREATE], resources: [statefulsets]}]
  validations: [{expression: "!('experiment' in object.metadata.labels)", message: experiments are not allowed}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: no-experiments}
spec: {policyName: no-experiments, validationActions: [Deny]}
"#;

#[test]
fn lost_copies_are_reported_and_return_although_the_time_zone_is_wrong() {
    run_test("lost_copies_are_reported_and_return_although_the_time_zone_is_wrong", |fixture| async move {
        fixture.ensure_operator().await?;
        let cache = Cache::new(&fixture.kubernetes, "typo");
        cache.apply(&json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" } })).await?;
        cache.wait_settled(TIMEOUT).await?;
        let window = json!({ "maintenance": { "window": { "from": "02:00", "hours": 4, "timeZone": "CEST" } } });
        store(&cache, "maintenance/properties/window/properties/timeZone", &window).await?;
        ensure_named(&cache, "timeZone must be a name such as Europe/Berlin, not CEST").await?;

        let started = Instant::now();
        let record_time =
            |what: &str| record(&fixture.settings, "typo", what, format!("{:.1} s", started.elapsed().as_secs_f64()));
        let copies = format!("app.kubernetes.io/instance={},ringmaster.dev/holds=data", cache.name);
        kubectl(&["-n", NAMESPACE, "delete", "pods", "-l", &copies, "--force", "--grace-period=0"]).await?;
        for (kind, status) in [("Ready", "False"), ("Redundant", "False"), ("DataLost", "True")] {
            cache.wait_for_condition(kind, status, TIMEOUT).await?;
        }
        record_time("Ready, Redundant and DataLost report the loss after")?;
        cache.wait_settled(TIMEOUT).await?;
        record_time("both copies are back after")?;
        cache.delete().await
    });
}

#[test]
fn a_drain_ends_although_the_members_of_the_spec_would_be_refused() {
    run_test("a_drain_ends_although_the_members_of_the_spec_would_be_refused", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let cache = &fixture.cache;
        run_with_input("kubectl", &["apply", "-f", "-"], POLICY).await?;
        let drained = async {
            let labels = json!({ "pod": { "labels": { "cost center": "shop" } } });
            store(cache, "pod/properties/labels", &labels).await?;
            ensure_named(cache, "\"cost center\" is not a valid key").await?;
            drain(&fixture, "invalid-label").await?;
            cache.patch(&json!({ "pod": { "labels": { "cost center": null, "experiment": "yes" } } })).await?;
            ensure_named(cache, "experiments are not allowed").await?;
            drain(&fixture, "forbidden-label").await
        };
        let drained = drained.await;
        cache.patch(&json!({ "pod": null })).await?;
        run_with_input("kubectl", &["delete", "-f", "-"], POLICY).await?;
        drained?;
        fixture.preload("check").await
    });
}

/// Stores a value that only the CRD of an earlier release accepts, by removing the rules of its `field` for a moment.
/// Checks that the resource can still be edited afterwards.
async fn store(cache: &Cache, field: &str, spec: &Value) -> Result<()> {
    let path =
        format!("/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/{field}/x-kubernetes-validations");
    let definition: Value = serde_json::from_str(&kubectl(&["get", "crd", CRD, "-o", "json"]).await?)?;
    let rules = definition.pointer(&path).context("the field has no rules")?;
    let set_rules = async |rules: &Value| {
        let patch = json!([{ "op": "add", "path": path, "value": rules }]).to_string();
        kubectl(&["patch", "crd", CRD, "--field-manager=helm", "--type=json", "-p", &patch]).await
    };
    set_rules(&json!([])).await?;
    let stored = wait_for("the edit to be accepted", TIMEOUT, || async { cache.patch(spec).await.map(Ok) }).await;
    set_rules(rules).await?;
    stored?;
    let mut another = json!({
        "apiVersion": "cache.ringmaster.dev/v1alpha1", "kind": "CacheCluster", "metadata": { "name": "another" }, "spec": spec,
    });
    (another["spec"]["shards"], another["spec"]["copies"]) = (json!(1), json!(1));
    wait_for("the rules to apply again", TIMEOUT, || async {
        let applied = run_with_input("kubectl", &["apply", "--dry-run=server", "-f", "-"], &another.to_string()).await;
        Ok(applied.err().map(drop).ok_or("a new resource is accepted".to_owned()))
    })
    .await?;
    cache.patch(&json!({ "maintenance": { "canarySeconds": 61 } })).await?;
    cache.patch(&json!({ "maintenance": { "canarySeconds": null } })).await
}

/// Checks that the status and `kubectl ringmaster plan` name the problem.
async fn ensure_named(cache: &Cache, problem: &str) -> Result<()> {
    wait_for("the status to name the problem", TIMEOUT, || async {
        let (reason, message) = cache.wait_for_condition("Stalled", "True", TIMEOUT).await?;
        Ok(if reason == "InvalidSpec" && message.contains(problem) { Ok(()) } else { Err(message) })
    })
    .await?;
    let plan = run(plugin()?, &["plan", &cache.name, "-n", NAMESPACE]).await?;
    ensure!(plan.contains(problem), "the plan does not name the problem: {plan}");
    Ok(())
}

async fn drain(fixture: &Fixture, name: &str) -> Result<()> {
    let (primary, _) = fixture.cache.primary_and_replica(0).await?;
    let pod = fixture.cache.pod(primary).await?;
    let mut run = Run::start(fixture, &fixture.cache, name, &[]).await?;
    run.control_phase().await?;
    run.phase("drain").await?;
    let started = Instant::now();
    fixture.kubernetes.drain(node_of(&pod).context("the pod has no node")?, TIMEOUT.as_secs()).await?;
    record(&fixture.settings, name, "drain", format!("took {} s", started.elapsed().as_secs()))?;
    fixture.kubernetes.uncordon_all().await?;
    fixture.cache.wait_settled(TIMEOUT).await?;
    run.finish().await?.check_no_disruption(COPIES)
}
