//! The thread that writes one snapshot. It is not the keeper's, so that no fsync of the log waits for it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use ringmaster_engine::WalkError;
use ringmaster_replica::History;
use ringmaster_ring::Position;
use ringmaster_store::{Files, NewSnapshot, SnapshotEnd, SnapshotError, SnapshotWalk, WalkStep, WrittenSnapshot};

use super::Host;
use super::keeper::{Failure, check_room};
use super::leisure::Leisure;

/// About how much of a lane is read while it is held.
const CHUNK_BYTES: usize = 64 << 10;
/// How many bytes may wait in the page cache. More would delay the log's next fsync, and count against the container's memory.
const UNSYNCED_BYTES_MAX: u64 = 8 << 20;
/// The same for a snapshot that nobody waits for. An fsync keeps a processor for as long as it hands pages to the disk.
const UNSYNCED_BYTES_AT_LEISURE: u64 = 2 << 20;
/// How long a lane is left alone in which a command runs.
const LANE_BUSY: Duration = Duration::from_micros(200);
/// How often the core is asked whether it has heard of the snapshot's last record.
const CORE_LOOK: Duration = Duration::from_millis(2);

/// A snapshot that is being written. Dropping it ends the thread.
pub(super) struct Snapshotting {
    thread: Option<JoinHandle<()>>,
    outcome: std::sync::mpsc::Receiver<Result<WrittenSnapshot, Failure>>,
    orders: Arc<SnapshotOrders>,
}

#[derive(Default)]
struct SnapshotOrders {
    ends: AtomicBool,
    hurries: AtomicBool,
}

impl Snapshotting {
    /// Writes the data of this lineage to `new`, which lies in `files`.
    pub(super) fn begin(
        host: Arc<dyn Host>,
        files: Arc<dyn Files>,
        new: NewSnapshot,
        lineage: u64,
    ) -> io::Result<Self> {
        let ((tell, outcome), orders) = (std::sync::mpsc::channel(), Arc::<SnapshotOrders>::default());
        let writer = SnapshotThread { host: Arc::clone(&host), files, lineage, orders: Arc::clone(&orders) };
        let thread = thread::Builder::new().name("snapshot".into()).spawn(move || {
            // The keeper may have given the snapshot up.
            drop(tell.send(writer.write(new)));
            host.wake();
        })?;
        Ok(Self { thread: Some(thread), outcome, orders })
    }

    /// From now on it does not rest: the disk holds no whole copy without it.
    pub(super) fn hurry(&self) {
        self.orders.hurries.store(true, Ordering::Relaxed);
    }

    pub(super) fn outcome(&self) -> Option<Result<WrittenSnapshot, Failure>> {
        self.outcome.try_recv().ok()
    }
}

impl Drop for Snapshotting {
    fn drop(&mut self) {
        self.orders.ends.store(true, Ordering::Relaxed);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the snapshot's thread panicked");
        }
    }
}

struct SnapshotThread {
    host: Arc<dyn Host>,
    files: Arc<dyn Files>,
    lineage: u64,
    orders: Arc<SnapshotOrders>,
}

impl SnapshotThread {
    fn write(&self, mut new: NewSnapshot) -> Result<WrittenSnapshot, Failure> {
        let engine = self.host.engine();
        let (mut walk, mut synced_bytes, mut leisure) = (SnapshotWalk::begin(engine), 0, Leisure::begin());
        let position = loop {
            self.check_wanted()?;
            // The log has the first claim to the room that is left.
            check_room(&*self.files, 2, "the snapshot")?;
            match walk.step(engine, CHUNK_BYTES, &mut new.writer) {
                Ok(WalkStep::Done(position)) => break position,
                Ok(WalkStep::GoesOn) => {}
                Ok(WalkStep::Busy) => thread::sleep(LANE_BUSY),
                Err(SnapshotError::Io(error)) => return Err(new.failed(error).into()),
                Err(SnapshotError::Walk(WalkError::Trimmed(_))) => return Err(Failure::LostTouch),
                Err(SnapshotError::Walk(error)) => return Err(new.failed(io::Error::other(error)).into()),
            }
            let hurries = self.orders.hurries.load(Ordering::Relaxed);
            if !hurries {
                leisure.rest_if_due();
            }
            let unsynced_bytes_max = if hurries { UNSYNCED_BYTES_MAX } else { UNSYNCED_BYTES_AT_LEISURE };
            if new.writer.bytes() - synced_bytes > unsynced_bytes_max {
                new.sync()?;
                synced_bytes = new.writer.bytes();
            }
        };
        let (keys, wall_ms) = (engine.key_count(), self.host.wall_ms());
        let end = SnapshotEnd { position, history: self.history_through(position)?, keys, wall_ms };
        Ok(new.finish(end)?)
    }

    /// The core hears of records a moment after the engine has them. Its answer also shows that the walk saw one lineage from start to end.
    fn history_through(&self, position: Position) -> Result<History, Failure> {
        loop {
            self.check_wanted()?;
            match self.host.whole() {
                Some((lineage, _)) if lineage != self.lineage => return Err(Failure::Outdated),
                Some((_, held)) if held.history.epoch_at(position.seq) == Some(position.epoch) => {
                    return Ok(held.history);
                }
                _ => {}
            }
            thread::sleep(CORE_LOOK);
        }
    }

    fn check_wanted(&self) -> Result<(), Failure> {
        if self.orders.ends.load(Ordering::Relaxed) { Err(Failure::Outdated) } else { Ok(()) }
    }
}
