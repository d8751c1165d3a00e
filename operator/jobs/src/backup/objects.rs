//! Finds and reads the RDB and append-only files to import from S3. Other programs wrote them, so they may have any
//! name and size.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use object_store::path::Path;
use object_store::{GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt};
use ringmaster_plan::backups::Location;

use super::folder::INDEX_FILE;
use super::storage::{SHORT_RETRY_TIMEOUT, Storage, storage_failure};
use super::{Credentials, Failure};

const RANGE_BYTES: usize = 4 << 20;
const CONCURRENT_RANGES: usize = 4;

/// Whether a URL names files to import rather than a backup. If nothing exists at the URL, its file extension decides.
pub(crate) async fn is_rdb_url(url: &str, credentials: &Credentials) -> Result<bool, Failure> {
    let Ok(location) = url.parse::<Location>() else { return Ok(true) };
    match Storage::open(&location.bucket, credentials, SHORT_RETRY_TIMEOUT)?.get(&location.child(INDEX_FILE)).await {
        Ok(Some(_)) => Ok(false),
        // The credentials may allow reading only this one object.
        _ if is_data_name(url) => Ok(true),
        Ok(None) => {
            let has_data =
                |file: &RdbObject| file.location.to_string() == url || is_data_name(&file.location.to_string());
            Ok(RdbObject::find(url, credentials).await.is_ok_and(|(files, _)| files.iter().any(has_data)))
        }
        Err(failure) => Err(failure),
    }
}

/// Returns the last component of a path in lower case, without a compression suffix such as `.gz`.
pub(crate) fn normalized_name(path: &str) -> String {
    let name = path.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    [".gz", ".gzip", ".zst", ".zstd"].iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(&name).to_owned()
}

/// Whether a file is named like an RDB file, an append-only file or its manifest. Excludes the temporary files that a
/// server writes while it saves, such as `temp-PID.rdb`.
pub(crate) fn is_data_name(path: &str) -> bool {
    let name = normalized_name(path);
    let is_temporary = |rest: &str| rest.starts_with(|c: char| c.is_ascii_digit()) || !rest.ends_with(".rdb");
    let is_unfinished = name.strip_prefix("temp-").is_some_and(is_temporary);
    [".rdb", ".aof", ".manifest"].iter().any(|suffix| name.ends_with(suffix))
        && !is_unfinished
        && !name.starts_with('.')
}

/// Whether a folder is named like the one in which a server keeps the parts of its append-only file.
pub(crate) fn is_aof_folder(path: &str) -> bool {
    ["append", "aof"].iter().any(|word| normalized_name(path).contains(word))
}

pub(crate) struct RdbObject {
    storage: Storage,
    pub(crate) location: Location,
    meta: ObjectMeta,
}

impl RdbObject {
    /// Returns the object at `url`. If `url` is a folder, returns the objects in it and in its `appendonlydir`, and the
    /// names of its other subfolders.
    pub(crate) async fn find(url: &str, credentials: &Credentials) -> Result<(Vec<Self>, Vec<String>), Failure> {
        let invalid = || Failure::new("InvalidSpec", "the URL must have the form s3://bucket/path");
        let rest = url.strip_prefix("s3://").ok_or_else(invalid)?;
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        let root: Location = format!("s3://{bucket}").parse().map_err(|_| invalid())?;
        let is_folder = path.is_empty() || path.ends_with('/');
        let location = root.child(path);
        let path = Path::parse(path).map_err(|_| invalid())?;
        let Storage(fail_fast) = Storage::open(bucket, credentials, SHORT_RETRY_TIMEOUT)?;
        let storage = Storage::open(bucket, credentials, Duration::MAX)?;
        let object =
            |meta: ObjectMeta| Self { storage: storage.clone(), location: root.child(meta.location.as_ref()), meta };
        if !is_folder {
            match fail_fast.head(&path).await {
                Ok(meta) => return Ok((vec![object(meta)], Vec::new())),
                Err(error) if is_data_name(url) && !matches!(error, object_store::Error::NotFound { .. }) => {
                    return Err(storage_failure("read", &location, &error));
                }
                // An IAM policy for `folder/*` does not cover `folder` itself, so continue with a listing.
                Err(_) => {}
            }
        }
        let list = async |path| {
            fail_fast.list_with_delimiter(Some(&path)).await.map_err(|error| storage_failure("list", &location, &error))
        };
        let mut listed = list(path).await?;
        let mut others = Vec::new();
        for folder in listed.common_prefixes {
            match is_aof_folder(folder.as_ref()) {
                true => listed.objects.extend(list(folder).await?.objects),
                false => others.push(folder.to_string()),
            }
        }
        Ok((listed.objects.into_iter().map(object).collect(), others))
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.meta.size
    }

    /// Streams the object's contents in order. Fails if the object is replaced during the read.
    pub(crate) fn read(&self) -> BoxStream<'_, Result<Bytes, Failure>> {
        let starts = stream::iter((0..self.bytes()).step_by(RANGE_BYTES));
        starts.map(|start| self.read_range(start)).buffered(CONCURRENT_RANGES).boxed()
    }

    async fn read_range(&self, start: u64) -> Result<Bytes, Failure> {
        let range = start..self.bytes().min(start + RANGE_BYTES as u64);
        let options =
            GetOptions { range: Some(range.into()), if_match: self.meta.e_tag.clone(), ..GetOptions::default() };
        let read = async { self.storage.0.get_opts(&self.meta.location, options).await?.bytes().await };
        read.await.map_err(|error| match error {
            object_store::Error::Precondition { .. } => Failure::new(
                "RdbUnreadable",
                format!("{} was replaced during the import: import a copy that stays", self.location),
            ),
            _ => storage_failure("read", &self.location, &error),
        })
    }
}
