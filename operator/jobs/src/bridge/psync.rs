//! Follows a source as its replica, with one replication stream for each of its shards.
//!
//! ```text
//! connection ─ spool ─┬─ copy (the RDB file) ──┬─ sinks ─▶ our primaries
//!                     └─ router (commands) ────┘
//! ```
//!
//! This file starts and replaces the streams as the source's topology changes. Each stream retries by itself, so a
//! failover in one source shard does not make the others overrun their backlogs.

mod barrier;
mod connection;
mod copy;
mod repair;
mod replay;
mod spool;
mod stream;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use ringmaster_ring::{BridgePhase, SlotRange};
use ringmaster_source::{Source, SourceTopology};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};

pub(super) use self::replay::Replay;
use self::stream::ReplicationStream;
use super::sink::ProblemGuard;
use super::{BarrierRequests, Bridge};
use crate::backup::Failure;

const DISCOVER_INTERVAL: Duration = Duration::from_secs(1);

/// The state that all streams share.
struct Follower {
    bridge: Arc<Bridge>,
    source: Arc<Source>,
    /// Notified when a stream starts or stops following.
    changed: Notify,
    /// The slots whose full copies are included in the report's progress.
    counted_slots: Mutex<Vec<SlotRange>>,
}

#[derive(Default)]
struct Streams {
    running: Vec<(Arc<ReplicationStream>, AbortHandle)>,
    tasks: JoinSet<Failure>,
}

/// Follows the source, and returns the failure that ended it. While the cluster follows a source, problems go into the
/// report instead, and this returns only if the source is unreachable from the start or forbids `PSYNC`. In a one-time
/// import it returns on any failure.
pub(super) async fn follow(bridge: &Arc<Bridge>, source: &Arc<Source>, barriers: &mut BarrierRequests) -> Failure {
    let (changed, counted_slots) = Default::default();
    let follower =
        Arc::new(Follower { bridge: Arc::clone(bridge), source: Arc::clone(source), changed, counted_slots });
    let mut topologies = Box::pin(futures::stream::unfold(Duration::ZERO, |pause| async move {
        tokio::time::sleep(pause).await;
        Some((source.discover().await, DISCOVER_INTERVAL))
    }));
    let mut streams = Streams::default();
    let mut answers = JoinSet::new();
    let mut problem_guard = ProblemGuard::new(bridge);
    loop {
        tokio::select! {
            Some(topology) = topologies.next() => match topology {
                Ok(topology) => streams.reconcile(&follower, &topology),
                Err(error) if streams.running.is_empty() => return error.into(),
                Err(error) => tracing::debug!(%error, "failed to read the source's topology"),
            },
            Some(ended) = streams.tasks.join_next() => match ended {
                Ok(failure) => return failure,
                Err(error) if error.is_cancelled() => {}
                Err(error) => return task_failure(error),
            },
            Some(request) = barriers.recv() => if streams.are_following() {
                answers.spawn(barrier::answer(Arc::clone(&follower), streams.all().cloned().collect(), request));
            },
            Some(_) = answers.join_next() => {}
            () = follower.changed.notified() => {}
        }
        problem_guard.set(streams.all().find_map(|stream| stream.status.borrow().problem.clone()));
        if streams.are_following() && bridge.report.borrow().phase != BridgePhase::Following {
            bridge.set_mixed_ages(false);
            bridge.update_report(|report| report.phase = BridgePhase::Following);
        }
    }
}

impl Streams {
    fn all(&self) -> impl Iterator<Item = &Arc<ReplicationStream>> {
        self.running.iter().map(|(stream, _)| stream)
    }

    fn are_following(&self) -> bool {
        !self.running.is_empty() && self.all().all(|stream| stream.status.borrow().committed.is_some())
    }

    fn reconcile(&mut self, follower: &Arc<Follower>, topology: &SourceTopology) {
        let outdated =
            self.running.extract_if(.., |(stream, _)| !topology.shards.iter().any(|shard| stream.is_for(shard)));
        outdated.for_each(|(_, task)| task.abort());
        for shard in &topology.shards {
            if !self.all().any(|stream| stream.is_for(shard)) {
                let stream = Arc::new(ReplicationStream::new(Arc::clone(follower), topology, shard.clone()));
                self.running.push((Arc::clone(&stream), self.tasks.spawn(stream.run())));
            }
        }
    }
}

fn task_failure(error: tokio::task::JoinError) -> Failure {
    Failure::new("BridgeFailed", error.to_string())
}
