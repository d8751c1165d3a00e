//! Manages one CacheCluster as a user would: applies it with kubectl, and reads its status and its ring.
//!
//! Tests read several times per second while they measure. Reads therefore use the API directly, because starting
//! kubectl would take CPU time from the members.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Pod;
use kube::api::GetParams;
use kube::core::Request;
use ringmaster_ring::{MemberId, MemberStatus, Ring, ShardId, SlotRange};
use serde_json::Value;
use tokio::time::timeout;

use crate::kubernetes::{Kubernetes, is_ready};
use crate::settings::NAMESPACE;
use crate::tools::{kubectl, plugin, run, run_with_input, try_run, wait_for};

/// A frozen member never replies. After this timeout, the next member is asked.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// A handle to the CacheCluster with this name.
#[derive(Clone, Debug)]
pub struct Cache {
    pub name: String,
    kubernetes: Kubernetes,
}

impl Cache {
    #[must_use]
    pub fn new(kubernetes: &Kubernetes, name: &str) -> Self {
        Self { name: name.to_owned(), kubernetes: kubernetes.clone() }
    }

    /// Creates or updates the cluster with this spec. Unless the spec has `auth` or `storage`, the cluster has no
    /// password, which the sampler could not send, and no volumes, which a test would have to create.
    pub async fn apply(&self, spec: &Value) -> Result<()> {
        let mut whole = serde_json::json!({ "auth": { "generatePassword": false }, "storage": { "type": "Memory" } });
        for (field, value) in spec.as_object().context("a spec is an object")? {
            whole[field] = value.clone();
        }
        self.apply_unchanged(&whole).await
    }

    /// Creates or updates the cluster with exactly this spec.
    pub async fn apply_unchanged(&self, spec: &Value) -> Result<()> {
        let manifest = serde_json::json!({
            "apiVersion": "cache.ringmaster.dev/v1alpha1",
            "kind": "CacheCluster",
            "metadata": { "name": self.name, "namespace": NAMESPACE },
            "spec": spec,
        });
        run_with_input("kubectl", &["apply", "-f", "-"], &manifest.to_string()).await?;
        Ok(())
    }

    /// Applies a manifest file, and returns kubectl's output: created, configured or unchanged.
    pub async fn apply_file(&self, file: &Path) -> Result<String> {
        kubectl(&["-n", NAMESPACE, "apply", "-f", &file.to_string_lossy()]).await
    }

    /// Changes the spec with a merge patch.
    pub async fn patch(&self, spec: &Value) -> Result<()> {
        let patch = serde_json::json!({ "spec": spec }).to_string();
        kubectl(&["-n", NAMESPACE, "patch", "cachecluster", &self.name, "--type=merge", "-p", &patch]).await?;
        Ok(())
    }

    /// Sets the number of shards with `kubectl scale`, as a user or an autoscaler would.
    pub async fn scale(&self, shards: u16) -> Result<()> {
        let replicas = format!("--replicas={shards}");
        kubectl(&["-n", NAMESPACE, "scale", "cachecluster", &self.name, &replicas]).await?;
        Ok(())
    }

    /// Waits until the slots are spread evenly over `shards` shards, no slot migration is in progress, and the cluster
    /// has settled.
    pub async fn wait_resized(&self, shards: u16, timeout: Duration) -> Result<()> {
        wait_for(&format!("{shards} shards of {}", self.name), timeout, || async {
            let ring = self.ring().await?;
            let counts: Vec<usize> =
                ring.shards.values().map(|shard| shard.slots.iter().map(SlotRange::count).sum()).collect();
            let most = counts.iter().max().copied().unwrap_or(0);
            let are_even = counts.len() == usize::from(shards) && counts.iter().all(|count| most - count <= 1);
            Ok(if are_even && ring.moves.is_empty() {
                Ok(())
            } else {
                let conditions = self.object().await?;
                let progressing = condition(&conditions, "Progressing").map_or("", |found| text(&found["message"]));
                Err(format!("slots are shared out as {counts:?}, {progressing}"))
            })
        })
        .await?;
        self.wait_settled(timeout).await
    }

    /// Fails unless `kubectl ringmaster check` finds all copies equal.
    pub async fn check_copies(&self) -> Result<()> {
        run(plugin()?, &["check", "-n", NAMESPACE, &self.name]).await.map(drop)
    }

    /// Makes a replica the primary of its shard with `kubectl ringmaster promote`.
    pub async fn promote(&self, member: MemberId) -> Result<()> {
        let program = plugin()?;
        let name = format!("{}-{member}", self.name);
        wait_for(&format!("{name} to take over"), Duration::from_secs(30), || async {
            let (code, _, stderr) = try_run(&program, &["promote", "-n", NAMESPACE, &name], "").await?;
            Ok(if code == 0 || self.ring().await?.is_primary(member) { Ok(()) } else { Err(stderr) })
        })
        .await
    }

    pub async fn delete(&self) -> Result<()> {
        kubectl(&["-n", NAMESPACE, "delete", "cachecluster", &self.name, "--ignore-not-found", "--wait"]).await?;
        wait_for(&format!("the pods of {} to end", self.name), Duration::from_secs(60), || async {
            let pods = self.pods().await?;
            Ok(if pods.is_empty() { Ok(()) } else { Err(format!("{:?} are left", pods.keys())) })
        })
        .await
    }

    /// The CacheCluster as JSON, or null if it does not exist.
    pub async fn object(&self) -> Result<Value> {
        let clusters =
            Request::new(format!("/apis/cache.ringmaster.dev/v1alpha1/namespaces/{NAMESPACE}/cacheclusters"));
        match self.kubernetes.client.request(clusters.get(&self.name, &GetParams::default())?).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(Value::Null),
            response => response.with_context(|| format!("cachecluster {}", self.name)),
        }
    }

    pub async fn pods(&self) -> Result<BTreeMap<String, Pod>> {
        self.kubernetes.members(&self.name).await
    }

    /// Waits until the cluster matches its spec: the spec is observed, every shard has all its copies, no member is
    /// being replaced, and every pod is a ready member.
    pub async fn wait_settled(&self, timeout: Duration) -> Result<()> {
        wait_for(&format!("{} to settle", self.name), timeout, || async {
            let object = self.object().await?;
            if let Some(reason) = unsettled_reason(&object) {
                return Ok(Err(reason));
            }
            let pods = self.pods().await?;
            let members = object["status"]["members"].as_array().map_or(0, Vec::len);
            if pods.len() != members || !pods.values().all(is_ready) {
                let ready = pods.values().filter(|pod| is_ready(pod)).count();
                return Ok(Err(format!("{members} members, {} pods, {ready} of them Ready", pods.len())));
            }
            Ok(Ok(()))
        })
        .await
    }

    /// Waits until a condition has the given status, and returns its reason and message.
    pub async fn wait_for_condition(&self, kind: &str, status: &str, timeout: Duration) -> Result<(String, String)> {
        wait_for(&format!("condition {kind}={status} of {}", self.name), timeout, || async {
            let object = self.object().await?;
            Ok(match condition(&object, kind) {
                Some(found) if found["status"] == status => {
                    Ok((text(&found["reason"]).to_owned(), text(&found["message"]).to_owned()))
                }
                other => Err(format!("it is {}", other.unwrap_or(&Value::Null))),
            })
        })
        .await
    }

    /// The ring, from the first member that replies.
    pub async fn ring(&self) -> Result<Ring> {
        let mut last = anyhow::anyhow!("{} has no pods", self.name);
        for pod in self.pods().await?.keys() {
            match self.http_get(pod, "v1/ring").await {
                Ok(body) => return serde_json::from_str(&body).context("the ring cannot be read"),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Waits until the ring advertises stable addresses for `shards` shards.
    pub async fn wait_for_stable_addresses(&self, shards: usize) -> Result<()> {
        wait_for("the ring to name the addresses", Duration::from_secs(60), || async {
            let advertised = self.ring().await?.stable_addresses.addresses.hosts.len();
            Ok(if advertised == shards { Ok(()) } else { Err(format!("those of {advertised} shards are named")) })
        })
        .await
    }

    pub async fn status_of(&self, pod: &str) -> Result<MemberStatus> {
        serde_json::from_str(&self.http_get(pod, "v1/status").await?).context("a status cannot be read")
    }

    /// Sends a GET request to a member's HTTP port, without the ring's token, and returns the body.
    pub async fn http_get(&self, pod: &str, path: &str) -> Result<String> {
        let request = hyper::Request::get(format!("/api/v1/namespaces/{NAMESPACE}/pods/{pod}:8379/proxy/{path}"));
        let response = self.kubernetes.client.request_text(request.body(Vec::new())?);
        let response = timeout(MEMBER_TIMEOUT, response).await.with_context(|| format!("{pod} does not answer"))?;
        response.with_context(|| format!("/{path} of {pod}"))
    }

    /// The image of each pod, by the pod's name.
    pub async fn images(&self) -> Result<BTreeMap<String, String>> {
        let image_of = |pod: &Pod| pod.spec.as_ref()?.containers.first()?.image.clone();
        Ok(self.pods().await?.iter().filter_map(|(name, pod)| Some((name.clone(), image_of(pod)?))).collect())
    }

    /// The pod of a member.
    #[must_use]
    pub fn pod_name(&self, member: MemberId) -> String {
        format!("{}-{member}-0", self.name)
    }

    pub async fn pod(&self, member: MemberId) -> Result<Pod> {
        let name = self.pod_name(member);
        self.kubernetes.pods().get(&name).await.with_context(|| format!("pod {name}"))
    }

    /// The ring's leader, as reported by the first member that knows one.
    pub async fn ring_leader(&self) -> Result<MemberId> {
        for pod in self.pods().await?.keys() {
            if let Ok(status) = self.status_of(pod).await
                && let Some(leader) = status.ring_leader
            {
                return Ok(leader);
            }
        }
        anyhow::bail!("no member of {} knows a leader of the ring", self.name)
    }

    /// The primary of a shard and one of its replicas.
    pub async fn primary_and_replica(&self, shard: u16) -> Result<(MemberId, MemberId)> {
        let ring = self.ring().await?;
        let state = ring.shards.get(&ShardId(shard)).with_context(|| format!("no shard {shard}"))?;
        let primary = state.primary.member;
        let copy =
            state.in_sync.keys().find(|id| **id != primary).with_context(|| format!("shard {shard} has no copy"))?;
        Ok((primary, *copy))
    }
}

/// Why the cluster has not settled, judging by its status alone. `None` if it has.
fn unsettled_reason(object: &Value) -> Option<String> {
    let status = &object["status"];
    if status["observedGeneration"] != object["metadata"]["generation"] {
        return Some(format!("its status is of generation {}", status["observedGeneration"]));
    }
    for kind in ["Ready", "Redundant"] {
        match condition(object, kind) {
            Some(condition) if condition["status"] == "True" => {}
            other => return Some(format!("{kind} is {}", other.unwrap_or(&Value::Null))),
        }
    }
    if let Some(replacing) = status["replacing"].as_array()
        && !replacing.is_empty()
    {
        return Some(format!("replacing {}", status["replacing"]));
    }
    let count = |section: &str, field: &str| status[section][field].as_i64().unwrap_or(-1);
    if count("copies", "fewest") < object["spec"]["copies"].as_i64().unwrap_or(i64::MAX) {
        return Some(format!("copies: {}", status["copies"]));
    }
    let members = status["members"].as_array();
    let out_of_sync = members.into_iter().flatten().find(|member| member["state"] != "InSync");
    out_of_sync.map(|member| format!("member {member}"))
}

#[must_use]
pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    object["status"]["conditions"].as_array()?.iter().find(|condition| condition["type"] == kind)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
