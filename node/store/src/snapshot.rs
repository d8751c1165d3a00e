//! A snapshot is a recorded full sync: the chunks of a keyspace scan, the records between them, and a final summary.
//!
//! It can be written to and read from any byte stream in one pass. A stream without the summary is not a valid
//! snapshot.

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

/// The summary at the end of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotEnd {
    /// The snapshot holds the data as it was after this record.
    pub position: Position,
    pub history: History,
    /// The approximate number of keys.
    pub keys: u64,
    /// When the scan ended, in milliseconds since 1970.
    pub wall_ms: u64,
}

/// A part of a snapshot. Applying all parts in order to an empty engine restores the data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotPart {
    /// A chunk of a keyspace scan, from [`Engine::scan_chunk`].
    Scan(Bytes),
    Records(Batch),
    End(SnapshotEnd),
}

impl SnapshotPart {
    /// # Errors
    /// The part does not match the engine's data, which is then unusable.
    pub fn apply_to(&self, engine: &Engine) -> Result<(), BadRecord> {
        match self {
            Self::Scan(chunk) => engine.apply_chunk(chunk),
            Self::Records(batch) => engine.apply(batch),
            Self::End(end) => {
                engine.finish_scan(end.position);
                Ok(())
            }
        }
    }
}

/// Writes a snapshot. Its methods fail if the stream fails, and it must not be used afterwards.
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

    pub fn write_chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.blocks.write(&Head::of_kind(Kind::Scan), chunk)
    }

    pub fn records(&mut self, batch: &Batch) -> io::Result<()> {
        self.blocks.write(&Head::of_batch(batch), &batch.bytes)
    }

    /// Writes the summary, and returns the stream.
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

    /// The underlying stream, for example to drain a buffer.
    pub fn get_mut(&mut self) -> &mut W {
        &mut self.blocks.to
    }
}

/// Reads a snapshot. It makes many small reads, so a file should be buffered.
pub struct SnapshotReader<R> {
    blocks: BlockReader<R>,
}

impl<R: Read> SnapshotReader<R> {
    /// # Errors
    /// The stream does not start with a snapshot header of this version.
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

    /// The next part. [`SnapshotPart::End`] is the last.
    ///
    /// # Errors
    /// The stream fails, is damaged, or ends before its summary.
    pub fn next_part(&mut self) -> Result<SnapshotPart, FormatError> {
        let at = self.blocks.at;
        let (head, payload) = self.blocks.block()?;
        match head.kind {
            Kind::Scan => Ok(SnapshotPart::Scan(payload)),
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
