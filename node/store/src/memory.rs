//! An in-memory disk that fails as real ones do. The tests of this crate and of the node use it.
//!
//! A power cut keeps all synced data. Each unsynced 4 KiB page is independently kept, lost or zeroed, and each unsynced
//! directory change is independently kept or lost. After a failed fsync the pages count as written, as on Linux,
//! although the disk never received them.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::{DiskSpace, FileReader, FileWriter, Files, Volumes};

const PAGE_BYTES: usize = 4 << 10;
/// How many bytes of a file may be buffered in the process, and lost when it exits. Real files buffer more, but test
/// files are short.
const BUFFER_BYTES_MAX: usize = 512;

/// A fault to inject into a file system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The process dies in this call. This call and all later ones fail, until [`MemoryDisk::restart`] or
    /// [`MemoryDisk::cut_power`].
    Crash,
    /// This call and the given number of further calls fail with this error. A failed write may still apply partly, and
    /// a failed directory change may apply completely.
    Error(io::ErrorKind, u64),
}

/// The volumes of one machine. Clones share the same volumes.
#[derive(Clone, Debug)]
pub struct MemoryDisk(Arc<Mutex<State>>);

/// Whether a file is on the log volume, and its name.
type Path = (bool, String);

#[derive(Debug, Default)]
struct State {
    inodes: Vec<Inode>,
    names: BTreeMap<Path, usize>,
    durable_names: BTreeMap<Path, usize>,
    /// Directory changes that are not durable yet. Each change is kept or lost as a whole.
    unsynced_names: Vec<Vec<(Path, Option<usize>)>>,
    calls: u64,
    fault: Option<(u64, Fault)>,
    capacity_bytes: u64,
    is_read_only: bool,
    random: u64,
}

#[derive(Debug, Default)]
struct Inode {
    cached: Vec<u8>,
    /// What is really on the disk. Bytes that a failed fsync lost are zeros here, although the kernel considers them
    /// written.
    written: Vec<u8>,
}

impl MemoryDisk {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State { random: seed, capacity_bytes: 1 << 40, ..State::default() })))
    }

    /// Two directories, which are synced independently.
    #[must_use]
    pub fn volumes(&self) -> Volumes {
        let directory = |is_log| Arc::new(Directory { disk: self.clone(), is_log });
        Volumes { main: directory(false), log: directory(true) }
    }

    /// How many calls were made so far.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.lock().calls
    }

    /// Injects `fault` after `calls` more successful calls.
    pub fn fail_after(&self, calls: u64, fault: Fault) {
        let mut state = self.lock();
        state.fault = Some((state.calls + calls, fault));
    }

    pub fn resize(&self, capacity_bytes: u64) {
        self.lock().capacity_bytes = capacity_bytes;
    }

    pub fn set_read_only(&self, is_read_only: bool) {
        self.lock().is_read_only = is_read_only;
    }

    /// Simulates a process restart on the same kernel: flushed writes survive, and the injected fault is cleared.
    pub fn restart(&self) {
        self.lock().fault = None;
    }

    /// Simulates a power cut and a reboot.
    pub fn cut_power(&self) {
        let mut state = self.lock();
        for change in std::mem::take(&mut state.unsynced_names) {
            if state.below(2) == 0 {
                change_names(&mut state.durable_names, &change);
            }
        }
        (state.names, state.fault) = (state.durable_names.clone(), None);
        let mut inodes = std::mem::take(&mut state.inodes);
        for Inode { cached, written } in &mut inodes {
            let ends = if state.below(2) == 0 { cached.len() } else { state.below(cached.len() + 1) };
            while written.len() < ends {
                let page_ends = ((written.len() / PAGE_BYTES + 1) * PAGE_BYTES).min(cached.len());
                match cached.get(written.len()..page_ends) {
                    Some(page) if state.below(3) > 0 => written.extend_from_slice(page),
                    _ => written.resize(page_ends, 0),
                }
            }
            cached.clone_from(written);
        }
        state.inodes = inodes;
    }

    /// Every file by its name.
    #[must_use]
    pub fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let state = self.lock();
        let file = |((_, name), inode): (&Path, &usize)| Some((name.clone(), state.inodes.get(*inode)?.cached.clone()));
        state.names.iter().filter_map(file).collect()
    }

    /// Creates or replaces a durable file, or removes it if `bytes` is `None`. Log files go to the log volume.
    pub fn put(&self, name: &str, bytes: Option<&[u8]>) {
        let mut state = self.lock();
        let change = [((name.starts_with("log-"), name.to_owned()), bytes.map(|_| state.inodes.len()))];
        state.inodes.extend(bytes.map(|bytes| Inode { cached: bytes.to_vec(), written: bytes.to_vec() }));
        change_names(&mut state.names, &change);
        change_names(&mut state.durable_names, &change);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a call that either fails completely or succeeds, and returns the locked state.
    fn call(&self) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.lock();
        state.call().map(|()| state)
    }
}

fn change_names(names: &mut BTreeMap<Path, usize>, change: &[(Path, Option<usize>)]) {
    for (path, inode) in change {
        match inode {
            Some(inode) => names.insert(path.clone(), *inode),
            None => names.remove(path),
        };
    }
}

impl State {
    fn call(&mut self) -> io::Result<()> {
        self.calls += 1;
        match self.fault {
            Some((after, Fault::Crash)) if self.calls > after => Err(io::Error::other("the process has ended")),
            Some((after, Fault::Error(kind, more))) if self.calls > after && self.calls - after - 1 <= more => {
                Err(kind.into())
            }
            _ => Ok(()),
        }
    }

    /// Whether the call that just failed may still have had an effect. Calls after the one in which the process died
    /// have none.
    fn has_effect(&self) -> bool {
        !matches!(self.fault, Some((after, Fault::Crash)) if self.calls > after + 1)
    }

    /// SplitMix64.
    fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound.max(1) as u64) as usize
    }

    fn inode(&mut self, inode: usize) -> io::Result<&mut Inode> {
        self.inodes.get_mut(inode).ok_or(io::ErrorKind::NotFound.into())
    }

    fn find(&self, path: &Path) -> io::Result<usize> {
        self.names.get(path).copied().ok_or(io::ErrorKind::NotFound.into())
    }

    fn free_bytes(&self) -> u64 {
        let used = self.names.values().filter_map(|inode| self.inodes.get(*inode)).map(|inode| inode.cached.len());
        self.capacity_bytes.saturating_sub(used.sum::<usize>() as u64)
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.is_read_only { Err(io::ErrorKind::ReadOnlyFilesystem.into()) } else { Ok(()) }
    }

    fn change(&mut self, change: Vec<(Path, Option<usize>)>) -> io::Result<()> {
        self.check_writable()?;
        let called = self.call();
        if called.is_ok() || (self.has_effect() && self.below(2) == 0) {
            change_names(&mut self.names, &change);
            self.unsynced_names.push(change);
        }
        called
    }

    fn sync(&mut self, inode: usize) -> io::Result<()> {
        let called = self.call();
        let is_forgotten = matches!(self.fault, Some((_, Fault::Error(..))));
        let Inode { cached, written } = self.inode(inode)?;
        match called {
            Ok(()) => written.extend_from_slice(cached.get(written.len()..).unwrap_or_default()),
            Err(_) if is_forgotten => written.resize(cached.len(), 0),
            Err(_) => {}
        }
        called
    }
}

#[derive(Debug)]
struct Directory {
    disk: MemoryDisk,
    is_log: bool,
}

impl Directory {
    fn path(&self, name: &str) -> Path {
        (self.is_log, name.to_owned())
    }
}

impl Files for Directory {
    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.disk.call()?;
        Ok(state.names.keys().filter(|(is_log, _)| *is_log == self.is_log).map(|(_, name)| name.clone()).collect())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn FileReader>> {
        let inode = self.disk.call()?.find(&self.path(name))?;
        Ok(Box::new(Handle { disk: self.disk.clone(), inode, at: 0, buffered: Vec::new() }))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn FileWriter>> {
        let mut state = self.disk.lock();
        let inode = state.inodes.len();
        state.inodes.push(Inode::default());
        state.change(vec![(self.path(name), Some(inode))])?;
        Ok(Box::new(Handle { disk: self.disk.clone(), inode, at: 0, buffered: Vec::new() }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.disk.lock();
        let inode = state.find(&self.path(from))?;
        state.change(vec![(self.path(from), None), (self.path(to), Some(inode))])
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.lock().change(vec![(self.path(name), None)])
    }

    fn sync_names(&self) -> io::Result<()> {
        let state = &mut *self.disk.call()?;
        let is_here = |change: &mut Vec<(Path, _)>| change.iter().all(|((is_log, _), _)| *is_log == self.is_log);
        for change in state.unsynced_names.extract_if(.., is_here) {
            change_names(&mut state.durable_names, &change);
        }
        Ok(())
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let state = self.disk.lock();
        Ok(DiskSpace { capacity_bytes: state.capacity_bytes, free_bytes: state.free_bytes() })
    }
}

struct Handle {
    disk: MemoryDisk,
    inode: usize,
    at: u64,
    buffered: Vec<u8>,
}

impl Read for Handle {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.disk.call()?;
        let read = state.inode(self.inode)?.cached.get(self.at as usize..).unwrap_or_default().read(buffer)?;
        self.at += read as u64;
        Ok(read)
    }
}

impl Seek for Handle {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.at = match to {
            SeekFrom::Start(at) => at,
            SeekFrom::Current(by) => self.at.saturating_add_signed(by),
            SeekFrom::End(by) => (self.disk.lock().inode(self.inode)?.cached.len() as u64).saturating_add_signed(by),
        };
        Ok(self.at)
    }
}

impl Write for Handle {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffered.extend_from_slice(bytes);
        if self.buffered.len() > BUFFER_BYTES_MAX {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let bytes = std::mem::take(&mut self.buffered);
        let mut state = self.disk.lock();
        if bytes.is_empty() {
            return Ok(());
        }
        state.check_writable()?;
        let called = state.call();
        let taken = match called {
            Ok(()) => bytes.len().min(usize::try_from(state.free_bytes()).unwrap_or(usize::MAX)),
            Err(_) if state.has_effect() => state.below(bytes.len() + 1),
            Err(_) => 0,
        };
        state.inode(self.inode)?.cached.extend(bytes.iter().take(taken));
        called?;
        if taken < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

impl FileWriter for Handle {
    fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        self.disk.lock().sync(self.inode)
    }
}
