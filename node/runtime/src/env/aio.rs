//! Asynchronous file reads with Linux AIO (`io_submit`). Containers allow it, whereas most of them forbid io_uring.
//!
//! This is one of the modules with `unsafe` code. Its invariant: the kernel may write to a read's pages from
//! `io_submit` until `io_getevents` has reported that read or `io_destroy` has returned. During that time the pages
//! stay in `ReadTable::taken`, where no code reads, grows or frees them.

#![allow(unsafe_code, reason = "neither the C library nor rustix has these calls")]

use std::convert::Infallible;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Instant;
use std::{fmt, io, ptr};

use libc::{c_long, c_ulong};
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::pages::Pages;

/// The maximum number of reads in flight. All processes on a machine usually share a limit of 65,536.
const QUEUE_DEPTH: usize = 64;
/// Makes a completed read signal an eventfd.
const IOCB_FLAG_RESFD: u32 = 1;

/// `struct iocb` of `linux/aio_abi.h`, on a little-endian processor.
#[cfg(target_endian = "little")]
#[repr(C)]
#[derive(Default)]
struct Request {
    index: u64,
    key: u32,
    read_flags: i32,
    /// 0 is a read.
    operation: u16,
    priority: i16,
    file: u32,
    address: u64,
    len: u64,
    offset: u64,
    reserved: u64,
    flags: u32,
    event_fd: u32,
}

/// `struct io_event`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Event {
    index: u64,
    request: u64,
    /// The number of bytes read, or a negated `errno`.
    outcome: i64,
    unused: i64,
}

const _: () = assert!(size_of::<Request>() == 64 && size_of::<Event>() == 32);

/// A byte range to read from a file that is open for direct I/O. `purpose` is handed back with the result.
pub struct ReadRequest<T> {
    pub file: Arc<File>,
    pub offset: u64,
    pub len: usize,
    pub purpose: T,
}

/// An AIO context. Any thread may start reads, and any thread may complete them.
pub struct Aio<T> {
    context: c_ulong,
    event_fd: OwnedFd,
    table: Mutex<ReadTable<T>>,
}

struct ReadTable<T> {
    taken: Vec<Option<PendingRead<T>>>,
    /// Unused indexes with their buffers. The last one is reused first, because it is still in the CPU cache.
    free: Vec<(usize, Vec<u8>)>,
}

struct PendingRead<T> {
    purpose: T,
    buffer: Vec<u8>,
    pages: Pages,
    began: Instant,
}

impl<T> Aio<T> {
    /// # Errors
    /// The system does not support AIO, or has reached its limit.
    pub fn new() -> io::Result<Self> {
        let event_fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let mut context: c_ulong = 0;
        // SAFETY: the call writes one `aio_context_t`, which is an unsigned long.
        checked(unsafe { libc::syscall(libc::SYS_io_setup, QUEUE_DEPTH, &raw mut context) })?;
        let taken = std::iter::repeat_with(|| None).take(QUEUE_DEPTH).collect();
        let free = (0..QUEUE_DEPTH).map(|index| (index, Vec::new())).collect();
        let aio = Self { context, event_fd, table: Mutex::new(ReadTable { taken, free }) };
        // A seccomp filter may allow one of these system calls and forbid another.
        aio.submit(&mut [])?;
        aio.take_events(&mut [Event::default()])?;
        Ok(aio)
    }

    /// Calls `on_ready` whenever reads have completed, for as long as the calling task lives.
    ///
    /// # Errors
    /// The task's runtime cannot poll the eventfd.
    pub async fn watch(&self, on_ready: impl Fn()) -> io::Result<Infallible> {
        // SAFETY: the descriptor is borrowed, so it stays open and the same for as long as it is registered.
        let event_fd = unsafe { AsyncFd::register_with_interest(self.event_fd.as_fd(), Interest::READABLE) }?;
        loop {
            // Each increment of an eventfd is a separate event, so there is no need to read it.
            event_fd.readable().await?.clear_ready();
            on_ready();
        }
    }

    /// When the oldest pending read started.
    pub fn oldest(&self) -> Option<Instant> {
        self.table.lock().taken.iter().flatten().map(|read| read.began).min()
    }

    /// Starts reads. Calls `refused` with the error for each read that cannot start without blocking.
    pub fn begin(&self, reads: Vec<ReadRequest<T>>, mut refused: impl FnMut(T, io::Error)) {
        // The files stay open until their requests are submitted.
        let mut requests = Vec::with_capacity(reads.len());
        let mut files = Vec::with_capacity(reads.len());
        for read in reads {
            files.push(Arc::clone(&read.file));
            match self.reserve(read) {
                Ok(request) => requests.push(request),
                Err(purpose) => refused(purpose, io::ErrorKind::WouldBlock.into()),
            }
        }
        let mut left = requests.as_mut_slice();
        while let Some(first_index) = left.first().map(|request| request.index) {
            // An error refers to the first request, and means that none has started.
            let consumed = self.submit(left).unwrap_or_else(|error| {
                self.release(first_index, |read| refused(read.purpose, error));
                1
            });
            left = left.get_mut(consumed..).unwrap_or_default();
        }
    }

    /// Calls `on_done` with the result of each completed read. Does not block.
    pub fn finish(&self, mut on_done: impl FnMut(T, io::Result<&[u8]>)) {
        let mut events = [Event::default(); QUEUE_DEPTH];
        // After an error the events are still there for the next call.
        let count = self.take_events(&mut events).unwrap_or(0);
        for Event { index, outcome, .. } in events.into_iter().take(count) {
            self.release(index, |CompletedRead { purpose, bytes, pages }| {
                let outcome = match usize::try_from(outcome) {
                    Ok(read_bytes) => pages.requested(bytes, read_bytes),
                    Err(_) => Err(io::Error::from_raw_os_error(outcome.unsigned_abs() as i32)),
                };
                on_done(purpose, outcome);
            });
        }
    }

    /// Returns how many requests were submitted, counting from the first.
    fn submit(&self, requests: &mut [Request]) -> io::Result<usize> {
        let list: Vec<*mut Request> = requests.iter_mut().map(ptr::from_mut).collect();
        // SAFETY: the requests outlive the call, and each names pages that the module's invariant covers.
        checked(unsafe { libc::syscall(libc::SYS_io_submit, self.context, list.len(), list.as_ptr()) })
    }

    /// Collects completion events without blocking, and returns their number.
    fn take_events(&self, events: &mut [Event]) -> io::Result<usize> {
        let least: c_long = 0;
        let most = events.len();
        let to = events.as_mut_ptr();
        let no_wait = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the call writes `most` events at most, and reads one `timespec`.
        checked(unsafe { libc::syscall(libc::SYS_io_getevents, self.context, least, most, to, &raw const no_wait) })
    }

    /// Reserves a table entry for a read and builds its request. If the table is full, returns the read's `purpose` as
    /// the error.
    fn reserve(&self, ReadRequest { file, offset, len, purpose }: ReadRequest<T>) -> Result<Request, T> {
        let mut table = self.table.lock();
        let ReadTable { taken, free } = &mut *table;
        let Some((index, mut buffer)) = free.pop() else { return Err(purpose) };
        let Some(taken) = taken.get_mut(index) else { return Err(purpose) };
        let pages = Pages::around(offset, len, &mut buffer);
        let to = pages.target(&mut buffer);
        let request = Request {
            index: index as u64,
            // Otherwise one file that is being written would block the reads of all others.
            read_flags: libc::RWF_NOWAIT,
            file: file.as_raw_fd().cast_unsigned(),
            address: to.as_mut_ptr().expose_provenance() as u64,
            len: to.len() as u64,
            offset: pages.offset,
            flags: IOCB_FLAG_RESFD,
            event_fd: self.event_fd.as_raw_fd().cast_unsigned(),
            ..Request::default()
        };
        *taken = Some(PendingRead { purpose, buffer, pages, began: Instant::now() });
        Ok(request)
    }

    /// Passes a read that the kernel is done with to `inspect`, then frees its table entry.
    fn release(&self, index: u64, inspect: impl FnOnce(CompletedRead<'_, T>)) {
        let index = index as usize;
        let read = self.table.lock().taken.get_mut(index).and_then(Option::take);
        if let Some(PendingRead { purpose, buffer, pages, .. }) = read {
            inspect(CompletedRead { purpose, bytes: &buffer, pages });
            self.table.lock().free.push((index, buffer));
        }
    }
}

struct CompletedRead<'a, T> {
    purpose: T,
    bytes: &'a [u8],
    pages: Pages,
}

/// Does not touch the pages, which the kernel may be writing to.
impl<T> fmt::Debug for Aio<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Aio").finish_non_exhaustive()
    }
}

impl<T> Drop for Aio<T> {
    fn drop(&mut self) {
        // SAFETY: the call takes only a number. It returns once every read has completed.
        if checked(unsafe { libc::syscall(libc::SYS_io_destroy, self.context) }).is_err() {
            // The kernel may still write to the pending reads' pages, so leak them.
            std::mem::forget(std::mem::take(&mut self.table.get_mut().taken));
        }
    }
}

fn checked(returned: c_long) -> io::Result<usize> {
    usize::try_from(returned).map_err(|_| io::Error::last_os_error())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Write;

    use ringmaster_store::Files;

    use super::*;
    use crate::env::RealFiles;

    #[tokio::test]
    async fn each_read_completes_once_with_its_bytes_or_an_error() {
        let folder = std::env::temp_dir().join(format!("ringmaster-aio-{}", std::process::id()));
        let files = RealFiles::new(&folder);
        let aio = Aio::new().unwrap();
        let content: Vec<u8> = (0..1_u32 << 14).flat_map(u32::to_le_bytes).collect();
        let mut writer = files.create("file").unwrap();
        writer.write_all(&content).unwrap();
        writer.sync().unwrap();
        writer.drop_cache();
        let file = files.open_direct("file").unwrap();
        let unreadable = Arc::new(File::options().write(true).open(folder.join("file")).unwrap());
        let refused = 3;
        let beyond_the_end = 5;
        let span = |number: usize| number * 900..number * 990 + 1;
        let wanted = |number: usize| ReadRequest {
            file: Arc::clone(if number == refused { &unreadable } else { &file }),
            offset: if number == beyond_the_end { content.len() - 1 } else { span(number).start } as u64,
            len: span(number).len(),
            purpose: number,
        };

        let outcomes = Mutex::new(BTreeMap::new());
        let all_done = tokio::sync::Notify::new();
        let record = |number, outcome: io::Result<&[u8]>| {
            assert!(outcomes.lock().insert(number, outcome.map(<[u8]>::to_vec)).is_none());
            if outcomes.lock().len() > QUEUE_DEPTH {
                all_done.notify_one();
            }
        };
        aio.begin((0..=QUEUE_DEPTH).map(wanted).collect(), |number, error| record(number, Err(error)));
        tokio::select! {
            Err(error) = aio.watch(|| aio.finish(record)) => panic!("{error}"),
            () = tokio::time::sleep(std::time::Duration::from_secs(60)) => panic!("the eventfd was not signalled"),
            () = all_done.notified() => {}
        }

        let mut outcomes = outcomes.into_inner();
        let is_ext4 = rustix::fs::statfs(&folder).unwrap().f_type == libc::EXT4_SUPER_MAGIC;
        std::fs::remove_dir_all(folder).unwrap();
        assert_eq!((aio.oldest(), aio.table.lock().free.len()), (None, QUEUE_DEPTH));
        // Other file systems may not support these reads, and must then return `Unsupported`.
        if !is_ext4 && outcomes[&0].as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Unsupported) {
            return;
        }
        let mut error = |number| outcomes.remove(&number).unwrap().unwrap_err();
        assert_eq!(error(refused).raw_os_error(), Some(libc::EBADF));
        assert_eq!(error(beyond_the_end).kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(error(QUEUE_DEPTH).kind(), io::ErrorKind::WouldBlock);
        for (number, outcome) in outcomes {
            assert_eq!(outcome.unwrap(), content[span(number)], "read {number}");
        }
    }
}
