//! The queues and threads for blocking reads from the tier. Reads for clients have priority over reads for scans.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use ringmaster_engine::Fetch;
use ringmaster_store::{SegmentReader, StoreError};

/// A process may briefly lack file descriptors or memory, which is no reason to treat the disk as failed.
const PAUSES_BEFORE_RETRIES: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(100), Duration::from_millis(500)];

/// How many reads run concurrently. At half a millisecond per read, that gives 32,000 values per second.
pub(super) const THREADS: usize = 16;
/// How many of the threads may read for scans.
const SCAN_THREADS_MAX: usize = THREADS / 2;
/// A scan's values are merged into one read if the gaps between them are at most this large, up to `RUN_BYTES_MAX` in
/// total.
const GAP_BYTES_MAX: u32 = 16 << 10;
const RUN_BYTES_MAX: u32 = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct Reads {
    queues: Mutex<Queues>,
    /// One for each thread.
    wakeups: [Condvar; THREADS],
}

#[derive(Debug, Default)]
struct Queues {
    urgent: VecDeque<Fetch>,
    for_scans: VecDeque<Fetch>,
    /// For each busy thread: when its read started, and whether it is for a client.
    in_progress: [Option<(Instant, bool)>; THREADS],
    /// The threads that wait. The last one is woken first: its stack and buffer are still in the processor's cache.
    idle: Vec<usize>,
    count: u64,
    has_ended: bool,
}

impl Reads {
    pub(super) fn enqueue(&self, fetch: Fetch) {
        let mut queues = self.queues.lock();
        let wakes = fetch.is_urgent || queues.for_scans.len() < SCAN_THREADS_MAX;
        if fetch.is_urgent { &mut queues.urgent } else { &mut queues.for_scans }.push_back(fetch);
        let woken = queues.idle.pop_if(|_| wakes);
        drop(queues);
        if let Some(wakeup) = woken.and_then(|number| self.wakeups.get(number)) {
            wakeup.notify_one();
        }
    }

    pub(super) fn stop(&self) {
        self.queues.lock().has_ended = true;
        for wakeup in &self.wakeups {
            wakeup.notify_one();
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.queues.lock().count
    }

    /// The start time of the oldest unfinished read.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.queues.lock().in_progress.iter().flatten().map(|(since, _)| *since).min()
    }

    /// The main loop of reader thread `number`.
    pub(super) fn serve(&self, number: usize, reader: &SegmentReader, on_loss: impl Fn(&StoreError)) {
        let mut buffer = Vec::new();
        while let Some(mut run) = self.next(number) {
            run.retain(Fetch::is_wanted);
            match reader.read_run(&run.iter().map(|fetch| &fetch.locator).collect::<Vec<_>>(), &mut buffer) {
                Ok(payloads) => run.into_iter().zip(payloads).for_each(|(fetch, payload)| fetch.finish(payload)),
                // If the merged read fails, retry each value separately. A value is lost only if all its retries fail.
                Err(_) => run.into_iter().for_each(|fetch| {
                    match with_retries(|| reader.read(&fetch.locator, &mut buffer).map(<[u8]>::to_vec)) {
                        Ok(payload) => fetch.finish(&payload),
                        Err(error) => on_loss(&error),
                    }
                }),
            }
            if buffer.capacity() > 2 * RUN_BYTES_MAX as usize {
                buffer = Vec::new();
            }
        }
    }

    /// Waits for this thread's next values to read. Returns `None` once the engine is gone.
    fn next(&self, number: usize) -> Option<Vec<Fetch>> {
        let mut queues = self.queues.lock();
        *queues.in_progress.get_mut(number)? = None;
        while !queues.has_ended {
            let run = queues.urgent.pop_front().map_or_else(|| queues.next_scan_run(), |fetch| vec![fetch]);
            if let Some(first) = run.first() {
                *queues.in_progress.get_mut(number)? = Some((Instant::now(), first.is_urgent));
                queues.count += run.len() as u64;
                return Some(run);
            }
            // `parking_lot`'s condition variable has no spurious wake-ups, so no thread is listed twice.
            queues.idle.push(number);
            self.wakeups.get(number)?.wait(&mut queues);
        }
        None
    }
}

impl Queues {
    /// Takes the next scan values that lie close together on the disk. Returns none while scans use all their threads.
    fn next_scan_run(&mut self) -> Vec<Fetch> {
        if self.in_progress.iter().flatten().filter(|(_, is_urgent)| !is_urgent).count() >= SCAN_THREADS_MAX {
            return Vec::new();
        }
        let mut run: Vec<Fetch> = Vec::new();
        while let Some(next) = self.for_scans.pop_front_if(|next| {
            let (Some(first), Some(last)) = (run.first(), run.last()) else { return true };
            let first = &first.locator;
            let last = &last.locator;
            let next = &next.locator;
            next.segment.serial() == first.segment.serial()
                && next.offset.checked_sub(last.offset + last.len).is_some_and(|gap| gap <= GAP_BYTES_MAX)
                && next.offset + next.len - first.offset <= RUN_BYTES_MAX
        }) {
            run.push(next);
        }
        run
    }
}

/// Retries I/O errors only. Corrupt data is not read again.
fn with_retries<T>(mut read: impl FnMut() -> Result<T, StoreError>) -> Result<T, StoreError> {
    PAUSES_BEFORE_RETRIES.into_iter().fold(read(), |outcome, pause| match outcome {
        Err(error) if error.io_kind().is_some() => {
            std::thread::sleep(pause);
            read()
        }
        settled => settled,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails the first `failures` reads, and returns whether the value was read and how many attempts were made.
    fn outcome(failures: usize, error: fn() -> StoreError) -> (bool, usize) {
        let mut reads = 0;
        let read = with_retries(|| {
            reads += 1;
            if reads > failures { Ok(()) } else { Err(error()) }
        });
        (read.is_ok(), reads)
    }

    #[test]
    fn a_transient_error_loses_no_value_and_a_permanent_one_does() {
        let io = || StoreError::Io { file: "tier".to_owned(), error: std::io::ErrorKind::OutOfMemory.into() };
        let damage = || StoreError::Damaged { file: "tier".to_owned(), why: "a wrong checksum".to_owned() };
        assert_eq!([outcome(3, io), outcome(4, io), outcome(1, damage)], [(true, 4), (false, 4), (false, 1)]);
    }
}
