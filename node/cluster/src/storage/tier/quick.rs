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
const ASKED_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct QuickReads {
    aio: Aio<Fetch>,
    files: Arc<RealFiles>,
    reader: SegmentReader,
    others: Arc<Reads>,
    /// The reads to submit. `None` once the engine is dropped.
    asked: Mutex<Option<Vec<Fetch>>>,
    is_asked: Condvar,
    /// Set if the file system does not support asynchronous reads.
    is_refused: AtomicBool,
    /// How many reads the serving thread has finished, and how many were overdue.
    in_time: AtomicU64,
    late: AtomicU64,
}

impl QuickReads {
    /// # Errors
    /// The system does not support asynchronous reads.
    pub(super) fn new(files: Arc<RealFiles>, reader: SegmentReader, others: Arc<Reads>) -> io::Result<Self> {
        let (asked, (is_asked, is_refused, in_time, late)) = (Mutex::new(Some(Vec::new())), Default::default());
        Ok(Self { aio: Aio::new()?, files, reader, others, asked, is_asked, is_refused, in_time, late })
    }

    /// Queues an asynchronous read if the value qualifies, and otherwise a blocking one.
    pub(super) fn ask(&self, fetch: Fetch) {
        let suits = fetch.is_async && fetch.locator.len <= VALUE_BYTES_MAX && !self.is_refused.load(Ordering::Relaxed);
        let mut asked = self.asked.lock();
        if let Some(fetches) = asked.as_mut().filter(|fetches| suits && fetches.len() < ASKED_MAX) {
            fetches.push(fetch);
            drop(asked);
            self.is_asked.notify_one();
        } else {
            drop(asked);
            self.others.ask(fetch);
        }
    }

    pub(super) fn end(&self) {
        let asked = self.asked.lock().take();
        self.is_asked.notify_one();
        drop(asked);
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
    pub(super) fn begin_all(&self) {
        while let Some(fetches) = self.next() {
            let wanted = fetches.into_iter().filter(Fetch::is_wanted).filter_map(|fetch| self.locate(fetch));
            self.aio.begin(wanted.collect(), |fetch, error| self.hand_on(fetch, &error));
            if self.oldest().is_some_and(|began| began.elapsed() >= OVERDUE) {
                self.finish_ended(&self.late);
            }
        }
    }

    /// Completes reads as they finish, for as long as the calling task lives. Never blocks on the disk.
    pub(super) async fn finish_all(&self) {
        let Err(error) = self.aio.watch(|| self.finish_ended(&self.in_time)).await;
        self.give_up(&error);
    }

    /// Waits for values to read, or until a read may be overdue. None once the engine is gone.
    fn next(&self) -> Option<Vec<Fetch>> {
        let is_reading = self.oldest().is_some();
        let mut asked = self.asked.lock();
        if asked.as_ref()?.is_empty() {
            if is_reading {
                self.is_asked.wait_for(&mut asked, OVERDUE);
            } else {
                self.is_asked.wait(&mut asked);
            }
        }
        asked.as_mut().map(std::mem::take)
    }

    /// Opening a file can be slow, so the first read of each file goes to the blocking threads.
    fn locate(&self, fetch: Fetch) -> Option<ReadRequest<Fetch>> {
        let Some(file) = self.files.opened_direct(&SegmentReader::file_of(&fetch.locator)) else {
            self.others.ask(fetch);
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
            Ok(Err(_)) => self.others.ask(fetch),
            Err(error) => self.hand_on(fetch, &error),
        });
    }

    fn hand_on(&self, fetch: Fetch, error: &io::Error) {
        if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::InvalidInput) {
            self.give_up(error);
        }
        self.others.ask(fetch);
    }

    fn give_up(&self, error: &io::Error) {
        if !self.is_refused.swap(true, Ordering::Relaxed) {
            tracing::info!(%error, "from now on a thread waits for each read of the tier");
        }
    }
}
