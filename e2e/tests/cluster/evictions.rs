//! Sends single evictions without retries, and checks that the PodDisruptionBudget refuses one that would remove a
//! needed copy.

use std::time::Duration;

use anyhow::{Result, ensure};
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, Fixture};
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::tools::{kubectl, wait_for};
use ringmaster_ring::{MemberId, ShardId};

use crate::run_test;

#[test]
fn an_eviction_is_refused_until_the_spare_is_in_sync() {
    run_test("an_eviction_is_refused_until_the_spare_is_in_sync", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let (_, copy) = fixture.cache.primary_and_replica(1).await?;
        let pod = fixture.cache.pod(copy).await?;
        let name = fixture.cache.pod_name(copy);
        let node = node_of(&pod).unwrap_or_default().to_owned();
        let mut run = Run::start(&fixture, &fixture.cache, "eviction", &[]).await?;
        run.control_phase().await?;
        run.phase("eviction").await?;
        let refused = fixture.kubernetes.evict(&name).await?;
        ensure!(refused.is_err(), "{name} was evicted while nothing could replace it");
        kubectl(&["cordon", &node]).await?;
        wait_for(&format!("the eviction of {name}"), Duration::from_secs(120), || fixture.kubernetes.evict(&name))
            .await?;
        // An evicted member keeps serving until it is retired. To see whether the PDB allowed the eviction too early,
        // count the other copies.
        let others = in_sync_others(&fixture, copy).await?;
        ensure!(others >= COPIES, "{name} was evicted while {others} other copies were in sync");
        record(&fixture.settings, "evictions", "refused at first, granted with a spare in sync", "yes")?;
        fixture.kubernetes.uncordon_all().await?;
        fixture.cache.wait_settled(Duration::from_secs(120)).await?;
        run.finish().await?.check_no_disruption(COPIES)
    });
}

/// How many copies of shard 1 are in sync without this member.
async fn in_sync_others(fixture: &Fixture, member: MemberId) -> Result<usize> {
    let ring = fixture.cache.ring().await?;
    Ok(ring.shards.get(&ShardId(1)).map_or(0, |shard| shard.in_sync.keys().filter(|id| **id != member).count()))
}
