//! Reports the state of a member's disk for its status, metrics and INFO. Any thread may read it without blocking on
//! the disk.

use std::io::ErrorKind;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use ringmaster_engine::Engine;
use ringmaster_replica::Mono;
use ringmaster_ring::{StorageCause, StorageProblem, StorageState, StorageStatus, SyncMode, TierStatus};
use ringmaster_runtime::control_plane::{Persistence, StorageFacts};
use ringmaster_runtime::stats::{Sample, SampleValue};
use ringmaster_store::{DiskSpace, StoreError};

use super::tier::Tier;

/// A disk is reported as slow if a write stays unsynced for this long.
const SLOW_AFTER_MS: u64 = 2_000;

#[derive(Debug)]
pub struct StorageReport {
    sync: SyncMode,
    has_log_volume: bool,
    target_bytes: u64,
    engine: Arc<Engine>,
    facts: Mutex<StorageFacts>,
    tier: Option<Arc<Tier>>,
}

impl StorageReport {
    pub(super) fn new(sync: SyncMode, has_log_volume: bool, engine: Arc<Engine>) -> Self {
        Self { sync, has_log_volume, target_bytes: u64::MAX, engine, facts: Mutex::default(), tier: None }
    }

    pub(super) fn with_target(self, target_bytes: u64) -> Self {
        Self { target_bytes, ..self }
    }

    pub(super) fn with_tier(self, tier: Option<Arc<Tier>>) -> Self {
        Self { tier, ..self }
    }

    pub fn samples(&self, now: Mono) -> Vec<Sample> {
        let status = self.status(now);
        let facts = self.facts();
        let is = |state| u64::from(status.state == state);
        let unsynced = SampleValue::Gauge(status.unsynced_ms as f64 / 1e3);
        let mut samples = vec![
            gauge("storage_loading", "1 while the data is loaded from the disk", is(StorageState::Loading)),
            gauge("storage_writing", "1 if the disk holds a copy and follows the log", is(StorageState::Writing)),
            gauge("storage_synced_sequence", "Sequence of the last record that is durable", status.synced.seq.0),
            Sample { name: "storage_unsynced_seconds", help: "Age of the oldest write not durable", value: unsynced },
            gauge("storage_used_bytes", "What is used of the volume", status.used_bytes),
            gauge("storage_capacity_bytes", "Size of the volume", status.capacity_bytes),
            gauge("storage_log_used_bytes", "What is used of the log's own volume", status.log_used_bytes),
            gauge("storage_log_capacity_bytes", "Size of the log's own volume; 0 for none", status.log_capacity_bytes),
            gauge("storage_replay_bytes", "How much of the log a restart would replay", facts.replay_bytes),
            gauge("storage_snapshot_bytes", "Size of the last snapshot", facts.snapshot.map_or(0, |(_, bytes)| bytes)),
            counter("storage_snapshots", "Snapshots written", facts.snapshots),
            counter("storage_errors", "Errors of the disk", facts.errors),
        ];
        samples.extend(self.tier_samples());
        samples
    }

    pub(super) fn sync(&self) -> SyncMode {
        self.sync
    }

    pub(super) fn disk_space(&self) -> [DiskSpace; 2] {
        self.facts.lock().disk_space
    }

    /// The volume size on which log compaction is based. A volume of unknown size counts as large.
    pub(super) fn log_capacity_bytes(&self) -> u64 {
        let [_, log] = self.disk_space();
        if log.capacity_bytes == 0 { self.target_bytes } else { log.capacity_bytes.min(self.target_bytes) }
    }

    pub(super) fn is_snapshot_requested(&self) -> bool {
        self.facts.lock().is_snapshot_requested
    }

    /// `change` runs under a lock, and must not block.
    pub(super) fn update(&self, change: impl FnOnce(&mut StorageFacts)) {
        change(&mut self.facts.lock());
    }
}

impl Persistence for StorageReport {
    fn check_tier(&self) -> bool {
        let Some(tier) = &self.tier else { return false };
        tier.watch();
        tier.needs_reload() && self.facts.lock().state == StorageState::Writing
    }

    fn tier_samples(&self) -> Vec<Sample> {
        let Some((tier, counts)) = self.tier.as_ref().zip(self.engine.tier_counts()) else { return Vec::new() };
        let facts = tier.facts();
        vec![
            gauge("tier_size_bytes", "By how much the data may exceed the memory", counts.size_bytes),
            gauge("tier_used_bytes", "Memory that the values in the tier would take", counts.saved_bytes),
            gauge("tier_values", "Values in the tier", counts.values),
            gauge("tier_file_bytes", "Size of the tier's segments", facts.file_bytes),
            gauge("tier_exhausted", "1 if memory is full of what does not move", counts.is_exhausted.into()),
            counter("tier_writes", "Values moved to the tier", facts.values_written),
            counter("tier_reads", "Values read from the tier", tier.values_read()),
            counter("tier_async_reads", "Of these, values for which no thread waited", tier.values_read_async()),
            counter("tier_held_reads", "Waits for the tier with lanes held", counts.blocking_reads),
            counter("tier_errors", "Errors of the disk under the tier", facts.errors),
        ]
    }

    fn facts(&self) -> StorageFacts {
        self.facts.lock().clone()
    }

    fn request_snapshot(&self) -> bool {
        let mut facts = self.facts.lock();
        let is_accepted = facts.state == StorageState::Writing && !facts.is_snapshotting;
        facts.is_snapshot_requested |= is_accepted;
        is_accepted
    }

    fn status(&self, now: Mono) -> StorageStatus {
        let StorageFacts { state, mut problem, synced, covered_at, disk_space: [main, log], .. } = self.facts();
        let is_ahead = state != StorageState::Loading && self.engine.log().end().seq > synced.seq;
        let unsynced_ms = if is_ahead { now.ms_since(covered_at) } else { 0 };
        if let Some(tier_problem) = self.tier.as_ref().and_then(|tier| tier.problem()) {
            // If the tier has lost a value, snapshots fail with an I/O error. The tier's problem names the real cause.
            problem = problem.filter(|problem| problem.cause != StorageCause::IoError).or(Some(tier_problem));
        }
        if problem.is_none() && state == StorageState::Writing && unsynced_ms > SLOW_AFTER_MS {
            let message = format!("writes have been waiting for the disk for more than {SLOW_AFTER_MS} ms");
            problem = Some(StorageProblem { cause: StorageCause::Slow, message });
        }
        let log = if self.has_log_volume { log } else { DiskSpace::default() };
        StorageStatus {
            sync: self.sync,
            state,
            problem,
            synced,
            unsynced_ms,
            used_bytes: main.capacity_bytes.saturating_sub(main.free_bytes),
            capacity_bytes: main.capacity_bytes,
            log_used_bytes: log.capacity_bytes.saturating_sub(log.free_bytes),
            log_capacity_bytes: log.capacity_bytes,
            tier: self.engine.tier_counts().map(|counts| TierStatus {
                size_bytes: counts.size_bytes,
                used_bytes: counts.saved_bytes,
                is_exhausted: counts.is_exhausted,
            }),
        }
    }

    fn finish_tier_reads(&self) -> Pin<Box<dyn Future<Output = ()> + '_>> {
        Box::pin(async {
            if let Some(tier) = &self.tier {
                tier.finish_reads().await;
            }
        })
    }
}

fn gauge(name: &'static str, help: &'static str, value: u64) -> Sample {
    Sample { name, help, value: SampleValue::Gauge(value as f64) }
}

fn counter(name: &'static str, help: &'static str, count: u64) -> Sample {
    Sample { name, help, value: SampleValue::Counter(count) }
}

pub(super) fn problem(error: &StoreError) -> StorageProblem {
    let cause = match (error, error.io_kind()) {
        (StoreError::Damaged { .. }, _) => StorageCause::Damaged,
        (StoreError::Foreign { .. }, _) => StorageCause::Foreign,
        (StoreError::LaterVersion { .. }, _) => StorageCause::LaterVersion,
        (_, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)) => StorageCause::Full,
        (_, Some(ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied)) => StorageCause::ReadOnly,
        _ => StorageCause::IoError,
    };
    StorageProblem { cause, message: error.to_string() }
}
