//! The thread that writes one snapshot. It is separate from the log writer, so that it never delays an fsync of the
//! log.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use ringmaster_engine::ScanError;
use ringmaster_replica::History;
use ringmaster_ring::Position;
use ringmaster_runtime::env::DIRECT_BYTES_MIN;
use ringmaster_store::{Files, NewSnapshot, SnapshotEnd, SnapshotError, SnapshotScan, SnapshotStep, WrittenSnapshot};

use super::Host;
use super::log_writer::{Failure, check_snapshot_space};
use super::throttle::Throttle;

/// Roughly how many bytes are read per lock of a lane, for an urgent snapshot and for a throttled one.
const CHUNK_BYTES: usize = 64 << 10;
const THROTTLED_CHUNK_BYTES: usize = 16 << 10;
/// How many bytes may be unsynced. More would delay the log's next fsync.
const UNSYNCED_BYTES_MAX: u64 = 8 << 20;
/// A write occupies a CPU while it submits pages to the disk. So a throttled snapshot's writes are just large enough to
/// bypass the page cache.
const THROTTLED_WRITE_BYTES: u64 = (DIRECT_BYTES_MIN + THROTTLED_CHUNK_BYTES) as u64;
/// How long to wait before retrying a lane that a command holds.
const BUSY_LANE_DELAY: Duration = Duration::from_micros(200);
/// How often to check whether the core has seen the snapshot's last record.
const CORE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A snapshot that is being written. Dropping it stops the thread.
pub(super) struct SnapshotJob {
    thread: Option<JoinHandle<()>>,
    outcome: std::sync::mpsc::Receiver<Result<WrittenSnapshot, Failure>>,
    orders: Arc<SnapshotOrders>,
}

#[derive(Default)]
struct SnapshotOrders {
    is_cancelled: AtomicBool,
    is_urgent: AtomicBool,
}

impl SnapshotJob {
    /// Starts a thread that writes the data to `new`, a file in `files`. The snapshot fails if the `lineage` counter
    /// changes, which means that the data was discarded.
    pub(super) fn begin(
        host: Arc<dyn Host>,
        files: Arc<dyn Files>,
        new: NewSnapshot,
        lineage: u64,
        has_log_stopped: bool,
    ) -> io::Result<Self> {
        let (sender, outcome) = std::sync::mpsc::channel();
        let orders = Arc::<SnapshotOrders>::default();
        let writer =
            SnapshotThread { host: Arc::clone(&host), files, lineage, has_log_stopped, orders: Arc::clone(&orders) };
        let thread = thread::Builder::new().name("snapshot".into()).spawn(move || {
            // The log writer may have cancelled the snapshot.
            drop(sender.send(writer.write(new)));
            host.wake();
        })?;
        Ok(Self { thread: Some(thread), outcome, orders })
    }

    /// Turns off throttling for the rest of the snapshot.
    pub(super) fn hurry(&self) {
        self.orders.is_urgent.store(true, Ordering::Relaxed);
    }

    pub(super) fn outcome(&self) -> Option<Result<WrittenSnapshot, Failure>> {
        self.outcome.try_recv().ok()
    }
}

impl Drop for SnapshotJob {
    fn drop(&mut self) {
        self.orders.is_cancelled.store(true, Ordering::Relaxed);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the snapshot's thread panicked");
        }
    }
}

struct SnapshotThread {
    host: Arc<dyn Host>,
    files: Arc<dyn Files>,
    lineage: u64,
    has_log_stopped: bool,
    orders: Arc<SnapshotOrders>,
}

impl SnapshotThread {
    fn write(&self, mut new: NewSnapshot) -> Result<WrittenSnapshot, Failure> {
        let engine = self.host.engine();
        let mut scan = SnapshotScan::begin(engine);
        let mut throttle = Throttle::begin();
        let mut flushed_bytes = 0;
        let mut synced_bytes = 0;
        let position = loop {
            self.check_cancelled()?;
            check_snapshot_space(&*self.files, self.has_log_stopped)?;
            let is_urgent = self.orders.is_urgent.load(Ordering::Relaxed);
            match scan.step(engine, if is_urgent { CHUNK_BYTES } else { THROTTLED_CHUNK_BYTES }, &mut new.writer) {
                Ok(SnapshotStep::Done(position)) => break position,
                Ok(SnapshotStep::Continue) => {}
                Ok(SnapshotStep::Busy) => thread::sleep(BUSY_LANE_DELAY),
                Err(SnapshotError::Io(error)) => return Err(new.failed(error).into()),
                Err(SnapshotError::Scan(ScanError::Trimmed(_) | ScanError::Outrun)) => return Err(Failure::FellBehind),
                Err(SnapshotError::Scan(error)) => return Err(new.failed(io::Error::other(error)).into()),
            }
            let bytes = new.writer.bytes();
            if bytes - synced_bytes > UNSYNCED_BYTES_MAX {
                new.sync()?;
                (flushed_bytes, synced_bytes) = (bytes, bytes);
            } else if !is_urgent && bytes - flushed_bytes > THROTTLED_WRITE_BYTES {
                new.writer.get_mut().flush().map_err(|error| new.failed(error))?;
                flushed_bytes = bytes;
            }
            if !is_urgent {
                // Yield now, so that a serving thread does not wait for this CPU until the next sleep.
                thread::yield_now();
                throttle.sleep_if_due();
            }
        };
        let keys = engine.lanes.key_count();
        let wall_ms = self.host.wall_ms();
        let end = SnapshotEnd { position, history: self.history_through(position)?, keys, wall_ms };
        Ok(new.finish(end)?)
    }

    /// Waits until the replica core's log history covers `position`, because the core sees records shortly after the
    /// engine. This also verifies that the data was not discarded during the scan.
    fn history_through(&self, position: Position) -> Result<History, Failure> {
        loop {
            self.check_cancelled()?;
            match self.host.complete_data() {
                Some((lineage, _)) if lineage != self.lineage => return Err(Failure::Outdated),
                Some((_, held)) if held.history.epoch_at(position.seq) == Some(position.epoch) => {
                    return Ok(held.history);
                }
                _ => {}
            }
            thread::sleep(CORE_POLL_INTERVAL);
        }
    }

    fn check_cancelled(&self) -> Result<(), Failure> {
        if self.orders.is_cancelled.load(Ordering::Relaxed) { Err(Failure::Outdated) } else { Ok(()) }
    }
}
