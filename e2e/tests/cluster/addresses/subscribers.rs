//! Tests cluster subscribers with default library settings. Most of them never refresh the topology, so they depend on
//! stable addresses.

use anyhow::ensure;
use ringmaster_e2e::figures::note;

use super::{GOES_ON, SETTLES, Side};
use crate::claim;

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
fn subscribers_in_their_defaults_hear_on_after_every_member_was_replaced() {
    claim("subscribers_in_their_defaults_hear_on_after_every_member_was_replaced", |bed| async move {
        bed.needs_nodes_at_hand()?;
        bed.with_no_clusters_but(&[]).await?;
        let mut side = Side::new(&bed, "Services").await?;
        side.start(&bed, "publisher").await?;
        for subscriber in SUBSCRIBERS {
            side.start(&bed, subscriber).await?;
        }
        let former = side.roll().await?;
        side.has_replaced(&former, SETTLES).await?;
        // Wait until the old pods are gone, because a retired member forwards messages until then.
        side.cache.settled(SETTLES).await?;
        let deaf = side.silent(&bed, "subscribers", GOES_ON).await?;
        for application in &mut side.applications {
            let silence_s = application.take_tally()?.longest_silence.as_secs_f64();
            note(&bed.settings, "subscribers", application.name, format!("nothing for {silence_s:.1} s at most"))?;
        }
        ensure!(deaf.is_empty(), "{deaf:?} hear nothing");
        side.end().await
    });
}
