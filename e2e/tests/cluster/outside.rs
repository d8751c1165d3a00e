//! Tests the proxy port, which gives all shards one address: clients without cluster support keep working while the
//! members behind it are replaced.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::applications::{Application, CONTROL_PLANE, Network};
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, Fixture};
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, plugin, wait_for};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::run_test;

const DRAIN_S: u64 = 240;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(240);

#[test]
fn plain_clients_at_the_proxy_port_do_not_notice_a_drain() {
    run_test("plain_clients_at_the_proxy_port_do_not_notice_a_drain", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_preloaded().await?;
        fixture.cache.patch(&json!({ "expose": { "annotations": { "example.com/team": "shop" } } })).await?;
        wait_for_service(&fixture, |service| service["metadata"]["annotations"]["example.com/team"] == "shop").await?;
        // The Service can be changed and removed while the cluster runs.
        fixture.cache.patch(&json!({ "expose": { "type": "NodePort", "annotations": Value::Null } })).await?;
        let service = wait_for_service(&fixture, |service| {
            service["spec"]["type"] == "NodePort" && service["metadata"]["annotations"]["example.com/team"].is_null()
        })
        .await?;
        let node_port = serde_json::from_value(service["spec"]["ports"][0]["nodePort"].clone())?;
        let node = kubectl(&["get", "node", CONTROL_PLANE, "-o", "jsonpath={.status.addresses[0].address}"]).await?;
        let (_forward, local_port) = port_forward(&fixture).await?;
        let mut run = Run::start_via_proxy(&fixture, &fixture.cache, "outside").await?;
        let mut applications = Vec::new();
        for (route, host, port) in [("port-forward", "127.0.0.1", local_port), ("NodePort", &node, node_port)] {
            for name in ["Django", "BullMQ", "redis-cli"] {
                let application = Application::start(&fixture.settings, name, Network::Outside, host, port)?;
                application.wait_working().await?;
                applications.push((route, application));
            }
        }
        run.control_phase().await?;
        for node in fixture.kubernetes.workers().await? {
            run.phase(&format!("drain {node}")).await?;
            fixture.kubernetes.drain(&node, DRAIN_S).await?;
            fixture.kubernetes.uncordon_all().await?;
            fixture.cache.wait_settled(SETTLE_TIMEOUT).await?;
        }
        let mut errors = Vec::new();
        for (route, mut application) in applications {
            application.wait_working().await?;
            let tally = application.take_tally()?;
            record(&fixture.settings, "outside", &format!("{} through {route}", application.name), tally.to_string())?;
            errors.extend(tally.errors);
        }
        run.finish().await?.check_no_disruption(COPIES)?;
        ensure!(errors.is_empty(), "applications saw errors: {errors:?}");
        fixture.cache.patch(&json!({ "expose": Value::Null })).await?;
        wait_for_service(&fixture, Value::is_null).await.map(drop)
    });
}

/// Waits until the Service satisfies `predicate`. A missing Service is passed as null.
async fn wait_for_service(fixture: &Fixture, predicate: impl Fn(&Value) -> bool) -> Result<Value> {
    let name = format!("{}-outside", fixture.cache.name);
    let service = wait_for("the Service to be as the resource says", Duration::from_secs(60), || async {
        let found = kubectl(&["-n", NAMESPACE, "get", "service", &name, "--ignore-not-found", "-o", "json"]).await?;
        let service = if found.trim().is_empty() { Value::Null } else { serde_json::from_str(&found)? };
        Ok(if predicate(&service) { Ok(service) } else { Err(format!("it is {service}")) })
    })
    .await?;
    ensure!(fixture.cache.ring().await?.shards.len() > 1, "there is one shard alone");
    Ok(service)
}

/// The process of `kubectl ringmaster port-forward`. It is stopped with SIGTERM, because SIGKILL would leave its child
/// kubectl running.
struct Plugin(Child);

impl Drop for Plugin {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id() {
            drop(std::process::Command::new("sh").args(["-c", &format!("kill -TERM {pid}")]).status());
        }
    }
}

/// Starts the plugin, and returns it with its local port.
async fn port_forward(fixture: &Fixture) -> Result<(Plugin, u16)> {
    let process = Command::new(plugin()?)
        .args(["port-forward", &fixture.cache.name, "-n", NAMESPACE])
        .stdout(Stdio::piped())
        .spawn()?;
    let mut plugin = Plugin(process);
    let line = BufReader::new(plugin.0.stdout.take().context("no output")?).lines().next_line().await?;
    let port =
        line.as_deref().and_then(|line| line.strip_prefix("Forwarding 127.0.0.1:")?.split(' ').next()?.parse().ok());
    Ok((plugin, port.with_context(|| format!("it names no port: {line:?}"))?))
}
