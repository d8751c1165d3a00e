//! `ringmaster check`: asks every primary to compare all its data with its replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use clap::{Args, value_parser};
use futures::StreamExt;
use hyper::{Method, StatusCode};
use ringmaster_client::members::{Cluster, Members, unexpected};
use ringmaster_plan::counted;
use ringmaster_ring::{MemberId, ShardId};

/// Outside Kubernetes, each concurrent check needs a `kubectl port-forward` process.
const CONCURRENT_SHARDS: usize = 16;
/// A handover or a replacement interrupts a shard's check, which then starts again.
const ATTEMPTS: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct CheckOptions {
    /// How long to wait for the result, in seconds.
    #[arg(long, default_value_t = 3_600, value_parser = value_parser!(u32).range(1..))]
    timeout_seconds: u32,
}

enum ShardResult {
    Equal { copies: usize },
    Differing(Vec<MemberId>),
}

/// Prints the result of each shard. Fails unless all copies were compared and are equal.
pub(crate) async fn run<C: Cluster>(connect: impl Fn() -> C, options: CheckOptions) -> anyhow::Result<()> {
    let ring = connect().newest_ring().await?;
    let timeout = Duration::from_secs(options.timeout_seconds.into());
    let deadline = tokio::time::Instant::now() + timeout;
    let checks = ring.shards.keys().map(|&shard| {
        let check = tokio::time::timeout_at(deadline, check_with_retries(connect(), shard, timeout));
        async move { (shard, check.await.unwrap_or_else(|_| Err(anyhow!("no result within --timeout-seconds")))) }
    });
    let mut results = futures::stream::iter(checks).buffered(CONCURRENT_SHARDS);
    let mut differing = 0_usize;
    let mut incomplete = 0_usize;
    while let Some((shard, result)) = results.next().await {
        match result {
            Ok(ShardResult::Equal { copies: 1 }) => println!("Shard {shard}: 1 copy, so there is nothing to compare."),
            Ok(ShardResult::Equal { copies }) => println!("Shard {shard}: {copies} copies are equal."),
            Ok(ShardResult::Differing(members)) => {
                differing += 1;
                members.iter().for_each(|id| println!("Shard {shard}: member {id} differs from its primary."));
            }
            Err(error) => {
                incomplete += 1;
                println!("Shard {shard}: not compared: {error:#}.");
            }
        }
    }
    ensure!(differing == 0, "copies differ in {}: the primaries' logs name the slots", counted(differing, "shard"));
    ensure!(incomplete == 0, "{} could not be compared", counted(incomplete, "shard"));
    Ok(())
}

async fn check_with_retries(mut cluster: impl Cluster, id: ShardId, timeout: Duration) -> anyhow::Result<ShardResult> {
    for _ in 1..ATTEMPTS {
        if let Ok(result) = check_shard(&mut cluster, id, timeout).await {
            return Ok(result);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    check_shard(&mut cluster, id, timeout).await
}

async fn check_shard(cluster: &mut impl Cluster, id: ShardId, timeout: Duration) -> anyhow::Result<ShardResult> {
    let ring = cluster.newest_ring().await?;
    let shard = ring.shards.get(&id).context("the shard was removed")?;
    let endpoint = cluster.connect(&ring, shard.primary.member).await?;
    let members = Members::default();
    let response = members.send(&endpoint, Method::POST, "/v1/check", Some(cluster.token()), Bytes::new(), timeout);
    let results: BTreeMap<MemberId, bool> = match response.await? {
        (StatusCode::OK, body) => serde_json::from_slice(&body)?,
        (status, body) => return Err(unexpected(&endpoint, status, &body).into()),
    };
    let differing: Vec<MemberId> = results.iter().filter(|(_, differs)| **differs).map(|(id, _)| *id).collect();
    if !differing.is_empty() {
        return Ok(ShardResult::Differing(differing));
    }
    for replica in shard.in_sync.keys().filter(|member| **member != shard.primary.member) {
        ensure!(results.contains_key(replica), "member {replica} did not complete the check");
    }
    let copies = results.len() + 1;
    let wanted = usize::from(ring.settings.copies);
    ensure!(copies >= wanted, "only {copies} of {wanted} copies could be reached: `status` names the others");
    Ok(ShardResult::Equal { copies })
}
