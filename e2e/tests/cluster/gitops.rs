//! Tests the README's example from the view of an application and of GitOps tools. `e2e/health` evaluates health as
//! Flux and Argo CD do.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run_with_input, wait_for};
use serde_json::{Value, json};

use crate::resources::Resources;
use crate::run_test;

const CLUSTER: &str = "jobs";
const TIMEOUT: Duration = Duration::from_secs(240);

const IN_PROGRESS: &str = "InProgress Progressing";
const HEALTHY: &str = "Current Healthy";
const FAILED: &str = "Failed Degraded";

const APPLICATION: &str = r#"
import os, sys
sys.path.insert(0, "/clients/python")
import redis
cache = redis.from_url(os.environ["REDIS_URL"], socket_timeout=5)
assert cache.set("greeting", "hello") and cache.get("greeting") == b"hello"
try:
    redis.from_url("redis://" + os.environ["REDIS_URL"].split("@")[1], socket_timeout=5).get("greeting")
except redis.AuthenticationError:
    sys.exit(0)
sys.exit("a client without the password got in")
"#;

#[test]
fn the_crds_read_back_as_they_were_applied() {
    run_test("the_crds_read_back_as_they_were_applied", |fixture| async move {
        fixture.ensure_operator().await?;
        for kind in ["cachecluster", "cachebucket", "cachebackup"] {
            let applied =
                parse(&std::fs::read_to_string(fixture.settings.root.join(format!("crds/{kind}.yaml")))?).await?;
            let stored = get(&format!("crd/{kind}s.cache.ringmaster.dev")).await?;
            let [applied, stored] = [applied, stored].map(|crd| format!("{:#}", crd["spec"]));
            let difference = applied.lines().zip(stored.lines()).find(|(applied, stored)| applied != stored);
            ensure!(applied == stored, "{kind}, as applied and as stored: {difference:?}");
        }
        Ok(())
    });
}

#[test]
fn the_readme_example_serves_its_application_and_reports_its_health() {
    run_test("the_readme_example_serves_its_application_and_reports_its_health", |fixture| async move {
        fixture.ensure_operator().await?;
        let cache = Cache::new(&fixture.kubernetes, CLUSTER);
        clear(&cache).await?;
        let readme = std::fs::read_to_string(fixture.settings.root.join("README.md"))?;
        let example = readme.split("```").find_map(|block| block.strip_prefix("yaml")).context("no example")?;
        let mut example = parse(example).await?;
        example["spec"]["memory"]["max"] = json!("64Mi");
        example["spec"]["maintenance"] = json!({ "lingerSeconds": 1 });
        let new = create(&example.to_string()).await?;
        ensure!(health_of(&fixture, &new).await? == IN_PROGRESS, "a new cluster: {new}");
        wait_for_health(&fixture, "cachecluster/jobs", "Settled", HEALTHY).await?;

        check_application_connects(&fixture, &readme).await?;
        check_backup_and_bucket_health(&fixture).await?;
        check_rollout_health(&fixture, &cache).await?;
        check_bad_changes(&fixture, &cache).await?;
        clear(&cache).await
    });
}

/// Runs a pod that has only the README's environment variable.
async fn check_application_connects(fixture: &Fixture, readme: &str) -> Result<()> {
    let variable = readme.lines().find(|line| line.contains("secretKeyRef")).context("the README uses no Secret")?;
    let mut pod = fixture.restricted_pod("application");
    pod["containers"][0]["env"] = json!(["VARIABLE"]);
    let pod = pod.to_string().replace("\"VARIABLE\"", variable.trim_start_matches([' ', '-']));
    create(&format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: jobs-application}}\nspec: {pod}")).await?;
    wait_for("the application to use the cache", Duration::from_secs(60), || async {
        kubectl(&["-n", NAMESPACE, "exec", "jobs-application", "--", "/usr/bin/python3", "-c", APPLICATION])
            .await
            .map(Ok)
    })
    .await?;

    // The chart's role lets the operator correct its own Secret.
    let secret = "secret/jobs-connection";
    let original = get(secret).await?["data"].take();
    kubectl(&["-n", NAMESPACE, "patch", secret, "-p", r#"{"stringData": {"uri": "wrong"}}"#]).await?;
    kubectl(&["-n", NAMESPACE, "annotate", "cachecluster", CLUSTER, "changed=1"]).await?;
    wait_for("the Secret to be corrected", Duration::from_secs(60), || async {
        Ok(if get(secret).await?["data"] == original { Ok(()) } else { Err("it differs".to_owned()) })
    })
    .await
}

async fn check_backup_and_bucket_health(fixture: &Fixture) -> Result<()> {
    let backup = json!({
        "apiVersion": "cache.ringmaster.dev/v1alpha1", "kind": "CacheBackup",
        "metadata": { "name": "jobs-backup" }, "spec": { "cluster": CLUSTER },
    });
    let new = create(&backup.to_string()).await?;
    ensure!(health_of(fixture, &new).await? == IN_PROGRESS, "a new backup: {new}");
    // The backup fails because it has no destination.
    wait_for_health(fixture, "cachebackup/jobs-backup", "Failed", FAILED).await?;
    for (memory, state, health) in [("1Mi", "Served", HEALTHY), ("1Gi", "NoRoom", FAILED)] {
        Resources { kind: "CacheBucket", cluster: CLUSTER }.apply("jobs-bucket", json!({ "memory": memory })).await?;
        wait_for_health(fixture, "cachebucket/jobs-bucket", state, health).await?;
    }
    Ok(())
}

async fn check_rollout_health(fixture: &Fixture, cache: &Cache) -> Result<()> {
    let before = processes(&cache.pods().await?);
    cache.patch(&json!({ "pod": { "annotations": { "e2e.ringmaster.dev/rolled": "true" } } })).await?;
    let (health, object) = wait_for("the update to end", TIMEOUT, || async {
        let object = cache.object().await?;
        let health = health_of(fixture, &object).await?;
        Ok(if health == IN_PROGRESS { Err(object["status"]["message"].to_string()) } else { Ok((health, object)) })
    })
    .await?;
    let mut pods = cache.pods().await?;
    pods.retain(|_, pod| pod.metadata.deletion_timestamp.is_none());
    ensure!(health == HEALTHY && processes(&pods).is_disjoint(&before), "{health} with {:?}: {object}", pods.keys());
    Ok(())
}

async fn check_bad_changes(fixture: &Fixture, cache: &Cache) -> Result<()> {
    let changes = [
        (json!({ "resources": { "requests": { "cpu": "2" }, "limits": { "cpu": "1" } } }), "InvalidSpec", FAILED),
        // The operator's program exits when it gets a member's arguments.
        (json!({ "resources": null, "image": fixture.settings.chart().operator_image }), "RollAborted", FAILED),
        (json!({ "image": null }), "Settled", HEALTHY),
        (json!({ "maintenance": { "paused": true } }), "Paused", "Current Suspended"),
    ];
    for (change, state, health) in changes {
        cache.patch(&change).await?;
        wait_for_health(fixture, "cachecluster/jobs", state, health).await?;
    }
    Ok(())
}

/// Waits until a resource has this state or phase, and the `expected` health.
async fn wait_for_health(fixture: &Fixture, resource: &str, state: &str, expected: &str) -> Result<()> {
    wait_for(&format!("{resource} to be {state} and {expected}"), TIMEOUT, || async {
        let object = get(resource).await?;
        let status = &object["status"];
        let health = health_of(fixture, &object).await?;
        let is_reached = health == expected && (status["state"] == state || status["phase"] == state);
        Ok(if is_reached { Ok(()) } else { Err(format!("{health}: {}", status["conditions"])) })
    })
    .await
}

async fn health_of(fixture: &Fixture, object: &Value) -> Result<String> {
    let [program, guide] = ["target/e2e/health", "docs/operate/gitops.md"].map(|path| fixture.settings.root.join(path));
    Ok(run_with_input(program, &[&guide.to_string_lossy()], &object.to_string()).await?.trim().to_owned())
}

async fn parse(yaml: &str) -> Result<Value> {
    let arguments = ["-n", NAMESPACE, "create", "--dry-run=client", "-o=json", "-f", "-"];
    Ok(serde_json::from_str(&run_with_input("kubectl", &arguments, yaml).await?)?)
}

/// Creates an object, and returns it as it was before the operator saw it.
async fn create(manifest: &str) -> Result<Value> {
    let arguments = ["-n", NAMESPACE, "create", "-o=json", "-f", "-"];
    Ok(serde_json::from_str(&run_with_input("kubectl", &arguments, manifest).await?)?)
}

async fn get(resource: &str) -> Result<Value> {
    Ok(serde_json::from_str(&kubectl(&["-n", NAMESPACE, "get", resource, "-o=json"]).await?)?)
}

async fn clear(cache: &Cache) -> Result<()> {
    for resource in ["pod/jobs-application", "cachebackup/jobs-backup", "cachebucket/jobs-bucket"] {
        kubectl(&["-n", NAMESPACE, "delete", "--ignore-not-found", resource]).await?;
    }
    cache.delete().await
}
