//! Deletes scheduled backups that exceed the retention count.

use ringmaster_plan::backups::Location;

use super::Failure;
use super::folder::{Folder, Owner};

/// Keeps `keep - 1` complete backups older than `newest`, and deletes the other older ones. Returns the oldest backup
/// that remains.
///
/// It considers only folders that the same schedule of the same cluster started. Manual backups, those of an earlier
/// cluster with the same name, and all other folders are not touched.
pub(super) async fn older(newest: &Folder, owner: &Owner, keep: usize) -> Result<Location, Failure> {
    let (above, own_name) = newest.at.split();
    let mut names = newest.storage.list(&above).await?.folders;
    names.retain(|name| name.as_str() < own_name);
    names.sort_unstable();
    let (mut kept, mut oldest) = (1, newest.at.clone());
    for name in names.iter().rev() {
        let folder = Folder { storage: newest.storage.clone(), at: above.child(name) };
        if folder.owner().await?.as_ref() != Some(owner) {
            continue;
        }
        if kept < keep && folder.is_complete().await? {
            (kept, oldest) = (kept + 1, folder.at);
        } else {
            tracing::info!("deleting {}", folder.at);
            folder.delete().await?;
        }
    }
    Ok(oldest)
}
