//! Takes one backup: a snapshot of each shard, while no slots are migrating. The backup is complete only after it has
//! been read back and verified.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use ringmaster_engine::PieceBuilder;
use ringmaster_node::backup::SnapshotSpec;
use ringmaster_plan::Timestamp;
use ringmaster_plan::backups::{JobStats, Location};
use ringmaster_ring::{Database, Feature, Ring};
use ringmaster_store::{BackupIndex, BackupPart, ShardBackup};

use super::folder::{Folder, Owner};
use super::storage::RETRIED_BRIEFLY_FOR;
use super::{Credentials, Failure, Reach, SHARDS_AT_A_TIME, parts, prune, with_attempts};

/// If copying the shards fails with this reason, it restarts once the slot migrations have finished.
const SLOTS_MOVE: &str = "SlotsMove";
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// How long a run may continue past its deadline to delete its own incomplete backup, or older backups.
const TIDY_LIMIT: Duration = Duration::from_secs(20);

/// Why a backup is taken.
#[derive(Clone, Debug)]
pub(crate) enum Occasion {
    /// A manual backup. The ID distinguishes this run from all others, and stays the same when the Job is restarted.
    Once(String),
    /// A schedule that retains `keep` backups.
    Schedule { keep: usize },
}

/// Takes a backup into the folder `location`. If the same run has already completed it, returns the statistics of that
/// backup.
pub(crate) async fn take(
    reach: &Reach,
    credentials: &Credentials,
    at: &Location,
    occasion: &Occasion,
    limit: Duration,
) -> Result<JobStats, Failure> {
    // Retry for only half of the time, so that a wrong endpoint is reported as such and not as a missed deadline.
    let folder = Folder::open(at, credentials, limit / 2)?;
    let run = match occasion {
        Occasion::Once(run) => run.clone(),
        Occasion::Schedule { .. } => run_of_schedule(&*with_attempts(|_| reach.ring()).await?),
    };
    let (owner, deadline) = (Owner { cluster: reach.cluster, run }, tokio::time::Instant::now() + limit);
    let late = |_| {
        Failure::new(
            "DeadlineExceeded",
            format!("the backup did not finish within the {} s left until its deadline", limit.as_secs()),
        )
    };
    let begun = async { folder.claim(&owner).await.map(|()| folder.is_complete())?.await };
    let index = if tokio::time::timeout_at(deadline, begun).await.map_err(late)?? {
        folder.index().await?
    } else {
        let filled = tokio::time::timeout_at(deadline, fill(reach, &folder)).await.map_err(late).flatten();
        if filled.is_err() && !matches!(tokio::time::timeout(TIDY_LIMIT, folder.delete()).await, Ok(Ok(()))) {
            tracing::warn!("an incomplete backup remains in {at}");
        }
        filled?
    };
    let mut figures = JobStats { bytes: index.bytes(), keys: index.keys(), ..JobStats::default() };
    if let Occasion::Schedule { keep } = occasion
        && reach.ring().await.is_ok_and(|ring| run_of_schedule(&ring) == owner.run)
    {
        match tokio::time::timeout_at(deadline + TIDY_LIMIT, prune::older(&folder, &owner, *keep)).await {
            Ok(Ok(oldest)) => figures.oldest_kept = oldest.to_string(),
            Ok(Err(failure)) => figures.warning = format!("older backups were not deleted: {}", failure.message),
            Err(_) => {
                figures.warning = "deleting older backups timed out, and the next backup will continue it".to_owned()
            }
        }
    }
    Ok(figures)
}

/// The run name that marks a schedule's backups. A schedule deletes only backups with its own name, and the name
/// changes with each data loss. Otherwise backups of the emptied cluster would displace the good ones.
fn run_of_schedule(ring: &Ring) -> String {
    match (ring.generation.0, ring.shards.values().map(|shard| shard.losses).sum::<u32>()) {
        (1, 0) => "schedule".to_owned(),
        (generation, losses) => format!("schedule-{generation}-{losses}"),
    }
}

async fn fill(reach: &Reach, folder: &Folder) -> Result<BackupIndex, Failure> {
    let (first, copied) = loop {
        let ring = with_attempts(|_| reach.ring()).await?;
        match copy_all(reach, folder, &ring).await {
            Err(failure) if failure.reason == SLOTS_MOVE => tracing::info!("{}", failure.message),
            copied => break (ring, copied?),
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    };
    let last = with_attempts(|_| reach.ring()).await?;
    // Interrupted attempts have left parts behind. The backup still succeeds if the credentials do not allow deleting
    // them.
    if let Err(failure) = folder.delete_parts(&copied.iter().flat_map(|(_, parts)| parts).collect::<Vec<_>>()).await {
        tracing::warn!("parts of earlier attempts were not deleted: {}", failure.message);
    }
    let read = stream::iter(copied).map(|(wanted, parts)| read_back(folder, wanted, parts));
    let read: Vec<(ShardBackup, BTreeSet<u8>)> = read.buffered(SHARDS_AT_A_TIME).try_collect().await?;
    let databases: BTreeSet<u8> = read.iter().flat_map(|(_, databases)| databases).copied().collect();
    let index = BackupIndex {
        cluster: reach.cluster,
        feature_level: last.feature_level,
        verified_ms: u64::try_from(Timestamp::now().as_millisecond()).unwrap_or_default(),
        buckets: lasting_buckets(&first, &last).filter(|(_, db)| databases.contains(&db.account())).collect(),
        shards: read.into_iter().map(|(shard, _)| shard).collect(),
    };
    folder.complete(&index).await?;
    folder.index().await
}

/// The buckets that existed during the whole backup. Only for those is it certain that the keys in their databases
/// belong to them.
fn lasting_buckets<'a>(first: &'a Ring, last: &'a Ring) -> impl Iterator<Item = (String, Database)> + 'a {
    let buckets = first.buckets.buckets.iter();
    let lasting =
        buckets.filter(|(name, bucket)| last.buckets.buckets.get(*name).is_some_and(|now| now.uid == bucket.uid));
    lasting.map(|(name, bucket)| (name.clone(), bucket.database()))
}

async fn copy_all(
    reach: &Reach,
    folder: &Folder,
    ring: &Arc<Ring>,
) -> Result<Vec<(SnapshotSpec, Vec<BackupPart>)>, Failure> {
    if !ring.has(Feature::Backups) {
        return Err(Failure::new("MembersTooOld", "some members are too old for backups: use a newer image"));
    }
    if ring.settings.restoring.is_some() {
        return Err(Failure::new("ClusterNotReady", "the cluster is being restored"));
    }
    let with_slots = ring.shards.iter().filter(|(_, shard)| !shard.slots.is_empty());
    let wanted: Vec<_> =
        with_slots.map(|(id, shard)| SnapshotSpec { shard: *id, slots: shard.slots.clone() }).collect();
    let copies = stream::iter(wanted).map(|wanted| async move {
        let parts = with_attempts(|attempt| copy(reach, folder, &wanted, attempt)).await?;
        Ok((wanted, parts))
    });
    copies.buffered(SHARDS_AT_A_TIME).try_collect().await
}

/// Copies one shard. Replicas are tried first, so that the primary's clients are not affected. Each attempt uses the
/// next in-sync copy.
async fn copy(reach: &Reach, folder: &Folder, wanted: &SnapshotSpec, attempt: u32) -> Result<Vec<BackupPart>, Failure> {
    let (ring, id) = (reach.ring().await?, wanted.shard);
    let shard = ring.shards.get(&id).filter(|shard| shard.slots == wanted.slots && ring.moves.is_empty());
    let shard = shard.ok_or_else(|| Failure::new(SLOTS_MOVE, "waiting for slot migration to finish"))?;
    let mut copies: Vec<_> = shard.in_sync.keys().copied().collect();
    copies.sort_by_key(|member| (*member == shard.primary.member, ring.spare_of(*member).is_some()));
    let chosen = copies.iter().cycle().nth(attempt as usize);
    let Some((member, endpoint)) = chosen.and_then(|member| Some((member, reach.endpoint(&ring, *member)?))) else {
        return Err(Failure::of_member(&format!("shard {id} has no in-sync copy")));
    };
    tracing::info!("copying shard {id} from member {member}");
    let snapshot = reach.members.snapshot(&endpoint, &reach.token, wanted).await;
    parts::write(folder, id, snapshot.map_err(|error| Failure::of_member(&error))?).await
}

/// Reads a shard's snapshot back to verify it. Returns its index entry, and the databases that have keys.
async fn read_back(
    folder: &Folder,
    SnapshotSpec { shard, slots }: SnapshotSpec,
    parts: Vec<BackupPart>,
) -> Result<(ShardBackup, BTreeSet<u8>), Failure> {
    let (end, cut) =
        parts::read(folder, shard, &parts, PieceBuilder::new(slots.clone(), BTreeMap::new()), None).await?;
    tracing::info!("shard {shard} is stored as of {} and verified", end.position);
    Ok((ShardBackup { shard, slots, position: end.position, keys: end.keys, parts }, cut.databases().clone()))
}

/// Reads all of a backup, as a restore would.
pub(super) async fn verify(credentials: &Credentials, at: &Location) -> Result<BackupIndex, Failure> {
    let folder = Folder::open(at, credentials, RETRIED_BRIEFLY_FOR)?;
    let index = folder.index().await?;
    for ShardBackup { shard, slots, parts, .. } in index.shards.iter().cloned() {
        read_back(&folder, SnapshotSpec { shard, slots }, parts).await?;
    }
    Ok(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_loss_of_data_gives_the_schedule_another_name() {
        let mut ring: Ring = serde_json::from_str(include_str!("../../../ring/tests/golden/ring-0.1.json")).unwrap();
        let mut name = |generation, losses| {
            ring.generation.0 = generation;
            ring.shards.values_mut().for_each(|shard| shard.losses = losses);
            run_of_schedule(&ring)
        };
        let names = [name(1, 0), name(1, 1), name(1, 2), name(2, 0), name(2, 1)];
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len(), "{names:?}");
        assert_eq!(name(1, 0), "schedule", "backups that exist have this name");
    }
}
