//! The fixture that every test starts from: the installed chart, a ledger pod on every worker, and one preloaded,
//! settled cluster that the tests share.
//!
//! If a test leaves the shared cluster in a bad state, the next test is slower but still valid: a cluster that does not
//! settle is recreated.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use serde_json::{Value, json};

use crate::cache::Cache;
use crate::figures::record;
use crate::kubernetes::{Kubernetes, is_ready, node_of};
use crate::settings::{Chart, NAMESPACE, OPERATOR_NAMESPACE, RELEASE, Settings};
use crate::tools::{kubectl, node_tool, run, run_with_input, wait_for};

/// Shards and copies of the shared cluster.
pub const SHARDS: u16 = 3;
pub const COPIES: usize = 2;
/// How long retired members redirect. This exceeds the 10 s for which the Go ledger caches the topology.
pub const LINGER_S: u32 = 15;
/// How long a rolling update of all members may take on a busy machine.
pub const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(600);

/// An annotation on the shared cluster, with the number of preloaded keys.
const PRELOADED: &str = "e2e.ringmaster.dev/preloaded";

/// The environment in which a test runs.
#[derive(Clone, Debug)]
pub struct Fixture {
    pub settings: Settings,
    pub kubernetes: Kubernetes,
    /// The shared cluster.
    pub cache: Cache,
}

impl Fixture {
    /// Connects to Kubernetes without changing anything.
    pub async fn connect() -> Result<Self> {
        let kubernetes = Kubernetes::connect().await?;
        let cache = Cache::new(&kubernetes, "sessions");
        Ok(Self { settings: Settings::from_env(), kubernetes, cache })
    }

    /// Ensures that the chart is installed and the operator is running.
    pub async fn ensure_operator(&self) -> Result<()> {
        self.revive_nodes().await?;
        self.create_namespace().await?;
        let releases = run("helm", &["-n", OPERATOR_NAMESPACE, "list", "--short"]).await.unwrap_or_default();
        if !releases.lines().any(|line| line == RELEASE) {
            self.install(&self.settings.chart(), &[]).await?;
        }
        self.kubernetes.wait_for_operator().await
    }

    /// `helm upgrade --install`.
    pub async fn install(&self, chart: &Chart, extra_args: &[&str]) -> Result<()> {
        let images = chart.image_values();
        let folder = chart.folder.to_string_lossy();
        let mut arguments = vec![
            "upgrade",
            "--install",
            RELEASE,
            &folder,
            "-n",
            OPERATOR_NAMESPACE,
            "--create-namespace",
            "--wait",
            "--timeout",
            "120s",
            "--set",
            &images,
        ];
        arguments.extend(extra_args);
        run("helm", &arguments).await?;
        Ok(())
    }

    /// Removes all of Ringmaster, including its clusters and CRDs. Fails if there are clusters outside the tests'
    /// namespace.
    pub async fn uninstall(&self) -> Result<()> {
        let crd = "cacheclusters.cache.ringmaster.dev";
        if !kubectl(&["get", "crd", crd, "--ignore-not-found", "-o", "name"]).await?.is_empty() {
            let namespaces = "jsonpath={.items[*].metadata.namespace}";
            let namespaces = kubectl(&["get", "cacheclusters", "--all-namespaces", "-o", namespaces]).await?;
            let foreign = namespaces.split_whitespace().find(|name| *name != NAMESPACE);
            ensure!(
                foreign.is_none(),
                "there are CacheClusters in {foreign:?}, and this test needs a cluster without any"
            );
            kubectl(&["-n", NAMESPACE, "delete", "cacheclusters", "--all", "--wait"]).await?;
            let members = "app.kubernetes.io/name=ringmaster,app.kubernetes.io/component=cache";
            kubectl(&["-n", NAMESPACE, "wait", "pod", "--for=delete", "-l", members, "--timeout=120s"]).await?;
        }
        run("helm", &["-n", OPERATOR_NAMESPACE, "uninstall", RELEASE, "--ignore-not-found", "--wait"]).await?;
        kubectl(&[
            "delete",
            "crd",
            crd,
            "cachebuckets.cache.ringmaster.dev",
            "cachebackups.cache.ringmaster.dev",
            "--ignore-not-found",
        ])
        .await?;
        Ok(())
    }

    /// Ensures that the ledger pods are running. Does not install Ringmaster.
    pub async fn ensure_ledgers(&self) -> Result<()> {
        self.revive_nodes().await?;
        self.create_namespace().await?;
        self.create_ledger_pods().await
    }

    /// Ensures that the ledger pods are running, and that the shared cluster is settled and preloaded, with all copies
    /// in sync.
    pub async fn ensure_preloaded(&self) -> Result<()> {
        self.ensure_operator().await?;
        self.create_ledger_pods().await?;
        let mut object = self.cache.object().await?;
        if !object.is_null() && self.needs_recreation(&object) {
            self.cache.delete().await?;
            object = Value::Null;
        }
        if !object.is_null() && self.cache.wait_settled(Duration::from_secs(90)).await.is_err() {
            eprintln!("    {} does not settle: recreating it", self.cache.name);
            self.cache.delete().await?;
            object = Value::Null;
        }
        if object.is_null() {
            let started = Instant::now();
            self.cache.apply(&self.spec()).await?;
            self.cache.wait_settled(Duration::from_secs(180)).await?;
            let ready_s = format!("{:.1} s", started.elapsed().as_secs_f64());
            record(&self.settings, "install", "3 shards x 2 copies, from kubectl apply to Ready", ready_s)?;
        }
        let preloaded = object["metadata"]["annotations"][PRELOADED].as_str().and_then(|keys| keys.parse().ok());
        if preloaded != Some(self.settings.keys) {
            self.preload("load").await?;
            self.cache.wait_settled(Duration::from_secs(60)).await?;
            let annotation = format!("{PRELOADED}={}", self.settings.keys);
            kubectl(&["-n", NAMESPACE, "annotate", "cachecluster", &self.cache.name, &annotation, "--overwrite"])
                .await?;
        }
        Ok(())
    }

    /// Whether the shared cluster was left with another number of shards, or was created with another sync rate, which
    /// a member cannot change. Recreating the cluster is faster than migrating its slots back.
    fn needs_recreation(&self, object: &Value) -> bool {
        let spec = &object["spec"];
        let status = &object["status"];
        let speed = &spec["maintenance"]["syncBytesPerSecond"];
        let is_limited = speed.as_str().is_some_and(|speed| !speed.is_empty());
        spec["shards"] != SHARDS
            || status["shards"]["serving"].as_u64() > Some(u64::from(SHARDS))
            || status["moves"].as_array().is_some_and(|moves| !moves.is_empty())
            || (is_limited && *speed != self.spec()["maintenance"]["syncBytesPerSecond"])
    }

    /// Ensures that the operator is running, and deletes all test clusters except `kept`. Clusters left by other tests
    /// would use CPU and carry old state.
    pub async fn delete_clusters_except(&self, kept: &[&str]) -> Result<()> {
        self.ensure_operator().await?;
        let names =
            kubectl(&["-n", NAMESPACE, "get", "cacheclusters", "-o", "jsonpath={.items[*].metadata.name}"]).await?;
        for name in names.split_whitespace().filter(|name| !kept.contains(name)) {
            Cache::new(&self.kubernetes, name).delete().await?;
        }
        Ok(())
    }

    /// The spec of the shared cluster.
    #[must_use]
    pub fn spec(&self) -> Value {
        json!({
            "shards": SHARDS,
            "copies": COPIES,
            "memory": { "max": "768Mi", "policy": "noeviction" },
            "resources": { "requests": { "cpu": "300m" } },
            "maintenance": {
                "repairAfterSeconds": 20,
                "lingerSeconds": LINGER_S,
                "syncBytesPerSecond": self.settings.sync_bytes_per_s(u64::from(SHARDS)).to_string(),
            },
        })
    }

    /// With the action "load", fills the shared cluster. With "check", verifies every preloaded key.
    pub async fn preload(&self, action: &str) -> Result<()> {
        self.preload_other(&self.cache, self.settings.keys, action).await
    }

    /// Like [`Self::preload`], for another cluster and number of keys.
    pub async fn preload_other(&self, cache: &Cache, keys: u64, action: &str) -> Result<()> {
        self.preload_host(&cache.name, keys, action).await
    }

    /// Like [`Self::preload`], for any Redis-compatible cluster behind the Service `host`.
    pub async fn preload_host(&self, host: &str, keys: u64, action: &str) -> Result<()> {
        let keys = keys.to_string();
        let bytes = self.settings.value_bytes.to_string();
        let pod = self.ledger_pod(&[]).await?;
        let output = run(
            "kubectl",
            &[
                "-n",
                NAMESPACE,
                "exec",
                &pod,
                "--",
                "/clients/bin/preload",
                action,
                "--host",
                host,
                "--keys",
                &keys,
                "--value-bytes",
                &bytes,
            ],
        )
        .await
        .with_context(|| format!("preload {action}"))?;
        record(&self.settings, "preload", action, output.trim())
    }

    /// Returns a ready ledger pod that is not on one of `avoided_nodes`.
    pub async fn ledger_pod(&self, avoided_nodes: &[&str]) -> Result<String> {
        self.ledger_pods_avoiding(avoided_nodes)
            .await?
            .into_iter()
            .next()
            .context("no ledger pod runs on any other node")
    }

    /// Returns all ready ledger pods that are not on one of `avoided_nodes`.
    pub(crate) async fn ledger_pods_avoiding(&self, avoided_nodes: &[&str]) -> Result<Vec<String>> {
        let is_usable = |pod: &Pod| is_ready(pod) && node_of(pod).is_some_and(|node| !avoided_nodes.contains(&node));
        Ok(self.ledger_pods().await?.into_iter().filter(is_usable).filter_map(|pod| pod.metadata.name).collect())
    }

    /// Starts and deletes an unrelated pod on each of two nodes, one after the other. This measures how much starting a
    /// pod alone slows down requests on this machine.
    pub async fn churn_unrelated_pods(&self) -> Result<()> {
        for node in self.kubernetes.workers().await?.iter().take(2) {
            let name = format!("other-on-{node}");
            let mut spec = self.restricted_pod("other");
            spec["nodeName"] = json!(node);
            let manifest = json!({
                "apiVersion": "v1", "kind": "Pod",
                "metadata": { "name": name, "namespace": NAMESPACE, "labels": { "app": "other" } },
                "spec": spec,
            });
            run_with_input("kubectl", &["apply", "-f", "-"], &manifest.to_string()).await?;
            let pod = format!("pod/{name}");
            kubectl(&["-n", NAMESPACE, "wait", "--for=condition=Ready", "--timeout=60s", &pod]).await?;
            kubectl(&["-n", NAMESPACE, "delete", &pod, "--wait", "--timeout=60s"]).await?;
        }
        Ok(())
    }

    async fn ledger_pods(&self) -> Result<Vec<Pod>> {
        Ok(self.kubernetes.pods().list(&ListParams::default().labels("app=ledger")).await?.items)
    }

    /// Restarts and uncordons the nodes that a test has killed, frozen or cordoned.
    async fn revive_nodes(&self) -> Result<()> {
        let text = kubectl(&["get", "nodes", "-o", "json"]).await?;
        let nodes: Value = serde_json::from_str(&text)?;
        for node in nodes["items"].as_array().into_iter().flatten() {
            let name = node["metadata"]["name"].as_str().unwrap_or_default();
            let ready = node["status"]["conditions"].as_array().into_iter().flatten();
            if !ready.clone().any(|condition| condition["type"] == "Ready" && condition["status"] == "True") {
                eprintln!("    {name} is not Ready: starting it");
                node_tool(&self.settings.root, &["start", name]).await?;
            }
            if node["spec"]["unschedulable"] == true {
                kubectl(&["uncordon", name]).await?;
            }
        }
        Ok(())
    }

    async fn create_namespace(&self) -> Result<()> {
        let manifest = json!({
            "apiVersion": "v1", "kind": "Namespace",
            "metadata": { "name": NAMESPACE, "labels": { "pod-security.kubernetes.io/enforce": "restricted" } },
        });
        run_with_input("kubectl", &["apply", "-f", "-"], &manifest.to_string()).await?;
        Ok(())
    }

    /// Runs one ledger pod per worker. They belong to a DaemonSet, so a drain does not evict them.
    async fn create_ledger_pods(&self) -> Result<()> {
        let manifest = json!({
            "apiVersion": "apps/v1", "kind": "DaemonSet",
            "metadata": { "name": "ledger", "namespace": NAMESPACE },
            "spec": {
                "selector": { "matchLabels": { "app": "ledger" } },
                "template": {
                    "metadata": { "labels": { "app": "ledger" } },
                    "spec": self.restricted_pod("ledger"),
                },
            },
        });
        run_with_input("kubectl", &["apply", "-f", "-"], &manifest.to_string()).await?;
        let workers = self.kubernetes.workers().await?.len();
        wait_for("the ledger pods", Duration::from_secs(90), || async {
            let ready = self.ledger_pods().await?.iter().filter(|pod| is_ready(pod)).count();
            Ok(if ready == workers { Ok(()) } else { Err(format!("{ready} of {workers} are Ready")) })
        })
        .await
    }

    /// A pod spec with the ledger image that meets the namespace's restricted Pod Security level. Without its CPU
    /// request, the pod would measure its own starvation.
    #[must_use]
    pub fn restricted_pod(&self, container: &str) -> Value {
        json!({
            "terminationGracePeriodSeconds": 0,
            "automountServiceAccountToken": false,
            "securityContext": {
                "runAsNonRoot": true, "runAsUser": 65532, "seccompProfile": { "type": "RuntimeDefault" },
            },
            "containers": [{
                "name": container, "image": self.settings.ledger_image, "imagePullPolicy": "IfNotPresent",
                "resources": { "requests": { "cpu": "300m" } },
                "securityContext": {
                    "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": { "drop": ["ALL"] },
                },
            }],
        })
    }

    /// Writes diagnostics for a failed test to a file, and prints their first lines.
    pub async fn describe_failure(&self, test: &str) -> Result<()> {
        let mut report = String::new();
        let members = "app.kubernetes.io/component=cache";
        let commands: [&[&str]; 7] = [
            &["-n", NAMESPACE, "get", "pods", "-o", "wide"],
            &["-n", NAMESPACE, "describe", "cacheclusters"],
            &["-n", NAMESPACE, "get", "statefulsets,poddisruptionbudgets"],
            &["get", "nodes"],
            &["-n", OPERATOR_NAMESPACE, "get", "pods", "-o", "wide"],
            &["-n", OPERATOR_NAMESPACE, "logs", "-l", "app.kubernetes.io/component=operator", "--tail=60"],
            &["-n", NAMESPACE, "logs", "-l", members, "--tail=200", "--prefix", "--ignore-errors"],
        ];
        for arguments in commands {
            let output = kubectl(arguments).await.unwrap_or_else(|error| format!("{error:#}"));
            report += &format!("--- kubectl {}\n{output}\n", arguments.join(" "));
        }
        match self.cache.ring().await {
            Ok(ring) => report += &format!("--- ring\n{}\n", serde_json::to_string_pretty(&ring)?),
            Err(error) => report += &format!("--- no ring: {error:#}\n"),
        }
        std::fs::create_dir_all(&self.settings.out)?;
        let path = self.settings.out.join(format!("failed-{test}.txt"));
        std::fs::write(&path, &report)?;
        let head: Vec<&str> = report.lines().take(25).collect();
        eprintln!("{}\n... the whole report: {}", head.join("\n"), path.display());
        Ok(())
    }

    /// Skips the test unless `e2e/cluster` created the Kubernetes cluster, which gives access to the nodes and the
    /// audit log.
    pub fn require_node_access(&self) -> Result<()> {
        if self.settings.audit_log.is_none() {
            bail!("{SKIPPED}: only on a cluster that e2e/cluster made");
        }
        Ok(())
    }
}

/// The prefix of an error that means that a test was skipped, not that it failed.
pub const SKIPPED: &str = "skipped";
