//! Queries our primaries about the data that they hold.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use ringmaster_engine::{Fingerprint, UnixMs};
use ringmaster_ring::{Ring, ShardId, Slot};
use ringmaster_runtime::jobs::verify::{KeyName, Query, Summary};

use super::Bridge;
use crate::backup::{self, Failure};

/// Returns the summary of each shard that owns slots.
pub(super) async fn summaries(bridge: &Bridge) -> Result<Vec<Summary>, Failure> {
    backup::summaries(&bridge.client, &bridge.ring()).await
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
        let found: Vec<_> = bridge.client.query(ring, shard, Query::Fingerprints { keys, now_ms: now.0 }).await?;
        Ok::<_, Failure>(indexes.into_iter().zip(found))
    });
    let by_index: BTreeMap<usize, _> = try_join_all(queries).await?.into_iter().flatten().collect();
    Ok(by_index.into_values().collect())
}
