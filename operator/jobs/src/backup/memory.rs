//! Checks that restored or imported data fits into memory, before the cluster serves it and starts to evict.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use ringmaster_ring::{Ring, ShardId};
use ringmaster_runtime::jobs::verify::{Query, Summary};

use super::{Failure, RingClient};

/// How long a shard may exceed its limit after the last piece. A disk tier needs a moment to take the excess.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Which keys an eviction policy may remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Evicts {
    Nothing,
    KeysWithTtl,
    AnyKey,
}

impl Evicts {
    /// An unknown policy counts as `noeviction`.
    pub(crate) fn of_policy(policy: &str) -> Self {
        match policy.split_once('-') {
            Some(("allkeys", _)) => Self::AnyKey,
            Some(("volatile", _)) => Self::KeysWithTtl,
            _ => Self::Nothing,
        }
    }
}

/// Returns the summary of each shard that owns slots.
pub(crate) async fn summaries(client: &RingClient, ring: &Ring) -> Result<Vec<Summary>, Failure> {
    try_join_all(ring.epochs().into_keys().map(|shard| client.query(ring, shard, Query::Summary))).await
}

/// The shards that hold more than their limit, given the [`summaries`] of `ring`.
pub(crate) fn overfull<'a>(ring: &Ring, all: &'a [Summary]) -> impl Iterator<Item = (ShardId, &'a Summary)> + use<'a> {
    let shards = ring.epochs().into_keys().zip(all);
    shards.filter(|(_, shard)| shard.limits.excess_bytes > 0)
}

/// Fails if a shard holds more than its limit, unless `is_tolerated` accepts what its policy would then evict.
pub(crate) async fn check_fits(
    client: &RingClient,
    ring: &Ring,
    is_tolerated: impl Fn(Evicts) -> bool,
) -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        let all = summaries(client, ring).await?;
        let full = overfull(ring, &all).find(|(_, shard)| !is_tolerated(Evicts::of_policy(&shard.eviction)));
        let Some((shard, _)) = full else { return Ok(()) };
        if started.elapsed() > SETTLE_TIMEOUT {
            let message = format!(
                "shard {shard} holds more than memory.max, so it would evict keys or refuse writes: raise memory.max, or \
                 create the cluster again with more shards"
            );
            return Err(Failure::new("TooLittleMemory", message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
