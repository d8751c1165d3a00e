//! A member's share of its node's disk, as set by its pod's `ephemeral-storage` limit.
//!
//! Writes beyond that share do not fail. Instead the kubelet evicts the pod, and all copies of a shard reach the limit
//! at about the same time. So the member treats its share as the size of its volume.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringmaster_store::DiskSpace;

/// The part of a pod's limit that is reserved for the container's logs (50Mi by the kubelet's defaults) and the Raft
/// log.
const RESERVED_BYTES: u64 = 96 << 20;
/// The directory is measured again after this time, or once the file system's free space has changed by
/// 1/`CHANGE_DIVISOR` of the quota. The result is cached because every log append checks the free space, and a tier may
/// have thousands of files.
const CACHE_TTL: Duration = Duration::from_millis(250);
const CHANGE_DIVISOR: u64 = 256;

#[derive(Debug)]
pub struct Quota {
    directory: PathBuf,
    bytes: u64,
    last: Mutex<Option<Measurement>>,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    at: Instant,
    used_bytes: u64,
    free_on_disk_bytes: u64,
}

impl Quota {
    /// The part of the pod's limit that is available for data. `None` for a limit of 0.
    pub fn new(directory: &Path, pod_limit: u64) -> Option<Self> {
        let bytes = pod_limit - RESERVED_BYTES.min(pod_limit / 2);
        (bytes > 0).then(|| Self { directory: directory.to_owned(), bytes, last: Mutex::default() })
    }

    /// Limits a file system's space to the quota. Nothing is reserved for the kubelet's eviction threshold, because it
    /// differs between clusters and a member cannot read it.
    pub(super) fn limit_space(&self, disk: DiskSpace) -> DiskSpace {
        let left_bytes = self.bytes.saturating_sub(self.used_bytes(disk.free_bytes));
        if disk.capacity_bytes == 0 {
            return DiskSpace { capacity_bytes: self.bytes, free_bytes: left_bytes };
        }
        DiskSpace { capacity_bytes: self.bytes.min(disk.capacity_bytes), free_bytes: left_bytes.min(disk.free_bytes) }
    }

    fn used_bytes(&self, free_on_disk_bytes: u64) -> u64 {
        let is_current = |last: &Measurement| {
            last.at.elapsed() < CACHE_TTL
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
    fn only_the_pods_limit_and_a_full_disk_stop_a_member() {
        let disk = DiskSpace { capacity_bytes: 100 << 30, free_bytes: 5 << 30 };
        let free = |limit| Quota::new(Path::new("missing"), limit).unwrap().limit_space(disk).free_bytes;
        assert_eq!(free(90 << 30), 5 << 30, "the node's disk is 95% full");
        assert_eq!(free(1 << 30), (1 << 30) - RESERVED_BYTES);
        assert!(Quota::new(Path::new("missing"), 0).is_none());
    }
}
