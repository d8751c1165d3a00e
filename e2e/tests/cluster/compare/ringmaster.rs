//! Ringmaster with its defaults.

use anyhow::Result;
use k8s_openapi::api::core::v1::Pod;
use ringmaster_e2e::bed::{Bed, COPIES, SHARDS};
use ringmaster_e2e::cache::Cache;
use serde_json::json;

use super::{Contestant, RECOVERS};

pub(super) struct Ringmaster(Cache);

impl Contestant for Ringmaster {
    const HOST: &str = "ringmaster";

    async fn make(bed: &Bed) -> Result<Self> {
        let cache = Cache::new(&bed.kubernetes, Self::HOST);
        let requests = json!({ "requests": { "cpu": "200m" } });
        cache.apply(&json!({ "shards": SHARDS, "copies": COPIES, "resources": requests })).await?;
        cache.settled(RECOVERS).await?;
        bed.preload_host(Self::HOST, bed.settings.keys, "load").await?;
        Ok(Self(cache))
    }

    async fn whole(&self) -> Result<()> {
        self.0.settled(RECOVERS).await
    }

    async fn primary(&self) -> Result<Pod> {
        let (primary, _) = self.0.primary_and_replica(0).await?;
        self.0.pod(primary).await
    }

    async fn roll(&self) -> Result<()> {
        self.0.patch(&json!({ "resources": { "requests": { "cpu": "201m" } } })).await
    }

    async fn delete(self) -> Result<()> {
        self.0.delete().await
    }
}
