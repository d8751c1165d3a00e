//! Writes an engine's data to a snapshot while commands run. It uses the keyspace scan of a full sync, with a file in
//! place of the replica.

use std::io::{self, Write};

use ringmaster_engine::{Engine, Scan, ScanError, ScanScope, ScanStep};
use ringmaster_ring::Position;

use crate::SnapshotWriter;

/// About how many bytes of records go into one block.
const RECORDS_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Scan(#[from] ScanError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The outcome of one step of a snapshot scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotStep {
    Continue,
    /// A command is running in the next lane, so the caller should wait briefly before the next step.
    Busy,
    /// The snapshot holds all data as it was after this record.
    Done(Position),
}

#[derive(Debug)]
pub struct SnapshotScan(Scan);

impl SnapshotScan {
    #[must_use]
    pub fn begin(engine: &Engine) -> Self {
        Self(Scan::new(ScanScope::Snapshot, engine.log().end(), RECORDS_BYTES_MAX))
    }

    /// Like [`Self::begin`], for a snapshot that can be restored into any number of shards.
    #[must_use]
    pub fn begin_backup(engine: &Engine) -> Self {
        Self(Scan::new(ScanScope::Backup, engine.log().end(), RECORDS_BYTES_MAX))
    }

    /// Writes the changes to already scanned keys, and then a chunk of about `bytes_max` bytes. Holds one lane while it
    /// reads the chunk, and none while it writes.
    ///
    /// # Errors
    /// The stream failed, or the engine's log has dropped records that the scan needs. The snapshot is then unusable.
    pub fn step<W: Write>(
        &mut self,
        engine: &Engine,
        bytes_max: usize,
        to: &mut SnapshotWriter<W>,
    ) -> Result<SnapshotStep, SnapshotError> {
        let Self(scan) = self;
        loop {
            match scan.step(engine, bytes_max)? {
                ScanStep::Records(batch) => to.records(&batch)?,
                ScanStep::Chunk(chunk) if chunk.is_empty() => {}
                ScanStep::Chunk(chunk) => to.write_chunk(&chunk)?,
                ScanStep::Busy => {
                    let end = engine.log().end().seq;
                    while let Some(batch) = scan.records(engine, end)? {
                        to.records(&batch)?;
                    }
                    return Ok(SnapshotStep::Busy);
                }
                ScanStep::Done => return Ok(SnapshotStep::Done(scan.position())),
            }
            if scan.is_between_chunks() {
                return Ok(SnapshotStep::Continue);
            }
        }
    }
}
