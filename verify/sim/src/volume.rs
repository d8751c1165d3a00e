//! A machine's data volume: the production store on in-memory files, and a task that persists the shard to it.
//!
//! The task stands in for the node's storage thread and snapshot thread, and follows the same contract with the replica
//! core. Each fsync takes time, during which the process may die with pages that are not yet durable.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_cluster::control::Driver;
use ringmaster_replica::{DiskDuty, Input, MemberCore, Mono};
use ringmaster_ring::{BootId, DISK_BOOTS_MAX, DiskBoot, Position, Seq, StorageState, StorageStatus, SyncMode};
use ringmaster_runtime::env::Env as _;
use ringmaster_store::{
    ListedBoot, MemoryDisk, NewSnapshot, OpenedStore, Origin, SnapshotEnd, SnapshotError, SnapshotScan, SnapshotStep,
    Store, StoreConfig, StoreError,
};

use crate::env::SimEnv;
use crate::time::TrueTime;

/// The fsync interval, as in the real node.
const SYNC_INTERVAL: Duration = Duration::from_millis(900);
/// How often the task polls for new records: while a write waits for an fsync, and otherwise.
const URGENT_POLL_INTERVAL: Duration = Duration::from_millis(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Small, so that a run produces several log files and snapshots.
const LOG_FILE_BYTES: u64 = 16 << 10;
const REPLAY_BYTES_MAX: u64 = 24 << 10;
const CHUNK_BYTES: usize = 256;

/// A data volume, which outlives its machine's processes.
#[derive(Clone, Debug)]
pub struct Volume {
    pub sync: SyncMode,
    pub files: MemoryDisk,
    /// The storage state of the current process.
    state: Arc<Mutex<StorageState>>,
    /// For the checks: the simulation time until which each process kept the files up to date. `None` after an I/O
    /// failure.
    written_until_ms: Arc<Mutex<BTreeMap<BootId, Option<u64>>>>,
}

/// Which acknowledged writes a volume must have, if one of its processes is in the in-sync set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequiredWrites {
    /// All writes acknowledged before this time.
    pub(crate) before_ms: u64,
    pub(crate) has_failed: bool,
}

impl Volume {
    /// How many ms of writes `everySecond` may lose.
    const LOSS_WINDOW_MS: u64 = 2_000;

    #[must_use]
    pub fn new(sync: SyncMode, seed: u64) -> Self {
        Self { sync, files: MemoryDisk::new(seed), state: Arc::default(), written_until_ms: Arc::default() }
    }

    /// The storage status, with only the fields that the planner needs.
    pub(crate) fn status(&self) -> StorageStatus {
        StorageStatus { sync: self.sync, state: *self.state.lock(), ..StorageStatus::default() }
    }

    /// The writes that the process with this boot ID must have persisted. `None` if it did not run on this volume.
    pub(crate) fn required_writes(&self, boot: BootId) -> Option<RequiredWrites> {
        let until_ms = *self.written_until_ms.lock().get(&boot)?;
        let before_ms = match self.sync {
            SyncMode::Always => u64::MAX,
            SyncMode::EverySecond => until_ms.map_or(0, |until_ms| until_ms.saturating_sub(Self::LOSS_WINDOW_MS)),
        };
        Some(RequiredWrites { before_ms, has_failed: until_ms.is_none() })
    }

    /// Loads the files, and keeps them up to date until the process ends.
    ///
    /// # Errors
    /// The files are corrupt, which no simulated fault may cause.
    pub(crate) async fn run(
        self,
        driver: Arc<Driver<SimEnv>>,
        origin: Origin,
        time: TrueTime,
    ) -> Result<(), StoreError> {
        let env = driver.env().clone();
        *self.state.lock() = StorageState::Loading;
        self.written_until_ms.lock().insert(origin.boot, Some(0));
        env.sleep(Duration::from_millis(env.random() % 40)).await;
        let found = loop {
            match self.load(&driver, origin) {
                Ok(found) => break found,
                // A real node would exit, and its next process would try again.
                Err(error) if error.io_kind().is_some() => env.sleep(RETRY_DELAY).await,
                Err(error) => return Err(error),
            }
        };
        let boots = found.boots().iter().map(|&ListedBoot { boot, is_complete }| DiskBoot { boot, is_complete });
        let loaded =
            Input::Loaded { held: found.held().clone(), boots: boots.collect(), written_ms: found.written_ms() };
        let is_complete = self.sync == SyncMode::Always && found.boots().iter().any(|boot| boot.is_complete);
        let mut store = found.claim(is_complete).ok();
        driver.handle(loaded);
        let mut writer =
            StoreWriter { driver, lineage: Some(0), is_complete, snapshot: None, synced_at: env.now(), reported: None };
        while let Some(duty) = writer.driver.disk_duty() {
            let result = match &mut store {
                Some(store) => writer.step(store, duty).await,
                None if duty.lineage == 0 => found.claim(is_complete).map(|claimed| store = Some(claimed)),
                None => found.claim_cleared(is_complete).map(|claimed| (store, writer.lineage) = (Some(claimed), None)),
            };
            if let Some(until_ms) = self.written_until_ms.lock().get_mut(&origin.boot) {
                *until_ms = until_ms.filter(|_| result.is_ok()).map(|_| time.ms());
            }
            *self.state.lock() = match store.as_ref().and_then(Store::synced) {
                _ if result.is_err() => StorageState::Stopped,
                Some(_) => StorageState::Writing,
                None => StorageState::Snapshotting,
            };
            if let Err(error) = result {
                (writer.snapshot, writer.reported) = (None, None);
                let is_behind = matches!(error, StoreError::OutOfOrder(_));
                writer.driver.handle(if is_behind { Input::DiskFellBehind } else { Input::DiskStopped });
                env.sleep(RETRY_DELAY).await;
            }
            env.sleep(if duty.is_urgent { URGENT_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        }
        Ok(())
    }

    fn load(&self, driver: &Driver<SimEnv>, origin: Origin) -> Result<OpenedStore, StoreError> {
        let engine = driver.engine();
        drop(engine.clear());
        let found = Store::open(StoreConfig {
            volumes: self.files.volumes(),
            origin,
            log_file_bytes: LOG_FILE_BYTES,
            boots_max: DISK_BOOTS_MAX,
        })?;
        let _complete = found.load_snapshot(engine, |_| ControlFlow::Continue(()))?;
        let _complete = found.load_log(engine, |_| ControlFlow::Continue(()))?;
        Ok(found)
    }
}

struct StoreWriter {
    driver: Arc<Driver<SimEnv>>,
    /// The `DiskDuty::lineage` of the data that the files follow. `None` while they wait for a complete copy.
    lineage: Option<u64>,
    is_complete: bool,
    snapshot: Option<(SnapshotScan, NewSnapshot)>,
    synced_at: Mono,
    reported: Option<(u64, Seq)>,
}

impl StoreWriter {
    async fn step(&mut self, store: &mut Store, duty: DiskDuty) -> Result<(), StoreError> {
        let driver = Arc::clone(&self.driver);
        let env = driver.env();
        let log = driver.engine().log();
        if !duty.may_change {
            return Ok(());
        }
        if self.lineage.is_some_and(|lineage| lineage != duty.lineage) {
            (self.lineage, self.snapshot) = (None, None);
            store.clear()?;
        }
        if !duty.is_whole {
            return store.sync();
        }
        if self.lineage.replace(duty.lineage).is_none() {
            if log.kept_after() == Seq(0) { store.begin_empty()? } else { store.skip_to(log.end().seq) }
        }
        store.prepare()?;
        store.forget_former_boots()?;
        if duty.is_complete && !self.is_complete && !store.needs_snapshot() {
            store.complete()?;
            self.is_complete = true;
        }
        loop {
            match log.read_through(store.end(), log.end().seq, LOG_FILE_BYTES as usize) {
                Ok(Some(batch)) => store.append(&batch, env.wall_ms())?,
                Ok(None) => break,
                Err(_trimmed) => {
                    store.sync()?;
                    store.skip_to(log.end().seq);
                    return Err(StoreError::OutOfOrder("the log has lost touch"));
                }
            }
        }
        self.write_snapshot(store)?;
        if store.is_unsynced() && (duty.is_urgent || env.now().since(self.synced_at) >= SYNC_INTERVAL) {
            self.synced_at = env.now();
            let is_slow = env.random().is_multiple_of(50);
            env.sleep(Duration::from_millis(1 + env.random() % if is_slow { 40 } else { 3 })).await;
            store.sync()?;
        }
        if let Some(seq) = store.synced().filter(|seq| self.reported != Some((duty.lineage, *seq))) {
            self.reported = Some((duty.lineage, seq));
            driver.handle(Input::Synced { lineage: duty.lineage, seq });
        }
        Ok(())
    }

    /// Writes one chunk of a snapshot, if one is due or in progress.
    fn write_snapshot(&mut self, store: &mut Store) -> Result<(), StoreError> {
        let engine = self.driver.engine();
        let (mut scan, mut new) = match self.snapshot.take() {
            Some(in_progress) => in_progress,
            None if store.needs_snapshot() || store.replay_bytes() > REPLAY_BYTES_MAX => {
                (SnapshotScan::begin(engine), store.begin_snapshot()?)
            }
            None => return Ok(()),
        };
        match scan.step(engine, CHUNK_BYTES, &mut new.writer) {
            Ok(SnapshotStep::Continue | SnapshotStep::Busy) => self.snapshot = Some((scan, new)),
            Ok(SnapshotStep::Done(position)) => {
                if let Some(end) = self.end_at(position) {
                    store.adopt(new.finish(end)?, 0)?;
                }
            }
            Err(SnapshotError::Io(error)) => return Err(new.failed(error)),
            Err(SnapshotError::Scan(error)) => return Err(new.failed(io::Error::other(error))),
        }
        Ok(())
    }

    /// The closing metadata for a snapshot that ends at `position`. `None` if the replica core does not know that
    /// record yet.
    fn end_at(&self, position: Position) -> Option<SnapshotEnd> {
        let (_, held) = self.driver.inspect(MemberCore::whole)??;
        let keys = self.driver.engine().lanes.key_count();
        let wall_ms = self.driver.env().wall_ms();
        let is_known = held.history.epoch_at(position.seq) == Some(position.epoch);
        is_known.then_some(SnapshotEnd { position, history: held.history, keys, wall_ms })
    }
}
