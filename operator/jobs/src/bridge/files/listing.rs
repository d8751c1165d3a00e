//! Finds the files of an import on disk or in S3, and opens them for a blocking thread.

use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};
use futures::future::{self, BoxFuture};
use futures::{FutureExt, TryStreamExt};
use tokio::sync::mpsc;

use crate::backup::{Failure, RdbObject, is_aof_folder};
use crate::bridge::Origin;
use crate::bridge::loader::blocking;

pub(super) struct File {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// The modification time, in seconds since the Unix epoch. `None` in S3, which knows only the time of the upload.
    pub(super) modified_s: Option<i64>,
    location: FileLocation,
}

enum FileLocation {
    Local(PathBuf),
    Bucket(RdbObject),
}

/// Either the single file that the user named, or the contents of a folder and of its `appendonlydir`.
pub(super) struct Listing {
    /// Sorted by name.
    pub(super) files: Vec<File>,
    pub(super) other_folders: Vec<String>,
}

/// `path` is the origin's own path, or that of its parent folder.
pub(super) async fn list(origin: &Origin, path: &str) -> Result<Listing, Failure> {
    let (mut files, other_folders) = match origin {
        Origin::Bucket(_, credentials) => {
            let file = |object: RdbObject| File {
                name: object.location.to_string(),
                bytes: object.bytes(),
                modified_s: None,
                location: FileLocation::Bucket(object),
            };
            let (objects, folders) = RdbObject::find(path, credentials).await?;
            (objects.into_iter().map(file).collect(), folders)
        }
        _ => {
            let path = PathBuf::from(path);
            blocking(move || list_local(&path)).await?
        }
    };
    files.sort_by(|one: &File, other| one.name.cmp(&other.name));
    Ok(Listing { files, other_folders })
}

fn list_local(root: &Path) -> Result<(Vec<File>, Vec<String>), Failure> {
    let entries = |folder: &Path| {
        let listed = folder.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        listed.map_err(|error| unreadable(folder, &error))
    };
    let mut paths = Vec::new();
    let mut others = Vec::new();
    for path in if root.is_dir() { entries(root)? } else { vec![root.to_owned()] } {
        match path.display().to_string() {
            _ if !path.is_dir() => paths.push(path),
            name if is_aof_folder(&name) => paths.extend(entries(&path)?),
            name => others.push(name),
        }
    }
    let file = |path: PathBuf| {
        // A dangling symlink is an error only if it is opened.
        let metadata =
            path.metadata().or_else(|_| path.symlink_metadata()).map_err(|error| unreadable(&path, &error))?;
        Ok(File {
            name: path.display().to_string(),
            bytes: metadata.len(),
            modified_s: Some(metadata.mtime()),
            location: FileLocation::Local(path),
        })
    };
    Ok((paths.into_iter().map(file).collect::<Result<_, Failure>>()?, others))
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    let message = format!("cannot read {}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::NotFound => {
            Failure::new("RdbMissing", message + ". To copy a running server, write redis://HOST:PORT")
        }
        _ => Failure::new("RdbUnreadable", message),
    }
}

impl File {
    /// Returns a reader for the contents, and a download future that must be polled while the reader is used.
    pub(super) async fn open(&self) -> Result<(Box<dyn Read + Send>, BoxFuture<'_, Result<(), Failure>>), Failure> {
        match &self.location {
            FileLocation::Local(path) => {
                let file = tokio::fs::File::open(path).await.map_err(|error| unreadable(path, &error))?;
                Ok((Box::new(file.into_std().await), future::ok(()).boxed()))
            }
            FileLocation::Bucket(object) => {
                let (sender, ranges) = mpsc::channel(1);
                Ok((Box::new(DownloadReader { ranges, current: Bytes::new() }), download(object, sender).boxed()))
            }
        }
    }
}

async fn download(object: &RdbObject, sender: mpsc::Sender<Bytes>) -> Result<(), Failure> {
    let mut ranges = object.read();
    while let Some(range) = ranges.try_next().await? {
        if sender.send(range).await.is_err() {
            // The reader has failed, and reports the error itself.
            break;
        }
    }
    Ok(())
}

struct DownloadReader {
    ranges: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for DownloadReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            self.current = self.ranges.blocking_recv().unwrap_or_default();
        }
        self.current.as_ref().read(buffer).inspect(|len| self.current.advance(*len))
    }
}
