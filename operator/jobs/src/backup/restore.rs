//! Restores a backup into a cluster that is waiting for it, and then lets the cluster serve.
//!
//! A run first increments the ring's `restoring` setting, after which primaries reject data from earlier runs. Each
//! shard is emptied and filled within one of its epochs, or else filled again. A run may therefore be killed at any
//! point, and the next one starts from scratch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use ringmaster_engine::PieceBuilder;
use ringmaster_plan::backups::{JobStats, Location};
use ringmaster_ring::{Database, Ring, Settings, ShardEpoch, ShardId, SlotRange};
use ringmaster_store::BackupIndex;
use tokio::sync::mpsc;

use super::folder::Folder;
use super::shard_writer::{ShardWriter, check_run};
use super::storage::SHORT_RETRY_TIMEOUT;
use super::{CONCURRENT_SHARDS, Credentials, Evicts, Failure, RingClient, check_fits, parts, summaries, with_retries};

/// How long to wait for CacheBuckets that were applied together with their cluster to appear in its ring.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Restores the backup in the folder `location`. `renamed` maps a bucket of the backup to the bucket that gets its
/// keys. An empty name skips the bucket.
pub(crate) async fn restore(
    client: &Arc<RingClient>,
    credentials: &Credentials,
    location: &Location,
    renamed: &BTreeMap<String, String>,
) -> Result<JobStats, Failure> {
    // A failed restore is restarted anyway, so failing early costs nothing and shows the cause in the status.
    let index = Folder::open(location, credentials, SHORT_RETRY_TIMEOUT)?.index().await?;
    let folder = Folder::open(location, credentials, Duration::MAX)?;
    let stats = JobStats { bytes: index.bytes(), keys: index.keys(), ..JobStats::default() };
    let Some(number) = with_retries(|_| begin(client, &index, renamed)).await? else { return Ok(stats) };
    let run = Run { client, folder: &folder, index: &index, renamed, number };
    let mut filled = BTreeMap::new();
    while let Some(missing) = with_retries(|_| run.finish_if_filled(&filled)).await? {
        let run = &run;
        let filling = stream::iter(missing).map(|shard| with_retries(move |_| run.fill(shard)));
        filled.extend(filling.buffer_unordered(CONCURRENT_SHARDS).try_collect::<Vec<_>>().await?);
    }
    Ok(stats)
}

/// Registers this run in the ring and returns its number. Returns `None` if the cluster is already restored.
async fn begin(
    client: &RingClient,
    index: &BackupIndex,
    renamed: &BTreeMap<String, String>,
) -> Result<Option<u32>, Failure> {
    let started = Instant::now();
    loop {
        let ring = client.ring().await?;
        let Some(number) = ring.settings.restoring.map(|last| last.saturating_add(1)) else { return Ok(None) };
        if index.feature_level > ring.feature_level {
            return Err(Failure::new(
                "MembersTooOld",
                "the backup was taken from members of a newer version: change spec.image",
            ));
        }
        check_policy(client, index, &ring).await?;
        match map_databases(index, renamed, &ring) {
            Err(_) if started.elapsed() < BUCKET_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            Err(failure) => return Err(failure),
            Ok(_) => {
                client.configure(&ring, Settings { restoring: Some(number), ..ring.settings.clone() }).await?;
                return Ok(Some(number));
            }
        }
    }
}

/// Fails if the cluster would evict keys that the backup's cluster kept, as happens when a spec lacks `memory.policy`.
async fn check_policy(client: &RingClient, index: &BackupIndex, ring: &Ring) -> Result<(), Failure> {
    let former = &index.policy;
    let all = summaries(client, ring).await?;
    let mut policies = all.iter().map(|shard| &shard.eviction);
    let evicting = policies.find(|policy| !former.is_empty() && Evicts::of_policy(policy) > Evicts::of_policy(former));
    let Some(policy) = evicting else { return Ok(()) };
    let message = format!(
        "with the policy {policy}, this cluster would evict keys that the backup's cluster kept: create it again with memory.policy: {former}, which you can change after the restore"
    );
    Err(Failure::new("Eviction", message))
}

/// Maps the database of each bucket in the backup to the database of the bucket in `ring` that gets its keys.
fn map_databases(
    index: &BackupIndex,
    renamed: &BTreeMap<String, String>,
    ring: &Ring,
) -> Result<BTreeMap<Database, Database>, Failure> {
    let mut databases = BTreeMap::new();
    for (old, db) in &index.buckets {
        let new = renamed.get(old).unwrap_or(old);
        match ring.buckets.buckets.get(new) {
            _ if new.is_empty() => {}
            Some(bucket) if databases.values().any(|mapped| *mapped == bucket.database()) => {
                return Err(Failure::new("InvalidSpec", format!("restoreFrom.buckets maps two buckets to {new}")));
            }
            Some(bucket) if bucket.placement != db.placement() => {
                let message = format!(
                    "the bucket {old} was backed up with placement: {:?}: create the CacheBucket {new} again with that placement",
                    db.placement()
                );
                return Err(Failure::new("BucketMissing", message));
            }
            Some(bucket) => drop(databases.insert(*db, bucket.database())),
            None => {
                let message = format!(
                    "the backup has keys of the bucket {old}: create the CacheBucket {new} for this cluster, or map it to another bucket or to \"\" in restoreFrom.buckets"
                );
                return Err(Failure::new("BucketMissing", message));
            }
        }
    }
    Ok(databases)
}

struct Run<'a> {
    client: &'a Arc<RingClient>,
    folder: &'a Folder,
    index: &'a BackupIndex,
    renamed: &'a BTreeMap<String, String>,
    number: u32,
}

/// A shard's epoch, slots and bucket mapping at the time it was filled. If any of them has changed since, the shard may
/// lack data.
#[derive(Debug, PartialEq, Eq)]
struct ShardLayout {
    epoch: ShardEpoch,
    slots: Vec<SlotRange>,
    databases: BTreeMap<Database, Database>,
}

impl Run<'_> {
    /// If every shard is filled, lets the cluster serve and returns `None`. Otherwise returns the shards that still
    /// need filling.
    async fn finish_if_filled(&self, filled: &BTreeMap<ShardId, ShardLayout>) -> Result<Option<Vec<ShardId>>, Failure> {
        let ring = self.client.ring().await?;
        if ring.settings.restoring.is_none() {
            return Ok(None);
        }
        let mut missing = Vec::new();
        for (id, _) in ring.shards.iter().filter(|(_, shard)| !shard.slots.is_empty()) {
            if filled.get(id) != Some(&self.current_layout(&ring, *id)?) {
                missing.push(*id);
            }
        }
        if missing.is_empty() {
            // The backup of a full cache must fit the same limit. It may lose keys that its cluster could have evicted.
            let could_evict = Evicts::of_policy(&self.index.policy);
            check_fits(self.client, &ring, |evicts| evicts <= could_evict).await?;
            self.client.configure(&ring, Settings { restoring: None, ..ring.settings.clone() }).await?;
        }
        Ok(Some(missing).filter(|missing| !missing.is_empty()))
    }

    fn current_layout(&self, ring: &Ring, id: ShardId) -> Result<ShardLayout, Failure> {
        check_run(ring, self.number)?;
        let shard = ring.shards.get(&id).ok_or_else(|| Failure::of_member(&format!("there is no shard {id}")))?;
        Ok(ShardLayout {
            epoch: shard.epoch,
            slots: shard.slots.clone(),
            databases: map_databases(self.index, self.renamed, ring)?,
        })
    }

    async fn fill(&self, id: ShardId) -> Result<(ShardId, ShardLayout), Failure> {
        let ring: Arc<Ring> = self.client.ring().await?;
        let layout = self.current_layout(&ring, id)?;
        tracing::info!("restoring shard {id}");
        let mut writer = ShardWriter::begin(self.client, &ring, self.number, id).await?;
        for source in &self.index.shards {
            let common = SlotRange::intersection(&source.slots, &layout.slots);
            // The slot of a `OneShard` bucket depends on its number, which may differ between the backup and this
            // cluster.
            let is_in = |slots: &[SlotRange], db: &Database| match db.slot() {
                Some(slot) => slots.iter().any(|range| range.contains(slot)),
                None => !common.is_empty(),
            };
            let buckets =
                layout.databases.iter().filter(|(old, new)| is_in(&source.slots, old) && is_in(&layout.slots, new));
            let buckets: BTreeMap<u8, u8> = buckets.map(|(old, new)| (old.account(), new.account())).collect();
            if common.is_empty() && buckets.is_empty() {
                continue;
            }
            let (sender, mut pieces) = mpsc::channel(1);
            let read =
                parts::read(self.folder, source.shard, &source.parts, PieceBuilder::new(common, buckets), Some(sender));
            let send = async {
                while let Some(piece) = pieces.recv().await {
                    writer.send(piece).await?;
                    // Otherwise a second long piece would wait here while the reader builds further ones.
                    writer.await_room(0).await?;
                }
                Ok(())
            };
            let ((end, _), ()) = tokio::try_join!(read, send)?;
            if end.position != source.position {
                return Err(Failure::damaged(format!(
                    "the snapshot of shard {} does not match backup.json",
                    source.shard
                )));
            }
        }
        writer.flush().await?;
        Ok((id, layout))
    }
}
