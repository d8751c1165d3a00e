//! Queries our primaries about the data that they hold.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use ringmaster_engine::{Fingerprint, UnixMs};
use ringmaster_ring::{Ring, ShardId, Slot};
use ringmaster_runtime::jobs::verify::{KeyName, Query, Request, Summary};
use serde::de::DeserializeOwned;

use super::Bridge;
use crate::backup::Failure;

/// Sends a query to a shard's primary. Fails if the shard's epoch has changed since `ring`.
pub(super) async fn query_shard<T: DeserializeOwned>(
    bridge: &Bridge,
    ring: &Ring,
    shard: ShardId,
    query: Query,
) -> Result<T, Failure> {
    let (client, epoch) = (&bridge.client, ring.shards.get(&shard).map(|shard| shard.epoch).unwrap_or_default());
    let (primary, request) = (client.primary(ring, shard)?, Request { epoch, query });
    client.call(&primary, "/v1/verify", &request).await.map_err(|error| Failure::of_member(&error))
}

/// Returns the summary of each shard that owns slots.
pub(super) async fn summaries(bridge: &Bridge) -> Result<Vec<Summary>, Failure> {
    let ring = bridge.ring();
    try_join_all(ring.epochs().into_keys().map(|shard| query_shard(bridge, &ring, shard, Query::Summary))).await
}

/// Returns our fingerprint of each key, in the order of `keys`.
pub(super) async fn fingerprints(
    bridge: &Bridge,
    ring: &Ring,
    keys: &[KeyName],
    now: UnixMs,
) -> Result<Vec<Option<Fingerprint>>, Failure> {
    let mut by_shard = BTreeMap::<ShardId, (Vec<usize>, Vec<KeyName>)>::new();
    for (index, key) in keys.iter().enumerate() {
        let owner = ring.shard_of_slot(Slot::of_key(&key.name));
        let (shard, _) = owner.ok_or_else(|| Failure::of_member(&"a slot has no shard"))?;
        by_shard.entry(shard).or_default().extend([(index, key.clone())]);
    }
    let queries = by_shard.into_iter().map(|(shard, (indexes, keys))| async move {
        let found: Vec<_> = query_shard(bridge, ring, shard, Query::Fingerprints { keys, now_ms: now.0 }).await?;
        Ok::<_, Failure>(indexes.into_iter().zip(found))
    });
    let by_index: BTreeMap<usize, _> = try_join_all(queries).await?.into_iter().flatten().collect();
    Ok(by_index.into_values().collect())
}
