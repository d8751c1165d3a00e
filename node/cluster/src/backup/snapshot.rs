//! Streams a backup snapshot of a primary's or replica's data while the member keeps serving. Writers never wait for
//! it: if the reader is so slow that the log drops records that it still needs, the snapshot fails.

use std::io::{self, Write};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use ringmaster_engine::ScanError;
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::{Holder, Position, Ring};
use ringmaster_runtime::env::{Env, RealEnv};
use ringmaster_runtime::jobs::backup::SnapshotSpec;
use ringmaster_store::{Origin, SnapshotEnd, SnapshotError, SnapshotScan, SnapshotStep, SnapshotWriter};

use crate::control::{Driver, LogGuard};

/// Roughly how many bytes are read per lock of a lane.
const CHUNK_BYTES: usize = 128 << 10;
/// The scan alternates between working and sleeping for this long, so that it uses at most half a core.
const SLICE: Duration = Duration::from_millis(2);
/// How long the last record of a snapshot may take to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum SnapshotFailure {
    #[error("this member is no copy in sync of that shard")]
    NotInSync,
    #[error("the slots of the shard have changed, or are on their way")]
    SlotsMove,
    #[error("this member has dropped its data")]
    Dropped,
    #[error("clients write faster than the backup is stored")]
    Outrun,
    #[error("the last writes were not acknowledged by all copies in time")]
    NotCommitted,
    #[error(transparent)]
    Scan(ScanError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A snapshot request that this member has accepted.
pub struct Snapshot {
    driver: Arc<Driver<RealEnv>>,
    spec: SnapshotSpec,
    origin: Origin,
    lineage: u64,
    _log: LogGuard<RealEnv>,
}

impl Snapshot {
    pub fn begin(driver: Arc<Driver<RealEnv>>, spec: SnapshotSpec) -> Result<Self, SnapshotFailure> {
        let gate = driver.gate();
        let holder @ Holder { member, boot } = driver.holder();
        // The `lineage` counter changes whenever the data is discarded. Read it first, so that a discard after the
        // checks below is noticed.
        let lineage = gate.ticket(Access::ReplicaRead).lineage;
        let is_current = gate.may_execute(Access::ReplicaRead, driver.env().now()) == Admission::Yes;
        let holds = |ring: &Arc<Ring>| ring.shards.get(&spec.shard).is_some_and(|shard| shard.has_in_sync(holder));
        let ring = driver.ring().filter(|ring| is_current && holds(ring)).ok_or(SnapshotFailure::NotInSync)?;
        let origin = Origin { cluster: ring.cluster, generation: ring.generation, shard: spec.shard, member, boot };
        let snapshot = Self { _log: driver.retain_log(), driver, spec, origin, lineage };
        snapshot.check()?;
        Ok(snapshot)
    }

    /// Writes the whole snapshot, blocking. The final summary, which makes the snapshot valid, is written only once
    /// every in-sync copy holds all writes in the snapshot.
    pub fn write(&self, to: impl Write) -> Result<(), SnapshotFailure> {
        let engine = self.driver.engine();
        let mut writer = SnapshotWriter::new(to, &self.origin)?;
        let mut scan = SnapshotScan::begin_backup(engine);
        let mut slept_at = Instant::now();
        let position = loop {
            let step = scan.step(engine, CHUNK_BYTES, &mut writer);
            self.check()?;
            match step {
                Ok(SnapshotStep::Done(position)) => break position,
                Ok(SnapshotStep::Continue) if slept_at.elapsed() < SLICE => continue,
                Ok(SnapshotStep::Continue | SnapshotStep::Busy) => thread::sleep(SLICE),
                Err(SnapshotError::Scan(ScanError::Trimmed(_) | ScanError::Outrun)) => {
                    return Err(SnapshotFailure::Outrun);
                }
                Err(SnapshotError::Scan(error)) => return Err(SnapshotFailure::Scan(error)),
                Err(SnapshotError::Io(error)) => return Err(error.into()),
            }
            slept_at = Instant::now();
        };
        let keys = engine.lanes.key_count();
        let wall_ms = self.driver.env().wall_ms();
        self.await_commit(position)?;
        // This takes the replica core's lock, so the check below sees any decision to discard the data that was made
        // before the scan ended.
        let history = self.driver.history();
        self.check()?;
        writer.finish(&SnapshotEnd { position, history, keys, wall_ms })?;
        Ok(())
    }

    /// Waits until `position` is committed. A replica may receive a slot migration's records before the ring version
    /// that they refer to, so this also waits for that version.
    fn await_commit(&self, position: Position) -> Result<(), SnapshotFailure> {
        let gate = self.driver.gate();
        let began = Instant::now();
        while gate.committed().max(gate.replica_mark()) < position.seq || !self.driver.engine().slots().is_current() {
            self.check()?;
            if began.elapsed() > COMMIT_TIMEOUT {
                return Err(SnapshotFailure::NotCommitted);
            }
            thread::sleep(SLICE);
        }
        Ok(())
    }

    fn check(&self) -> Result<(), SnapshotFailure> {
        if self.driver.gate().ticket(Access::ReplicaRead).lineage != self.lineage {
            return Err(SnapshotFailure::Dropped);
        }
        let SnapshotSpec { shard, slots } = &self.spec;
        let is_stable = self.driver.ring().is_some_and(|ring| {
            ring.shards.get(shard).is_some_and(|now| now.slots == *slots)
                && ring.moves.iter().all(|moved| moved.from != *shard && moved.to != *shard)
        });
        if is_stable { Ok(()) } else { Err(SnapshotFailure::SlotsMove) }
    }
}
