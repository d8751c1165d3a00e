//! File system directories for a shard's log and snapshots. Every call blocks, so only the `storage` threads use them.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringmaster_store::{DiskSpace, FileReader, FileWriter, Files};
use rustix::fs::OFlags;
use rustix::process::{Resource, getrlimit};

use super::appender::Appender;
use super::pages::Pages;
use super::quota::Quota;

/// How often to retry locking a directory.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A removed file above this size is closed on a separate thread.
const LARGE_BYTES: u64 = 8 << 20;

/// Files stay open for direct reads, because opening one adds a sixth to the CPU time of a read. At most
/// 1/`OPEN_DIVISOR` of the process's open-file limit is used for them, clamped to the bounds below.
pub const OPEN_DIVISOR: usize = 128;
const OPEN_MIN: usize = 64;
const OPEN_MAX: usize = 8_192;

/// Sends removed files to a thread that closes them. If that thread could not start, the send fails and closes the
/// file.
static CLOSER: LazyLock<Sender<File>> = LazyLock::new(|| {
    let (files, removed) = channel();
    drop(std::thread::Builder::new().name("closer".into()).spawn(move || removed.into_iter().for_each(drop::<File>)));
    files
});

/// The process's limit on open files, including sockets.
pub fn open_files_limit() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX)
}

/// A directory. It is created with its first file, so that a read-only volume is reported as such.
#[derive(Debug)]
pub struct RealFiles {
    directory: PathBuf,
    direct: Mutex<BTreeMap<String, Arc<File>>>,
    open_max: usize,
    quota: Option<Arc<Quota>>,
}

impl RealFiles {
    pub fn new(directory: &Path) -> Self {
        let open_max = (open_files_limit() / OPEN_DIVISOR).clamp(OPEN_MIN, OPEN_MAX);
        Self { directory: directory.to_owned(), direct: Mutex::default(), open_max, quota: None }
    }

    /// Limits the reported disk space to the quota.
    pub fn with_quota(self, quota: Option<Arc<Quota>>) -> Self {
        Self { quota, ..self }
    }

    /// Returns the file if it is still open from an earlier direct read.
    pub fn opened_direct(&self, name: &str) -> Option<Arc<File>> {
        self.direct.lock().get(name).cloned()
    }

    /// Opens a file for direct reads, and keeps it open.
    pub(super) fn open_direct(&self, name: &str) -> io::Result<Arc<File>> {
        if let Some(file) = self.opened_direct(name) {
            return Ok(file);
        }
        let direct = OFlags::DIRECT.bits().cast_signed();
        let file = Arc::new(OpenOptions::new().read(true).custom_flags(direct).open(self.directory.join(name))?);
        let mut open = self.direct.lock();
        // Close the oldest file, because its values are read least often. File names sort in order of creation.
        let _closed = (open.len() >= self.open_max).then(|| open.pop_first());
        open.insert(name.to_owned(), Arc::clone(&file));
        drop(open);
        Ok(file)
    }

    /// The directory, or its nearest existing ancestor.
    fn nearest(&self) -> &Path {
        self.directory.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("."))
    }

    /// Whether both directories are on the same file system.
    pub fn shares_volume_with(&self, other: &Self) -> bool {
        let device = |files: &Self| rustix::fs::stat(files.nearest()).map(|stat| stat.st_dev).ok();
        device(self) == device(other)
    }
}

impl Files for RealFiles {
    fn list(&self) -> io::Result<Vec<String>> {
        match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
        }
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn FileReader>> {
        Ok(Box::new(File::open(self.directory.join(name))?))
    }

    /// Bypasses the page cache if the file system allows it. Cached pages would count against the container's memory.
    fn read_at<'b>(&self, name: &str, offset: u64, len: usize, buffer: &'b mut Vec<u8>) -> io::Result<&'b [u8]> {
        let pages = Pages::around(offset, len, buffer);
        let to = pages.target(buffer);
        let read_bytes = to.len();
        let mut read = |file: &File| file.read_exact_at(to, pages.offset);
        match self.open_direct(name).and_then(|file| read(&file)) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => read(&File::open(self.directory.join(name))?)?,
            outcome => outcome?,
        }
        pages.requested(buffer, read_bytes)
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn FileWriter>> {
        create_directory(&self.directory)?;
        // Remove instead of truncating: after a power cut, another name may turn out to refer to the same file.
        match self.remove(name) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        Ok(Box::new(Appender::new(OpenOptions::new().write(true).create_new(true).open(self.directory.join(name))?)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.direct.lock().retain(|name, _| name != from && name != to);
        fs::rename(self.directory.join(from), self.directory.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.direct.lock().remove(name);
        let path = self.directory.join(name);
        let large = File::open(&path).ok().filter(|file| file.metadata().is_ok_and(|of| of.len() > LARGE_BYTES));
        fs::remove_file(path)?;
        // The last close of a file frees its blocks. For gigabytes that takes seconds, during which the log would not
        // be synced.
        if let Some(file) = large {
            drop(CLOSER.send(file));
        }
        Ok(())
    }

    fn sync_names(&self) -> io::Result<()> {
        File::open(self.nearest())?.sync_all()
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let volume = rustix::fs::statvfs(self.nearest())?;
        // Blocks that are reserved for root count as neither used nor free, as in `df`.
        let blocks = volume.f_blocks.saturating_sub(volume.f_bfree).saturating_add(volume.f_bavail);
        let bytes = |blocks: u64| blocks.saturating_mul(volume.f_frsize);
        let space = DiskSpace { capacity_bytes: bytes(blocks), free_bytes: bytes(volume.f_bavail) };
        Ok(self.quota.as_ref().map_or(space, |quota| quota.limit_space(space)))
    }
}

/// Durably creates a directory and its missing parents.
fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    create_directory(parent)?;
    fs::create_dir(directory)?;
    File::open(parent)?.sync_all()
}

/// Locks other processes out of some directories until it is dropped.
#[derive(Debug)]
pub struct DirectoryLocks(#[expect(dead_code, reason = "a lock ends when its file is closed")] Vec<File>);

impl DirectoryLocks {
    /// Locks the directories, waiting up to `timeout` for each that another process holds.
    ///
    /// # Errors
    /// The other process does not exit in time.
    pub fn take<'a>(directories: impl Iterator<Item = &'a Path>, timeout: Duration) -> io::Result<Self> {
        // A directory that cannot be created needs no lock. The code that uses it reports the error.
        let created = directories.filter_map(|path| create_directory(path).and_then(|()| path.canonicalize()).ok());
        let distinct: std::collections::BTreeSet<PathBuf> = created.collect();
        distinct.iter().map(|directory| lock(directory, timeout)).collect::<io::Result<_>>().map(Self)
    }
}

fn lock(directory: &Path, timeout: Duration) -> io::Result<File> {
    let file = File::open(directory)?;
    let began = Instant::now();
    let mut has_warned = false;
    let directory = directory.display();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => {
                tracing::warn!(%directory, %error, "this file system has no locks: no two processes may use it");
                return Ok(file);
            }
            Err(TryLockError::WouldBlock) if began.elapsed() > timeout => {
                return Err(io::Error::other(format!("another process uses {directory}")));
            }
            Err(TryLockError::WouldBlock) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%directory, "waits for another process that uses this directory");
                }
                std::thread::sleep(LOCK_POLL_INTERVAL);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::pages::PAGE_BYTES;

    #[test]
    fn a_file_that_was_read_is_not_kept_once_another_has_its_name() {
        let folder = std::env::temp_dir().join(format!("ringmaster-files-{}", std::process::id()));
        let files = RealFiles::new(&folder);
        let mut buffer = Vec::new();
        let write = |name, byte| {
            let mut file = files.create(name).unwrap();
            file.write_all(&[byte; PAGE_BYTES]).and_then(|()| file.flush()).unwrap();
        };
        for byte in [1, 2] {
            write("one", byte);
            assert_eq!(files.read_at("one", 7, 2, &mut buffer).unwrap(), [byte; 2]);
        }
        write("other", 3);
        files.rename("other", "one").unwrap();
        assert_eq!(files.read_at("one", 7, 2, &mut buffer).unwrap(), [3; 2]);
        files.remove("one").unwrap();
        assert_eq!(files.read_at("one", 7, 2, &mut buffer).unwrap_err().kind(), io::ErrorKind::NotFound);
        fs::remove_dir(folder).unwrap();
    }

    #[test]
    fn the_newest_files_stay_open() {
        let folder = std::env::temp_dir().join(format!("ringmaster-open-{}", std::process::id()));
        let files = RealFiles { open_max: 2, ..RealFiles::new(&folder) };
        for name in ["1", "2", "3", "4"] {
            files.create(name).unwrap();
            files.open_direct(name).unwrap();
        }
        assert!(files.direct.lock().keys().eq(["3", "4"]));
        fs::remove_dir_all(folder).unwrap();
    }
}
