//! Installs Ringmaster from scratch, and checks that a cluster serves clients.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use ringmaster_e2e::fixture::{COPIES, Fixture, SHARDS};
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::run::Run;

use crate::run_test;

#[test]
fn a_cluster_becomes_ready_and_serves_ordinary_clients() {
    run_test("a_cluster_becomes_ready_and_serves_ordinary_clients", |fixture| async move {
        fixture.ensure_preloaded().await?;
        check_copies_are_spread(&fixture).await?;
        let mut run = Run::start(&fixture, &fixture.cache, "install", &[]).await?;
        run.control_phase().await?;
        run.finish().await?.check_no_disruption(COPIES)?;
        fixture.preload("check").await
    });
}

async fn check_copies_are_spread(fixture: &Fixture) -> Result<()> {
    let ring = fixture.cache.ring().await?;
    let pods = fixture.cache.pods().await?;
    ensure!(ring.shards.len() == usize::from(SHARDS), "{} shards", ring.shards.len());
    for (id, shard) in &ring.shards {
        let nodes: BTreeSet<_> =
            shard.in_sync.keys().filter_map(|member| node_of(pods.get(&fixture.cache.pod_name(*member))?)).collect();
        ensure!(nodes.len() == COPIES, "the {} copies of shard {id} stand on {nodes:?}", shard.in_sync.len());
    }
    Ok(())
}
