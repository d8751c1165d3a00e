//! Opens and loads the files that a process finds at startup. Nothing is modified before [`OpenedStore::claim`].

use std::collections::BTreeSet;
use std::io::BufReader;
use std::ops::ControlFlow;
use std::sync::Arc;

use ringmaster_engine::{BadRecord, Engine};
use ringmaster_replica::{HeldLog, History};
use ringmaster_ring::{Position, Seq};

use super::{Store, StoreConfig};
use crate::header::{FileHeader, FileKind};
use crate::log::{self, READ_BYTES};
use crate::manifest::{ListedBoot, LogFile, MANIFEST, Manifest, SnapshotFile, file_name, serials};
use crate::{FormatError, Logs, Origin, SnapshotPart, SnapshotReader, StoreError, Volumes};

/// Files whose manifest and log have been verified, but that are not claimed for writing yet. The snapshot is verified
/// while it is loaded.
#[derive(Debug)]
pub struct OpenedStore {
    config: StoreConfig,
    /// The manifest, with each log file cut to its readable part.
    manifest: Manifest,
    /// The part of the open file that is known to be durable.
    durable: Option<LogFile>,
    held: HeldLog,
    torn_bytes: u64,
}

impl Store {
    /// Inspects the directories, which may be empty.
    ///
    /// # Errors
    /// The files are damaged, belong to another member, have a later version, or cannot be read.
    pub fn open(config: StoreConfig) -> Result<OpenedStore, StoreError> {
        let Volumes { main, log } = &config.volumes;
        let manifest = Manifest::read(&**main)?;
        if let Some((origin, _)) = &manifest {
            config.check_owner(MANIFEST, origin)?;
        }
        let mut has_files = false;
        // Also check files that the manifest does not list: they would be removed, and the log volume may belong to
        // another member.
        for (files, kind) in [(main, FileKind::Snapshot), (log, FileKind::Log)] {
            for serial in serials(&**files, kind)? {
                let name = file_name(kind, serial);
                match FileHeader::read(&mut files.open(&name).map_err(StoreError::io(&name))?, kind) {
                    Ok(header) => config.check_owner(&name, &header.origin)?,
                    // A power cut may have come before the header was durable.
                    Err(FormatError::Damaged { .. }) => {}
                    Err(error) => return Err(StoreError::reading(&name)(error)),
                }
                has_files = true;
            }
        }
        let manifest = match manifest {
            Some((_, manifest)) => manifest,
            None if !has_files => Manifest::default(),
            None => return Err(StoreError::damaged(MANIFEST, "it is missing, though there are logs or snapshots")),
        };
        let mut opened = OpenedStore { config, manifest, durable: None, held: HeldLog::default(), torn_bytes: 0 };
        opened.check_logs()?;
        Ok(opened)
    }
}

impl StoreConfig {
    fn check_owner(&self, file: &str, found: &Origin) -> Result<(), StoreError> {
        let Origin { cluster, generation, shard, member, boot: _ } = self.origin;
        let is_own =
            (found.cluster, found.shard, found.member) == (cluster, shard, member) && found.generation <= generation;
        if is_own { Ok(()) } else { Err(StoreError::Foreign { file: file.to_owned(), found: *found }) }
    }
}

impl OpenedStore {
    /// Where the log ends, and where its epochs began.
    #[must_use]
    pub fn held(&self) -> &HeldLog {
        &self.held
    }

    #[must_use]
    pub fn position(&self) -> Position {
        Position { epoch: self.held.history.epoch_at(self.held.end).unwrap_or_default(), seq: self.held.end }
    }

    /// The earlier processes whose data these files are a full copy of.
    #[must_use]
    pub fn boots(&self) -> &[ListedBoot] {
        &self.manifest.boots
    }

    /// When the last record was written, in milliseconds since 1970; 0 if there is none.
    #[must_use]
    pub fn written_ms(&self) -> u64 {
        self.manifest.written_ms
    }

    /// The number of unreadable bytes at the end of the log, which are ignored.
    #[must_use]
    pub fn torn_bytes(&self) -> u64 {
        self.torn_bytes
    }

    /// About how many bytes there are to load.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let snapshot = self.manifest.snapshot.as_ref().map_or(0, |snapshot| snapshot.bytes);
        snapshot.saturating_add(self.logs().bytes_after(self.manifest.snapshot_seq()))
    }

    /// Drops the records that a later primary has replaced, according to that primary's history. Returns their number.
    ///
    /// The log is only truncated if the history has a later epoch, and both logs share a position at or after the
    /// snapshot's.
    pub fn truncate_to(&mut self, primary: &History) -> u64 {
        let own = &self.held.history;
        let end = self.held.end;
        let is_common = |seq: Seq| own.epoch_at(seq).is_some() && own.epoch_at(seq) == primary.epoch_at(seq);
        let mut common = self.manifest.snapshot_seq();
        if primary.last_epoch() <= self.position().epoch || is_common(end) || !is_common(common) {
            return 0;
        }
        // Two logs that differ at one record differ at all later ones.
        let mut differs = end;
        while common.next() < differs {
            let middle = Seq(common.0.midpoint(differs.0));
            *(if is_common(middle) { &mut common } else { &mut differs }) = middle;
        }
        self.manifest.logs.retain(|log| log.after < common);
        if let Some(last) = self.manifest.logs.last_mut() {
            last.last = common;
        }
        self.held = held_through(std::mem::take(&mut self.held.history), common);
        end.0 - common.0
    }

    /// Applies the snapshot to an empty engine. `on_progress` receives the number of newly loaded bytes, and can cancel
    /// the load.
    ///
    /// # Errors
    /// The file is damaged or cannot be read. The engine's data is then unusable.
    pub fn load_snapshot(
        &self,
        engine: &Engine,
        mut on_progress: impl FnMut(u64) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, StoreError> {
        let Some(SnapshotFile { serial, end, bytes: _ }) = &self.manifest.snapshot else {
            return Ok(ControlFlow::Continue(()));
        };
        let name = file_name(FileKind::Snapshot, *serial);
        let file = self.config.volumes.main.open(&name).map_err(FormatError::from);
        let reader = file.and_then(|file| SnapshotReader::new(BufReader::with_capacity(READ_BYTES, file)));
        let mut reader = reader.map_err(StoreError::reading(&name))?;
        loop {
            let before = reader.bytes();
            let part = reader.next_part().map_err(StoreError::reading(&name))?;
            part.apply_to(engine).map_err(|error| apply_error(&name, error, error))?;
            match part {
                SnapshotPart::End(found) if found == *end && reader.serial() == *serial => {
                    return Ok(ControlFlow::Continue(()));
                }
                SnapshotPart::End(_) => {
                    return Err(StoreError::damaged(&name, "it is not the one that the manifest names"));
                }
                _ if on_progress(reader.bytes() - before).is_break() => return Ok(ControlFlow::Break(())),
                _ => {}
            }
        }
    }

    /// Replays the log on an engine that has loaded the snapshot. Otherwise like [`OpenedStore::load_snapshot`].
    pub fn load_log(
        &self,
        engine: &Engine,
        mut on_progress: impl FnMut(u64) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, StoreError> {
        let mut reader = self.logs().read_after(self.manifest.snapshot_seq());
        while let Some(batch) = reader.next_batch()? {
            let damaged = |error| apply_error("the log", error, format!("{error}, after record {}", batch.first));
            engine.apply(&batch).map_err(damaged)?;
            if on_progress(batch.bytes.len() as u64).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Makes the existing data durable, and adds this process to the manifest. `is_complete` means that this process
    /// syncs every write to disk before acknowledging it.
    ///
    /// # Errors
    /// The disk is not writable at the moment. The files' data is unchanged, and the call can be retried.
    pub fn claim(&self, is_complete: bool) -> Result<Store, StoreError> {
        let mut store = self.store(is_complete)?;
        let mut manifest = self.manifest.clone();
        if let Some((open, durable)) = manifest.logs.pop_if(|last| last.is_open).zip(self.durable) {
            let durable = LogFile { last: durable.last.min(open.last), is_open: false, ..durable };
            manifest.logs.extend(Some(durable).filter(|log| log.last > log.after));
            // The tail is copied, not synced: after a failed fsync the page cache shows bytes that no later fsync will
            // write.
            store.skip_to(durable.last);
            let mut tail = self.logs().read_after(durable.last);
            while let Some(batch) = tail.next_batch()? {
                store.append(&batch, manifest.written_ms)?;
            }
            store.sync()?;
            store.end_file();
            manifest.logs.append(store.log_files());
        }
        (store.manifest, store.detached) = (manifest, None);
        (store.end, store.synced) = (self.held.end, self.held.end);
        store.list_own_boot();
        store.write_manifest()?;
        Ok(store)
    }

    /// Like [`OpenedStore::claim`] followed by [`Store::clear`], for a process that holds different data. No manifest
    /// ever lists that process together with these files.
    pub fn claim_cleared(&self, is_complete: bool) -> Result<Store, StoreError> {
        let mut store = self.store(is_complete)?;
        store.clear()?;
        Ok(store)
    }

    /// Creates a store without data. It preserves the existing files, including those of an earlier attempt to claim
    /// them.
    fn store(&self, is_complete: bool) -> Result<Store, StoreError> {
        let Volumes { main, log } = &self.config.volumes;
        // A killed process may have left its last manifest only in the page cache.
        main.sync_names().map_err(StoreError::sync(MANIFEST))?;
        let on_disk = Manifest::read(&**main)?.unwrap_or((self.config.origin, Manifest::default())).1;
        let named: BTreeSet<u64> = on_disk.serials().chain(self.manifest.serials()).collect();
        let existing = [serials(&**main, FileKind::Snapshot)?, serials(&**log, FileKind::Log)?].concat();
        let mut store = Store {
            config: self.config.clone(),
            manifest: Manifest::default(),
            is_dirty: false,
            next_serial: existing.iter().chain(&named).max().map_or(1, |last| last.saturating_add(1)),
            named,
            detached: Some(Vec::new()),
            writer: None,
            end: Seq(0),
            synced: Seq(0),
            new_snapshot: None,
            is_complete,
        };
        // An unfinished snapshot may occupy the space that the manifest needs.
        store.remove_unused()?;
        Ok(store)
    }

    fn logs(&self) -> Logs {
        Logs { files: Arc::clone(&self.config.volumes.log), logs: self.manifest.logs.clone() }
    }

    /// Finds where the log ends. Files that the snapshot has replaced are not read, because they are kept only for
    /// replicas.
    fn check_logs(&mut self) -> Result<(), StoreError> {
        let begins = self.manifest.snapshot_seq();
        let Manifest { snapshot, logs, written_ms, boots: _ } = &mut self.manifest;
        let mut history = snapshot.as_ref().map(|snapshot| snapshot.end.history.clone()).unwrap_or_default();
        for file in logs.iter_mut().filter(|file| file.is_open || file.last > begins) {
            let last = if file.is_open { Seq(u64::MAX) } else { file.last };
            let checked = log::check(&*self.config.volumes.log, file, |head| {
                if head.last > begins && head.first <= last {
                    history.begin(head.epoch, head.first.max(begins.next()));
                    *written_ms = head.wall_ms;
                }
            });
            let checked = checked.map_err(StoreError::reading(&file_name(FileKind::Log, file.serial)))?;
            (*file, self.durable) = (checked.whole, Some(checked.durable));
            self.torn_bytes += checked.torn_bytes;
        }
        self.held = held_through(history, logs.last().map_or(begins, |last| last.last));
        Ok(())
    }
}

/// A log that ends at `end`, without the epochs that began later.
fn held_through(mut history: History, end: Seq) -> HeldLog {
    match history.epoch_at(end) {
        _ if end == Seq(0) => return HeldLog::default(),
        Some(epoch) => history.begin(epoch, end.next()),
        None => history = History::new(),
    }
    HeldLog { history, end }
}

/// Converts an error from applying a record. A failure of the disk tier does not mean that the record's file is
/// damaged, so the load may be retried.
fn apply_error(file: &str, error: BadRecord, why: impl ToString) -> StoreError {
    match error {
        BadRecord::Unreadable => StoreError::io(file)(std::io::Error::other(error)),
        _ => StoreError::damaged(file, why),
    }
}
