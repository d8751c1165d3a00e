//! Deletes scheduled backups that exceed the retention count.

use ringmaster_plan::backups::Location;

use super::Failure;
use super::folder::{Folder, Owner};

/// The backups of a schedule that remain.
pub(super) struct Retained {
    /// The oldest one within the retention count.
    pub(super) oldest: Location,
    /// Older ones, each of which was the last before a large drop in keys.
    pub(super) before_drop: Vec<Location>,
}

/// Keeps `keep - 1` complete backups older than `newest`, which has `newest_keys` keys. Of the other older ones, it keeps
/// those that precede a large drop in keys, and deletes the rest.
///
/// It considers only folders that the same schedule of the same cluster started. Manual backups, those of an earlier
/// cluster with the same name, and all other folders are not touched.
pub(super) async fn delete_older(
    newest: &Folder,
    newest_keys: u64,
    owner: &Owner,
    keep: usize,
) -> Result<Retained, Failure> {
    let (parent, own_name) = newest.location.split();
    let mut names = newest.storage.list(&parent).await?.folders;
    names.retain(|name| name.as_str() < own_name);
    names.sort_unstable();
    let mut retained = Retained { oldest: newest.location.clone(), before_drop: Vec::new() };
    let mut kept = 1;
    // The keys of the next newer backup that stays.
    let mut next_keys = newest_keys;
    for name in names.iter().rev() {
        let folder = Folder { storage: newest.storage.clone(), location: parent.child(name) };
        if folder.owner().await?.as_ref() != Some(owner) {
            continue;
        }
        let keys = if folder.is_complete().await? { Some(folder.index().await?.keys()) } else { None };
        match keys {
            Some(keys) if kept < keep => {
                retained.oldest = folder.location;
                kept += 1;
                next_keys = keys;
            }
            // Backups of an emptied cluster must not displace the last good one. Each backup that stays for this reason
            // has over twice the keys of the next, so there are few of them.
            Some(keys) if keys > next_keys.saturating_mul(2) => {
                tracing::info!("keeping {}: it has {keys} keys, and the next backup {next_keys}", folder.location);
                retained.before_drop.push(folder.location);
                next_keys = keys;
            }
            Some(_) | None => {
                tracing::info!("deleting {}", folder.location);
                folder.delete().await?;
            }
        }
    }
    Ok(retained)
}
