//! Finds the files of an import on disk or in S3, and opens them for a blocking thread.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};
use futures::future::{self, BoxFuture};
use futures::{FutureExt, TryStreamExt};
use tokio::sync::mpsc;

use crate::backup::{Failure, RdbObject, is_rdb_name};
use crate::bridge::Origin;
use crate::bridge::loader::blocking;

pub(super) struct File {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// The user has named its folder, and not the file itself.
    pub(super) is_in_folder: bool,
    place: Place,
}

enum Place {
    Local(PathBuf),
    Bucket(RdbObject),
}

/// At least one file, in the order of their names.
pub(super) async fn list(origin: &Origin) -> Result<Vec<File>, Failure> {
    let (name, mut files) = match origin {
        Origin::Local(path) => {
            let path = path.clone();
            (path.display().to_string(), blocking(move || list_local(&path)).await?)
        }
        Origin::Bucket(url, credentials) => {
            let file = |object: RdbObject| {
                let name = object.at.to_string();
                File { is_in_folder: name != *url, name, bytes: object.bytes(), place: Place::Bucket(object) }
            };
            (url.clone(), RdbObject::find(url, credentials).await?.into_iter().map(file).collect())
        }
        Origin::Server(..) => return Err(Failure::new("InvalidSpec", "a server has no files to import")),
    };
    if files.is_empty() {
        let message = format!("{name} is neither a file nor a folder with files named *.rdb, *.rdb.gz or *.rdb.zst");
        return Err(Failure::new("RdbMissing", message));
    }
    files.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(files)
}

fn list_local(root: &Path) -> Result<Vec<File>, Failure> {
    let is_in_folder = root.is_dir();
    let mut paths = vec![root.to_owned()];
    if is_in_folder {
        let listed = root.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        paths = listed.map_err(|error| unreadable(root, &error))?;
        paths.retain(|path| path.file_name().is_some_and(|name| is_rdb_name(&name.to_string_lossy())));
    }
    let file = |path: PathBuf| {
        let bytes = path.metadata().map_err(|error| unreadable(&path, &error))?.len();
        Ok(File { name: path.display().to_string(), bytes, is_in_folder, place: Place::Local(path) })
    };
    paths.into_iter().map(file).collect()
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
    /// The contents, and a future that must run while they are read.
    pub(super) async fn open(&self) -> Result<(Box<dyn Read + Send>, BoxFuture<'_, Result<(), Failure>>), Failure> {
        match &self.place {
            Place::Local(path) => {
                let file = tokio::fs::File::open(path).await.map_err(|error| unreadable(path, &error))?;
                Ok((Box::new(file.into_std().await), future::ok(()).boxed()))
            }
            Place::Bucket(object) => {
                let (sender, ranges) = mpsc::channel(1);
                Ok((Box::new(Downloaded { ranges, current: Bytes::new() }), download(object, sender).boxed()))
            }
        }
    }
}

async fn download(object: &RdbObject, sender: mpsc::Sender<Bytes>) -> Result<(), Failure> {
    let mut ranges = object.read();
    while let Some(range) = ranges.try_next().await? {
        if sender.send(range).await.is_err() {
            // The reader has failed, and says why.
            break;
        }
    }
    Ok(())
}

struct Downloaded {
    ranges: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for Downloaded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            self.current = self.ranges.blocking_recv().unwrap_or_default();
        }
        self.current.as_ref().read(buffer).inspect(|len| self.current.advance(*len))
    }
}
