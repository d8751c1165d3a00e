//! The files of one member, and the order in which they are modified.
//!
//! ```text
//! Store::open ─ OpenedStore::{load_snapshot, load_log, claim} ─▶ append, sync, … ─ complete
//! ```
//! Three rules keep the data consistent through a power cut at any instant:
//! - No byte of a file is ever changed. To drop a log's tail, the manifest records where the file ends, and a new file
//!   continues from there.
//! - A file is durable before a manifest names it.
//! - A file is removed only when no manifest that may be on the disk names it.
//!
//! Every method may be retried after an error. The log then ends at [`Store::end`], which may have moved back to the
//! last durable record.

mod open;

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::sync::Arc;

use ringmaster_engine::Batch;
use ringmaster_ring::{Position, Seq};

use crate::block::{BlockWriter, Head, Kind};
use crate::header::{FileHeader, FileKind};
use crate::manifest::{ListedBoot, LogFile, Manifest, SnapshotFile, file_name, serials};
use crate::{FileWriter, Files, Logs, Origin, SnapshotEnd, SnapshotWriter, StoreError, Volumes};

pub use open::OpenedStore;

#[derive(Clone, Debug)]
pub struct StoreConfig {
    pub volumes: Volumes,
    /// Identifies this process. Files that this member wrote in an earlier generation of the ring are accepted too,
    /// because member numbers are never reused.
    pub origin: Origin,
    /// A file of the log is closed once it has this size.
    pub log_file_bytes: u64,
    /// The maximum number of processes (boot IDs) that the manifest lists.
    pub boots_max: usize,
}

/// A member's files, once this process has claimed them for writing.
pub struct Store {
    config: StoreConfig,
    /// The manifest's contents. They are not on disk yet if `is_dirty` is set.
    manifest: Manifest,
    is_dirty: bool,
    /// The serial numbers of the files that are listed by any manifest that may be on the disk.
    named: BTreeSet<u64>,
    /// Log files that do not continue the manifest's log. They become valid once a snapshot has closed the gap.
    detached: Option<Vec<LogFile>>,
    /// Writes the last file of the log.
    writer: Option<BlockWriter<Box<dyn FileWriter>>>,
    /// The last record that was appended, and the last that is durable.
    end: Seq,
    synced: Seq,
    /// The serial number of the snapshot file that is being written.
    new_snapshot: Option<u64>,
    next_serial: u64,
    /// The `is_complete` flag with which the manifest lists this process.
    is_complete: bool,
}

/// The file of a snapshot that is being written. It may be written from a different thread than the store's.
#[derive(Debug)]
pub struct NewSnapshot {
    pub writer: SnapshotWriter<Box<dyn FileWriter>>,
    serial: u64,
    files: Arc<dyn Files>,
}

/// A durable snapshot that no manifest names yet.
#[derive(Clone, Debug)]
pub struct WrittenSnapshot(SnapshotFile);

impl Store {
    /// The last record that was appended.
    #[must_use]
    pub fn end(&self) -> Seq {
        self.end
    }

    /// The last record that a restart would recover from files whose manifest lists this process. `None` while the log
    /// needs a snapshot, or the manifest could not be written.
    #[must_use]
    pub fn synced(&self) -> Option<Seq> {
        (self.detached.is_none() && !self.is_dirty).then_some(self.synced)
    }

    /// Whether the log has a gap, and so is unusable until there is a new snapshot.
    #[must_use]
    pub fn needs_snapshot(&self) -> bool {
        self.detached.is_some()
    }

    /// Whether [`Store::sync`] has anything to do.
    #[must_use]
    pub fn is_unsynced(&self) -> bool {
        self.end > self.synced || self.is_dirty
    }

    /// The current snapshot's summary, and the size of its file.
    #[must_use]
    pub fn snapshot(&self) -> Option<(&SnapshotEnd, u64)> {
        self.manifest.snapshot.as_ref().map(|snapshot| (&snapshot.end, snapshot.bytes))
    }

    /// About how many bytes of the log a restart would replay.
    #[must_use]
    pub fn replay_bytes(&self) -> u64 {
        self.logs().bytes_after(self.manifest.snapshot_seq())
    }

    /// The durable records that the manifest names.
    #[must_use]
    pub fn logs(&self) -> Logs {
        Logs { files: Arc::clone(&self.config.volumes.log), logs: self.manifest.logs.clone() }
    }

    /// Appends the records that follow [`Store::end`]. They are durable after [`Store::sync`].
    pub fn append(&mut self, batch: &Batch, wall_ms: u64) -> Result<(), StoreError> {
        if batch.filtered || batch.first != self.end.next() {
            return Err(StoreError::OutOfOrder("these records do not follow the log's end"));
        }
        if self.writer.as_ref().is_some_and(|writer| writer.at >= self.config.log_file_bytes) {
            self.sync()?;
            self.end_file();
        }
        self.prepare()?;
        debug_assert_eq!(
            batch.first,
            self.end.next(),
            "a record is written directly after the last, also in a new file"
        );
        self.write_block(Head { wall_ms, ..Head::of_batch(batch) }, &batch.bytes)?;
        self.end = batch.last;
        if self.detached.is_none() {
            self.manifest.written_ms = wall_ms;
        }
        Ok(())
    }

    /// Opens a log file for the next records, if needed. After an error, this tests whether the disk accepts writes
    /// again.
    pub fn prepare(&mut self) -> Result<(), StoreError> {
        if self.writer.is_none() {
            self.begin_file()?;
        }
        self.write_manifest()
    }

    /// Writes the appended records to the operating system, so that they survive a crash of this process.
    pub fn flush(&mut self) -> Result<(), StoreError> {
        let flushed = self.writer.as_mut().map_or(Ok(()), |writer| writer.to.flush());
        flushed.map_err(|error| StoreError::io(&self.abandon_file())(error))
    }

    /// Makes all appended records and manifest changes durable.
    pub fn sync(&mut self) -> Result<(), StoreError> {
        self.flush()?;
        debug_assert!(self.synced <= self.end, "no record is durable before it is appended");
        if self.end > self.synced
            && let Some(writer) = &mut self.writer
        {
            let synced = writer.to.sync();
            let bytes = writer.at;
            let end = self.end;
            if let Err(error) = synced {
                return Err(StoreError::sync(&self.abandon_file())(error));
            }
            self.synced = end;
            if let Some(log) = self.log_files().last_mut() {
                (log.last, log.bytes) = (end, bytes);
            }
            // Without a later block, damage of the last records would look like a torn write.
            self.write_block(Head::of_kind(Kind::Synced), &[])?;
            self.flush()?;
        }
        self.write_manifest()
    }

    /// Continues the log after a gap, with the record that follows `after`. The existing files stay until a snapshot
    /// replaces them.
    pub fn skip_to(&mut self, after: Seq) {
        self.end_file();
        self.detached = Some(Vec::new());
        (self.end, self.synced) = (after, after);
    }

    /// Drops all data, and removes all processes from the manifest. Call [`Store::skip_to`] or [`Store::begin_empty`]
    /// to set where the log continues.
    pub fn clear(&mut self) -> Result<(), StoreError> {
        self.skip_to(Seq(0));
        (self.manifest, self.is_dirty, self.new_snapshot) = (Manifest::default(), true, None);
        self.write_manifest()?;
        self.remove_unused()
    }

    /// Resets the files to an empty data set without records, with a manifest that lists only this process.
    pub fn begin_empty(&mut self) -> Result<(), StoreError> {
        self.skip_to(Seq(0));
        (self.manifest, self.detached, self.new_snapshot) = (Manifest::default(), None, None);
        self.list_own_boot();
        self.write_manifest()?;
        self.remove_unused()
    }

    /// Creates the file for the next snapshot. Any unfinished snapshot is abandoned.
    pub fn begin_snapshot(&mut self) -> Result<NewSnapshot, StoreError> {
        let serial = self.take_serial();
        let files = Arc::clone(&self.config.volumes.main);
        let name = file_name(FileKind::Snapshot, serial);
        let writer = files.create(&name).and_then(|file| SnapshotWriter::numbered(file, &self.config.origin, serial));
        let writer = writer.map_err(StoreError::io(&name))?;
        self.new_snapshot = Some(serial);
        Ok(NewSnapshot { writer, serial, files })
    }

    /// Abandons the unfinished snapshot, and frees its disk space.
    pub fn abort_snapshot(&mut self) -> Result<(), StoreError> {
        self.new_snapshot = None;
        self.remove_unused()
    }

    /// Makes `snapshot` the one that a restart loads. If the log does not contain the snapshot's position, the log
    /// continues from that position. At most `keep_bytes` of the older log are kept for replicas.
    pub fn adopt(&mut self, snapshot: WrittenSnapshot, keep_bytes: u64) -> Result<(), StoreError> {
        self.sync()?;
        let seq = snapshot.seq();
        let end = self.end;
        let follows = (self.log_files().first().map_or(end, |log| log.after)..=end).contains(&seq);
        let counted = self.manifest.logs.last().map_or(self.manifest.snapshot_seq(), |log| log.last);
        if self.new_snapshot != Some(snapshot.0.serial) || counted > if follows { end } else { seq } {
            return Err(StoreError::OutOfOrder("the files have gone beyond this snapshot"));
        }
        if !follows {
            self.skip_to(seq);
        }
        if let Some(logs) = self.detached.take() {
            self.manifest.logs = logs;
        }
        debug_assert!(seq <= self.synced, "the durable log reaches a snapshot before the manifest names it");
        self.manifest.written_ms = self.manifest.written_ms.max(snapshot.0.end.wall_ms);
        (self.manifest.snapshot, self.new_snapshot) = (Some(snapshot.0), None);
        self.list_own_boot();
        self.drop_old_logs(keep_bytes)
    }

    /// Drops the oldest files of the log that the snapshot has replaced, until at most `keep_bytes` of them are left.
    pub fn drop_old_logs(&mut self, keep_bytes: u64) -> Result<(), StoreError> {
        let seq = self.manifest.snapshot_seq();
        let old = self.manifest.logs.iter().take_while(|log| !log.is_open && log.last <= seq);
        let mut bytes: u64 = old.clone().map(|log| log.bytes).sum();
        let dropped = old.take_while(|log| {
            let is_too_much = bytes > keep_bytes;
            bytes -= log.bytes;
            is_too_much
        });
        let dropped = dropped.count();
        self.manifest.logs.drain(..dropped);
        self.is_dirty |= dropped > 0;
        self.write_manifest()?;
        self.remove_unused()
    }

    /// Removes all processes except this one from the manifest.
    pub fn forget_former_boots(&mut self) -> Result<(), StoreError> {
        let own = self.config.origin.boot;
        let listed = self.manifest.boots.len();
        self.manifest.boots.retain(|listed| listed.boot == own);
        self.is_dirty |= self.manifest.boots.len() < listed;
        self.write_manifest()
    }

    /// Closes the log cleanly, and records that the files hold every write that this process acknowledged. The caller
    /// must have appended all of them, and must acknowledge no more.
    pub fn complete(&mut self) -> Result<(), StoreError> {
        self.sync()?;
        if self.detached.is_some() {
            return Err(StoreError::OutOfOrder("the log waits for a snapshot"));
        }
        debug_assert_eq!(self.synced, self.end, "the files are marked complete only after every record is durable");
        self.end_file();
        self.is_complete = true;
        self.list_own_boot();
        self.write_manifest()
    }

    /// Removes the log and snapshot files that are no longer referenced.
    pub fn remove_unused(&mut self) -> Result<(), StoreError> {
        let detached = self.detached.iter().flatten().map(|log| log.serial);
        let used: BTreeSet<u64> = self.manifest.serials().chain(detached).chain(self.new_snapshot).collect();
        let Volumes { main, log } = &self.config.volumes;
        for (files, kind) in [(main, FileKind::Snapshot), (log, FileKind::Log)] {
            for serial in serials(&**files, kind)? {
                if !used.contains(&serial) && !self.named.contains(&serial) {
                    let name = file_name(kind, serial);
                    files.remove(&name).map_err(StoreError::io(&name))?;
                }
            }
        }
        Ok(())
    }

    fn list_own_boot(&mut self) {
        let own = ListedBoot { boot: self.config.origin.boot, is_complete: self.is_complete };
        let boots = &mut self.manifest.boots;
        boots.retain(|listed| listed.boot != own.boot);
        boots.push(own);
        // Keep the oldest and the most recent boot IDs, because the in-sync set lists one of those. The processes in
        // between never joined it.
        while boots.len() > self.config.boots_max.max(2) {
            boots.remove(1);
        }
        self.is_dirty = true;
    }

    fn write_manifest(&mut self) -> Result<(), StoreError> {
        if self.is_dirty {
            self.named.extend(self.manifest.serials());
            self.manifest.write(&*self.config.volumes.main, &self.config.origin)?;
            (self.named, self.is_dirty) = (self.manifest.serials().collect(), false);
        }
        Ok(())
    }

    /// The files to which records are appended.
    fn log_files(&mut self) -> &mut Vec<LogFile> {
        self.detached.as_mut().unwrap_or(&mut self.manifest.logs)
    }

    fn begin_file(&mut self) -> Result<(), StoreError> {
        debug_assert_eq!(self.end, self.synced, "a log file begins directly after the last durable record");
        let serial = self.take_serial();
        let files = &self.config.volumes.log;
        let name = file_name(FileKind::Log, serial);
        let header = FileHeader { kind: FileKind::Log, origin: self.config.origin, serial };
        let writer = files.create(&name).and_then(|file| BlockWriter::new(file, &header));
        let mut writer = writer.map_err(StoreError::io(&name))?;
        writer.to.sync().and_then(|()| files.sync_names()).map_err(StoreError::sync(&name))?;
        let log = LogFile { serial, after: self.end, last: self.end, bytes: writer.at, is_open: true };
        self.log_files().push(log);
        self.is_dirty |= self.detached.is_none();
        self.writer = Some(writer);
        Ok(())
    }

    fn write_block(&mut self, head: Head, payload: &[u8]) -> Result<(), StoreError> {
        let synced = self.log_files().last().map_or(0, |log| log.bytes);
        let writer = self.writer.as_mut().ok_or(StoreError::OutOfOrder("no file of the log is open"))?;
        let written = writer.write(&Head { synced, ..head }, payload);
        written.map_err(|error| StoreError::io(&self.abandon_file())(error))
    }

    /// Ends the open file after an error. Returns its name.
    fn abandon_file(&mut self) -> String {
        let serial = self.log_files().last().map_or(0, |log| log.serial);
        self.end_file();
        file_name(FileKind::Log, serial)
    }

    /// Ends the open file with its last durable record.
    fn end_file(&mut self) {
        if self.writer.take().is_none() {
            return;
        }
        self.end = self.synced;
        let logs = self.log_files();
        if let Some(log) = logs.pop().filter(|log| log.last > log.after) {
            logs.push(LogFile { is_open: false, ..log });
        }
        self.is_dirty |= self.detached.is_none();
    }

    fn take_serial(&mut self) -> u64 {
        // The name of a stray file can exhaust the numbers.
        debug_assert!(
            self.named.last() < Some(&self.next_serial) || self.next_serial == u64::MAX,
            "a new file has a higher number than any that a manifest names"
        );
        self.next_serial = self.next_serial.saturating_add(1);
        self.next_serial - 1
    }
}

impl NewSnapshot {
    /// Syncs the data written so far. Otherwise `finish` could have gigabytes to sync at once, which would stall the
    /// log.
    pub fn sync(&mut self) -> Result<(), StoreError> {
        self.writer.get_mut().sync().map_err(StoreError::sync(&file_name(FileKind::Snapshot, self.serial)))
    }

    /// Writes the summary, and makes the file durable.
    pub fn finish(mut self, end: SnapshotEnd) -> Result<WrittenSnapshot, StoreError> {
        self.writer.summary(&end).map_err(|error| self.failed(error))?;
        self.sync()?;
        self.files.sync_names().map_err(StoreError::sync(&file_name(FileKind::Snapshot, self.serial)))?;
        Ok(WrittenSnapshot(SnapshotFile { serial: self.serial, bytes: self.writer.bytes(), end }))
    }

    /// Converts an error from `writer` into one that includes the file's name.
    #[must_use]
    pub fn failed(&self, error: io::Error) -> StoreError {
        StoreError::io(&file_name(FileKind::Snapshot, self.serial))(error)
    }
}

impl WrittenSnapshot {
    #[must_use]
    pub fn position(&self) -> Position {
        self.0.end.position
    }

    /// The last record that the snapshot holds.
    #[must_use]
    pub fn seq(&self) -> Seq {
        self.0.end.position.seq
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Store(up to {}, synced {:?}, {:?})", self.end, self.synced(), self.manifest)
    }
}
