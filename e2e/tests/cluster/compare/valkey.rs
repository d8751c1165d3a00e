//! A plain Valkey cluster in a StatefulSet, defined in `valkey.yaml`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::kubernetes::{Kubernetes, is_ready, node_of};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, run_with_input, wait_for};

use super::{RECOVERY_TIMEOUT, System};

const MANIFEST: &str = include_str!("valkey.yaml");
const PRIMARIES: usize = 3;

pub(super) struct Valkey(Kubernetes);

impl System for Valkey {
    const HOST: &str = "valkey";

    async fn create(fixture: &Fixture) -> Result<Self> {
        let valkey = Self(fixture.kubernetes.clone());
        run_with_input("kubectl", &["-n", NAMESPACE, "apply", "-f", "-"], MANIFEST).await?;
        valkey.form().await?;
        valkey.wait_healthy().await?;
        fixture.preload_host(Self::HOST, fixture.settings.keys, "load").await?;
        Ok(valkey)
    }

    async fn wait_healthy(&self) -> Result<()> {
        wait_for("all copies of valkey", RECOVERY_TIMEOUT, || async {
            let pods = self.pods().await?;
            let ready = pods.iter().filter(|pod| is_ready(pod) && pod.metadata.deletion_timestamp.is_none()).count();
            if ready < 2 * PRIMARIES {
                return Ok(Err(format!("{ready} pods are Ready")));
            }
            let nodes = self.nodes().await?;
            let replicas = nodes.iter().filter(|node| node.is_connected && !node.has_slots()).count();
            let primaries = nodes.iter().filter(|node| node.is_connected && node.has_slots()).count();
            let is_healthy = (primaries, replicas) == (PRIMARIES, PRIMARIES);
            Ok(if is_healthy { Ok(()) } else { Err(format!("{primaries} primaries, {replicas} replicas")) })
        })
        .await
    }

    async fn primary(&self) -> Result<Pod> {
        let nodes = self.nodes().await?;
        let is_primary = |pod: &Pod| nodes.iter().any(|node| node.has_slots() && Some(&*node.host) == address_of(pod));
        self.pods().await?.into_iter().find(is_primary).context("no pod is a primary")
    }

    async fn rollout(&self) -> Result<()> {
        let stateful_set = "statefulset/valkey";
        kubectl(&["-n", NAMESPACE, "set", "resources", stateful_set, "--requests=cpu=201m"]).await?;
        kubectl(&["-n", NAMESPACE, "rollout", "status", stateful_set, "--timeout=400s"]).await?;
        Ok(())
    }

    async fn delete(self) -> Result<()> {
        remove().await
    }
}

impl Valkey {
    /// Removes an earlier cluster and its disks. The disks outlive the cluster, and a node that finds an old
    /// `nodes.conf` does not join a new one.
    pub(super) async fn clean_up(fixture: &Fixture) -> Result<()> {
        remove().await?;
        let worker = fixture.kubernetes.workers().await?.into_iter().next().context("no worker")?;
        node_tool(&fixture.settings.root, &["sh", &worker, "rm -rf /disks/valkey-[0-9]"]).await.map(drop)
    }

    /// Forms the cluster as Valkey's guide describes: first the primaries, on separate nodes, then a replica for each
    /// on a different node.
    async fn form(&self) -> Result<()> {
        let pods = wait_for("the pods of valkey", Duration::from_secs(120), || async {
            let pods = self.pods().await?;
            let placed = pods.iter().filter(|pod| address_of(pod).is_some() && has_started(pod)).count();
            Ok(if placed == 2 * PRIMARIES { Ok(pods) } else { Err(format!("{placed} run")) })
        })
        .await?;
        let mut primaries: Vec<&Pod> = Vec::new();
        for pod in &pods {
            if primaries.len() < PRIMARIES && primaries.iter().all(|other| node_of(other) != node_of(pod)) {
                primaries.push(pod);
            }
        }
        ensure!(primaries.len() == PRIMARIES, "the pods stand on too few nodes");
        let port_of = |pod: &Pod| format!("{}:6379", address_of(pod).unwrap_or_default());
        let addresses: Vec<String> = primaries.iter().map(|pod| port_of(pod)).collect();
        let mut create = vec!["--cluster", "create", "--cluster-yes"];
        create.extend(addresses.iter().map(String::as_str));
        cli(&create).await?;
        let first = addresses.first().context("no primary")?;
        let ids: BTreeMap<String, String> = self.nodes().await?.into_iter().map(|node| (node.host, node.id)).collect();
        let replicas: Vec<&Pod> = pods.iter().filter(|pod| !addresses.contains(&port_of(pod))).collect();
        // Find a rotation of the primaries that puts each replica on a different node than its primary.
        let are_apart = |rotation: &usize| {
            let primaries = primaries.iter().cycle().skip(*rotation);
            replicas.iter().zip(primaries).all(|(replica, primary)| node_of(replica) != node_of(primary))
        };
        let rotation = (0..PRIMARIES).find(are_apart).context("a replica shares its primary's node in every turn")?;
        for (replica, primary) in replicas.iter().zip(primaries.iter().cycle().skip(rotation)) {
            let id = address_of(primary).and_then(|host| ids.get(host)).context("a primary has no id")?;
            let replica = port_of(replica);
            cli(&["--cluster", "add-node", &replica, first, "--cluster-replica", "--cluster-master-id", id]).await?;
        }
        Ok(())
    }

    async fn pods(&self) -> Result<Vec<Pod>> {
        Ok(self.0.pods().list(&ListParams::default().labels("app=valkey")).await?.items)
    }

    async fn nodes(&self) -> Result<Vec<Node>> {
        Ok(cli(&["cluster", "nodes"]).await?.lines().filter_map(Node::parse).collect())
    }
}

/// A line of `CLUSTER NODES`.
struct Node {
    id: String,
    host: String,
    is_connected: bool,
    slots: Vec<String>,
}

impl Node {
    /// ID HOST:PORT@BUS FLAGS PRIMARY PING PONG EPOCH LINK SLOT...
    fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split(' ').collect();
        let [id, address, flags, _, _, _, _, link, slots @ ..] = words.as_slice() else { return None };
        Some(Self {
            id: (*id).to_owned(),
            host: address.split_once(':')?.0.to_owned(),
            is_connected: *link == "connected" && !flags.contains("fail"),
            slots: slots.iter().map(|slot| (*slot).to_owned()).collect(),
        })
    }

    const fn has_slots(&self) -> bool {
        !self.slots.is_empty()
    }
}

fn address_of(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.pod_ip.as_deref()
}

fn has_started(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))
}

/// Deletes the manifest's objects. A PVC is deleted only after the pods that use it, so the pods have exited when this
/// returns.
async fn remove() -> Result<()> {
    let delete = ["-n", NAMESPACE, "delete", "--ignore-not-found", "--wait", "--timeout=180s", "-f", "-"];
    run_with_input("kubectl", &delete, MANIFEST).await.map(drop)
}

/// Runs `valkey-cli` in a pod of the cluster.
async fn cli(arguments: &[&str]) -> Result<String> {
    let mut words = vec!["-n", NAMESPACE, "exec", "valkey-0", "--", "valkey-cli"];
    words.extend(arguments);
    kubectl(&words).await
}
