//! Drives the keyspace scan of a full sync, a slot migration or a snapshot. It yields chunks of the keyspace, and
//! between them the changes to data that was already read. The caller handles framing and pacing.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use ringmaster_ring::{Position, Seq, SlotRange};

use super::{ChunkInfo, Cursor, Filter, PendingChunk, ScanError};
use crate::engine::Engine;
use crate::log::Batch;

/// A keyspace scan. A receiver that applies its steps in order holds everything behind the [cursor](Self::cursor), as
/// it was at the scan's [position](Self::position). After an error the scan cannot continue.
#[derive(Debug)]
pub struct Scan {
    scope: ScanScope,
    cursor: Cursor,
    position: Position,
    records_bytes_max: usize,
    /// The next chunk, while the disk tier reads its values.
    reading: Option<PendingChunk>,
    /// The next chunk, while the records before it are returned.
    waiting: Option<(ChunkInfo, Bytes)>,
}

/// The data that a scan covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanScope {
    /// All data of a primary.
    FullSync,
    /// All data of any copy. At a replica, a step waits for the batch that is being applied.
    Snapshot,
    /// Like `Snapshot`, for a receiver that may keep only some of the slots. So no record names keys of two slots.
    Backup,
    /// These slots of a primary. The receiver already has the first `slots_done` of them.
    Slots { slots: SlotRange, slots_done: u16 },
}

impl ScanScope {
    pub(super) fn slots(self) -> Option<SlotRange> {
        match self {
            Self::FullSync | Self::Snapshot | Self::Backup => None,
            Self::Slots { slots, .. } => Some(slots),
        }
    }

    /// Whether the scan writes a file, at a primary or at a replica.
    pub(super) fn is_stored(self) -> bool {
        matches!(self, Self::Snapshot | Self::Backup)
    }
}

#[derive(Debug)]
pub enum ScanStep {
    /// Changes behind the cursor that precede the next chunk.
    Records(Batch),
    /// The next entries, which are now behind the cursor. The chunk is empty for a run of empty slots.
    Chunk(Bytes),
    /// A command holds the next lane. Forward the [records](Scan::records) for a moment, and then retry.
    Busy,
    Done,
}

impl Scan {
    /// Starts after the record at `position`. Batches of records will have about `records_bytes_max` bytes.
    #[must_use]
    pub fn new(scope: ScanScope, position: Position, records_bytes_max: usize) -> Self {
        let cursor = match scope {
            ScanScope::FullSync | ScanScope::Snapshot | ScanScope::Backup => Cursor::start(),
            ScanScope::Slots { slots, slots_done } => Cursor::after_slots(slots_done, &slots),
        };
        Self { scope, cursor, position, records_bytes_max, reading: None, waiting: None }
    }

    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.cursor.clone()
    }

    /// The last record that the scan has passed.
    #[must_use]
    pub fn position(&self) -> Position {
        self.position
    }

    /// Whether the next step begins a chunk.
    #[must_use]
    pub fn is_between_chunks(&self) -> bool {
        self.reading.is_none() && self.waiting.is_none() && !self.cursor.is_end()
    }

    /// Takes the next step, with chunks of about `bytes_max` bytes. It blocks while the disk tier reads.
    pub fn step(&mut self, engine: &Engine, bytes_max: usize) -> Result<ScanStep, ScanError> {
        self.begin_chunk(engine, bytes_max)?;
        self.advance(engine)
    }

    /// Like [`step`](Self::step), but returns `Pending` while the disk tier reads.
    pub fn poll_step(
        &mut self,
        engine: &Engine,
        bytes_max: usize,
        cx: &Context<'_>,
    ) -> Poll<Result<ScanStep, ScanError>> {
        self.begin_chunk(engine, bytes_max)?;
        if let Some(chunk) = &self.reading {
            ready!(chunk.poll(cx));
        }
        Poll::Ready(self.advance(engine))
    }

    /// The next records up to `through`, filtered to the changes behind the cursor. Call it only [between
    /// chunks](Self::is_between_chunks) or after the last chunk: a chunk in progress would miss these changes.
    pub fn records(&mut self, engine: &Engine, through: Seq) -> Result<Option<Batch>, ScanError> {
        debug_assert!(self.reading.is_none() && self.waiting.is_none());
        let Some(batch) = engine.log().read_through(self.position.seq, through, self.records_bytes_max)? else {
            return Ok(None);
        };
        self.position = batch.end();
        Ok(Some(Filter { seed: engine.seed, scope: self.scope, cursor: &mut self.cursor }.batch(&batch)?))
    }

    fn begin_chunk(&mut self, engine: &Engine, bytes_max: usize) -> Result<(), ScanError> {
        if self.is_between_chunks() {
            let read = || engine.begin_chunk(self.scope, &self.cursor, self.position.seq, bytes_max);
            let begun = if self.scope.is_stored() { engine.between_batches(read) } else { read() };
            self.reading = match begun {
                Err(ScanError::Busy) => None,
                begun => Some(begun?),
            };
        }
        Ok(())
    }

    fn advance(&mut self, engine: &Engine) -> Result<ScanStep, ScanError> {
        let read = self.reading.take().map(PendingChunk::into_bytes).transpose()?;
        let Some((info, chunk)) = read.or_else(|| self.waiting.take()) else {
            return Ok(if self.cursor.is_end() { ScanStep::Done } else { ScanStep::Busy });
        };
        if let Some(batch) = self.records(engine, info.at.seq)? {
            self.waiting = Some((info, chunk));
            return Ok(ScanStep::Records(batch));
        }
        self.cursor = info.next;
        Ok(ScanStep::Chunk(chunk))
    }
}
