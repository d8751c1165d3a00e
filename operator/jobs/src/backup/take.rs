//! Takes one backup: a snapshot of each shard, while no slots are migrating. The backup is complete only after it has
//! been read back and verified.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use ringmaster_engine::PieceBuilder;
use ringmaster_plan::Timestamp;
use ringmaster_plan::backups::{JobStats, Location};
use ringmaster_ring::{Database, FeatureLevel, MemberId, Ring, Shard};
use ringmaster_runtime::jobs::backup::SnapshotSpec;
use ringmaster_store::{BackupIndex, BackupPart, ShardBackup};

use super::folder::{Folder, Owner};
use super::storage::SHORT_RETRY_TIMEOUT;
use super::{CONCURRENT_SHARDS, Credentials, Failure, RingClient, parts, prune, summaries, with_retries};

/// If copying the shards fails with this reason, it restarts once the slot migrations have finished.
const SLOTS_MIGRATING: &str = "SlotsMove";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a run may continue past its deadline to delete its own incomplete backup, or older backups.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a backup is taken.
#[derive(Clone, Debug)]
pub enum BackupTrigger {
    /// A manual backup. The ID distinguishes this run from all others, and stays the same when the Job is restarted.
    Manual(String),
    /// A schedule that retains `keep` backups.
    Schedule { keep: usize },
}

/// Takes a backup into the folder `location`. If the same run has already completed it, returns the statistics of that
/// backup.
pub async fn take(
    client: &RingClient,
    credentials: &Credentials,
    location: &Location,
    trigger: &BackupTrigger,
    timeout: Duration,
) -> Result<JobStats, Failure> {
    // Retry for only half of the time, so that a wrong endpoint is reported as such and not as a missed deadline.
    let folder = Folder::open(location, credentials, timeout / 2)?;
    let run = match trigger {
        BackupTrigger::Manual(run) => run.clone(),
        BackupTrigger::Schedule { .. } => schedule_run_name(&*with_retries(|_| client.ring()).await?),
    };
    let owner = Owner { cluster: client.cluster, run };
    let deadline = tokio::time::Instant::now() + timeout;
    let timed_out = |_| {
        Failure::new(
            "DeadlineExceeded",
            format!("the backup did not finish within the {} s left until its deadline", timeout.as_secs()),
        )
    };
    let is_done = async { folder.claim(&owner).await.map(|()| folder.is_complete())?.await };
    let index = if tokio::time::timeout_at(deadline, is_done).await.map_err(timed_out)?? {
        folder.index().await?
    } else {
        let written =
            tokio::time::timeout_at(deadline, write_backup(client, &folder)).await.map_err(timed_out).flatten();
        if written.is_err() && !matches!(tokio::time::timeout(CLEANUP_TIMEOUT, folder.delete()).await, Ok(Ok(()))) {
            tracing::warn!("an incomplete backup remains in {location}");
        }
        written?
    };
    let mut stats = JobStats { bytes: index.bytes(), keys: index.keys(), ..JobStats::default() };
    if let BackupTrigger::Schedule { keep } = trigger
        && let Ok(ring) = client.ring().await
        && schedule_run_name(&ring) == owner.run
    {
        let pruning = prune::delete_older(&folder, &index, &ring, &owner, *keep);
        match tokio::time::timeout_at(deadline + CLEANUP_TIMEOUT, pruning).await {
            Ok(Ok(retained)) => {
                stats.oldest_kept = retained.oldest.to_string();
                stats.kept_before_drop = retained.before_drop.iter().map(|at| at.split().1.to_owned()).collect();
            }
            Ok(Err(failure)) => stats.warning = format!("older backups were not deleted: {}", failure.message),
            Err(_) => {
                stats.warning = "deleting older backups timed out, and the next backup will continue it".to_owned()
            }
        }
    }
    Ok(stats)
}

/// The run name that marks a schedule's backups. A schedule deletes only backups with its own name, and the name
/// changes with each data loss. Otherwise backups of the emptied cluster would displace the good ones.
fn schedule_run_name(ring: &Ring) -> String {
    match (ring.generation.0, ring.shards.values().map(|shard| shard.losses).sum::<u32>()) {
        (1, 0) => "schedule".to_owned(),
        (generation, losses) => format!("schedule-{generation}-{losses}"),
    }
}

async fn write_backup(client: &RingClient, folder: &Folder) -> Result<BackupIndex, Failure> {
    let (first, copied) = loop {
        let ring = with_retries(|_| client.ring()).await?;
        match copy_all(client, folder, &ring).await {
            Err(failure) if failure.reason == SLOTS_MIGRATING => tracing::info!("{}", failure.message),
            copied => break (ring, copied?),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let last = with_retries(|_| client.ring()).await?;
    // Interrupted attempts have left parts behind. The backup still succeeds if the credentials do not allow deleting
    // them.
    if let Err(failure) = folder.delete_parts(&copied.iter().flat_map(|(_, parts)| parts).collect::<Vec<_>>()).await {
        tracing::warn!("parts of earlier attempts were not deleted: {}", failure.message);
    }
    let read = stream::iter(copied).map(|(request, parts)| read_back(folder, request, parts));
    let read: Vec<(ShardBackup, BTreeMap<u8, u64>)> = read.buffered(CONCURRENT_SHARDS).try_collect().await?;
    let entries = |db: &Database| read.iter().filter_map(|(_, entries)| entries.get(&db.account())).sum::<u64>();
    let buckets: BTreeMap<_, _> = stable_buckets(&first, &last).filter(|(_, db)| entries(db) > 0).collect();
    // A backup without the policy only restores more cautiously, so a failure here does not fail the backup.
    let policy = summaries(client, &last).await.ok().and_then(|mut all| all.pop()).map(|shard| shard.eviction);
    let index = BackupIndex {
        policy: policy.unwrap_or_default(),
        cluster: client.cluster,
        // Members write these records also while a ring that an old release has stored is still below this level.
        feature_level: last.feature_level.max(FeatureLevel::PREVIOUS_RELEASE),
        verified_ms: u64::try_from(Timestamp::now().as_millisecond()).unwrap_or_default(),
        bucket_entries: buckets.iter().map(|(name, db)| (name.clone(), entries(db))).collect(),
        buckets,
        shards: read.into_iter().map(|(shard, _)| shard).collect(),
    };
    folder.write_index(&index).await?;
    folder.index().await
}

/// The buckets that existed during the whole backup. Only for those is it certain that the keys in their databases
/// belong to them.
fn stable_buckets<'a>(first: &'a Ring, last: &'a Ring) -> impl Iterator<Item = (String, Database)> + 'a {
    let buckets = first.buckets.buckets.iter();
    let stable =
        buckets.filter(|(name, bucket)| last.buckets.buckets.get(*name).is_some_and(|now| now.uid == bucket.uid));
    stable.map(|(name, bucket)| (name.clone(), bucket.database()))
}

async fn copy_all(
    client: &RingClient,
    folder: &Folder,
    ring: &Arc<Ring>,
) -> Result<Vec<(SnapshotSpec, Vec<BackupPart>)>, Failure> {
    if ring.settings.restoring.is_some() {
        return Err(Failure::new("ClusterNotReady", "the cluster is being restored"));
    }
    let with_slots = ring.shards.iter().filter(|(_, shard)| !shard.slots.is_empty());
    let requests: Vec<_> =
        with_slots.map(|(id, shard)| SnapshotSpec { shard: *id, slots: shard.slots.clone() }).collect();
    let copies = stream::iter(requests).map(|request| async move {
        let parts = with_retries(|attempt| copy_shard(client, folder, &request, attempt)).await?;
        Ok((request, parts))
    });
    copies.buffered(CONCURRENT_SHARDS).try_collect().await
}

/// The in-sync copies that a backup may read, in the order to try them. Replicas come first, so that the primary's
/// clients are not affected, but not those whose data is known to differ from the primary's.
fn readable_copies(ring: &Ring, shard: &Shard) -> Vec<MemberId> {
    let is_primary = |member| member == shard.primary.member;
    let mut copies: Vec<_> = shard.in_sync.keys().copied().filter(|it| is_primary(*it) || !ring.differs(*it)).collect();
    copies.sort_by_key(|member| (is_primary(*member), ring.spare_of(*member).is_some()));
    copies
}

/// Copies one shard. Each attempt uses the next readable copy.
async fn copy_shard(
    client: &RingClient,
    folder: &Folder,
    request: &SnapshotSpec,
    attempt: u32,
) -> Result<Vec<BackupPart>, Failure> {
    let ring = client.ring().await?;
    let id = request.shard;
    let shard = ring.shards.get(&id).filter(|shard| shard.slots == request.slots && ring.moves.is_empty());
    let shard = shard.ok_or_else(|| Failure::new(SLOTS_MIGRATING, "waiting for slot migration to finish"))?;
    let copies = readable_copies(&ring, shard);
    let chosen = copies.iter().cycle().nth(attempt as usize);
    let Some((member, endpoint)) = chosen.and_then(|member| Some((member, client.endpoint(&ring, *member)?))) else {
        return Err(Failure::of_member(&format!("shard {id} has no in-sync copy")));
    };
    tracing::info!("copying shard {id} from member {member}");
    let snapshot = client.snapshot(&endpoint, request).await;
    parts::write(folder, id, snapshot.map_err(|error| Failure::of_member(&error))?).await
}

/// Reads a shard's snapshot back to verify it. Returns its index entry, and the number of entries of each database
/// or bucket.
async fn read_back(
    folder: &Folder,
    SnapshotSpec { shard, slots }: SnapshotSpec,
    parts: Vec<BackupPart>,
) -> Result<(ShardBackup, BTreeMap<u8, u64>), Failure> {
    let (end, builder) =
        parts::read(folder, shard, &parts, PieceBuilder::new(slots.clone(), BTreeMap::new()), None).await?;
    tracing::info!("shard {shard} is stored as of {} and verified", end.position);
    Ok((ShardBackup { shard, slots, position: end.position, keys: end.keys, parts }, builder.changes().clone()))
}

/// Reads all of a backup, as a restore would.
pub(super) async fn verify(credentials: &Credentials, location: &Location) -> Result<BackupIndex, Failure> {
    let folder = Folder::open(location, credentials, SHORT_RETRY_TIMEOUT)?;
    let index = folder.index().await?;
    for ShardBackup { shard, slots, parts, .. } in index.shards.iter().cloned() {
        read_back(&folder, SnapshotSpec { shard, slots }, parts).await?;
    }
    Ok(index)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Member 3 is the primary, and replaces member 1.
    fn ring() -> Ring {
        serde_json::from_str(include_str!("../../../../ring/tests/golden/ring-0.1.json")).unwrap()
    }

    #[test]
    fn a_backup_never_reads_a_replica_that_differs_from_its_primary() {
        let mut ring = ring();
        let copies = |ring: &Ring| readable_copies(ring, ring.shards.values().next().unwrap());
        assert_eq!(copies(&ring), [2, 1, 3].map(MemberId));
        for (member, left) in [(2, &[1, 3][..]), (1, &[3]), (3, &[3])] {
            ring.members.get_mut(&MemberId(member)).unwrap().check.differs = true;
            assert_eq!(copies(&ring), left.iter().copied().map(MemberId).collect::<Vec<_>>());
        }
    }

    #[test]
    fn each_loss_of_data_gives_the_schedule_another_name() {
        let mut ring = ring();
        let mut name = |generation, losses| {
            ring.generation.0 = generation;
            ring.shards.values_mut().for_each(|shard| shard.losses = losses);
            schedule_run_name(&ring)
        };
        let names = [name(1, 0), name(1, 1), name(1, 2), name(2, 0), name(2, 1)];
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len(), "{names:?}");
        assert_eq!(name(1, 0), "schedule", "backups that exist have this name");
    }
}
