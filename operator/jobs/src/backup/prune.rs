//! Deletes scheduled backups that exceed the retention count.

use ringmaster_plan::backups::Location;

use super::Failure;
use super::folder::{Folder, Owner};

/// Keeps `keep - 1` complete backups older than `newest`, and deletes the other older ones. Returns the oldest backup
/// that remains.
///
/// It considers only folders that the same schedule of the same cluster started. Manual backups, those of an earlier
/// cluster with the same name, and all other folders are not touched.
pub(super) async fn delete_older(newest: &Folder, owner: &Owner, keep: usize) -> Result<Location, Failure> {
    let (parent, own_name) = newest.location.split();
    let mut names = newest.storage.list(&parent).await?.folders;
    names.retain(|name| name.as_str() < own_name);
    names.sort_unstable();
    let (mut kept, mut oldest) = (1, newest.location.clone());
    for name in names.iter().rev() {
        let folder = Folder { storage: newest.storage.clone(), location: parent.child(name) };
        if folder.owner().await?.as_ref() != Some(owner) {
            continue;
        }
        if kept < keep && folder.is_complete().await? {
            (kept, oldest) = (kept + 1, folder.location);
        } else {
            tracing::info!("deleting {}", folder.location);
            folder.delete().await?;
        }
    }
    Ok(oldest)
}
