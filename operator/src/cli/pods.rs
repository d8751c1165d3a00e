//! Reaches the members of a CacheCluster with the ring's token, from inside or outside Kubernetes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use hyper::Method;
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, ResourceExt};
use ringmaster_client::kubectl::Forward;
use ringmaster_client::members::{Cluster, Endpoint, Members, has_certificate};
use ringmaster_controller::reconcile;
use ringmaster_plan::crd::CacheCluster;
use ringmaster_plan::names;
use ringmaster_ring::{MemberId, Ring};

use super::{is_in_cluster, kubectl, members};

const RING_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Pods {
    client: Client,
    members: Members,
    cluster: CacheCluster,
    token: String,
    connected: Option<(MemberId, Endpoint, Option<Forward>)>,
}

impl Cluster for Pods {
    fn token(&self) -> &str {
        &self.token
    }

    async fn newest_ring(&mut self) -> anyhow::Result<Arc<Ring>> {
        // Callers reread the ring after a failure, which the port forwarding may have caused, so reconnect.
        self.connected = None;
        let (_, statuses) = reconcile::query_members(&self.client, &self.members, &self.cluster).await?;
        anyhow::ensure!(!statuses.is_empty(), self.members.explain_silence());
        let known = statuses.iter().filter_map(|(id, status)| Some((status.generation, status.ring_epoch?, *id)));
        let (.., member) = known.max().context("no member that has the ring responds: see `ringmaster status`")?;
        // The ring lists its buckets only for a request with the token.
        let endpoint = self.endpoint(member).await?;
        let members = Members::default();
        let ring = members.send(&endpoint, Method::GET, "/v1/ring", Some(&self.token), Bytes::new(), RING_TIMEOUT);
        let (status, ring) = ring.await?;
        anyhow::ensure!(status.is_success(), "member {member} responded with {status}");
        Ok(Arc::new(serde_json::from_slice(&ring)?))
    }

    async fn connect(&mut self, _: &Ring, member: MemberId) -> anyhow::Result<Endpoint> {
        self.endpoint(member).await
    }
}

impl Pods {
    pub(super) fn new(client: Client, cluster: CacheCluster, token: String) -> Self {
        Self { members: members(&client), client, cluster, token, connected: None }
    }

    async fn endpoint(&mut self, member: MemberId) -> anyhow::Result<Endpoint> {
        if let Some((_, endpoint, _)) = self.connected.as_ref().filter(|(to, ..)| *to == member) {
            return Ok(endpoint.clone());
        }
        let namespace = self.cluster.namespace().unwrap_or_default();
        let name = names::pod(&self.cluster.name_any(), member);
        let pod =
            reconcile::with_timeout("get pod", Api::<Pod>::namespaced(self.client.clone(), &namespace).get(&name))
                .await?;
        // The API server's proxy would not forward the token.
        let (endpoint, forward) = if is_in_cluster() {
            (Members::default().endpoint_of(&pod).with_context(|| format!("{name} has no address"))?, None)
        } else {
            let forward = kubectl().forward(&namespace, &name, names::HTTP_PORT).await?;
            (Endpoint::new("127.0.0.1", forward.port, has_certificate(&pod)), Some(forward))
        };
        self.connected = Some((member, endpoint.clone(), forward));
        Ok(endpoint)
    }
}
