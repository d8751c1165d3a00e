//! Runs a Prometheus with the chart's alerts on the test machine. It scrapes pods through `kubectl proxy`, because pod
//! addresses are not reachable from here.
//!
//! In: how long alerts stay pending. Out: which alerts fire. Dropping [`Prometheus`] stops both Prometheus and the
//! proxy.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use crate::settings::{NAMESPACE, Settings};
use crate::tools::{run, wait_for};

/// Metrics that have no series until something goes wrong.
const ERROR_METRICS: [&str; 2] = ["ringmaster_connections_refused_total", "ringmaster_command_failures_total"];

/// The components whose pods export metrics.
const COMPONENTS: [&str; 2] = ["operator", "cache"];

/// How long alerts stay pending before they fire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlertDelay {
    /// The chart's own `for` durations.
    Real,
    /// 15 s for every alert, which tests its condition but not its duration.
    Short,
}

#[derive(Debug)]
pub struct Prometheus {
    address: String,
    _proxy: Child,
    _server: Child,
    _discovery: JoinSet<()>,
}

impl Prometheus {
    pub async fn start(settings: &Settings, delay: AlertDelay) -> Result<Self> {
        let folder = settings.out.join("prometheus");
        drop(std::fs::remove_dir_all(&folder));
        std::fs::create_dir_all(&folder)?;
        let (proxy, api) = start_proxy().await?;
        std::fs::write(folder.join("rules.yaml"), rules(&settings.root, delay)?)?;
        // JSON is valid YAML.
        std::fs::write(folder.join("prometheus.yml"), configuration().to_string())?;
        let mut discovery = JoinSet::new();
        discovery.spawn(discover_pods(api, folder.clone()));
        // Use a new port, because the previous Prometheus may still be shutting down.
        let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let server = Command::new("prometheus")
            .arg(format!("--config.file={}", folder.join("prometheus.yml").display()))
            .arg(format!("--storage.tsdb.path={}", folder.join("data").display()))
            .args([&format!("--web.listen-address={address}"), "--log.level=warn"])
            .kill_on_drop(true)
            .spawn()
            .context("prometheus cannot be started: Debian's package of this name has it")?;
        let prometheus = Self { address, _proxy: proxy, _server: server, _discovery: discovery };
        wait_for("Prometheus to read the operator", Duration::from_secs(60), || async {
            let found = prometheus.query("ringmaster_operator_leads == 1").await?;
            Ok(if found.is_empty() { Err("it leads nobody".to_owned()) } else { Ok(()) })
        })
        .await?;
        Ok(prometheus)
    }

    /// Returns the labels of each series in the query's result.
    pub async fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let url = format!("http://{}/api/v1/query", self.address);
        let query = format!("query={expression}");
        let response = run("curl", &["-sS", "--max-time", "10", "--data-urlencode", &query, &url]).await?;
        let response: Value = serde_json::from_str(&response)?;
        ensure!(response["status"] == "success", "{expression}: {response}");
        Ok(response["data"]["result"].as_array().into_iter().flatten().map(|found| found["metric"].clone()).collect())
    }

    /// The dashboard's queries that return nothing for a cluster, by panel and legend.
    pub async fn empty_panels(&self, root: &Path, cluster: &str) -> Result<Vec<String>> {
        let dashboard = std::fs::read_to_string(root.join("charts/ringmaster/files/dashboard.json"))?;
        let dashboard: Value = serde_json::from_str(&dashboard)?;
        let mut empty = Vec::new();
        for panel in dashboard["panels"].as_array().context("the dashboard has no panels")? {
            for target in panel["targets"].as_array().into_iter().flatten() {
                let query = target["expr"].as_str().unwrap_or_default();
                let legend = &target["legendFormat"];
                let query = query.replace("$namespace", NAMESPACE).replace("$cachecluster", cluster);
                let found = self.query(&query.replace("$__rate_interval", "1m")).await?;
                if found.is_empty() && !ERROR_METRICS.iter().any(|metric| query.contains(metric)) {
                    empty.push(format!("{}: {legend}", panel["title"]));
                }
            }
        }
        Ok(empty)
    }

    /// The alerts that fire for a cluster, and those without a cluster label, such as the alert for a missing operator.
    pub async fn firing(&self, cluster: &str) -> Result<BTreeSet<String>> {
        let of_cluster = format!(r#"ALERTS{{alertstate="firing", cachecluster=~"|{cluster}"}}"#);
        let found = self.query(&of_cluster).await?;
        Ok(found.iter().filter_map(|labels| Some(labels["alertname"].as_str()?.to_owned())).collect())
    }

    /// Waits until a cluster's members have been scraped, and no alert for it is firing or pending.
    pub async fn wait_for_no_alerts(&self, cluster: &str) -> Result<()> {
        // Wait for two scrapes, because the rules are evaluated between them.
        let scraped = format!(r#"sum_over_time(up{{cachecluster="{cluster}"}}[1m]) >= 2"#);
        let alerts = format!(r#"ALERTS{{cachecluster=~"|{cluster}"}}"#);
        wait_for(&format!("no alert for {cluster}"), Duration::from_secs(60), || async {
            if self.query(&scraped).await?.is_empty() {
                return Ok(Err("its members were not read".to_owned()));
            }
            let alerts = self.query(&alerts).await?;
            Ok(if alerts.is_empty() { Ok(()) } else { Err(format!("there are {alerts:?}")) })
        })
        .await
    }

    /// Waits until an alert fires.
    pub async fn wait_for_alert(&self, alert: &str, cluster: &str, timeout: Duration) -> Result<()> {
        wait_for(&format!("{alert} to fire for {cluster}"), timeout, || async {
            let firing = self.firing(cluster).await?;
            Ok(if firing.contains(alert) { Ok(()) } else { Err(format!("only {firing:?} do")) })
        })
        .await
    }
}

/// Starts `kubectl proxy`, which serves the API without authentication. Returns the process and its address.
async fn start_proxy() -> Result<(Child, String)> {
    let mut proxy = Command::new("kubectl")
        .args(["proxy", "--port=0"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("kubectl")?;
    let output = proxy.stdout.take().context("kubectl has no output")?;
    let line = BufReader::new(output).lines().next_line().await?.unwrap_or_default();
    // kubectl prints: `Starting to serve on 127.0.0.1:41031`
    let address =
        line.rsplit(' ').next().filter(|word| word.contains(':')).with_context(|| format!("kubectl: {line}"))?;
    Ok((proxy, address.to_owned()))
}

fn rules(root: &Path, delay: AlertDelay) -> Result<String> {
    let rules = std::fs::read_to_string(root.join("charts/ringmaster/files/alerts.yaml"))?;
    let rules = rules.replace("{OPERATOR}", r#"{job="operator"}"#);
    let shorter = |line: &str| match line.split_once("for: ") {
        Some((indent, _)) if delay == AlertDelay::Short && indent.trim().is_empty() => format!("{indent}for: 15s\n"),
        Some(_) | None => format!("{line}\n"),
    };
    Ok(rules.lines().map(shorter).collect())
}

/// Debian's Prometheus lacks Kubernetes service discovery, so it reads its targets from files.
fn configuration() -> Value {
    let job = |component: &str| {
        let files = json!([{ "files": [targets_of(component)] }]);
        json!({ "job_name": component, "honor_labels": component == "operator", "file_sd_configs": files })
    };
    json!({
        "global": { "scrape_interval": "5s", "evaluation_interval": "5s" },
        "rule_files": ["rules.yaml"],
        "scrape_configs": COMPONENTS.map(job),
    })
}

fn targets_of(component: &str) -> String {
    format!("{component}.json")
}

/// Keeps the target files up to date with the current pods.
async fn discover_pods(api: String, folder: PathBuf) {
    loop {
        for component in COMPONENTS {
            // The API server may be briefly unavailable.
            if let Err(error) = write_targets(component, &api, &folder).await {
                eprintln!("    Prometheus is not told of pods: {error:#}");
            }
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

async fn write_targets(component: &str, api: &str, folder: &Path) -> Result<()> {
    let selector = format!("labelSelector=app.kubernetes.io/component={component}");
    let url = format!("http://{api}/api/v1/pods");
    let pods = run("curl", &["-sSf", "--max-time", "5", "--get", "--data-urlencode", &selector, &url]).await?;
    let pods: Value = serde_json::from_str(&pods)?;
    let targets: Vec<Value> =
        pods["items"].as_array().into_iter().flatten().filter_map(|pod| target(pod, api)).collect();
    let file = folder.join(targets_of(component));
    // Write and rename, so that Prometheus never reads a partial file.
    let temporary = file.with_extension("new");
    std::fs::write(&temporary, json!(targets).to_string())?;
    Ok(std::fs::rename(temporary, file)?)
}

/// A pod's scrape target, with the labels that the chart's monitors would add.
fn target(pod: &Value, api: &str) -> Option<Value> {
    let metadata = &pod["metadata"];
    let containers = pod["spec"]["containers"].as_array()?;
    let ports = containers.iter().filter_map(|container| container["ports"].as_array()).flatten();
    let port = ports.into_iter().find(|port| port["name"] == "http")?["containerPort"].as_u64()?;
    let namespace = metadata["namespace"].as_str()?;
    let name = metadata["name"].as_str()?;
    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}:{port}/proxy/metrics");
    let mut labels = json!({ "__metrics_path__": path, "namespace": namespace, "pod": name });
    if metadata["labels"]["app.kubernetes.io/component"] == "cache" {
        labels["cachecluster"] = metadata["labels"]["app.kubernetes.io/instance"].clone();
        labels["shard"] = metadata["labels"]["ringmaster.dev/shard"].clone();
    }
    Some(json!({ "targets": [api], "labels": labels }))
}
