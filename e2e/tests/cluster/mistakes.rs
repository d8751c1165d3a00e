//! Tests mistakes that administrators make when they treat our objects like any others. No acknowledged write may be
//! lost, and the cluster must settle or report the next step.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::settings::{NAMESPACE, OPERATOR_NAMESPACE};
use ringmaster_e2e::tools::{kubectl, run_with_input, try_run, wait_for};
use ringmaster_e2e::trial::Trial;
use serde_json::{Value, json};

use crate::run_test;
use crate::volumes::selector_of;

const NAME: &str = "careless";
const TIMEOUT: Duration = Duration::from_secs(240);
const KEYS: u64 = 5_000;
/// The label on the quotas, LimitRanges and PriorityClasses that these tests create.
const LABEL: &str = "e2e.ringmaster.dev/mistake";

#[test]
fn scaled_orphaned_edited_and_deleted_objects_are_restored() {
    run_test("scaled_orphaned_edited_and_deleted_objects_are_restored", |fixture| async move {
        let (cache, trial) = start_trial(&fixture, json!({})).await?;
        cache.wait_for_stable_addresses(1).await?;
        let before = processes(&cache.pods().await?);
        let address = ["get", "service", "careless-shard-0-0", "-o", "jsonpath={.spec.clusterIP}"];
        let ip = in_namespace(&address).await?;
        in_namespace(&["scale", "statefulset", "-l", &selector_of(&cache), "--replicas=2"]).await?;
        wait_for_event("change shards or copies").await?;
        in_namespace(&["delete", "statefulset", "careless-2", "--cascade=orphan"]).await?;
        wait_for_event("orphaned pod").await?;
        let looser = r#"{"spec": {"minAvailable": null, "maxUnavailable": 2}}"#;
        in_namespace(&["patch", "pdb", "careless-shard-0", "--type=merge", "-p", looser]).await?;
        wait_for_event("Restored the PodDisruptionBudget careless-shard-0").await?;
        in_namespace(&["delete", "service", "careless-shard-0-0"]).await?;
        wait_for_event("Restored the Service careless-shard-0-0").await?;
        ensure!(in_namespace(&address).await? == ip, "the stable address has changed");
        let min_available =
            in_namespace(&["get", "pdb", "careless-shard-0", "-o", "jsonpath={.spec.minAvailable}"]).await?;
        ensure!(min_available == "2", "the budget keeps {min_available} pods");
        in_namespace(&["delete", "secret", "-l", &selector_of(&cache)]).await?;
        wait_for_event("Restored the deleted Secret").await?;
        cache.wait_settled(TIMEOUT).await?;
        ensure!(before == processes(&cache.pods().await?), "members were restarted or replaced");
        // A spare needs the Secret. The annotation is what `kubectl rollout restart` writes.
        cache
            .patch(&json!({ "pod": { "annotations": { "kubectl.kubernetes.io/restartedAt": "2027-01-01" } } }))
            .await?;
        cache.wait_settled(TIMEOUT).await?;
        ensure!(before.is_disjoint(&processes(&cache.pods().await?)), "a member was not replaced");
        finish_and_check(&fixture, &cache, trial, "restored").await
    });
}

#[test]
fn all_pods_deleted_under_a_full_quota_keep_the_data() {
    run_test("all_pods_deleted_under_a_full_quota_keep_the_data", |fixture| async move {
        let (cache, trial) = start_trial(&fixture, json!({})).await?;
        fill_quota().await?;
        // The default grace period of ten minutes would only make the test slower.
        in_namespace(&["delete", "pods", "-l", &selector_of(&cache), "--grace-period=150", "--wait=false"]).await?;
        wait_for_status(&cache, "even if no spare has room").await?;
        wait_for_event("the other members would be killed together with it").await?;
        cache.wait_settled(TIMEOUT + TIMEOUT).await?;
        finish_and_check(&fixture, &cache, trial, "full-quota").await
    });
}

#[test]
fn a_rolling_update_under_a_full_quota_and_a_limit_range_finishes_in_place() {
    run_test("a_rolling_update_under_a_full_quota_and_a_limit_range_finishes_in_place", |fixture| async move {
        let (cache, trial) = start_trial(&fixture, json!({})).await?;
        let before = processes(&cache.pods().await?);
        let limits = json!([{ "type": "Container", "min": { "cpu": "120m" } }]);
        create("v1", "LimitRange", json!({ "spec": { "limits": limits } })).await?;
        fill_quota().await?;
        cache.patch(&json!({ "pod": { "labels": { "version": "2" } } })).await?;
        wait_for_status(&cache, "maintenance.onNoRoom: ReplaceInPlace").await?;
        cache.patch(&json!({ "maintenance": { "onNoRoom": "ReplaceInPlace" } })).await?;
        cache.wait_settled(TIMEOUT + TIMEOUT).await?;
        ensure!(before.is_disjoint(&processes(&cache.pods().await?)), "a member was not replaced");
        finish_and_check(&fixture, &cache, trial, "in-place").await
    });
}

#[test]
fn a_new_priority_class_on_a_full_node_preempts_no_member() {
    run_test("a_new_priority_class_on_a_full_node_preempts_no_member", |fixture| async move {
        // The shared cluster of earlier tests may have filled the node.
        fixture.ensure_operator().await?;
        fixture.cache.delete().await?;
        let node = fixture.kubernetes.workers().await?.remove(0);
        let cores: f64 = kubectl(&["get", "node", &node, "-o", "jsonpath={.status.allocatable.cpu}"]).await?.parse()?;
        let resources = json!({ "requests": { "cpu": format!("{:.0}m", cores * 550.0) } });
        let placement = json!({ "nodeSelector": { "kubernetes.io/hostname": node } });
        let spec = json!({ "copies": 1, "threads": 1, "resources": resources, "placement": placement });
        let (cache, trial) = start_trial(&fixture, spec).await?;
        let before = processes(&cache.pods().await?);
        create("scheduling.k8s.io/v1", "PriorityClass", json!({ "value": 1_000 })).await?;
        cache.patch(&json!({ "pod": { "priorityClassName": NAME } })).await?;
        wait_for_status(&cache, "it could preempt another member").await?;
        let pods = cache.pods().await?;
        let is_preempted = pods.values().any(|pod| pod.metadata.deletion_timestamp.is_some());
        ensure!(before == processes(&pods) && !is_preempted, "the member was preempted");
        cache.patch(&json!({ "placement": null })).await?;
        cache.wait_settled(TIMEOUT).await?;
        let priorities =
            in_namespace(&["get", "pods", "-l", &selector_of(&cache), "-o", "jsonpath={..spec.priority}"]).await?;
        ensure!(priorities == "1000", "the members have the priorities {priorities}");
        finish_and_check(&fixture, &cache, trial, "priority").await
    });
}

#[test]
fn a_protected_cluster_survives_every_kind_of_deletion() {
    run_test("a_protected_cluster_survives_every_kind_of_deletion", |fixture| async move {
        let (cache, trial) = start_trial(&fixture, json!({ "deletionProtection": true })).await?;
        let mut refused = json!({ "apiVersion": "cache.ringmaster.dev/v1alpha1", "kind": "CacheCluster" });
        (refused["metadata"], refused["spec"]) = (json!({ "name": NAME }), spec(&json!({ "clusterMode": false })));
        for (arguments, input) in [
            (&["apply", "--force", "-f", "-"][..], refused.to_string()),
            (&["delete", "cachecluster", NAME, "--cascade=foreground"], String::new()),
            (&["delete", "cachecluster", "--all", "--dry-run=server"], String::new()),
            (&["delete", "namespace", NAMESPACE, "--dry-run=server"], String::new()),
        ] {
            let (code, _, error) = try_run("kubectl", &[&["-n", NAMESPACE], arguments].concat(), &input).await?;
            ensure!(code != 0 && error.contains("deletionProtection"), "{arguments:?}: {error}");
        }
        // Delete everything that `kubectl delete all --all` would, except for the CacheCluster.
        in_namespace(&["delete", "all", "-l", &selector_of(&cache), "--wait=false"]).await?;
        wait_for_event("has replaced it").await?;
        cache.wait_settled(TIMEOUT).await?;
        cache.patch(&json!({ "deletionProtection": false })).await?;
        finish_and_check(&fixture, &cache, trial, "protected").await
    });
}

#[test]
fn a_deleted_namespace_and_outdated_crds_do_not_stop_the_operator() {
    run_test("a_deleted_namespace_and_outdated_crds_do_not_stop_the_operator", |fixture| async move {
        let (cache, trial) = start_trial(&fixture, json!({})).await?;
        kubectl(&["create", "namespace", "doomed"]).await?;
        fixture
            .install(&fixture.settings.chart(), &["--set", &format!("watchNamespaces={{doomed,{NAMESPACE}}}")])
            .await?;
        kubectl(&["delete", "namespace", "doomed"]).await?;
        kubectl(&["-n", OPERATOR_NAMESPACE, "delete", "pods", "--all"]).await?;
        cache.patch(&json!({ "copies": 3 })).await?;
        let settled = cache.wait_settled(TIMEOUT).await;
        fixture.install(&fixture.settings.chart(), &["--set-json", "watchNamespaces=[]"]).await?;
        settled?;

        let field = "/spec/versions/0/schema/openAPIV3Schema/properties/status/properties";
        let rename = async |from: &str, to: &str| {
            let patch = json!([{ "op": "move", "from": format!("{field}/{from}"), "path": format!("{field}/{to}") }]);
            let crd = "crd/cacheclusters.cache.ringmaster.dev";
            kubectl(&["patch", crd, "--field-manager=helm", "--type=json", "-p", &patch.to_string()]).await
        };
        rename("binding", "former").await?;
        cache.patch(&json!({ "maintenance": { "lingerSeconds": 2 } })).await?;
        let reported = wait_for_status(&cache, "the CRDs are older than the operator").await;
        rename("former", "binding").await?;
        reported?;
        cache.wait_settled(TIMEOUT).await?;
        finish_and_check(&fixture, &cache, trial, "namespace").await
    });
}

#[test]
fn a_pair_whose_data_pods_are_killed_together_serves_again() {
    run_test("a_pair_whose_data_pods_are_killed_together_serves_again", |fixture| async move {
        let cache = create_cluster(&fixture, json!({ "clusterMode": false })).await?;
        let started = Instant::now();
        let data = format!("{},ringmaster.dev/holds=data", selector_of(&cache));
        in_namespace(&["delete", "pods", "-l", &data, "--force", "--grace-period=0"]).await?;
        cache.wait_for_condition("DataLost", "True", TIMEOUT).await?;
        cache.wait_settled(TIMEOUT + ringmaster_ring::LONG_LEASE).await?;
        record(&fixture.settings, "both-killed", "serves again after", format!("{} s", started.elapsed().as_secs()))?;
        cache.wait_for_condition("DataLost", "True", Duration::ZERO).await?;
        cache.delete().await
    });
}

/// The spec of a small pair, with `fields` overriding the defaults.
fn spec(fields: &Value) -> Value {
    let mut spec =
        json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" }, "maintenance": { "lingerSeconds": 1 } });
    fields.as_object().into_iter().flatten().for_each(|(field, value)| spec[field] = value.clone());
    spec
}

async fn create_cluster(fixture: &Fixture, fields: Value) -> Result<Cache> {
    fixture.ensure_operator().await?;
    fixture.ensure_ledgers().await?;
    let cache = Cache::new(&fixture.kubernetes, NAME);
    // An earlier test may have failed with the protection on.
    drop(cache.patch(&json!({ "deletionProtection": false })).await);
    clear(&cache).await?;
    in_namespace(&["delete", "events", "--field-selector", &format!("involvedObject.name={NAME}")]).await?;
    cache.apply(&spec(&fields)).await?;
    cache.wait_settled(TIMEOUT).await?;
    Ok(cache)
}

async fn start_trial(fixture: &Fixture, fields: Value) -> Result<(Cache, Trial)> {
    let cache = create_cluster(fixture, fields).await?;
    fixture.preload_other(&cache, KEYS, "load").await?;
    let mut trial = Trial::start(fixture, NAME, NAME, &[]).await?;
    trial.phase("mistake").await?;
    Ok((cache, trial))
}

async fn finish_and_check(fixture: &Fixture, cache: &Cache, trial: Trial, name: &str) -> Result<()> {
    let score = trial.finish().await?;
    record(&fixture.settings, name, "ledger", &score)?;
    ensure!(score.acknowledged > 0 && score.lost == 0 && score.unverified == 0, "{score}");
    fixture.preload_other(cache, KEYS, "check").await?;
    cache.wait_for_condition("DataLost", "False", Duration::ZERO).await?;
    clear(cache).await
}

async fn clear(cache: &Cache) -> Result<()> {
    cache.delete().await?;
    in_namespace(&["delete", "resourcequota,limitrange,priorityclass", "-l", LABEL]).await.map(drop)
}

async fn in_namespace(arguments: &[&str]) -> Result<String> {
    kubectl(&[&["-n", NAMESPACE], arguments].concat()).await
}

async fn create(api_version: &str, kind: &str, mut object: Value) -> Result<()> {
    (object["apiVersion"], object["kind"]) = (json!(api_version), json!(kind));
    object["metadata"] = json!({ "name": NAME, "labels": { LABEL: "true" } });
    run_with_input("kubectl", &["-n", NAMESPACE, "create", "-f", "-"], &object.to_string()).await.map(drop)
}

/// Creates a quota that admits only the pods that already exist.
async fn fill_quota() -> Result<()> {
    let pods = in_namespace(&["get", "pods", "-o", "name"]).await?.lines().count();
    create("v1", "ResourceQuota", json!({ "spec": { "hard": { "pods": pods } } })).await?;
    let counted = format!("--for=jsonpath={{.status.used.pods}}={pods}");
    in_namespace(&["wait", "resourcequota", NAME, &counted]).await.map(drop)
}

async fn wait_for_status(cache: &Cache, words: &str) -> Result<()> {
    wait_for(&format!("the status to say {words:?}"), TIMEOUT, || async {
        let conditions = cache.object().await?["status"]["conditions"].to_string();
        Ok(if conditions.contains(words) { Ok(()) } else { Err(conditions) })
    })
    .await
}

async fn wait_for_event(words: &str) -> Result<()> {
    wait_for(&format!("an event that says {words:?}"), TIMEOUT, || async {
        let events = in_namespace(&["events", "--for", &format!("cachecluster/{NAME}")]).await?;
        Ok(if events.contains(words) { Ok(()) } else { Err(events) })
    })
    .await
}
