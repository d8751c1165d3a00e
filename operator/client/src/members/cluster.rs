//! How a command finds the members of a cluster, on Kubernetes or in a playground.

use std::sync::Arc;

use ringmaster_ring::{MemberId, Ring};

use super::Endpoint;

/// How to reach the members of a cluster.
#[expect(async_fn_in_trait, reason = "no caller needs a `Send` bound")]
pub trait Cluster {
    fn token(&self) -> &str;

    async fn newest_ring(&mut self) -> anyhow::Result<Arc<Ring>>;

    async fn connect(&mut self, ring: &Ring, member: MemberId) -> anyhow::Result<Endpoint>;
}
