//! A shard's copy on disk: its log, its snapshots, and the manifest that lists them.
//!
//! This crate defines the format of these files (`docs/internals/storage-files.md`), and the order of writes that lets
//! them survive a power cut at any instant. It stores batches of the shard's log and scans of its data. After a restart
//! it returns them, or reports why the files are unusable. All file access goes through [`Files`], and the time is
//! passed as an argument.
//!
//! | part | job |
//! |---|---|
//! | [`Store`] | the files of one member: opens, loads, appends, and replaces the manifest |
//! | [`SnapshotWriter`], [`SnapshotReader`] | a snapshot on any stream of bytes |
//! | [`SnapshotScan`] | writes an engine's data to a snapshot while commands run |
//! | [`Logs`], [`LogReader`] | reads records back |
//! | [`Segments`], [`SegmentReader`] | the files of the disk tier, which are valid only while their process runs |
//! | [`BackupIndex`] | lists the snapshots of a backup |
//! | [`MemoryDisk`] | files in memory that fail as real ones do, for tests |

mod backup;
mod block;
mod error;
mod files;
mod header;
mod log;
mod manifest;
mod memory;
mod scan;
mod segment;
mod snapshot;
mod store;
mod tier;

pub use backup::{BackupIndex, BackupPart, BadIndex, PART_BYTES_MAX, ShardBackup};
pub use error::{FormatError, StoreError};
pub use files::{DiskSpace, FileReader, FileWriter, Files, Volumes};
pub use header::Origin;
pub use log::{LogReader, Logs};
pub use manifest::ListedBoot;
pub use memory::{Fault, MemoryDisk};
pub use scan::{SnapshotError, SnapshotScan, SnapshotStep};
pub use snapshot::{SnapshotEnd, SnapshotPart, SnapshotReader, SnapshotWriter};
pub use store::{NewSnapshot, OpenedStore, Store, StoreConfig, WrittenSnapshot};
pub use tier::{SegmentReader, Segments};
