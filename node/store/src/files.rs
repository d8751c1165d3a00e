//! What a store needs of a directory.

use std::fmt::Debug;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;

/// One directory. Every call may block. A file is written once, from its start to its end.
pub trait Files: Debug + Send + Sync {
    /// The names of all files.
    fn list(&self) -> io::Result<Vec<String>>;
    fn open(&self, name: &str) -> io::Result<Box<dyn FileReader>>;
    /// Reads so many bytes from an offset on, which nobody will ask for again soon, to some place in a buffer that grows as needed.
    fn read_at<'b>(&self, name: &str, offset: u64, len: usize, buffer: &'b mut Vec<u8>) -> io::Result<&'b [u8]> {
        let mut file = self.open(name)?;
        buffer.resize(len, 0);
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(buffer)?;
        Ok(buffer)
    }
    /// Makes an empty file, in place of any other of this name.
    fn create(&self, name: &str) -> io::Result<Box<dyn FileWriter>>;
    /// Replaces `to` in one step.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes durable which files there are, and under which names.
    fn sync_names(&self) -> io::Result<()>;
    fn room(&self) -> io::Result<DiskSpace>;
}

pub trait FileReader: Read + Seek + Send {}

impl<T: Read + Seek + Send> FileReader for T {}

/// Until it is flushed or synced, what was written may lie in the memory of this process alone.
pub trait FileWriter: Write + Send {
    /// Makes durable what was written. After an error a later success says nothing about those bytes.
    fn sync(&mut self) -> io::Result<()>;
    /// Says that what was synced need not stay in the system's memory.
    fn leave_cache(&mut self) {}
}

/// The size of a volume, and how much of it can still be written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    pub capacity_bytes: u64,
    pub free_bytes: u64,
}

/// Where the files of one member are. Both may be the same directory.
#[derive(Clone, Debug)]
pub struct Volumes {
    /// Holds the manifest and the snapshots.
    pub main: Arc<dyn Files>,
    pub log: Arc<dyn Files>,
}
