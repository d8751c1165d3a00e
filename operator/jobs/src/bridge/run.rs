//! One run of the bridge. It fences earlier runs, performs its task, and meanwhile sends reports to the primaries.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ringmaster_plan::backups::JobStats;
use ringmaster_ring::{BridgePhase, FollowStage, Ring, Settings, SourceKind};
use ringmaster_source::Source;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::durability::Durability;
use super::{Bridge, Origin, POLL_INTERVAL, Task, files, following, memcached};
use crate::backup::{Failure, RingClient, check_fits, with_retries};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Returns once the cluster serves its own data and, if it has followed a source, `spec.follow` is removed.
pub(crate) async fn run(client: Arc<RingClient>, task: Task) -> Result<JobStats, Failure> {
    let ring = with_retries(|_| begin(&client)).await?;
    let run = ring.settings.restoring.unwrap_or(u32::MAX);
    let (report, warnings) = Default::default();
    let source_durability = watch::Sender::new(Durability::OF_A_CACHE);
    let bridge =
        Arc::new(Bridge { client, task, run, ring: watch::Sender::new(ring), report, warnings, source_durability });
    tokio::select! {
        done = run_task(&bridge) => done?,
        superseded = poll_ring(&bridge) => return Err(superseded),
        never = send_reports(&bridge) => match never {},
    }
    let report = bridge.report.borrow();
    Ok(JobStats {
        bytes: report.bytes_done,
        keys: report.keys_done,
        warning: report.warnings.join(" "),
        ..JobStats::default()
    })
}

/// Increments the run number in the ring, and ends any hold on requests that an earlier run has left.
async fn begin(client: &RingClient) -> Result<Arc<Ring>, Failure> {
    let ring = client.ring().await?;
    let Some(last) = ring.settings.restoring else { return Ok(ring) };
    let restoring = Some(last.saturating_add(1));
    client.configure(&ring, Settings { restoring, ..ring.settings.with_stage(FollowStage::Forwarding) }).await?;
    let ring = Some(client.ring().await?).filter(|ring| ring.settings.restoring == restoring);
    ring.ok_or_else(|| Failure::of_member(&"the members have not registered this run yet"))
}

async fn run_task(bridge: &Arc<Bridge>) -> Result<(), Failure> {
    let ring = bridge.ring();
    match &bridge.task.origin {
        Origin::Server(url, secret) if ring.settings.following.is_some() => {
            following::follow(bridge, &Arc::new(Source::new(url.clone(), secret.clone()))).await;
            Ok(())
        }
        _ => with_retries(|_| copy_once(bridge)).await,
    }
}

async fn copy_once(bridge: &Arc<Bridge>) -> Result<(), Failure> {
    let before = bridge.refresh_ring().await?;
    match &bridge.task.origin {
        _ if before.settings.restoring.is_none() => return Ok(()),
        Origin::Local(_) | Origin::Bucket(..) => files::import(bridge).await?,
        Origin::Server(url, _) if url.kind == SourceKind::Memcached => memcached::warm(bridge, url).await?,
        Origin::Server(url, secret) => {
            following::import_once(bridge, &Arc::new(Source::new(url.clone(), secret.clone()))).await?
        }
    }
    match with_retries(|_| start_serving(bridge, &before)).await? {
        true => Ok(()),
        false => Err(Failure::of_member(&"a shard lost its data during the copy")),
    }
}

/// Lets the cluster serve. Returns false instead if a shard has lost data since `before`.
async fn start_serving(bridge: &Bridge, before: &Ring) -> Result<bool, Failure> {
    let ring = bridge.refresh_ring().await?;
    let losses = |ring: &Ring| (ring.generation, ring.shards.values().map(|shard| shard.losses).sum::<u32>());
    match ring.settings.restoring {
        None => {}
        Some(run) if run != bridge.run => return Err(superseded()),
        Some(_) if losses(&ring) != losses(before) => return Ok(false),
        Some(_) => {
            check_fits(&bridge.client, &ring, |_| false).await?;
            bridge.client.configure(&ring, Settings { restoring: None, ..ring.settings.clone() }).await?;
        }
    }
    bridge.update_report(|report| report.phase = BridgePhase::Done);
    send_report(bridge).await;
    Ok(true)
}

fn superseded() -> Failure {
    Failure::new("Superseded", "another bridge has taken over, or the ring was formed anew")
}

/// Refreshes the ring, and returns when this run must exit. A new ring has a new token, which only a restarted process
/// reads.
async fn poll_ring(bridge: &Bridge) -> Failure {
    loop {
        sleep(POLL_INTERVAL).await;
        match with_retries(|_| bridge.refresh_ring()).await {
            Ok(ring) if ring.settings.restoring.is_some_and(|run| run != bridge.run) => return superseded(),
            Ok(_) => {}
            Err(failure) => return failure,
        }
    }
}

async fn send_reports(bridge: &Bridge) -> Infallible {
    let mut changes = bridge.report.subscribe();
    loop {
        send_report(bridge).await;
        sleep(POLL_INTERVAL).await;
        drop(timeout(REPORT_INTERVAL - POLL_INTERVAL, changes.changed()).await);
    }
}

/// Errors are ignored: a primary that misses a report gets the next one.
async fn send_report(bridge: &Bridge) {
    let client = &bridge.client;
    let ring = bridge.ring();
    let report = bridge.report.borrow().clone();
    let primaries: Vec<_> = ring.shards.keys().filter_map(|shard| client.primary(&ring, *shard).ok()).collect();
    let sent = primaries.iter().map(|primary| client.call::<()>(primary, "/v1/bridge", &report));
    drop(timeout(REPORT_INTERVAL, join_all(sent)).await);
}
