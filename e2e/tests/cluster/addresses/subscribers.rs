//! Tests cluster subscribers with default library settings. Most of them never refresh the topology, so they depend on
//! stable addresses.

use anyhow::ensure;
use ringmaster_e2e::figures::record;

use super::{AFTER_ROLLOUT_TIME, SETTLE_TIMEOUT, Variant};
use crate::run_test;

const SUBSCRIBERS: [&str; 9] = [
    "ioredis-subscriber",
    "node-redis-subscriber",
    "Jedis-subscriber",
    "Lettuce-subscriber",
    "Redisson-subscriber",
    "redis-rb-subscriber",
    "phpredis-subscriber",
    "redis-py-subscriber",
    "go-redis-subscriber",
];

#[test]
fn default_subscribers_still_receive_after_every_member_is_replaced() {
    run_test("default_subscribers_still_receive_after_every_member_is_replaced", |fixture| async move {
        fixture.require_node_access()?;
        fixture.delete_clusters_except(&[]).await?;
        let mut variant = Variant::new(&fixture, "Services").await?;
        variant.start(&fixture, "publisher").await?;
        for subscriber in SUBSCRIBERS {
            variant.start(&fixture, subscriber).await?;
        }
        let former = variant.start_rollout().await?;
        variant.wait_replaced(&former, SETTLE_TIMEOUT).await?;
        // Wait until the old pods are gone, because a retired member forwards messages until then.
        variant.cache.wait_settled(SETTLE_TIMEOUT).await?;
        let stalled = variant.stalled_clients(&fixture, "subscribers", AFTER_ROLLOUT_TIME).await?;
        for application in &mut variant.applications {
            let gap_s = application.take_tally()?.longest_gap.as_secs_f64();
            record(&fixture.settings, "subscribers", application.name, format!("nothing for {gap_s:.1} s at most"))?;
        }
        ensure!(stalled.is_empty(), "{stalled:?} hear nothing");
        variant.delete().await
    });
}
