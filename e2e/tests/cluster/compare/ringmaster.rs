//! Ringmaster with its defaults.

use anyhow::Result;
use k8s_openapi::api::core::v1::Pod;
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::fixture::{COPIES, Fixture, SHARDS};
use serde_json::json;

use super::{RECOVERY_TIMEOUT, System};

pub(super) struct Ringmaster(Cache);

impl System for Ringmaster {
    const HOST: &str = "ringmaster";

    async fn create(fixture: &Fixture) -> Result<Self> {
        let cache = Cache::new(&fixture.kubernetes, Self::HOST);
        let requests = json!({ "requests": { "cpu": "200m" } });
        cache.apply(&json!({ "shards": SHARDS, "copies": COPIES, "resources": requests })).await?;
        cache.wait_settled(RECOVERY_TIMEOUT).await?;
        fixture.preload_host(Self::HOST, fixture.settings.keys, "load").await?;
        Ok(Self(cache))
    }

    async fn wait_healthy(&self) -> Result<()> {
        self.0.wait_settled(RECOVERY_TIMEOUT).await
    }

    async fn primary(&self) -> Result<Pod> {
        let (primary, _) = self.0.primary_and_replica(0).await?;
        self.0.pod(primary).await
    }

    async fn rollout(&self) -> Result<()> {
        self.0.patch(&json!({ "resources": { "requests": { "cpu": "201m" } } })).await
    }

    async fn delete(self) -> Result<()> {
        self.0.delete().await
    }
}
