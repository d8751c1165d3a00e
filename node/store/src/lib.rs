//! A shard's copy on a disk: its log, its snapshots, and the manifest that names them.
//!
//! Owns the format of these files (`docs/internals/storage-files.md`), and the order of writes by which they survive a power cut at any instant.
//! In: batches of the shard's log, and walks over its data. Out: the same after a restart, or the reason why the files are of no use.
//! Pure: files come in through [`Files`], and the time as an argument.
//!
//! | part | job |
//! |---|---|
//! | [`Store`] | the files of one member: opens, loads, appends, and replaces the manifest |
//! | [`SnapshotWriter`], [`SnapshotReader`] | a snapshot on any stream of bytes |
//! | [`SnapshotWalk`] | writes an engine's data to a snapshot while commands run |
//! | [`Logs`], [`LogReader`] | reads records back |
//! | [`Segments`], [`SegmentReader`] | the files of the disk tier, which end with their process |
//! | [`BackupIndex`] | says which snapshots a backup consists of |
//! | [`MemoryDisk`] | files in memory that fail as real ones do, for tests |

mod backup;
mod block;
mod error;
mod files;
mod header;
mod log;
mod manifest;
mod memory;
mod segment;
mod snapshot;
mod store;
mod tier;
mod walk;

pub use backup::{BackupIndex, BackupPart, BadIndex, PART_BYTES_MAX, ShardBackup};
pub use error::{FormatError, StoreError};
pub use files::{DiskSpace, FileReader, FileWriter, Files, Volumes};
pub use header::Origin;
pub use log::{LogReader, Logs};
pub use manifest::ListedBoot;
pub use memory::{Fault, MemoryDisk};
pub use snapshot::{SnapshotEnd, SnapshotPart, SnapshotReader, SnapshotWriter};
pub use store::{Found, NewSnapshot, Store, StoreConfig, WrittenSnapshot};
pub use tier::{SegmentReader, Segments};
pub use walk::{SnapshotError, SnapshotWalk, WalkStep};
