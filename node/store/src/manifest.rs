//! The manifest lists the files that make up the data. It is replaced atomically, and files that it does not list are
//! ignored.

use std::io::{self, BufReader};

use ringmaster_ring::{BootId, Seq};
use serde::{Deserialize, Serialize};

use crate::block::{BlockReader, BlockWriter, Head, Kind};
use crate::header::{FileHeader, FileKind};
use crate::{Files, FormatError, Origin, SnapshotEnd, StoreError};

pub(crate) const MANIFEST: &str = "MANIFEST";
const NEXT_MANIFEST: &str = "MANIFEST.new";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    /// The processes whose data these files are a full copy of, oldest first.
    pub(crate) boots: Vec<ListedBoot>,
    /// Without a snapshot, the data is empty before the first record.
    pub(crate) snapshot: Option<SnapshotFile>,
    /// Each file continues where the previous one ends. The first begins at or before the snapshot's position.
    pub(crate) logs: Vec<LogFile>,
    /// When the last known record was written, in milliseconds since 1970.
    pub(crate) written_ms: u64,
}

/// A process that the manifest lists by its boot ID. The files hold a prefix of the log that this process had in
/// memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ListedBoot {
    pub boot: BootId,
    /// The files hold every write that was acknowledged while this process was in sync.
    pub is_complete: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SnapshotFile {
    pub(crate) serial: u64,
    pub(crate) bytes: u64,
    pub(crate) end: SnapshotEnd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LogFile {
    pub(crate) serial: u64,
    /// The file has the records after `after` up to `last`, durably, within its first `bytes` bytes.
    pub(crate) after: Seq,
    pub(crate) last: Seq,
    pub(crate) bytes: u64,
    /// The file may have been appended to since, so records beyond `last` are valid too. Only the last file can be
    /// open.
    pub(crate) is_open: bool,
}

pub(crate) fn file_name(kind: FileKind, serial: u64) -> String {
    match kind {
        FileKind::Manifest => MANIFEST.to_owned(),
        FileKind::Log => format!("log-{serial:010}"),
        FileKind::Snapshot => format!("snap-{serial:010}"),
        FileKind::Segment => format!("tier-{serial:010}"),
    }
}

/// The serial numbers in the names of a directory's files of one kind. Files with other names are ignored.
pub(crate) fn serials(files: &dyn Files, kind: FileKind) -> Result<Vec<u64>, StoreError> {
    let serial_of = |name: &String| name.split_once('-')?.1.parse().ok().filter(|n| file_name(kind, *n) == *name);
    Ok(files.list().map_err(StoreError::io("the directory"))?.iter().filter_map(serial_of).collect())
}

impl Manifest {
    /// Reads a directory's manifest and the identity of its writer. `None` if there is no manifest.
    pub(crate) fn read(files: &dyn Files) -> Result<Option<(Origin, Self)>, StoreError> {
        let file = match files.open(MANIFEST) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(StoreError::io(MANIFEST))?,
        };
        let decode = || -> Result<_, FormatError> {
            let mut blocks = BlockReader::new(BufReader::new(file), FileKind::Manifest)?;
            Ok((blocks.header.origin, blocks.block()?.1))
        };
        let (origin, json) = decode().map_err(StoreError::reading(MANIFEST))?;
        let manifest: Self = serde_json::from_slice(&json).map_err(|error| StoreError::damaged(MANIFEST, error))?;
        if !manifest.is_contiguous() {
            return Err(StoreError::damaged(MANIFEST, "the files that it names do not follow each other"));
        }
        Ok(Some((origin, manifest)))
    }

    /// Writes the manifest durably. After an error, the disk holds either this manifest or the previous one.
    pub(crate) fn write(&self, files: &dyn Files, origin: &Origin) -> Result<(), StoreError> {
        let header = FileHeader { kind: FileKind::Manifest, origin: *origin, serial: 0 };
        let write = || -> io::Result<_> {
            let mut blocks = BlockWriter::new(files.create(NEXT_MANIFEST)?, &header)?;
            blocks.write(&Head::of_kind(Kind::Summary), &serde_json::to_vec(self)?)?;
            Ok(blocks.to)
        };
        write().map_err(StoreError::io(MANIFEST))?.sync().map_err(StoreError::sync(MANIFEST))?;
        files.rename(NEXT_MANIFEST, MANIFEST).map_err(StoreError::io(MANIFEST))?;
        files.sync_names().map_err(StoreError::sync(MANIFEST))
    }

    /// The last record that the snapshot holds.
    pub(crate) fn snapshot_seq(&self) -> Seq {
        self.snapshot.as_ref().map_or(Seq(0), |snapshot| snapshot.end.position.seq)
    }

    pub(crate) fn serials(&self) -> impl Iterator<Item = u64> {
        self.logs.iter().map(|log| log.serial).chain(self.snapshot.as_ref().map(|snapshot| snapshot.serial))
    }

    fn is_contiguous(&self) -> bool {
        let follows = |(one, next): (&LogFile, &LogFile)| one.last == next.after && !one.is_open;
        self.logs.iter().zip(self.logs.iter().skip(1)).all(follows)
            && self.logs.iter().all(|log| log.after <= log.last)
            && self.logs.first().is_none_or(|first| first.after <= self.snapshot_seq())
            && self.logs.last().is_none_or(|last| last.last >= self.snapshot_seq())
    }
}
