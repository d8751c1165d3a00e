//! Keeps the files in step with the shard: appends the log's records, syncs, schedules snapshots, and recovers from
//! errors.
//!
//! Each [`LogWriter::step`] does whatever is due, and blocks only on the disk. All records that arrive during one fsync
//! share the next. The log and snapshots fail and retry independently, because a snapshot may free the space that the
//! log needs.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use ringmaster_engine::Trimmed;
use ringmaster_replica::{DiskDuty, Input, Mono};
use ringmaster_ring::{Position, Seq, StorageCause, StorageProblem, StorageState, SyncMode};
use ringmaster_store::{Files, OpenedStore, Store, StoreError, Volumes, WrittenSnapshot};
use rustix::io::Errno;

use super::report::problem;
use super::snapshot::SnapshotJob;
use super::{Host, StorageReport};
use crate::replication::DiskProgress;

/// How long a write may stay unsynced when no reply waits for the fsync.
const SYNC_AFTER: Duration = Duration::from_millis(900);
/// How many bytes may be unsynced. This keeps fsyncs short, because the in-memory log must retain all writes that
/// arrive during one.
const UNSYNCED_BYTES_MAX: usize = 4 << 20;
/// About how many bytes of records go into one block.
const BLOCK_BYTES: usize = 256 << 10;
/// A snapshot replaces the log once it exceeds both the data size and this. This much of the old log is then kept for
/// replicas that restart. Both limits are lower on small volumes.
const LOG_BYTES: u64 = 1 << 30;
/// So does a snapshot once the work that the log's records name exceeds both the data size and this.
const WORK_BYTES: u64 = 64 << 20;
/// This much of a volume stays free, for the manifest and the Raft log.
const RESERVE_BYTES: u64 = 32 << 20;
/// The delay before retrying the log after an error. The delay between snapshots starts here too, and doubles while
/// errors persist.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

pub(super) enum FileState {
    /// Opened, but the manifest does not list this process yet. If the files hold an earlier state of the data in
    /// memory, `lineage` is that data's counter value.
    Unclaimed {
        found: Box<OpenedStore>,
        lineage: Option<u64>,
    },
    Claimed(Box<Store>),
    /// This process will never write to the files.
    Unusable,
}

/// Why writing the log or a snapshot failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the disk is slower than the writes: the log in memory has dropped records that it lacks")]
    FellBehind,
    /// The data was discarded. This is not a disk problem.
    #[error("the data was dropped meanwhile")]
    Outdated,
}

enum Snapshot {
    None,
    Writing(SnapshotJob),
    /// Written, but used in place of the log only once its last record is committed, because a restart could not roll
    /// back past it.
    Pending(WrittenSnapshot),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    Failed,
    FellBehind,
}

/// The last error of the log or the snapshots, and the time of the next retry.
#[derive(Default)]
struct RetryState {
    problem: Option<StorageProblem>,
    retry_at: Mono,
}

pub(super) struct LogWriter {
    host: Arc<dyn Host>,
    volumes: Volumes,
    report: Arc<StorageReport>,
    files: FileState,
    /// Identifies the data set that the log files follow. This counter changes whenever the data is discarded. `None`
    /// while the files are cleared and a full sync is still incomplete.
    lineage: Option<u64>,
    /// The last record that was appended, with its epoch, and how many bytes wait for an fsync.
    appended: Position,
    unsynced_bytes: usize,
    /// All writes before `synced_at` are durable in the log files. All before `covered_at` would also be recovered by a
    /// restart, which can require a snapshot first.
    synced_at: Mono,
    covered_at: Mono,
    is_listed_as_complete: bool,
    has_sync_failed: bool,
    log: RetryState,
    snapshot: Snapshot,
    snapshots: RetryState,
    snapshot_pause: Duration,
    /// The engine's work when the last snapshot began.
    snapshot_work_bytes: u64,
    /// The size of the data when a snapshot was last attempted.
    snapshot_data_bytes: u64,
    /// Forces a snapshot, regardless of the log's size.
    wants_snapshot: bool,
    /// The in-memory log dropped records that the disk lacks, and no snapshot has closed that gap yet.
    is_behind: bool,
    /// The last report to the replica core: the `lineage` counter and the last synced sequence number, or why the disk has
    /// stopped.
    reported: Option<Result<(u64, Seq), Stop>>,
    measured_at: Mono,
}

impl LogWriter {
    pub(super) fn new(host: Arc<dyn Host>, volumes: Volumes, files: FileState, report: Arc<StorageReport>) -> Self {
        Self {
            synced_at: host.now(),
            covered_at: host.now(),
            host,
            volumes,
            report,
            files,
            lineage: None,
            appended: Position::default(),
            unsynced_bytes: 0,
            is_listed_as_complete: false,
            has_sync_failed: false,
            log: RetryState::default(),
            snapshot: Snapshot::None,
            snapshots: RetryState::default(),
            snapshot_pause: RETRY_DELAY,
            snapshot_work_bytes: 0,
            snapshot_data_bytes: 0,
            wants_snapshot: false,
            is_behind: false,
            reported: None,
            measured_at: Mono::ZERO,
        }
    }

    /// Does the work that is due. Returns the last appended sequence number if the next record should trigger another
    /// step immediately.
    pub(super) fn step(&mut self) -> Option<Seq> {
        let duty = self.host.duty()?;
        self.work(duty, false);
        let follows = duty.is_urgent && duty.may_change && self.log.problem.is_none() && self.has_lineage_of(duty);
        match &self.files {
            FileState::Claimed(store) if follows => Some(store.end()),
            _ => None,
        }
    }

    /// Runs one step of the shutdown of a process that has acknowledged nothing beyond `end`. Returns `Break` when
    /// there is nothing more to wait for.
    pub(super) fn close(&mut self, end: Seq) -> ControlFlow<()> {
        let Some(duty) = self.host.duty().filter(|duty| duty.is_whole) else { return ControlFlow::Break(()) };
        self.work(DiskDuty { is_urgent: true, ..duty }, true);
        let is_current = self.has_lineage_of(duty);
        let is_healthy = self.log.problem.is_none();
        let FileState::Claimed(store) = &mut self.files else { return ControlFlow::Break(()) };
        if is_current && store.synced().is_some_and(|synced| synced >= end) {
            self.snapshot = Snapshot::None;
            match store.complete().and_then(|()| store.abort_snapshot()) {
                Ok(()) => tracing::info!(%end, "the files are closed in good order"),
                Err(error) => tracing::warn!(%error, "the files could not be closed"),
            }
            return ControlFlow::Break(());
        }
        let may_finish = duty.may_change && is_healthy && self.snapshots.problem.is_none();
        if may_finish { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }

    /// Tries to add this process to the manifest.
    pub(super) fn claim(&mut self, duty: DiskDuty) {
        if let Err(failure) = self.try_claim(duty) {
            self.log_failed(failure);
        }
    }

    fn work(&mut self, duty: DiskDuty, is_closing: bool) {
        if self.host.now() >= self.log.retry_at && !matches!(self.files, FileState::Unusable) {
            match self.try_claim(duty).and_then(|()| self.maintain_log(duty)) {
                Ok(()) if self.log.problem.take().is_some() => tracing::info!("the disk takes writes again"),
                Ok(()) => {}
                Err(failure) => self.log_failed(failure),
            }
        }
        // Report the sync before the snapshot work, because replies are waiting for it.
        self.notify_core();
        if duty.may_change
            && self.has_lineage_of(duty)
            && let Err(failure) = self.maintain_snapshot(duty.lineage, is_closing)
        {
            self.snapshot_failed(failure);
        }
        self.notify_core();
        self.publish();
    }

    fn has_lineage_of(&self, duty: DiskDuty) -> bool {
        self.lineage == Some(duty.lineage)
    }

    fn try_claim(&mut self, duty: DiskDuty) -> Result<(), Failure> {
        let FileState::Unclaimed { found, lineage } = &self.files else { return Ok(()) };
        // The replica core does not know the ring yet. With sync mode `always`, files that are marked as holding every
        // acknowledged write must stay so marked, however soon this process exits.
        let stays_complete =
            self.report.sync() == SyncMode::Always && found.boots().iter().any(|boot| boot.is_complete);
        let is_complete = duty.is_complete || stays_complete;
        let store = if *lineage == Some(duty.lineage) {
            let store = found.claim(is_complete)?;
            (self.lineage, self.appended) = (*lineage, found.position());
            // Publish the progress now. Catch-up records may arrive before the first step, and must not outrun the
            // disk.
            self.host.set_progress(Some(DiskProgress { seq: store.end(), at: self.host.now(), is_urgent: false }));
            store
        } else if duty.may_change {
            found.claim_cleared(is_complete)?
        } else {
            return Ok(());
        };
        (self.files, self.is_listed_as_complete) = (FileState::Claimed(Box::new(store)), is_complete);
        Ok(())
    }

    fn maintain_log(&mut self, duty: DiskDuty) -> Result<(), Failure> {
        let FileState::Claimed(store) = &mut self.files else { return Ok(()) };
        if !duty.may_change {
            return Ok(());
        }
        let log = self.host.engine().log();
        if self.lineage.is_some_and(|lineage| lineage != duty.lineage) {
            (self.lineage, self.snapshot, self.is_behind) = (None, Snapshot::None, false);
            (self.snapshots, self.appended) = (RetryState::default(), Position::default());
            self.host.set_progress(None);
            store.clear()?;
        }
        if self.lineage.is_none() {
            if !duty.is_whole {
                return Ok(store.sync()?);
            }
            let end = log.end();
            let has_all = log.kept_after() == Seq(0);
            if self.host.duty().is_none_or(|now| now.lineage != duty.lineage) {
                return Ok(());
            }
            self.lineage = Some(duty.lineage);
            if has_all {
                store.begin_empty()?;
            } else {
                store.skip_to(end.seq);
                self.appended = end;
            }
        }
        if self.log.problem.is_some() {
            // Resuming requires twice the reserved free space, so that the log does not stop and restart with every
            // record.
            check_space(&*self.volumes.log, 2, "the log")?;
            store.prepare()?;
        }
        store.forget_former_boots()?;
        if duty.is_complete && !self.is_listed_as_complete && !store.needs_snapshot() {
            store.complete()?;
            self.is_listed_as_complete = true;
        }
        self.follow(duty)
    }

    /// Appends the log's new records, and syncs them if that is due.
    fn follow(&mut self, duty: DiskDuty) -> Result<(), Failure> {
        let FileState::Claimed(store) = &mut self.files else { return Ok(()) };
        let log = self.host.engine().log();
        let now = self.host.now();
        let through = log.end();
        // The volume's free space does not reflect buffered bytes.
        let mut buffered_bytes = 0;
        while self.unsynced_bytes < UNSYNCED_BYTES_MAX {
            let read = log.read_through(store.end(), through.seq, BLOCK_BYTES);
            // The `lineage` counter is incremented before the data is discarded. If it is unchanged, the records just
            // read belong to the same data set as the files.
            if !matches!(read, Ok(None)) && self.host.duty().is_none_or(|now| now.lineage != duty.lineage) {
                return Ok(store.flush()?);
            }
            match read {
                Ok(None) => break,
                Ok(Some(batch)) => {
                    let volume = &*self.volumes.log;
                    let bytes = batch.bytes.len() as u64;
                    if check_space_after(volume, buffered_bytes + bytes, 1, "the log").is_err() {
                        store.flush()?;
                        buffered_bytes = 0;
                        check_space_after(volume, bytes, 1, "the log")?;
                    }
                    buffered_bytes += bytes;
                    store.append(&batch, self.host.wall_ms())?;
                    self.appended = batch.end();
                    self.unsynced_bytes += batch.bytes.len();
                }
                Err(Trimmed { .. }) => {
                    let synced = store.sync();
                    self.appended = log.end();
                    store.skip_to(self.appended.seq);
                    if !std::mem::replace(&mut self.is_behind, true) {
                        tracing::warn!("the log on the disk has lost touch, and a snapshot has to follow");
                    }
                    return Ok(synced.and_then(|()| store.remove_unused())?);
                }
            }
        }
        store.flush()?;
        self.host.set_progress(Some(DiskProgress { seq: store.end(), at: self.host.now(), is_urgent: duty.is_urgent }));
        let is_late = now.since(self.synced_at) >= SYNC_AFTER || self.unsynced_bytes >= UNSYNCED_BYTES_MAX;
        if duty.is_urgent || is_late || self.log.problem.is_some() {
            self.unsynced_bytes = 0;
            store.sync()?;
        }
        if store.end() < through.seq {
            self.host.wake();
        } else if !store.is_unsynced() {
            self.synced_at = now;
            self.covered_at = if store.needs_snapshot() { self.covered_at } else { now };
        }
        Ok(())
    }

    fn maintain_snapshot(&mut self, lineage: u64, is_closing: bool) -> Result<(), Failure> {
        let FileState::Claimed(store) = &mut self.files else { return Ok(()) };
        let is_needed = store.needs_snapshot() || self.log.problem.is_some();
        let capacity_bytes = self.report.log_capacity_bytes();
        let data_bytes = self.host.engine().data_bytes();
        let long_bytes = data_bytes.max(LOG_BYTES).min(capacity_bytes / 4).max(1 << 20);
        let work_bytes = self.host.engine().work.bytes();
        let has_much_work = work_bytes - self.snapshot_work_bytes > data_bytes.max(WORK_BYTES);
        if let Snapshot::Writing(job) = &self.snapshot {
            // A throttled snapshot could be so much slower than the writes that the log fills the volume first.
            if is_needed || has_much_work || store.replay_bytes() > long_bytes + long_bytes / 4 {
                job.hurry();
            }
            let Some(outcome) = job.outcome() else { return Ok(()) };
            self.snapshot = Snapshot::Pending(outcome?);
        }
        if let Snapshot::Pending(written) = &self.snapshot {
            let is_reached = store.end() >= written.seq() || self.log.problem.is_some();
            // With sync mode `always`, records are committed only once this disk has them, and a stopped log cannot
            // store them. So use the snapshot although it is uncommitted: it still holds every earlier record. If a new
            // primary lacks the snapshot's last records, this member cannot truncate them and needs a full sync.
            let blocks_commits = self.log.problem.is_some() && self.report.sync() == SyncMode::Always;
            if is_reached && (store.needs_snapshot() || blocks_commits || self.host.committed() >= written.seq()) {
                let keep_bytes = if self.log.problem.is_some() { 0 } else { LOG_BYTES.min(capacity_bytes / 16) };
                let position = written.position();
                let end = store.end();
                store.adopt(written.clone(), keep_bytes)?;
                if store.end() != end {
                    self.appended = position;
                }
                tracing::info!(%position, "a snapshot is written");
                self.report.update(|facts| facts.snapshots += 1);
                (self.snapshot, self.is_behind, self.snapshots.problem) = (Snapshot::None, false, None);
                if self.log.problem.is_none() {
                    self.snapshot_pause = RETRY_DELAY;
                }
            }
            return Ok(());
        }
        let is_long = has_much_work || store.replay_bytes() > long_bytes;
        self.wants_snapshot |= self.report.is_snapshot_requested();
        let is_due = store.needs_snapshot() || (!is_closing && (is_long || self.wants_snapshot));
        // After a flush, a snapshot may fit at once.
        let has_shrunk = data_bytes < self.snapshot_data_bytes / 2;
        if is_due && (has_shrunk || self.host.now() >= self.snapshots.retry_at) {
            self.snapshot_data_bytes = data_bytes;
            // Data is smaller in a snapshot than in memory, but rarely below a quarter of that size.
            let room = self.volumes.main.space().ok().filter(|room| room.capacity_bytes > 0);
            if let Some(room) = room.filter(|room| room.free_bytes < data_bytes / 4) {
                return Err(no_space("a snapshot", room.free_bytes).into());
            }
            let has_log_stopped = self.log.problem.is_some();
            check_snapshot_space(&*self.volumes.main, has_log_stopped)?;
            let host = Arc::clone(&self.host);
            let files = Arc::clone(&self.volumes.main);
            let begun = SnapshotJob::begin(host, files, store.begin_snapshot()?, lineage, has_log_stopped);
            let failed = |error| StoreError::Io { file: "the snapshot's thread".to_owned(), error };
            (self.snapshot, self.wants_snapshot) = (Snapshot::Writing(begun.map_err(failed)?), false);
            self.snapshot_work_bytes = work_bytes;
            self.report.update(|facts| (facts.is_snapshotting, facts.is_snapshot_requested) = (true, false));
            if self.log.problem.is_some() {
                self.delay_snapshots();
            }
        }
        Ok(())
    }

    fn log_failed(&mut self, failure: Failure) {
        let Some(problem) = self.record_failure(&failure) else { return };
        if self.log.problem.as_ref().is_none_or(|before| before.cause != problem.cause) {
            tracing::error!(%failure, "the log is not written to the disk");
            // A snapshot replaces the log files, which frees their space and discards any damage from a failed fsync.
            let has_log = matches!(&self.files, FileState::Claimed(store) if store.replay_bytes() > 0);
            self.wants_snapshot |= has_log && problem.cause != StorageCause::ReadOnly;
        }
        self.log = RetryState { problem: Some(problem), retry_at: self.host.now().plus(RETRY_DELAY) };
        self.unsynced_bytes = 0;
        self.host.set_progress(None);
        self.free_space();
    }

    fn snapshot_failed(&mut self, failure: Failure) {
        self.snapshot = Snapshot::None;
        let is_outdated = self.host.duty().is_none_or(|duty| !self.has_lineage_of(duty));
        if let Some(problem) = self.record_failure(&failure).filter(|_| !is_outdated) {
            if self.snapshots.problem.as_ref().is_none_or(|before| before.cause != problem.cause) {
                tracing::error!(%failure, "a snapshot could not be written");
            }
            (self.snapshots.problem, self.wants_snapshot) = (Some(problem), true);
            self.delay_snapshots();
        }
        // If this fails, the next snapshot removes the file.
        if let FileState::Claimed(store) = &mut self.files {
            drop(store.abort_snapshot());
        }
        self.free_space();
    }

    fn delay_snapshots(&mut self) {
        self.snapshots.retry_at = self.host.now().plus(self.snapshot_pause);
        self.snapshot_pause = (self.snapshot_pause * 2).min(RETRY_DELAY_MAX);
    }

    /// On a full volume, deletes the old log files that were kept only for replicas.
    fn free_space(&mut self) {
        let mut problems = [&self.log, &self.snapshots].into_iter().flat_map(|retry| &retry.problem);
        if problems.any(|problem| problem.cause == StorageCause::Full)
            && let FileState::Claimed(store) = &mut self.files
        {
            drop(store.drop_old_logs(0));
        }
    }

    /// Records a failure, and returns the disk problem that it indicates, if any. A second failed fsync stops all
    /// writing permanently.
    fn record_failure(&mut self, failure: &Failure) -> Option<StorageProblem> {
        let error = match failure {
            Failure::Outdated => return None,
            Failure::FellBehind | Failure::Store(StoreError::OutOfOrder(_)) => return Some(fell_behind()),
            Failure::Store(error) => error,
        };
        self.report.update(|facts| facts.errors += 1);
        let problem = problem(error);
        let is_bad_sync = is_fsync_failure(error) && problem.cause == StorageCause::IoError;
        if is_bad_sync && std::mem::replace(&mut self.has_sync_failed, true) {
            tracing::error!(%error, "a second fsync has failed: this member writes to its disk no more");
            (self.snapshot, self.files) = (Snapshot::None, FileState::Unusable);
            let failing = StorageProblem { cause: StorageCause::Failing, message: problem.message.clone() };
            self.report.update(|facts| facts.problem = Some(failing));
        }
        Some(problem)
    }

    /// Reports to the replica core the last synced sequence number, or that the disk has stopped, unless the last
    /// report said the same.
    fn notify_core(&mut self) {
        let store = match &self.files {
            FileState::Claimed(store) => Some(store),
            FileState::Unclaimed { .. } | FileState::Unusable => None,
        };
        let synced = self.lineage.zip(store.and_then(|store| store.synced()));
        let is_stopped = matches!(self.files, FileState::Unusable)
            || self.log.problem.is_some()
            || self.is_behind
            || (synced.is_none() && self.snapshots.problem.is_some());
        let mut problems = [&self.log, &self.snapshots].into_iter().flat_map(|retry| &retry.problem);
        let has_failed = store.is_none() || problems.any(|problem| problem.cause != StorageCause::Slow);
        let stop = if has_failed { Stop::Failed } else { Stop::FellBehind };
        let update = if is_stopped { Some(Err(stop)) } else { synced.map(Ok) };
        let Some(update) = update.filter(|update| self.reported != Some(*update)) else { return };
        self.reported = Some(update);
        self.host.offer(update.ok().zip(store).map(|((lineage, _), store)| (lineage, store.logs())));
        self.host.send_input(match update {
            Ok((lineage, seq)) => Input::Synced { lineage, seq },
            Err(Stop::Failed) => Input::DiskStopped,
            Err(Stop::FellBehind) => Input::DiskFellBehind,
        });
    }

    fn publish(&mut self) {
        let now = self.host.now();
        if self.measured_at == Mono::ZERO || now.since(self.measured_at) >= RETRY_DELAY {
            self.measured_at = now;
            let disk_space = [&self.volumes.main, &self.volumes.log].map(|files| files.space().unwrap_or_default());
            let has_grown =
                disk_space.iter().zip(self.report.disk_space()).any(|(is, was)| is.capacity_bytes > was.capacity_bytes);
            if has_grown {
                (self.snapshots.retry_at, self.snapshot_pause) = (now, RETRY_DELAY);
            }
            self.report.update(|facts| facts.disk_space = disk_space);
        }
        self.report.update(|facts| {
            (facts.covered_at, facts.state) = (self.covered_at, StorageState::Stopped);
            facts.is_snapshotting = !matches!(self.snapshot, Snapshot::None);
            facts.has_snapshot_failed = self.snapshots.problem.is_some();
            if matches!(self.files, FileState::Unusable) {
                return;
            }
            let problem = self.log.problem.as_ref().or(self.snapshots.problem.as_ref());
            facts.problem = problem.cloned().or_else(|| self.is_behind.then(fell_behind));
            let FileState::Claimed(store) = &self.files else { return };
            facts.state = match store.synced() {
                _ if self.log.problem.is_some() => StorageState::Stopped,
                Some(_) => StorageState::Writing,
                None if self.snapshots.problem.is_some() && !facts.is_snapshotting => StorageState::Stopped,
                None => StorageState::Snapshotting,
            };
            if store.synced() == Some(self.appended.seq) || self.lineage.is_none() {
                facts.synced = self.appended;
            }
            facts.replay_bytes = store.replay_bytes();
            facts.snapshot = store.snapshot().map(|(end, bytes)| (end.wall_ms, bytes));
        });
    }
}

/// Whether the fsync itself failed. Syncing a directory opens it first, and running out of file descriptors there is
/// not a disk problem.
fn is_fsync_failure(error: &StoreError) -> bool {
    let StoreError::Sync { error, .. } = error else { return false };
    !matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

fn fell_behind() -> StorageProblem {
    StorageProblem { cause: StorageCause::Slow, message: Failure::FellBehind.to_string() }
}

/// Fails unless the volume's free space is at least `times` the reserved amount. A volume of unknown size always
/// passes.
pub(super) fn check_space(files: &dyn Files, times: u64, what: &str) -> Result<(), StoreError> {
    check_space_after(files, 0, times, what)
}

/// A running log has priority for the remaining space. One that has stopped at the reserve can resume only after a
/// snapshot, which may then take half of the reserve.
pub(super) fn check_snapshot_space(files: &dyn Files, has_log_stopped: bool) -> Result<(), StoreError> {
    check_free(files, "a snapshot", |reserve_bytes| if has_log_stopped { reserve_bytes / 2 } else { 2 * reserve_bytes })
}

/// Like [`check_space`], assuming that `bytes` more are written first.
fn check_space_after(files: &dyn Files, bytes: u64, times: u64, what: &str) -> Result<(), StoreError> {
    check_free(files, what, |reserve_bytes| bytes + times * reserve_bytes)
}

/// `needed_bytes` gets the size of the volume's reserve.
fn check_free(files: &dyn Files, what: &str, needed_bytes: impl FnOnce(u64) -> u64) -> Result<(), StoreError> {
    let room = files.space().unwrap_or_default();
    let reserve_bytes = RESERVE_BYTES.min(room.capacity_bytes / 32);
    let has_room = room.capacity_bytes == 0 || room.free_bytes >= needed_bytes(reserve_bytes);
    if has_room { Ok(()) } else { Err(no_space(what, room.free_bytes)) }
}

fn no_space(what: &str, free_bytes: u64) -> StoreError {
    let why = format!("the volume has only {free_bytes} bytes free");
    StoreError::Io { file: what.to_owned(), error: io::Error::new(io::ErrorKind::StorageFull, why) }
}
