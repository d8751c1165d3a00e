//! Asynchronous reads, the fast path for small values that clients wait for. One thread submits the reads in batches,
//! and a serving thread completes them.
//!
//! With blocking reads, a thread is woken twice per read and then wakes the serving thread, which costs more than the
//! read itself. A read that fails here, or would block, falls back to the blocking threads ([`Reads`]). Only they
//! declare a value lost.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use ringmaster_engine::Fetch;
use ringmaster_runtime::env::{Aio, ReadRequest, RealFiles};
use ringmaster_store::SegmentReader;

use super::reads::Reads;

/// Checksumming a larger value would delay the serving thread's other clients.
const VALUE_BYTES_MAX: u32 = 32 << 10;
/// The serving thread may be busy with a long command. After this long, the submitting thread completes the read
/// itself.
const OVERDUE: Duration = Duration::from_millis(4);
/// The most reads that may queue for the submitting thread, which can get stuck if a disk blocks on asynchronous I/O.
const QUEUE_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct AsyncReads {
    aio: Aio<Fetch>,
    files: Arc<RealFiles>,
    reader: SegmentReader,
    fallback: Arc<Reads>,
    /// The reads to submit. `None` once the engine is dropped.
    queue: Mutex<Option<Vec<Fetch>>>,
    has_work: Condvar,
    /// Set if the file system does not support asynchronous reads.
    is_unsupported: AtomicBool,
    /// How many reads the serving thread has finished, and how many were overdue.
    in_time: AtomicU64,
    late: AtomicU64,
}

impl AsyncReads {
    /// # Errors
    /// The system does not support asynchronous reads.
    pub(super) fn new(files: Arc<RealFiles>, reader: SegmentReader, fallback: Arc<Reads>) -> io::Result<Self> {
        let queue = Mutex::new(Some(Vec::new()));
        let (has_work, is_unsupported, in_time, late) = Default::default();
        Ok(Self { aio: Aio::new()?, files, reader, fallback, queue, has_work, is_unsupported, in_time, late })
    }

    /// Queues an asynchronous read if the value qualifies, and otherwise a blocking one.
    pub(super) fn enqueue(&self, fetch: Fetch) {
        let qualifies =
            fetch.is_async && fetch.locator.len <= VALUE_BYTES_MAX && !self.is_unsupported.load(Ordering::Relaxed);
        let mut queue = self.queue.lock();
        if let Some(fetches) = queue.as_mut().filter(|fetches| qualifies && fetches.len() < QUEUE_MAX) {
            fetches.push(fetch);
            drop(queue);
            self.has_work.notify_one();
        } else {
            drop(queue);
            self.fallback.enqueue(fetch);
        }
    }

    pub(super) fn stop(&self) {
        let queue = self.queue.lock().take();
        self.has_work.notify_one();
        drop(queue);
    }

    /// How many values were read asynchronously.
    pub(super) fn count(&self) -> u64 {
        self.count_in_time() + self.late.load(Ordering::Relaxed)
    }

    pub(super) fn count_in_time(&self) -> u64 {
        self.in_time.load(Ordering::Relaxed)
    }

    /// The start time of the oldest unfinished read.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.aio.oldest()
    }

    /// The main loop of the submitting thread.
    pub(super) fn run_submitter(&self) {
        while let Some(fetches) = self.next() {
            let wanted = fetches.into_iter().filter(Fetch::is_wanted).filter_map(|fetch| self.locate(fetch));
            self.aio.begin(wanted.collect(), |fetch, error| self.fall_back(fetch, &error));
            if self.oldest().is_some_and(|began| began.elapsed() >= OVERDUE) {
                self.finish_ended(&self.late);
            }
        }
    }

    /// Completes reads as they finish, for as long as the calling task lives. Never blocks on the disk.
    pub(super) async fn run_completions(&self) {
        let Err(error) = self.aio.watch(|| self.finish_ended(&self.in_time)).await;
        self.disable(&error);
    }

    /// Waits for values to read, or until a read may be overdue. None once the engine is gone.
    fn next(&self) -> Option<Vec<Fetch>> {
        let is_reading = self.oldest().is_some();
        let mut queue = self.queue.lock();
        if queue.as_ref()?.is_empty() {
            if is_reading {
                self.has_work.wait_for(&mut queue, OVERDUE);
            } else {
                self.has_work.wait(&mut queue);
            }
        }
        queue.as_mut().map(std::mem::take)
    }

    /// Opening a file can be slow, so the first read of each file goes to the blocking threads.
    fn locate(&self, fetch: Fetch) -> Option<ReadRequest<Fetch>> {
        let Some(file) = self.files.opened_direct(&SegmentReader::file_of(&fetch.locator)) else {
            self.fallback.enqueue(fetch);
            return None;
        };
        Some(ReadRequest { file, offset: fetch.locator.offset.into(), len: fetch.locator.len as usize, purpose: fetch })
    }

    fn finish_ended(&self, count: &AtomicU64) {
        self.aio.finish(|fetch, outcome| match outcome.map(|bytes| self.reader.payload(&fetch.locator, bytes)) {
            Ok(Ok(payload)) => {
                count.fetch_add(1, Ordering::Relaxed);
                fetch.finish(payload);
            }
            Ok(Err(_)) => self.fallback.enqueue(fetch),
            Err(error) => self.fall_back(fetch, &error),
        });
    }

    fn fall_back(&self, fetch: Fetch, error: &io::Error) {
        if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::InvalidInput) {
            self.disable(error);
        }
        self.fallback.enqueue(fetch);
    }

    fn disable(&self, error: &io::Error) {
        if !self.is_unsupported.swap(true, Ordering::Relaxed) {
            tracing::info!(%error, "from now on a thread waits for each read of the tier");
        }
    }
}
