//! The file system interface that a store uses.

use std::fmt::Debug;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;

/// One directory. Every call may block. A file is written once, from its start to its end.
pub trait Files: Debug + Send + Sync {
    /// The names of all files.
    fn list(&self) -> io::Result<Vec<String>>;
    fn open(&self, name: &str) -> io::Result<Box<dyn FileReader>>;
    /// Reads `len` bytes at `offset` that will not be needed again soon. Returns them as a slice of `buffer`, which
    /// grows as needed.
    fn read_at<'b>(&self, name: &str, offset: u64, len: usize, buffer: &'b mut Vec<u8>) -> io::Result<&'b [u8]> {
        let mut file = self.open(name)?;
        buffer.resize(len, 0);
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(buffer)?;
        Ok(buffer)
    }
    /// Creates an empty file, replacing any existing file of this name.
    fn create(&self, name: &str) -> io::Result<Box<dyn FileWriter>>;
    /// Replaces `to` atomically.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Syncs the directory, which makes creations, renames and removals durable.
    fn sync_names(&self) -> io::Result<()>;
    fn space(&self) -> io::Result<DiskSpace>;
}

pub trait FileReader: Read + Seek + Send {}

impl<T: Read + Seek + Send> FileReader for T {}

/// Written data may stay in a buffer of this process until it is flushed or synced.
pub trait FileWriter: Write + Send {
    /// Makes the written data durable. After an error, a later success does not prove that those bytes are durable.
    fn sync(&mut self) -> io::Result<()>;
    /// Hints that the synced data can be dropped from the page cache.
    fn drop_cache(&mut self) {}
}

/// The size of a volume, and how much of it can still be written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    pub capacity_bytes: u64,
    pub free_bytes: u64,
}

/// The directories of one member's files. Both may be the same directory.
#[derive(Clone, Debug)]
pub struct Volumes {
    /// Holds the manifest and the snapshots.
    pub main: Arc<dyn Files>,
    pub log: Arc<dyn Files>,
}
