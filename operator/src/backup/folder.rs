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

const OWNER: &str = "begun.json";
pub(super) const INDEX: &str = "backup.json";
const DELETED_AT_A_TIME: usize = 16;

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
    pub(super) at: Location,
}

impl Folder {
    pub(super) fn open(at: &Location, credentials: &Credentials, retried_for: Duration) -> Result<Self, Failure> {
        Ok(Self { storage: Storage::open(&at.bucket, credentials, retried_for)?, at: at.clone() })
    }

    /// Claims the folder for `owner`, unless `owner` has it already. Fails without a change if the folder holds other
    /// objects.
    pub(super) async fn claim(&self, owner: &Owner) -> Result<(), Failure> {
        if self.owner().await?.as_ref() == Some(owner) {
            return Ok(());
        }
        if !self.storage.list(&self.at).await?.objects.is_empty() {
            let message = format!("{} already contains another backup or other objects: choose another name", self.at);
            return Err(Failure::new("AlreadyExists", message));
        }
        self.storage.put(&self.at.child(OWNER), serde_json::json!(owner).to_string().into()).await
    }

    /// Returns `None` if `begun.json` is missing or cannot be parsed.
    pub(super) async fn owner(&self) -> Result<Option<Owner>, Failure> {
        Ok(self.storage.get(&self.at.child(OWNER)).await?.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }

    pub(super) async fn is_complete(&self) -> Result<bool, Failure> {
        Ok(self.storage.list(&self.at).await?.objects.iter().any(|name| name == INDEX))
    }

    /// # Errors
    /// The backup is missing, incomplete or damaged, or this version cannot restore it.
    pub(super) async fn index(&self) -> Result<BackupIndex, Failure> {
        let at = self.at.child(INDEX);
        let Some(bytes) = self.storage.get(&at).await? else {
            return Err(match self.owner().await? {
                Some(_) => Failure::new("BackupIncomplete", format!("{} is incomplete: it has no {INDEX}", self.at)),
                None => Failure::new("BackupMissing", format!("there is no backup: {at} does not exist")),
            });
        };
        let too_new =
            |why: String| Failure::new("BackupTooNew", format!("{at} needs a newer version of Ringmaster: {why}"));
        match BackupIndex::decode(&bytes) {
            Ok(index) if index.feature_level <= FeatureLevel::SUPPORTED => Ok(index),
            Ok(index) => Err(too_new(format!("it has feature level {}", index.feature_level))),
            Err(later @ BadIndex::LaterVersion(_)) => Err(too_new(later.to_string())),
            Err(bad) => Err(Failure::damaged(format!("{at} is damaged: {bad}"))),
        }
    }

    pub(super) async fn complete(&self, index: &BackupIndex) -> Result<(), Failure> {
        self.storage.put(&self.at.child(INDEX), Bytes::from(index.encode())).await
    }

    /// Deletes all parts except those in `keep`.
    pub(super) async fn delete_parts(&self, wanted: &[&BackupPart]) -> Result<(), Failure> {
        let wanted: BTreeSet<&String> = wanted.iter().map(|part| &part.name).collect();
        let mut names = self.storage.list(&self.at).await?.objects;
        names.retain(|name| BackupPart::is_name(name) && !wanted.contains(name));
        let deleted = stream::iter(names).map(|name| async move { self.storage.delete(&self.at.child(&name)).await });
        deleted.buffer_unordered(DELETED_AT_A_TIME).try_collect().await
    }

    /// Deletes the backup's own objects, and nothing else. An interrupted deletion leaves an incomplete backup whose
    /// owner is still known.
    pub(super) async fn delete(&self) -> Result<(), Failure> {
        self.storage.delete(&self.at.child(INDEX)).await?;
        self.delete_parts(&[]).await?;
        self.storage.delete(&self.at.child(OWNER)).await
    }
}
