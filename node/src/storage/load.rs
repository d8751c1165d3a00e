//! From the files to the engine, when a member starts. The member is not announced before this is done.

use std::ops::ControlFlow;
use std::sync::Arc;

use ringmaster_replica::{Held, Input};
use ringmaster_ring::{DiskBoot, Seq};
use ringmaster_store::{Found, ListedBoot, Store, StoreConfig, StoreError};

use super::keeper::{Files, Keeper};
use super::{Host, StorageReport};
use crate::graveyard;

/// Loads the files, claims them, and tells the core what they held. `in_memory` is what the engine of a process holds that has begun anew.
/// Returns none if the process ends meanwhile.
///
/// Files that are damaged, foreign or of a later version stay as they are, and the member goes on without them.
///
/// # Errors
/// The disk cannot be read. The core was told nothing.
pub(super) fn load(
    host: Arc<dyn Host>,
    config: StoreConfig,
    report: Arc<StorageReport>,
    in_memory: Option<Held>,
) -> Result<Option<Keeper>, StoreError> {
    let (volumes, began) = (config.volumes.clone(), host.now());
    let Some(duty) = host.duty() else { return Ok(None) };
    // A process may have begun anew in the middle of a load. If it holds no record, its disk may hold more.
    let in_memory = in_memory.filter(|held| held.end > Seq(0));
    if in_memory.is_none() {
        graveyard::drop_at_once(host.engine().clear());
    }
    let found = Store::open(config).and_then(|mut found| match in_memory {
        Some(_) => Ok(Some(found)),
        None => Ok(fill_engine(&*host, &mut found, &report)?.is_continue().then_some(found)),
    });
    let (files, loaded) = match found {
        Ok(None) => return Ok(None),
        Ok(Some(found)) => {
            let held = in_memory.unwrap_or_else(|| found.held().clone());
            let (position, written_ms) = (found.position(), found.written_ms());
            let is_beginning = *found.held() == held || held.history.is_prefix(position, held.end);
            let boots = found.boots().iter().filter(|_| is_beginning);
            let boots = boots.map(|&ListedBoot { boot, is_complete }| DiskBoot { boot, is_complete }).collect();
            let (keys, took_ms) = (host.engine().key_count(), host.now().ms_since(began));
            tracing::info!(%position, keys, took_ms, "the disk is loaded");
            report.update(|facts| facts.keys_loaded = keys);
            let lineage = is_beginning.then_some(duty.lineage);
            (Files::Found { found, lineage }, Input::Loaded { held, boots, written_ms })
        }
        // The data in memory may be the shard's last copy.
        Err(error) if error.io_kind().is_some() && in_memory.is_none() => return Err(error),
        Err(error) => {
            tracing::error!(%error, "the files are left as they are, and this member keeps its data in memory alone");
            if in_memory.is_none() {
                graveyard::drop_at_once(host.engine().clear());
            }
            report.update(|facts| facts.problem = Some(super::report::problem(&error)));
            (Files::Unusable, Input::Loaded { held: in_memory.unwrap_or_default(), boots: Vec::new(), written_ms: 0 })
        }
    };
    let mut keeper = Keeper::new(Arc::clone(&host), volumes, files, report);
    // The ring may have the shard go on from this disk as soon as it hears of it. By then the disk has to list this process.
    keeper.claim(duty);
    host.tell(loaded);
    Ok(Some(keeper))
}

fn fill_engine(host: &dyn Host, found: &mut Found, report: &StorageReport) -> Result<ControlFlow<()>, StoreError> {
    report.update(|facts| facts.load_bytes = (0, found.bytes()));
    let goes_on = |bytes| {
        report.update(|facts| facts.load_bytes.0 += bytes);
        if host.duty().is_some() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    let mut fill = || {
        if found.load_snapshot(host.engine(), goes_on)?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        // Without an answer everything is loaded. If the tail turns out to be replaced, that costs a full sync.
        let has_log = found.held().end > host.engine().log().end().seq;
        if let Some(history) = has_log.then(|| host.primary_history()).flatten() {
            let records = found.cut_to(&history);
            if records > 0 {
                tracing::info!(records, "the log's last records were never acknowledged, and are left out");
            }
        }
        found.load_log(host.engine(), goes_on)
    };
    // Memory stays with the heap of the thread that allocated it. When that thread ends, those that serve can use what they free of it.
    std::thread::scope(|threads| {
        let loader = std::thread::Builder::new().name("loader".into()).spawn_scoped(threads, &mut fill);
        let failed = |error| StoreError::Io { file: "the thread that loads".to_owned(), error };
        loader.map_err(failed)?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
