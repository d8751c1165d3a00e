//! The folder of one backup: `begun.json` comes first and says whose it is, then the parts, and `backup.json` last.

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

/// Who has begun a backup. Nobody else writes or deletes in its folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) cluster: ClusterUuid,
    /// `schedule`, or what tells one run by hand from another.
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

    /// Makes the folder this run's, unless it is already. One that holds anything else is left alone.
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

    /// None also where that cannot be read.
    pub(super) async fn owner(&self) -> Result<Option<Owner>, Failure> {
        Ok(self.storage.get(&self.at.child(OWNER)).await?.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }

    pub(super) async fn is_complete(&self) -> Result<bool, Failure> {
        Ok(self.storage.list(&self.at).await?.objects.iter().any(|name| name == INDEX))
    }

    /// # Errors
    /// There is no backup, or none that this version can restore.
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

    /// Deletes the parts that are not `wanted`.
    pub(super) async fn delete_parts(&self, wanted: &[&BackupPart]) -> Result<(), Failure> {
        let wanted: BTreeSet<&String> = wanted.iter().map(|part| &part.name).collect();
        let mut names = self.storage.list(&self.at).await?.objects;
        names.retain(|name| BackupPart::is_name(name) && !wanted.contains(name));
        let deleted = stream::iter(names).map(|name| async move { self.storage.delete(&self.at.child(&name)).await });
        deleted.buffer_unordered(DELETED_AT_A_TIME).try_collect().await
    }

    /// Deletes what a backup consists of, and nothing else. If that breaks off, the rest is an incomplete backup whose owner is known.
    pub(super) async fn delete(&self) -> Result<(), Failure> {
        self.storage.delete(&self.at.child(INDEX)).await?;
        self.delete_parts(&[]).await?;
        self.storage.delete(&self.at.child(OWNER)).await
    }
}
