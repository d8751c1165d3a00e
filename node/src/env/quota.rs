//! A member's share of a file system that others use too, as with an emptyDir.
//!
//! Nothing fails a write beyond that share. Instead the kubelet evicts the pod, and all copies of a shard get there at about
//! the same time. So the member treats its share as the size of its volume.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringmaster_store::DiskSpace;

/// A pod's limit also covers the container's logs (50Mi by the kubelet's defaults) and the ring's log.
const BESIDE_DATA_BYTES: u64 = 96 << 20;
/// By default the kubelet evicts pods when less than a tenth of the node's disk is free.
const NODE_RESERVE_DIVISOR: u64 = 10;
/// The directory is measured again after this time, or once the file system's free space has changed by this part of the
/// quota. Every append to the log asks for the room, and a tier may have thousands of files.
const MEASURED_FOR: Duration = Duration::from_millis(250);
const CHANGE_DIVISOR: u64 = 256;

#[derive(Debug)]
pub(crate) struct Quota {
    directory: PathBuf,
    bytes: u64,
    is_on_node_disk: bool,
    last: Mutex<Option<Measurement>>,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    at: Instant,
    used_bytes: u64,
    free_on_disk_bytes: u64,
}

impl Quota {
    /// The smaller of `size` and what the pod's limit leaves for data. None if neither is set; 0 counts as not set.
    pub(crate) fn new(directory: &Path, size: Option<u64>, pod_limit: Option<u64>) -> Option<Self> {
        let of_limit = pod_limit.map(|limit| limit - BESIDE_DATA_BYTES.min(limit / 2));
        let bytes = size.into_iter().chain(of_limit).filter(|bytes| *bytes > 0).min()?;
        Some(Self {
            directory: directory.to_owned(),
            bytes,
            is_on_node_disk: pod_limit.is_some(),
            last: Mutex::default(),
        })
    }

    /// What the quota leaves of a file system's space. `total_bytes` includes the blocks that are reserved for root.
    pub(super) fn room(&self, disk: DiskSpace, total_bytes: u64) -> DiskSpace {
        let left_bytes = self.bytes.saturating_sub(self.used_bytes(disk.free_bytes));
        if disk.capacity_bytes == 0 {
            return DiskSpace { capacity_bytes: self.bytes, free_bytes: left_bytes };
        }
        let reserve_bytes = if self.is_on_node_disk { total_bytes / NODE_RESERVE_DIVISOR } else { 0 };
        DiskSpace {
            capacity_bytes: self.bytes.min(disk.capacity_bytes),
            free_bytes: left_bytes.min(disk.free_bytes.saturating_sub(reserve_bytes)),
        }
    }

    fn used_bytes(&self, free_on_disk_bytes: u64) -> u64 {
        let is_current = |last: &Measurement| {
            last.at.elapsed() < MEASURED_FOR
                && last.free_on_disk_bytes.abs_diff(free_on_disk_bytes) < self.bytes / CHANGE_DIVISOR
        };
        let last = self.last.lock().filter(is_current);
        last.map_or_else(
            || {
                let used_bytes = disk_usage(&self.directory);
                *self.last.lock() = Some(Measurement { at: Instant::now(), used_bytes, free_on_disk_bytes });
                used_bytes
            },
            |last| last.used_bytes,
        )
    }
}

/// The bytes of all files below a directory. Files that are removed meanwhile do not count.
fn disk_usage(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let usage = |entry: std::fs::DirEntry| {
        let file = entry.metadata().ok()?;
        Some(if file.is_dir() { disk_usage(&entry.path()) } else { file.len().max(file.blocks().saturating_mul(512)) })
    };
    entries.filter_map(usage).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_on_its_nodes_disk_stops_before_the_kubelet_evicts() {
        let disk = DiskSpace { capacity_bytes: 100 << 30, free_bytes: 11 << 30 };
        let free =
            |size, limit| Quota::new(Path::new("missing"), size, limit).unwrap().room(disk, 100 << 30).free_bytes;
        assert_eq!(free(None, Some(90 << 30)), 1 << 30);
        assert_eq!(free(Some(90 << 30), None), 11 << 30);
        assert!(Quota::new(Path::new("missing"), None, Some(0)).is_none());
    }
}
