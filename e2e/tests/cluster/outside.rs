//! Tests the proxy port, which gives all shards one address: clients without cluster support keep working while the
//! members behind it are replaced.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::applications::{Application, CONTROL_PLANE, Network};
use ringmaster_e2e::bed::{Bed, COPIES};
use ringmaster_e2e::figures::note;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, plugin, until};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::claim;

const DRAIN_S: u64 = 240;
const SETTLES: Duration = Duration::from_secs(240);

#[test]
fn plain_clients_notice_no_drain_at_the_address_for_all_shards() {
    claim("plain_clients_notice_no_drain_at_the_address_for_all_shards", |bed| async move {
        bed.needs_nodes_at_hand()?;
        bed.preloaded().await?;
        bed.cache.patch(&json!({ "expose": { "annotations": { "example.com/team": "shop" } } })).await?;
        has_service(&bed, |service| service["metadata"]["annotations"]["example.com/team"] == "shop").await?;
        // The Service can be changed and removed while the cluster runs.
        bed.cache.patch(&json!({ "expose": { "type": "NodePort", "annotations": Value::Null } })).await?;
        let service = has_service(&bed, |service| {
            service["spec"]["type"] == "NodePort" && service["metadata"]["annotations"]["example.com/team"].is_null()
        })
        .await?;
        let node_port = serde_json::from_value(service["spec"]["ports"][0]["nodePort"].clone())?;
        let node = kubectl(&["get", "node", CONTROL_PLANE, "-o", "jsonpath={.status.addresses[0].address}"]).await?;
        let (_forward, local_port) = port_forward(&bed).await?;
        let mut run = Run::start_outside(&bed, &bed.cache, "outside").await?;
        let mut applications = Vec::new();
        for (way, host, port) in [("port-forward", "127.0.0.1", local_port), ("NodePort", &node, node_port)] {
            for name in ["Django", "BullMQ", "redis-cli"] {
                let application = Application::start(&bed.settings, name, Network::Outside, host, port)?;
                application.works().await?;
                applications.push((way, application));
            }
        }
        run.control().await?;
        for node in bed.kubernetes.workers().await? {
            run.phase(&format!("drain {node}")).await?;
            bed.kubernetes.drain(&node, DRAIN_S).await?;
            bed.kubernetes.uncordon_all().await?;
            bed.cache.settled(SETTLES).await?;
        }
        let mut errors = Vec::new();
        for (way, mut application) in applications {
            application.works().await?;
            let tally = application.take_tally()?;
            note(&bed.settings, "outside", &format!("{} through {way}", application.name), tally.to_string())?;
            errors.extend(tally.errors);
        }
        run.finish().await?.must_be_flawless(COPIES)?;
        ensure!(errors.is_empty(), "applications saw errors: {errors:?}");
        bed.cache.patch(&json!({ "expose": Value::Null })).await?;
        has_service(&bed, Value::is_null).await.map(drop)
    });
}

/// Waits until the Service satisfies `predicate`. A missing Service is passed as null.
async fn has_service(bed: &Bed, holds: impl Fn(&Value) -> bool) -> Result<Value> {
    let name = format!("{}-outside", bed.cache.name);
    let service = until("the Service to be as the resource says", Duration::from_secs(60), || async {
        let found = kubectl(&["-n", NAMESPACE, "get", "service", &name, "--ignore-not-found", "-o", "json"]).await?;
        let service = if found.trim().is_empty() { Value::Null } else { serde_json::from_str(&found)? };
        Ok(if holds(&service) { Ok(service) } else { Err(format!("it is {service}")) })
    })
    .await?;
    ensure!(bed.cache.ring().await?.shards.len() > 1, "there is one shard alone");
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
async fn port_forward(bed: &Bed) -> Result<(Plugin, u16)> {
    let process = Command::new(plugin()?)
        .args(["port-forward", &bed.cache.name, "-n", NAMESPACE])
        .stdout(Stdio::piped())
        .spawn()?;
    let mut plugin = Plugin(process);
    let line = BufReader::new(plugin.0.stdout.take().context("no output")?).lines().next_line().await?;
    let port = line.as_deref().and_then(|line| line.strip_prefix("127.0.0.1:")?.split(' ').next()?.parse().ok());
    Ok((plugin, port.with_context(|| format!("it names no port: {line:?}"))?))
}
