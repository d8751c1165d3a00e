//! Deletes scheduled backups that exceed the retention count.

use std::collections::BTreeMap;

use ringmaster_plan::backups::Location;
use ringmaster_ring::Ring;
use ringmaster_store::BackupIndex;

use super::Failure;
use super::folder::{Folder, Owner};

/// The backups of a schedule that remain.
pub(super) struct Retained {
    /// The oldest one within the retention count.
    pub(super) oldest: Location,
    /// Older ones, each of which was the last before a large drop in keys.
    pub(super) before_drop: Vec<Location>,
}

/// What the backups that stay hold, as far as they have been visited from the newest one.
struct Newer<'a> {
    /// The keys of the one visited last.
    keys: u64,
    /// For each bucket that still exists, the most entries that one of them has.
    bucket_entries: BTreeMap<&'a str, u64>,
}

impl Newer<'_> {
    fn add(&mut self, index: &BackupIndex) {
        self.keys = index.keys();
        for (name, most) in &mut self.bucket_entries {
            *most = index.bucket_entries.get(*name).map_or(*most, |entries| *entries.max(most));
        }
    }

    /// Backups of an emptied cluster or bucket must not displace the last good one. A backup that stays for this reason
    /// has over twice the keys of the newer ones, so there are few of them.
    fn follow_drop_from(&self, index: &BackupIndex) -> bool {
        let mut buckets = index.bucket_entries.iter();
        index.keys() > self.keys.saturating_mul(2)
            || buckets.any(|(name, entries)| {
                self.bucket_entries.get(&**name).is_some_and(|most| *entries > most.saturating_mul(2))
            })
    }
}

/// Keeps `keep - 1` complete backups older than `newest`. Of the other older ones, it keeps those that precede a large
/// drop in the keys of the cluster or of a bucket, and deletes the rest.
///
/// It considers only folders that the same schedule of the same cluster started. Manual backups, those of an earlier
/// cluster with the same name, and all other folders are not touched.
pub(super) async fn delete_older(
    newest: &Folder,
    newest_index: &BackupIndex,
    ring: &Ring,
    owner: &Owner,
    keep: usize,
) -> Result<Retained, Failure> {
    let (parent, own_name) = newest.location.split();
    let mut names = newest.storage.list(&parent).await?.folders;
    names.retain(|name| name.as_str() < own_name);
    names.sort_unstable();
    let mut retained = Retained { oldest: newest.location.clone(), before_drop: Vec::new() };
    let mut kept = 1;
    let mut newer = Newer { keys: 0, bucket_entries: ring.buckets.buckets.keys().map(|name| (&**name, 0)).collect() };
    newer.add(newest_index);
    for name in names.iter().rev() {
        let folder = Folder { storage: newest.storage.clone(), location: parent.child(name) };
        if folder.owner().await?.as_ref() != Some(owner) {
            continue;
        }
        let index = if folder.is_complete().await? { Some(folder.index().await?) } else { None };
        match index {
            Some(index) if kept < keep => {
                retained.oldest = folder.location;
                kept += 1;
                newer.add(&index);
            }
            Some(index) if newer.follow_drop_from(&index) => {
                tracing::info!("keeping {}, the last backup before a large drop in keys", folder.location);
                retained.before_drop.push(folder.location);
                newer.add(&index);
            }
            Some(_) | None => {
                tracing::info!("deleting {}", folder.location);
                folder.delete().await?;
            }
        }
    }
    Ok(retained)
}
