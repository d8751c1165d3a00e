//! The folder of one backup in object storage. `begun.json` is written first and names the owner, then the parts
//! follow, and `backup.json` is written last.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use ringmaster_plan::backups::Location;
use ringmaster_ring::{ClusterUuid, FeatureLevel};
use ringmaster_store::{BackupIndex, BackupPart, BadIndex};
use serde::{Deserialize, Serialize};

use super::storage::Storage;
use super::{Credentials, Failure};

const OWNER_FILE: &str = "begun.json";
pub(super) const INDEX_FILE: &str = "backup.json";
const CONCURRENT_DELETES: usize = 16;

/// The cluster and run that started a backup. No other run writes to or deletes from its folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) cluster: ClusterUuid,
    /// The schedule's name from `schedule_run_name`, or the unique ID of a manual backup.
    pub(super) run: String,
}

#[derive(Clone)]
pub(super) struct Folder {
    pub(super) storage: Storage,
    pub(super) location: Location,
}

impl Folder {
    pub(super) fn open(
        location: &Location,
        credentials: &Credentials,
        retry_timeout: Duration,
    ) -> Result<Self, Failure> {
        Ok(Self { storage: Storage::open(&location.bucket, credentials, retry_timeout)?, location: location.clone() })
    }

    /// Claims the folder for `owner`, unless `owner` has it already. Fails without a change if the folder holds other
    /// objects.
    pub(super) async fn claim(&self, owner: &Owner) -> Result<(), Failure> {
        if self.owner().await?.as_ref() == Some(owner) {
            return Ok(());
        }
        if !self.storage.list(&self.location).await?.objects.is_empty() {
            let message =
                format!("{} already contains another backup or other objects: choose another name", self.location);
            return Err(Failure::new("AlreadyExists", message));
        }
        self.storage.put(&self.location.child(OWNER_FILE), serde_json::json!(owner).to_string().into()).await
    }

    /// Returns `None` if `begun.json` is missing or cannot be parsed.
    pub(super) async fn owner(&self) -> Result<Option<Owner>, Failure> {
        Ok(self
            .storage
            .get(&self.location.child(OWNER_FILE))
            .await?
            .and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }

    pub(super) async fn is_complete(&self) -> Result<bool, Failure> {
        Ok(self.storage.list(&self.location).await?.objects.iter().any(|name| name == INDEX_FILE))
    }

    /// # Errors
    /// The backup is missing, incomplete or damaged, or this version cannot restore it.
    pub(super) async fn index(&self) -> Result<BackupIndex, Failure> {
        let location = self.location.child(INDEX_FILE);
        let Some(bytes) = self.storage.get(&location).await? else {
            return Err(match self.owner().await? {
                Some(_) => {
                    Failure::new("BackupIncomplete", format!("{} is incomplete: it has no {INDEX_FILE}", self.location))
                }
                None => Failure::new("BackupMissing", format!("there is no backup: {location} does not exist")),
            });
        };
        let too_new = |why: String| {
            Failure::new("BackupTooNew", format!("{location} needs a newer version of Ringmaster: {why}"))
        };
        match BackupIndex::decode(&bytes) {
            Ok(index) if index.feature_level <= FeatureLevel::SUPPORTED => Ok(index),
            Ok(index) => Err(too_new(format!("it has feature level {}", index.feature_level))),
            Err(later @ BadIndex::LaterVersion(_)) => Err(too_new(later.to_string())),
            Err(bad) => Err(Failure::damaged(format!("{location} is damaged: {bad}"))),
        }
    }

    pub(super) async fn write_index(&self, index: &BackupIndex) -> Result<(), Failure> {
        self.storage.put(&self.location.child(INDEX_FILE), Bytes::from(index.encode())).await
    }

    /// Deletes all parts except those in `keep`.
    pub(super) async fn delete_parts(&self, keep: &[&BackupPart]) -> Result<(), Failure> {
        let keep: BTreeSet<&String> = keep.iter().map(|part| &part.name).collect();
        let mut names = self.storage.list(&self.location).await?.objects;
        names.retain(|name| BackupPart::is_name(name) && !keep.contains(name));
        let deletions =
            stream::iter(names).map(|name| async move { self.storage.delete(&self.location.child(&name)).await });
        deletions.buffer_unordered(CONCURRENT_DELETES).try_collect().await
    }

    /// Deletes the backup's own objects, and nothing else. An interrupted deletion leaves an incomplete backup whose
    /// owner is still known.
    pub(super) async fn delete(&self) -> Result<(), Failure> {
        self.storage.delete(&self.location.child(INDEX_FILE)).await?;
        self.delete_parts(&[]).await?;
        self.storage.delete(&self.location.child(OWNER_FILE)).await
    }
}
