//! A snapshot is a recorded full sync: the chunks of a walk, the records between them, and a summary at its end.
//!
//! It is written to any stream of bytes and read from any, in one pass. Without its summary a stream is no snapshot.

use std::fmt;
use std::io::{self, Read, Write};

use bytes::Bytes;
use ringmaster_engine::{BadRecord, Batch, Engine};
use ringmaster_replica::History;
use ringmaster_ring::Position;
use serde::{Deserialize, Serialize};

use crate::block::{BlockReader, BlockWriter, Head, Kind};
use crate::header::{FileHeader, FileKind};
use crate::{FormatError, Origin};

/// What a snapshot says of itself at its end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotEnd {
    /// The snapshot holds the data as it was after this record.
    pub position: Position,
    pub history: History,
    /// About how many keys that were.
    pub keys: u64,
    /// When the walk ended, in milliseconds since 1970.
    pub wall_ms: u64,
}

/// A piece of a snapshot. Applied in order to an empty engine, the pieces make the data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotPart {
    /// What [`Engine::walk`] wrote.
    Walk(Bytes),
    Records(Batch),
    End(SnapshotEnd),
}

impl SnapshotPart {
    /// # Errors
    /// The piece does not fit the engine's data, which is of no use then.
    pub fn apply_to(&self, engine: &Engine) -> Result<(), BadRecord> {
        match self {
            Self::Walk(chunk) => engine.apply_walk(chunk),
            Self::Records(batch) => engine.apply(batch),
            Self::End(end) => {
                engine.finish_walk(end.position);
                Ok(())
            }
        }
    }
}

/// Writes a snapshot. Its methods fail where the stream does, and it is of no further use then.
pub struct SnapshotWriter<W> {
    blocks: BlockWriter<W>,
}

impl<W: Write> SnapshotWriter<W> {
    pub fn new(to: W, origin: &Origin) -> io::Result<Self> {
        Self::numbered(to, origin, 0)
    }

    pub(crate) fn numbered(to: W, origin: &Origin, serial: u64) -> io::Result<Self> {
        Ok(Self { blocks: BlockWriter::new(to, &FileHeader { kind: FileKind::Snapshot, origin: *origin, serial })? })
    }

    pub fn walk(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.blocks.write(&Head::of_kind(Kind::Walk), chunk)
    }

    pub fn records(&mut self, batch: &Batch) -> io::Result<()> {
        self.blocks.write(&Head::of_batch(batch), &batch.bytes)
    }

    /// Writes the summary, and gives the stream back.
    pub fn finish(mut self, end: &SnapshotEnd) -> io::Result<W> {
        self.summary(end)?;
        Ok(self.blocks.to)
    }

    pub(crate) fn summary(&mut self, end: &SnapshotEnd) -> io::Result<()> {
        self.blocks.write(&Head::of_kind(Kind::Summary), &serde_json::to_vec(end)?)?;
        self.blocks.to.flush()
    }

    /// How many bytes were written so far.
    pub fn bytes(&self) -> u64 {
        self.blocks.at
    }

    /// The stream, for example to take out what a buffer holds.
    pub fn get_mut(&mut self) -> &mut W {
        &mut self.blocks.to
    }
}

/// Reads a snapshot. It reads in small steps, so a file should come with a buffer.
pub struct SnapshotReader<R> {
    blocks: BlockReader<R>,
}

impl<R: Read> SnapshotReader<R> {
    /// # Errors
    /// The stream does not begin as a snapshot of this version does.
    pub fn new(from: R) -> Result<Self, FormatError> {
        Ok(Self { blocks: BlockReader::new(from, FileKind::Snapshot)? })
    }

    pub fn origin(&self) -> Origin {
        self.blocks.header.origin
    }

    pub(crate) fn serial(&self) -> u64 {
        self.blocks.header.serial
    }

    /// How many bytes were read so far.
    pub fn bytes(&self) -> u64 {
        self.blocks.at
    }

    /// The next piece. [`SnapshotPart::End`] is the last.
    ///
    /// # Errors
    /// The stream fails, is damaged, or ends before its summary.
    pub fn next_part(&mut self) -> Result<SnapshotPart, FormatError> {
        let at = self.blocks.at;
        let (head, payload) = self.blocks.block()?;
        match head.kind {
            Kind::Walk => Ok(SnapshotPart::Walk(payload)),
            Kind::Records | Kind::Filtered => Ok(SnapshotPart::Records(head.batch(payload))),
            Kind::Summary => match serde_json::from_slice(&payload) {
                Ok(end) => Ok(SnapshotPart::End(end)),
                Err(_) => Err(FormatError::Damaged { at, why: "the summary cannot be read" }),
            },
            Kind::Synced => Err(FormatError::Damaged { at, why: "a block of a log stands" }),
        }
    }
}

impl<W> fmt::Debug for SnapshotWriter<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotWriter(at {})", self.blocks.at)
    }
}

impl<R> fmt::Debug for SnapshotReader<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotReader(at {})", self.blocks.at)
    }
}
