//! How a command finds the members of a cluster, on Kubernetes or in a playground.

use std::sync::Arc;

use anyhow::Context as _;
use ringmaster_ring::{MemberId, Ring};

use super::Endpoint;

/// How to reach the members of a cluster.
pub(crate) trait Cluster {
    fn token(&self) -> &str;

    async fn newest_ring(&mut self) -> anyhow::Result<Arc<Ring>>;

    async fn connect(&mut self, ring: &Ring, member: MemberId) -> anyhow::Result<Endpoint>;
}

#[cfg(feature = "node")]
impl Cluster for crate::backup::RingClient {
    fn token(&self) -> &str {
        &self.token
    }

    async fn newest_ring(&mut self) -> anyhow::Result<Arc<Ring>> {
        Ok(self.ring().await?)
    }

    async fn connect(&mut self, ring: &Ring, member: MemberId) -> anyhow::Result<Endpoint> {
        self.endpoint(ring, member).with_context(|| format!("member {member} has no address"))
    }
}
