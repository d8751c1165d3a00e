//! One CacheCluster as its user sees it: applied by kubectl, read by its status and its ring.
//!
//! Claims read while they measure, and several times a second. So reading starts no kubectl, which would take the processor from the members.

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
use crate::tools::{kubectl, plugin, run, run_with_input, try_run, until};

/// A frozen member never answers; another one is asked then.
const MEMBER_PATIENCE: Duration = Duration::from_secs(2);

/// A cluster by its name.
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

    /// Applies a manifest of it.
    pub async fn apply(&self, spec: &Value) -> Result<()> {
        let manifest = serde_json::json!({
            "apiVersion": "cache.ringmaster.dev/v1alpha1",
            "kind": "CacheCluster",
            "metadata": { "name": self.name, "namespace": NAMESPACE },
            "spec": spec,
        });
        run_with_input("kubectl", &["apply", "-f", "-"], &manifest.to_string()).await?;
        Ok(())
    }

    /// Applies a manifest of it as a file holds it, and gives what kubectl says: created, configured or unchanged.
    pub async fn apply_file(&self, file: &Path) -> Result<String> {
        kubectl(&["-n", NAMESPACE, "apply", "-f", &file.to_string_lossy()]).await
    }

    /// Changes its spec by a merge patch.
    pub async fn patch(&self, spec: &Value) -> Result<()> {
        let patch = serde_json::json!({ "spec": spec }).to_string();
        kubectl(&["-n", NAMESPACE, "patch", "cachecluster", &self.name, "--type=merge", "-p", &patch]).await?;
        Ok(())
    }

    /// Asks for another number of shards, as a person or an autoscaler does.
    pub async fn scale(&self, shards: u16) -> Result<()> {
        let replicas = format!("--replicas={shards}");
        kubectl(&["-n", NAMESPACE, "scale", "cachecluster", &self.name, &replicas]).await?;
        Ok(())
    }

    /// Waits until there are so many shards, no slots are on their way between them, and all else is as it should be.
    pub async fn resized(&self, shards: u16, patience: Duration) -> Result<()> {
        until(&format!("{shards} shards of {}", self.name), patience, || async {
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
        self.settled(patience).await
    }

    /// Fails unless `kubectl ringmaster check` finds all copies equal.
    pub async fn check_copies(&self) -> Result<()> {
        run(plugin()?, &["check", "-n", NAMESPACE, &self.name]).await.map(drop)
    }

    /// Makes a replica the primary of its shard, as a person does.
    pub async fn promote(&self, member: MemberId) -> Result<()> {
        let program = plugin()?;
        let name = format!("{}-{member}", self.name);
        until(&format!("{name} to take over"), Duration::from_secs(30), || async {
            let (code, _, said) = try_run(&program, &["promote", "-n", NAMESPACE, &name], "").await?;
            Ok(if code == 0 || self.ring().await?.is_primary(member) { Ok(()) } else { Err(said) })
        })
        .await
    }

    pub async fn delete(&self) -> Result<()> {
        kubectl(&["-n", NAMESPACE, "delete", "cachecluster", &self.name, "--ignore-not-found", "--wait"]).await?;
        until(&format!("the pods of {} to end", self.name), Duration::from_secs(60), || async {
            let pods = self.pods().await?;
            Ok(if pods.is_empty() { Ok(()) } else { Err(format!("{:?} are left", pods.keys())) })
        })
        .await
    }

    /// The whole object, or null.
    pub async fn object(&self) -> Result<Value> {
        let clusters =
            Request::new(format!("/apis/cache.ringmaster.dev/v1alpha1/namespaces/{NAMESPACE}/cacheclusters"));
        match self.kubernetes.client.request(clusters.get(&self.name, &GetParams::default())?).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(Value::Null),
            answer => answer.with_context(|| format!("cachecluster {}", self.name)),
        }
    }

    pub async fn pods(&self) -> Result<BTreeMap<String, Pod>> {
        self.kubernetes.members(&self.name).await
    }

    /// Waits until all that was asked for is there: spec observed, every shard at its copies, nothing being replaced, no
    /// pod but those of members.
    pub async fn settled(&self, patience: Duration) -> Result<()> {
        until(&format!("{} to settle", self.name), patience, || async {
            let object = self.object().await?;
            if let Some(why) = unsettled(&object) {
                return Ok(Err(why));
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

    /// Waits until a condition has a status, and gives its reason and message.
    pub async fn condition(&self, kind: &str, status: &str, patience: Duration) -> Result<(String, String)> {
        until(&format!("condition {kind}={status} of {}", self.name), patience, || async {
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

    /// The ring as the first member that answers knows it.
    pub async fn ring(&self) -> Result<Ring> {
        let mut last = anyhow::anyhow!("{} has no pods", self.name);
        for pod in self.pods().await?.keys() {
            match self.ask(pod, "v1/ring").await {
                Ok(body) => return serde_json::from_str(&body).context("the ring cannot be read"),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Waits until clients are told of addresses that stay for so many shards.
    pub async fn names_addresses_of(&self, shards: usize) -> Result<()> {
        until("the ring to name the addresses", Duration::from_secs(60), || async {
            let named = self.ring().await?.places.addresses.hosts.len();
            Ok(if named == shards { Ok(()) } else { Err(format!("those of {named} shards are named")) })
        })
        .await
    }

    pub async fn status_of(&self, pod: &str) -> Result<MemberStatus> {
        serde_json::from_str(&self.ask(pod, "v1/status").await?).context("a status cannot be read")
    }

    /// What a member answers to plain HTTP, without the ring's token.
    pub async fn ask(&self, pod: &str, path: &str) -> Result<String> {
        let proxy = Request::new(format!("/api/v1/namespaces/{NAMESPACE}/pods/{pod}:8379/proxy"));
        let answer = self.kubernetes.client.request_text(proxy.get(path, &GetParams::default())?);
        let answer = timeout(MEMBER_PATIENCE, answer).await.with_context(|| format!("{pod} does not answer"))?;
        answer.with_context(|| format!("/{path} of {pod}"))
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

    /// The member that leads the ring, as its members say.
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

/// What is still missing, by the status alone.
fn unsettled(object: &Value) -> Option<String> {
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
    let count = |of: &str, what: &str| status[of][what].as_i64().unwrap_or(-1);
    if count("copies", "fewest") < object["spec"]["copies"].as_i64().unwrap_or(i64::MAX) {
        return Some(format!("copies: {}", status["copies"]));
    }
    let members = status["members"].as_array();
    let odd = members.into_iter().flatten().find(|member| member["state"] != "InSync");
    odd.map(|member| format!("member {member}"))
}

#[must_use]
pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    object["status"]["conditions"].as_array()?.iter().find(|condition| condition["type"] == kind)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
