//! Tests what an application without retries sees through a real sidecar, which is added as the docs say.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{Fixture, ROLLOUT_TIMEOUT, SKIPPED};
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, plugin, run, run_with_input, wait_for};
use serde_json::{Value, json};

use crate::planned::node_of_member;
use crate::run_test;

const APPLICATION: &str = include_str!("sidecar/application.py");
const TIMEOUT: Duration = Duration::from_secs(180);
const NAME: &str = "sessions";
const LABEL: &str = "ringmaster.dev/sidecar";
/// Sends one inline request to the sidecar, at the Unix socket in a second argument if there is one, and prints the start
/// of the reply.
const ASK: &str = r"
import socket, sys
request, *paths = sys.argv[1:]
connection = socket.socket(socket.AF_UNIX if paths else socket.AF_INET)
connection.settimeout(10)
connection.connect(paths[0] if paths else ('localhost', 6379))
connection.sendall(request.encode() + b'\r\n')
print(connection.recv(4096).decode())
";

#[test]
fn nothing_fails_in_a_drain_and_a_rolling_update() {
    run_test("nothing_fails_in_a_drain_and_a_rolling_update", |fixture| async move {
        let cache = create(&fixture, json!({ "shards": 1, "clusterMode": false })).await?;
        start_pods(&fixture, &[]).await?;
        let report = observe(&fixture, &cache, "1", "planned work", async {
            let counted = |object: Value| object["status"]["connections"]["withSidecar"].as_i64() >= Some(18);
            wait_for("the status to count the connections", TIMEOUT, || async {
                Ok(if counted(cache.object().await?) { Ok(()) } else { Err("it does not".to_owned()) })
            })
            .await?;
            for _ in 0..2 {
                drain_primary(&fixture, &cache, "a pair with sidecars").await?;
            }
            cache.patch(&json!({ "pod": { "annotations": { "rolled": "once" } } })).await?;
            cache.wait_settled(ROLLOUT_TIMEOUT).await
        });
        let report = report.await?;
        ensure!(["failures", "missing", "repeated"].iter().all(|what| report[what] == json!({})), "{report}");
        finish(&cache).await
    });
}

#[test]
fn no_request_fails_in_a_crash_and_with_a_silent_node() {
    run_test("no_request_fails_in_a_crash_and_with_a_silent_node", |fixture| async move {
        fixture.require_node_access()?;
        let cache = create(&fixture, json!({ "shards": 1, "clusterMode": false })).await?;
        start_pods(&fixture, &[]).await?;
        for fault in ["kill -9", "silent node"] {
            let primary = cache.pod(cache.primary_and_replica(0).await?.0).await?;
            let node = node_of(&primary).context("the primary has no node")?;
            let report = observe(&fixture, &cache, "3", fault, async {
                match fault {
                    "kill -9" => fixture.kubernetes.signal(&fixture.settings, &primary, "KILL").await?,
                    _ => drop(node_tool(&fixture.settings.root, &["pause", node]).await?),
                }
                tokio::time::sleep(Duration::from_secs(8)).await;
                Ok(())
            });
            let report = report.await;
            if fault == "silent node" {
                node_tool(&fixture.settings.root, &["unpause", node]).await?;
            }
            let mut report = report?;
            // `bench/run maintenance` reads this.
            let failures = report["failures"].as_object().context("the report has no failures")?;
            let failed: usize = failures.values().filter_map(Value::as_array).map(Vec::len).sum();
            record(&fixture.settings, "ringmaster", &format!("{fault} behind a sidecar: failed requests"), failed)?;
            // After a crash, messages may be missed or repeated.
            for count in ["missing", "repeated"] {
                report[count].as_object_mut().and_then(|counts| counts.remove("messages"));
            }
            ensure!(["failures", "missing", "repeated"].iter().all(|what| report[what] == json!({})), "{report}");
            cache.wait_settled(TIMEOUT).await?;
        }
        finish(&cache).await
    });
}

#[test]
fn a_job_with_the_sidecar_finishes_and_a_sharded_cluster_drains_without_it() {
    run_test("a_job_with_the_sidecar_finishes_and_a_sharded_cluster_drains_without_it", |fixture| async move {
        let cache = create(&fixture, json!({ "shards": 2 })).await?;
        let mut pod = fixture.restricted_pod("application");
        // A sidecar that ignored SIGTERM would keep the pod for this long.
        (pod["restartPolicy"], pod["terminationGracePeriodSeconds"]) = (json!("Never"), json!(600));
        for (options, paths) in [(&[][..], &[][..]), (&["--sockets-for=application"], &["/run/ringmaster/6379.sock"])] {
            pod["containers"][0]["command"] = json!([&["/usr/bin/python3", "-c", ASK, "MSET a 1 b 2"], paths].concat());
            let spec = json!({ "template": { "spec": pod } });
            kubectl(&["-n", NAMESPACE, "delete", "--ignore-not-found", "--cascade=foreground", "job/application"])
                .await?;
            apply_with_sidecar(json!({ "apiVersion": "batch/v1", "kind": "Job", "spec": spec }), options).await?;
            kubectl(&["-n", NAMESPACE, "wait", "--for=condition=Complete", "job/application", "--timeout=120s"])
                .await?;
            let output = kubectl(&["-n", NAMESPACE, "logs", "job/application", "-c", "application"]).await?;
            ensure!(output.trim() == "+OK", "{options:?}: {output}");
        }
        drain_primary(&fixture, &cache, "two shards without clients").await?;
        finish(&cache).await
    });
}

#[test]
fn the_sidecar_and_the_members_may_each_be_of_the_last_release() {
    run_test("the_sidecar_and_the_members_may_each_be_of_the_last_release", |fixture| async move {
        let Some(release) = &fixture.settings.newest_release else { bail!("{SKIPPED}: E2E_RELEASED names no release") };
        let [old, new] = [&release.chart.node_image, &fixture.settings.node_image];
        for (members, sidecar, name) in [(old, new, "old members"), (new, old, "old sidecars")] {
            let cache = create(&fixture, json!({ "shards": 1, "clusterMode": false, "image": members })).await?;
            start_pods(&fixture, &["--image", sidecar]).await?;
            let report = observe(&fixture, &cache, "3", name, drain_primary(&fixture, &cache, name)).await?;
            ensure!(["failures", "missing", "repeated"].iter().all(|what| report[what] == json!({})), "{report}");
            finish(&cache).await?;
        }
        Ok(())
    });
}

#[test]
fn the_chart_injects_the_container_that_the_plugin_prints() {
    run_test("the_chart_injects_the_container_that_the_plugin_prints", |fixture| async move {
        let cache = create(&fixture, json!({ "shards": 1, "memcached": true })).await?;
        let print = async |options: &[&str]| {
            let patch =
                run(plugin()?, &[&["sidecar", NAME, "-n", NAMESPACE, "--limits=cpu=1"], options].concat()).await?;
            anyhow::Ok(serde_yaml::from_str::<Value>(&patch)?["spec"]["template"]["spec"].take())
        };
        let printed = print(&[]).await?;
        // The default namespace admits pods that are not restricted.
        let admitted_in = async |namespace, metadata: Value, fields: &Value| {
            let mut pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata });
            (pod["metadata"]["name"], pod["spec"]) = (json!("labelled"), fixture.restricted_pod("application"));
            fields.as_object().into_iter().flatten().for_each(|(name, value)| pod["spec"][name] = value.clone());
            let arguments = ["-n", namespace, "create", "--dry-run=server", "-o", "json", "-f", "-"];
            let pod = run_with_input("kubectl", &arguments, &pod.to_string()).await?;
            anyhow::Ok(serde_json::from_str::<Value>(&pod)?["spec"].take())
        };
        let admitted = async |metadata, fields: &Value| admitted_in(NAMESPACE, metadata, fields).await;
        let expected = admitted(json!({}), &printed).await?;
        let mut labelled = json!({ "labels": { LABEL: NAME } });
        let values = "sidecarInjection.enabled=true,sidecarInjection.resources.limits.cpu=1";
        fixture.install(&fixture.settings.chart(), &["--set", values]).await?;
        wait_for("a labelled pod to get the sidecar", Duration::from_secs(20), || async {
            let injected = admitted(labelled.clone(), &Value::Null).await?;
            Ok(if injected == expected { Ok(()) } else { Err(format!("{injected} is not {expected}")) })
        })
        .await?;
        ensure!(admitted(labelled.clone(), &printed).await? == expected, "a pod got a second sidecar");
        let as_root =
            admitted_in("default", labelled.clone(), &json!({ "securityContext": { "runAsUser": 0 } })).await?;
        let context = |pod: &Value| pod["initContainers"][0]["securityContext"].clone();
        ensure!(context(&as_root) == context(&print(&["--run-as-user=65532"]).await?), "{as_root}");
        wait_for("a pod with hostNetwork to be refused", Duration::from_secs(20), || async {
            let outcome = admitted_in("default", labelled.clone(), &json!({ "hostNetwork": true })).await;
            let outcome = format!("{outcome:?}");
            Ok(if outcome.contains("hostNetwork gets no sidecar") { Ok(()) } else { Err(outcome) })
        })
        .await?;
        ensure!(
            admitted(json!({}), &Value::Null).await?["initContainers"].is_null(),
            "a pod without the label got one"
        );
        labelled["annotations"] = json!({ "ringmaster.dev/sidecar-tls-secret": "trusted" });
        let migrations = json!({ "initContainers": fixture.restricted_pod("migrations")["containers"] });
        let pod = admitted(labelled, &migrations).await?;
        let sidecar = &pod["initContainers"][0];
        ensure!(
            sidecar["args"][1] == "--tls=/etc/ringmaster/tls" && sidecar["volumeMounts"][0]["name"] == "ringmaster",
            "{pod}"
        );
        ensure!(
            pod["volumes"][0]["secret"]["secretName"] == "trusted" && pod["initContainers"][1]["name"] == "migrations",
            "{pod}"
        );
        fixture.install(&fixture.settings.chart(), &[]).await?;
        cache.delete().await
    });
}

/// Creates a cluster with two copies.
async fn create(fixture: &Fixture, mut spec: Value) -> Result<Cache> {
    fixture.ensure_operator().await?;
    fixture.ensure_ledgers().await?;
    fixture.delete_clusters_except(&[]).await?;
    let cache = Cache::new(&fixture.kubernetes, NAME);
    (spec["memory"], spec["maintenance"]) = (json!({ "max": "64Mi" }), json!({ "canarySeconds": 0 }));
    spec["copies"] = json!(2);
    cache.apply(&spec).await?;
    cache.wait_settled(TIMEOUT).await.map(|()| cache)
}

/// Starts a waiting pod with a sidecar on each worker. They belong to a DaemonSet, so a drain does not evict them.
async fn start_pods(fixture: &Fixture, options: &[&str]) -> Result<()> {
    let labels = json!({ "app": "application" });
    let template = json!({ "metadata": { "labels": labels }, "spec": fixture.restricted_pod("application") });
    let spec = json!({ "selector": { "matchLabels": labels }, "template": template });
    apply_with_sidecar(json!({ "apiVersion": "apps/v1", "kind": "DaemonSet", "spec": spec }), options).await?;
    kubectl(&["-n", NAMESPACE, "rollout", "status", "daemonset/application", "--timeout=120s"]).await.map(drop)
}

async fn apply_with_sidecar(mut workload: Value, options: &[&str]) -> Result<()> {
    workload["metadata"] = json!({ "name": "application", "namespace": NAMESPACE });
    let patch = run(plugin()?, &[&["sidecar", NAME, "-n", NAMESPACE], options].concat()).await?;
    let arguments = ["patch", "--local", "-f", "-", "--patch", &patch, "-o", "json"];
    let patched = run_with_input("kubectl", &arguments, &workload.to_string()).await?;
    run_with_input("kubectl", &["apply", "-f", "-"], &patched).await.map(drop)
}

async fn finish(cache: &Cache) -> Result<()> {
    kubectl(&["-n", NAMESPACE, "delete", "--ignore-not-found", "daemonset/application", "job/application"]).await?;
    kubectl(&["-n", NAMESPACE, "wait", "--for=delete", "pod", "-l", "app=application"]).await?;
    cache.delete().await
}

/// Runs the application during `event`, on another node than the primary's, and returns its report.
async fn observe(
    fixture: &Fixture,
    cache: &Cache,
    timeout_s: &str,
    name: &str,
    event: impl Future<Output = Result<()>>,
) -> Result<Value> {
    let node = node_of_member(cache, cache.primary_and_replica(0).await?.0).await?;
    let elsewhere = format!("--field-selector=spec.nodeName!={node}");
    let first = "jsonpath={.items[0].metadata.name}";
    let pod = kubectl(&["-n", NAMESPACE, "get", "pods", "-l", "app=application", &elsewhere, "-o", first]).await?;
    let python = async |script, argument| {
        let exec = ["-n", NAMESPACE, "exec", &pod, "-c", "application", "--"];
        kubectl(&[&exec[..], &["/usr/bin/python3", "-c", script, argument]].concat()).await
    };
    let event = async {
        // The application has to start first.
        tokio::time::sleep(Duration::from_secs(4)).await;
        event.await?;
        python(ASK, "SET stop 1").await
    };
    let (report, _) = tokio::try_join!(python(APPLICATION, timeout_s), event)?;
    record(&fixture.settings, "sidecar", name, report.trim())?;
    let report: Value = serde_json::from_str(&report)?;
    ensure!(report["writes"].as_u64() > Some(100), "{report}");
    Ok(report)
}

async fn drain_primary(fixture: &Fixture, cache: &Cache, what: &str) -> Result<()> {
    let node = node_of_member(cache, cache.primary_and_replica(0).await?.0).await?;
    let began = Instant::now();
    fixture.kubernetes.drain(&node, TIMEOUT.as_secs()).await?;
    record(
        &fixture.settings,
        "sidecar",
        &format!("drain of {what}"),
        format!("{:.1} s", began.elapsed().as_secs_f64()),
    )?;
    fixture.kubernetes.uncordon_all().await?;
    cache.wait_settled(TIMEOUT).await
}
