//! RDB files in S3. Other programs wrote them, so they have any name and any size.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use object_store::path::Path;
use object_store::{GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt};
use ringmaster_plan::backups::Location;

use super::folder::INDEX;
use super::storage::{RETRIED_BRIEFLY_FOR, Storage, failure};
use super::{Credentials, Failure};

const RANGE_BYTES: usize = 4 << 20;
const RANGES_AT_A_TIME: usize = 4;

/// Whether a URL names RDB files rather than a backup. If it names nothing, its ending decides.
pub(crate) async fn holds_rdb(url: &str, credentials: &Credentials) -> Result<bool, Failure> {
    let Ok(at) = url.parse::<Location>() else { return Ok(true) };
    match Storage::open(&at.bucket, credentials, RETRIED_BRIEFLY_FOR)?.get(&at.child(INDEX)).await {
        Ok(Some(_)) => Ok(false),
        // The credentials may be good for this one object alone.
        _ if is_rdb_name(url) => Ok(true),
        Ok(None) => Ok(RdbObject::find(url, credentials).await.is_ok_and(|found| !found.is_empty())),
        Err(failure) => Err(failure),
    }
}

/// Whether a file in a folder is imported. A server writes `temp-PID.rdb` while it saves.
pub(crate) fn is_rdb_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_unfinished = name.strip_prefix("temp-").is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    [".rdb", ".rdb.gz", ".rdb.zst"].iter().any(|end| name.ends_with(end)) && !is_unfinished && !name.starts_with('.')
}

pub(crate) struct RdbObject {
    storage: Storage,
    pub(crate) at: Location,
    meta: ObjectMeta,
}

impl RdbObject {
    /// The object at `url`, or else the RDB files right in that folder.
    pub(crate) async fn find(url: &str, credentials: &Credentials) -> Result<Vec<Self>, Failure> {
        let invalid = || Failure::new("InvalidSpec", "the URL must have the form s3://bucket/path");
        let rest = url.strip_prefix("s3://").ok_or_else(invalid)?;
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        let root: Location = format!("s3://{bucket}").parse().map_err(|_| invalid())?;
        let is_folder = path.is_empty() || path.ends_with('/');
        let (at, path) = (root.child(path), Path::parse(path).map_err(|_| invalid())?);
        let Storage(impatient) = Storage::open(bucket, credentials, RETRIED_BRIEFLY_FOR)?;
        let storage = Storage::open(bucket, credentials, Duration::MAX)?;
        let object = |meta: ObjectMeta| Self { storage: storage.clone(), at: root.child(meta.location.as_ref()), meta };
        if !is_folder {
            match impatient.head(&path).await {
                Ok(meta) => return Ok(vec![object(meta)]),
                Err(error) if is_rdb_name(url) && !matches!(error, object_store::Error::NotFound { .. }) => {
                    return Err(failure("read", &at, &error));
                }
                // A policy for `folder/*` does not cover `folder`.
                Err(_) => {}
            }
        }
        let listed = impatient.list_with_delimiter(Some(&path)).await.map_err(|error| failure("list", &at, &error))?;
        Ok(listed
            .objects
            .into_iter()
            .filter(|meta| meta.location.filename().is_some_and(is_rdb_name))
            .map(object)
            .collect())
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.meta.size
    }

    /// The contents, in order. It fails if the object is replaced meanwhile.
    pub(crate) fn read(&self) -> BoxStream<'_, Result<Bytes, Failure>> {
        let starts = stream::iter((0..self.bytes()).step_by(RANGE_BYTES));
        starts.map(|start| self.read_range(start)).buffered(RANGES_AT_A_TIME).boxed()
    }

    async fn read_range(&self, start: u64) -> Result<Bytes, Failure> {
        let range = start..self.bytes().min(start + RANGE_BYTES as u64);
        let options =
            GetOptions { range: Some(range.into()), if_match: self.meta.e_tag.clone(), ..GetOptions::default() };
        let read = async { self.storage.0.get_opts(&self.meta.location, options).await?.bytes().await };
        read.await.map_err(|error| match error {
            object_store::Error::Precondition { .. } => Failure::new(
                "RdbUnreadable",
                format!("{} was replaced during the import: import a copy that stays", self.at),
            ),
            _ => failure("read", &self.at, &error),
        })
    }
}
