//! Loads the files into the engine when a member starts. Meanwhile the ring waits for this disk, and the member has no
//! role.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use ringmaster_replica::{HeldLog, Input};
use ringmaster_ring::{DiskBoot, Seq, StorageCause, StorageProblem, StorageState};
use ringmaster_runtime::lazy_free;
use ringmaster_runtime::memory::defrag;
use ringmaster_store::{ListedBoot, OpenedStore, Store, StoreConfig, StoreError};

use super::log_writer::{FileState, LogWriter};
use super::report::problem;
use super::{Host, StorageReport};

/// For how long, and how often, failed reads are retried. This disk may be the shard's only copy. The timeout is
/// limited because the shard may be waiting for this disk instead of recovering from another.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const READ_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How often the loader checks whether the disk tier has freed memory.
const TIER_POLL_INTERVAL: Duration = Duration::from_millis(1);
const INDEX_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Loads the files, lists this process in their manifest, and reports their contents to the replica core. After an
/// in-process restart, `in_memory` describes the engine's data. Returns `None` if the process shuts down meanwhile.
///
/// Files that are damaged, unreadable, from another member or from a later version are left untouched, and the member
/// runs without them.
pub(super) fn load(
    host: Arc<dyn Host>,
    config: StoreConfig,
    report: Arc<StorageReport>,
    in_memory: Option<HeldLog>,
) -> Option<LogWriter> {
    let volumes = config.volumes.clone();
    let began = host.now();
    let duty = host.duty()?;
    // The restart may have interrupted a load. If the engine holds no record, the disk may hold more, so load it.
    let in_memory = in_memory.filter(|held| held.end > Seq(0));
    let found = match read(&*host, &config, &report, in_memory.is_none())? {
        Ok(found) => found,
        Err(problem) => {
            run_without_disk(&*host, &report, problem, in_memory);
            return Some(LogWriter::new(host, volumes, FileState::Unusable, report));
        }
    };
    // A copy is in sync only once it can search.
    while in_memory.is_none() && host.engine().indexes.are_behind() {
        host.duty()?;
        host.pause(INDEX_POLL_INTERVAL);
    }
    let held = in_memory.unwrap_or_else(|| found.held().clone());
    let position = found.position();
    let written_ms = found.written_ms();
    let is_prefix = *found.held() == held || held.history.is_prefix(position, held.end);
    let boots = found.boots().iter().filter(|_| is_prefix);
    let boots = boots.map(|&ListedBoot { boot, is_complete }| DiskBoot { boot, is_complete }).collect();
    let keys = host.engine().lanes.key_count();
    let took_ms = host.now().ms_since(began);
    if let dropped_bytes @ 1.. = found.torn_bytes() {
        tracing::warn!(dropped_bytes, %position, "the end of the log is incomplete or damaged, and was dropped");
    }
    tracing::info!(%position, keys, took_ms, "the disk is loaded");
    report.update(|facts| (facts.keys_loaded, facts.problem) = (keys, None));
    if is_prefix {
        report.update(|facts| facts.synced = position);
    }
    let files = FileState::Unclaimed { found: Box::new(found), lineage: is_prefix.then_some(duty.lineage) };
    let mut writer = LogWriter::new(Arc::clone(&host), volumes, files, report);
    // The ring may recover the shard from this disk as soon as the disk is announced, so the manifest must list this
    // process first.
    writer.claim(duty);
    host.send_input(Input::Loaded { held, boots, written_ms });
    Some(writer)
}

/// Runs the member without its disk: reports to the core that the disk is empty and stopped.
pub(super) fn run_without_disk(
    host: &dyn Host,
    report: &StorageReport,
    problem: StorageProblem,
    in_memory: Option<HeldLog>,
) {
    tracing::error!(
        why = problem.message,
        "the files are left as they are: this member keeps its data in memory alone"
    );
    let held = in_memory.unwrap_or_default();
    if held.end == Seq(0) {
        lazy_free::drop_now(host.engine().clear());
    }
    report.update(|facts| (facts.state, facts.problem) = (StorageState::Stopped, Some(problem)));
    host.send_input(Input::Loaded { held, boots: Vec::new(), written_ms: 0 });
    host.send_input(Input::DiskStopped);
}

/// Opens the files and, with `fills`, loads their data into the engine. Returns `None` if the process shuts down
/// meanwhile.
fn read(
    host: &dyn Host,
    config: &StoreConfig,
    report: &StorageReport,
    fills: bool,
) -> Option<Result<OpenedStore, StorageProblem>> {
    let mut failed_at = None;
    loop {
        host.duty()?;
        let found = Store::open(config.clone()).and_then(|mut found| {
            if !fills {
                return Ok(Some(found));
            }
            lazy_free::drop_now(host.engine().clear());
            Ok(fill_engine(host, &mut found, report)?.is_continue().then_some(found))
        });
        let error = match found {
            Ok(found) => return found.map(Ok),
            // Retry only I/O errors, and not if the data is already in memory.
            Err(error) if error.io_kind().is_none() || !fills => return Some(Err(problem(&error))),
            Err(error) => error,
        };
        if host.now().since(*failed_at.get_or_insert(host.now())) >= READ_TIMEOUT {
            return Some(Err(StorageProblem { cause: StorageCause::Failing, message: error.to_string() }));
        }
        tracing::error!(%error, "the disk cannot be read, and is tried again");
        report.update(|facts| (facts.errors, facts.problem) = (facts.errors + 1, Some(problem(&error))));
        host.pause(READ_RETRY_INTERVAL);
    }
}

fn fill_engine(
    host: &dyn Host,
    found: &mut OpenedStore,
    report: &StorageReport,
) -> Result<ControlFlow<()>, StoreError> {
    report.update(|facts| facts.load_bytes = (0, found.bytes()));
    let on_progress = |bytes| {
        report.update(|facts| facts.load_bytes.0 += bytes);
        // Replaying the log repeats all the writes that fragmented the previous process's memory.
        defrag::finish();
        while host.engine().is_tier_overloaded() && host.duty().is_some() {
            std::thread::sleep(TIER_POLL_INTERVAL);
        }
        if host.duty().is_some() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    let fill = || {
        if found.load_snapshot(host.engine(), on_progress)?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        // If no primary answers, load the whole log. If a new primary has replaced its tail, that costs a full sync.
        let has_log = found.held().end > host.engine().log().end().seq;
        if let Some(history) = has_log.then(|| host.primary_history()).flatten() {
            let records = found.truncate_to(&history);
            if records > 0 {
                tracing::info!(records, "the log's last records were never acknowledged, and are left out");
            }
        }
        found.load_log(host.engine(), on_progress)
    };
    // Load on a temporary thread. Memory belongs to the heap of the thread that allocated it, and only after that
    // thread exits can serving threads reuse what they free.
    std::thread::scope(|threads| {
        let loader = std::thread::Builder::new().name("loader".into()).spawn_scoped(threads, fill);
        let failed = |error| StoreError::Io { file: "the thread that loads".to_owned(), error };
        loader.map_err(failed)?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
