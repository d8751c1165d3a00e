//! Writes an engine's data to a snapshot while commands run: the walk of a full sync, with a file in place of the replica.

use std::io::{self, Write};

use ringmaster_engine::{Cursor, Engine, WalkError};
use ringmaster_ring::Position;

use crate::SnapshotWriter;

/// About how many bytes of records go into one block.
const RECORDS_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Walk(#[from] WalkError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// What a step of a walk came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalkStep {
    GoesOn,
    /// A command runs in the lane that is next: the next step should wait for a moment.
    Busy,
    /// The snapshot holds all data as it was after this record.
    Done(Position),
}

#[derive(Debug)]
pub struct SnapshotWalk {
    cursor: Cursor,
    /// The last record that the cursor has passed.
    passed: Position,
    chunk: Vec<u8>,
}

impl SnapshotWalk {
    #[must_use]
    pub fn begin(engine: &Engine) -> Self {
        Self { cursor: Cursor::start(), passed: engine.log().end(), chunk: Vec::new() }
    }

    /// Writes a chunk of about `bytes_max` bytes, and before it what has changed behind the cursor. It holds one lane while it reads the
    /// chunk, and none while it writes.
    ///
    /// # Errors
    /// The stream failed, or the engine's log has dropped records that the walk needs. The snapshot is of no use then.
    pub fn step<W: Write>(
        &mut self,
        engine: &Engine,
        bytes_max: usize,
        to: &mut SnapshotWriter<W>,
    ) -> Result<WalkStep, SnapshotError> {
        self.chunk.clear();
        let read = || engine.begin_chunk(None, &self.cursor, self.passed.seq, bytes_max);
        let walked = match engine.between_batches(read) {
            Err(WalkError::Busy) => return self.pass(engine, engine.log().end(), to).map(|()| WalkStep::Busy),
            begun => begun?.finish(&mut self.chunk)?,
        };
        self.pass(engine, walked.at, to)?;
        self.cursor = walked.next;
        if !self.chunk.is_empty() {
            to.walk(&self.chunk)?;
        }
        Ok(if self.cursor.is_end() { WalkStep::Done(self.passed) } else { WalkStep::GoesOn })
    }

    fn pass<W: Write>(
        &mut self,
        engine: &Engine,
        through: Position,
        to: &mut SnapshotWriter<W>,
    ) -> Result<(), SnapshotError> {
        let log = engine.log();
        while let Some(batch) =
            log.read_through(self.passed.seq, through.seq, RECORDS_BYTES_MAX).map_err(WalkError::from)?
        {
            to.records(&engine.filter(&batch, &mut self.cursor).map_err(WalkError::from)?)?;
            self.passed = batch.end();
        }
        Ok(())
    }
}
