//! `ringmaster promote`: makes a replica the primary of its shard. It uses a handover, so no request fails.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::Api;
use ringmaster_client::members::{Endpoint, Members, has_certificate};
use ringmaster_controller::reconcile;
use ringmaster_plan::names;
use ringmaster_ring::{Command, Holder, MemberId, Ring, ShardChange, ShardId};

use super::{Target, blocking, client, is_in_cluster, kubectl, members, read};

#[derive(Debug, Args)]
pub(crate) struct Promote {
    /// The replica to promote, by the name that `ringmaster status` shows.
    member: String,
    /// The namespace of the member. Default: the namespace of the current context.
    #[arg(long, short)]
    namespace: Option<String>,
}

/// A handover takes less than a second, so exceeding this timeout needs investigation.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

pub(crate) fn promote(options: Promote) -> anyhow::Result<()> {
    blocking(async {
        let Promote { member, namespace } = options;
        let client = client()?;
        let namespace = namespace.unwrap_or_else(|| client.default_namespace().to_owned());
        let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
        let pod_name = names::pod_of(&member);
        let pod = reconcile::with_timeout("get pod", pods.get_opt(&pod_name)).await?;
        let pod = pod.with_context(|| format!("there is no member {member} in namespace {namespace}"))?;
        let label = |key: &str| pod.labels().get(key).with_context(|| format!("{pod_name} is not a cache member"));
        let id: MemberId = label(names::LABEL_MEMBER)?.parse()?;
        let target = Target { name: label("app.kubernetes.io/instance")?.clone(), namespace: Some(namespace.clone()) };
        let cluster = read(&client, &target).await?;
        let members_client = members(&client);
        let read_ring = async || {
            let (endpoints, statuses) = reconcile::query_members(&client, &members_client, &cluster).await?;
            ensure!(!statuses.is_empty(), members_client.explain_silence());
            let ring = members_client.newest_ring(&endpoints, &statuses, None).await;
            ring.context("no member that has the ring responds")
        };
        let (shard, command) = handover(&read_ring().await?, id, &member)?;
        let token =
            reconcile::token(&client, &cluster).await?.context("the Secret with the ring's token is missing")?;
        // The API server's proxy does not forward the token, so the request must bypass it.
        if is_in_cluster() {
            let endpoint = members_client.endpoint_of(&pod).with_context(|| format!("{member} has no address"))?;
            members_client.propose(&endpoint, &token, &command).await?;
        } else {
            let forward = kubectl().forward(&namespace, &pod_name, names::HTTP_PORT).await?;
            let endpoint = Endpoint::new("127.0.0.1", forward.port, has_certificate(&pod));
            Members::default().propose(&endpoint, &token, &command).await?;
        }
        let handed_over = async {
            while !read_ring().await.is_ok_and(|ring| is_handed_over(&ring, shard, id)) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let in_time = tokio::time::timeout(HANDOVER_TIMEOUT, handed_over).await;
        in_time.with_context(|| format!("{member} did not take over shard {shard}: see `ringmaster status`"))?;
        println!("{member} is the primary of shard {shard}.");
        Ok(())
    })
}

/// Builds the ring command for the handover, or explains why it is impossible.
fn handover(ring: &Ring, id: MemberId, name: &str) -> anyhow::Result<(ShardId, Command)> {
    let member = ring.members.get(&id).filter(|member| member.is_active());
    let member = member.with_context(|| format!("{name} was retired"))?;
    let Some(shard) = member.shard else { bail!("{name} is a witness: it holds no data") };
    ensure!(!ring.is_primary(id), "{name} is already the primary of shard {shard}");
    let to = member.boot().map(|boot| Holder { member: id, boot }).filter(|to| ring.is_ready(*to));
    let to = to.with_context(|| format!("{name} is not in sync"))?;
    let command = Command::on_shard(ring, shard, ShardChange::Handover { to });
    Ok((shard, command.with_context(|| format!("there is no shard {shard}"))?))
}

fn is_handed_over(ring: &Ring, shard: ShardId, to: MemberId) -> bool {
    ring.shards.get(&shard).is_some_and(|shard| shard.primary.member == to && shard.pending_from.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Member 3 is the primary of the only shard, and member 2 a replica.
    const RING: &str = include_str!("../../../ring/tests/golden/ring-0.1.json");

    #[test]
    fn only_a_replica_in_sync_can_be_promoted() {
        let mut ring: Ring = serde_json::from_str(RING).unwrap();
        let (shard, command) = handover(&ring, MemberId(2), "sessions-2").unwrap();
        let Command::Shard { change: ShardChange::Handover { to }, .. } = command else { panic!("{command:?}") };
        assert_eq!((shard, to.member), (ShardId(0), MemberId(2)));
        ring.shards.get_mut(&ShardId(0)).unwrap().in_sync.remove(&MemberId(2));
        let refused = |id| handover(&ring, MemberId(id), "it").unwrap_err().to_string();
        assert_eq!(refused(2), "it is not in sync");
        assert_eq!(refused(3), "it is already the primary of shard 0");
        assert_eq!(refused(9), "it was retired");
    }
}
