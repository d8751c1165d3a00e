//! Follows a source that forbids PSYNC, or another Ringmaster, with the commands of an ordinary client.
//!
//! It subscribes to keyspace notifications, scans all keys, and copies each key again when a notification names it.
//! Writes that send no notification are detected from the source's statistics: see [`silent_writes`].

mod copier;
mod probe;
mod silent_writes;
mod subscription;
mod writer;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use copier::Copier;
use futures::future::try_join_all;
use ringmaster_engine::Library;
use ringmaster_replay::compile;
use ringmaster_ring::{BridgePhase, FollowStage};
use ringmaster_source::{Source, SourceTopology};
use tokio::time::{sleep, timeout};

use super::loader::blocking;
use super::{BarrierRequests, Bridge, POLL_INTERVAL, Purpose};
use crate::backup::Failure;

/// The failure reason when an application has flushed or swapped a database. The copy restarts immediately.
const FLUSHED: &str = "SourceFlushed";
/// The failure reason when keyspace notifications are off or incomplete.
const NO_NOTIFICATIONS: &str = "NotificationsOff";
/// All changes to a key within this interval are coalesced into one copy.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
const DISCOVER_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn follow(bridge: &Arc<Bridge>, source: &Arc<Source>, barriers: &mut BarrierRequests) -> Failure {
    loop {
        let Err(failure) = attempt(bridge, source, barriers).await;
        if failure.reason != FLUSHED {
            return failure;
        }
        tracing::info!("{}", failure.message);
        bridge.update_report(|report| (report.phase, report.lag_ms) = (BridgePhase::Copying, None));
    }
}

async fn attempt(bridge: &Arc<Bridge>, source: &Source, barriers: &mut BarrierRequests) -> Result<Infallible, Failure> {
    // A cut-over in progress may rely on the previous attempt's confirmation that all source writes were copied.
    // Copying again gives up that position, so wait until primaries forward requests to the source again.
    while bridge.refresh_ring().await?.settings.stage().is_some_and(|stage| *stage != FollowStage::Forwarding) {
        sleep(POLL_INTERVAL).await;
    }
    let topology = &source.discover().await?;
    let copiers = try_join_all(topology.shards.iter().map(|shard| Copier::open(bridge, source, shard))).await?;
    let mut follower = Follower { bridge, source, topology, copiers, libraries: None };
    let work = async {
        follower.copy_all().await?;
        loop {
            follower.step(barriers).await?;
        }
    };
    tokio::select! {
        failed = work => failed,
        changed = watch_topology(source, topology) => changed,
    }
}

struct Follower<'a> {
    bridge: &'a Bridge,
    source: &'a Source,
    topology: &'a SourceTopology,
    copiers: Vec<Copier>,
    /// The code of the function libraries that our shards have, by name.
    libraries: Option<BTreeMap<String, Vec<u8>>>,
}

impl Follower<'_> {
    async fn copy_all(&mut self) -> Result<(), Failure> {
        self.bridge.update_report(|report| {
            (report.phase, report.keys_done, report.bytes_done, report.bytes_total) = (BridgePhase::Copying, 0, 0, 0);
            report.keys_total = self.copiers.iter().map(|copier| copier.writer.source_info.keys()).sum();
        });
        try_join_all(self.copiers.iter_mut().map(|copier| copier.writer.begin(self.bridge, &copier.server))).await?;
        self.copy_libraries().await?;
        while try_join_all(self.copiers.iter_mut().map(Copier::copy_page)).await?.contains(&true) {}
        try_join_all(self.copiers.iter_mut().map(Copier::end_scan)).await?;
        while try_join_all(self.copiers.iter_mut().map(Copier::delete_page)).await?.contains(&true) {}
        try_join_all(self.copiers.iter_mut().map(|copier| copier.writer.mark_complete())).await?;
        self.bridge.set_mixed_ages(false);
        self.bridge.update_report(|report| report.phase = BridgePhase::Following);
        Ok(())
    }

    /// Copies the changed keys, and then answers the barriers that arrived before this step.
    async fn step(&mut self, requests: &mut BarrierRequests) -> Result<(), Failure> {
        let mut barriers = Vec::new();
        drop(timeout(BATCH_INTERVAL, requests.recv_many(&mut barriers, usize::MAX)).await);
        barriers.retain(|barrier| !barrier.reached.is_closed());
        if barriers.is_empty() {
            return try_join_all(self.copiers.iter_mut().map(|copier| copier.copy_changes(false))).await.map(drop);
        }
        for (copier, shard) in self.copiers.iter_mut().zip(&self.topology.shards) {
            let repairs = barriers.iter().flat_map(|barrier| &barrier.repairs);
            copier.stale.extend(repairs.filter(|key| shard.has_key(&key.name)).cloned());
        }
        let purpose = barriers.iter().map(|barrier| barrier.purpose).fold(Purpose::Lag, Purpose::max);
        let caught_up = try_join_all(self.copiers.iter_mut().map(|copier| copier.catch_up(purpose >= Purpose::Wait)));
        if purpose == Purpose::Exact {
            let (caught_up, current) = tokio::join!(caught_up, self.source.discover());
            caught_up?;
            // If the Sentinels are unreachable, drop only these barriers and keep the copy.
            let Ok(current) = current else { return Ok(()) };
            check_topology(self.topology, &current)?;
            self.copy_libraries().await?;
        } else {
            caught_up.await?;
        }
        barriers.into_iter().for_each(|barrier| barrier.reached.send(()).unwrap_or_default());
        Ok(())
    }

    async fn copy_libraries(&mut self) -> Result<(), Failure> {
        let found = try_join_all(self.copiers.iter().map(|copier| copier.server.libraries())).await?;
        if found.contains(&None) {
            self.bridge.warn("The source forbids FUNCTION LIST: load your function libraries here yourself.".into());
        }
        let all: BTreeMap<_, _> = found.into_iter().flatten().flatten().collect();
        if self.libraries.as_ref() != Some(&all) {
            self.libraries = Some(all.clone());
            let compiled: Vec<Library> =
                blocking(move || all.values().map(|code| Ok(compile(code)?)).collect()).await?;
            try_join_all(self.copiers.iter_mut().map(|copier| copier.writer.set_libraries(&compiled))).await?;
        }
        Ok(())
    }
}

async fn watch_topology(source: &Source, followed: &SourceTopology) -> Result<Infallible, Failure> {
    loop {
        sleep(DISCOVER_INTERVAL).await;
        if let Ok(current) = source.discover().await {
            check_topology(followed, &current)?;
        }
    }
}

fn check_topology(followed: &SourceTopology, current: &SourceTopology) -> Result<(), Failure> {
    let [followed, current] =
        [followed, current].map(|one| one.shards.iter().map(|shard| (&shard.primary, &shard.slots)));
    match followed.eq(current) {
        true => Ok(()),
        false => Err(Failure::new("SourceChanged", "the source has failed over or resharded, so the copy starts over")),
    }
}
