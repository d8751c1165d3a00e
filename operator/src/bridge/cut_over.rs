//! One attempt to make the cluster serve its own data. `model/src/cut_over.rs` checks the order of these steps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use ringmaster_ring::{Command, FollowRequests, FollowStage, Ring, SETTLED_AFTER, SourceUrl};
use ringmaster_source::Source;
use tokio::time::{sleep, timeout};

use super::fence::Servers;
use super::{Barriers, Bridge, clients, millis};
use crate::backup::Failure;

/// The lag may be at most this part of the hold.
const LAG_DIVISOR: u64 = 4;
/// The source stays paused this much longer than the hold may last, which leaves time to fence it.
const FENCE_WITHIN: Duration = Duration::from_secs(1);

pub(super) struct CutOver<'a> {
    pub(super) bridge: &'a Bridge,
    pub(super) source: &'a Source,
    pub(super) barriers: &'a Barriers,
    pub(super) wanted: &'a FollowRequests,
}

impl CutOver<'_> {
    /// Checks the conditions that cost little.
    pub(super) async fn check(&self) -> Result<Servers, Failure> {
        let lag_max = u64::from(self.wanted.hold_ms) / LAG_DIVISOR;
        if self.bridge.lag_ms().is_none_or(|lag| lag > lag_max) {
            return Err(Failure::new("NotCaughtUp", format!("the copy is more than {lag_max} ms behind the source")));
        }
        let servers = Servers::connect(self.source).await?;
        self.unless_unfenced(servers.check_rights().await)?;
        if !self.wanted.ignore_clients {
            let left = self.unless_unfenced(clients::list(&servers).await)?;
            self.bridge.report(|report| report.clients_at_source.clone_from(&left));
            if !left.is_empty() {
                let message = format!(
                    "applications are still connected to the source: {}. Move them, or use --ignore-clients",
                    left.join(", ")
                );
                return Err(Failure::new("ClientsAtSource", message));
            }
        }
        Ok(servers)
    }

    pub(super) async fn run(&self, verified: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
        let (settled, verified) = tokio::join!(self.settle(), verified);
        let settled = verified.and(settled)?;
        let servers = self.check().await?;
        let ring = self.bridge.fresh_ring().await?;
        self.check_ring(&ring, &settled)?;

        let (reach, began) = (&self.bridge.reach, Instant::now());
        let limit = Duration::from_millis(self.wanted.hold_ms.into());
        reach.configure(&ring, ring.settings.with_stage(FollowStage::Holding)).await?;
        let late = || {
            Failure::new(
                "HoldTooShort",
                format!("the cut-over took more than {limit:?}; if that recurs, raise follow.holdSeconds"),
            )
        };
        let switched = timeout(limit, self.switch(&ring, &servers, limit)).await.unwrap_or_else(|_| Err(late()));
        if let Err(failure) = switched {
            tracing::warn!("{failure}");
            // A commit whose answer was lost may have won. Only one of these two can.
            let resume =
                Command::Configure { if_version: ring.settings_version.next(), settings: ring.settings.clone() };
            if reach.propose(&ring, &resume).await.is_ok()
                || self.bridge.fresh_ring().await?.settings.restoring.is_some()
            {
                servers.unpause().await;
                return Err(failure);
            }
        }
        let held_ms = millis(began.elapsed());
        let is_fenced = servers.fence().await.is_ok();
        servers.unpause().await;
        tracing::info!(held_ms, is_fenced, "the cluster serves its own data");
        self.bridge.report(|report| (report.held_ms, report.is_fenced) = (Some(held_ms), is_fenced));
        Ok(())
    }

    /// Waits until no former primary can pass on a reply of the source. Returns the ring in which that holds.
    async fn settle(&self) -> Result<Arc<Ring>, Failure> {
        let ring = self.bridge.fresh_ring().await?;
        if ring.epochs().values().any(|epoch| epoch.0 > 1) || ring.generation.0 > 1 {
            // A shard commits only after the lease of its former primary has ended.
            self.barriers.reach(true).await?;
            sleep(SETTLED_AFTER).await;
        }
        Ok(ring)
    }

    fn check_ring(&self, ring: &Ring, settled: &Ring) -> Result<(), Failure> {
        let is_as_asked = ring.settings.following.as_ref().is_some_and(|following| {
            following.stage == FollowStage::Forwarding
                && following.wanted == *self.wanted
                && following.url.parse::<SourceUrl>().as_ref() == Ok(self.source.url())
        });
        match is_as_asked && ring.settings.restoring == Some(self.bridge.run) && ring.epochs() == settled.epochs() {
            true => Ok(()),
            false => Err(Failure::new("ClusterChanged", "a primary or spec.follow has just changed")),
        }
    }

    /// The steps during the hold. `ring` is from just before it.
    async fn switch(&self, ring: &Ring, servers: &Servers, limit: Duration) -> Result<(), Failure> {
        let (reach, if_version, if_epochs) = (&self.bridge.reach, ring.settings_version.next(), ring.epochs());
        try_join_all(if_epochs.clone().into_iter().map(|(shard, epoch)| async move {
            let (primary, hold) = (reach.primary(ring, shard)?, (if_version, epoch));
            // Each call waits for a second.
            while !reach
                .members
                .call::<bool>(&primary, &reach.token, "/v1/held", &hold)
                .await
                .map_err(|error| Failure::of_member(&error))?
            {}
            Ok::<(), Failure>(())
        }))
        .await?;
        self.unless_unfenced(servers.pause(limit + FENCE_WITHIN).await)?;
        let writes = self.unless_unfenced(servers.writes().await)?;
        self.barriers.reach(true).await?;
        reach.propose(ring, &Command::CutOver { if_version, if_epochs, writes }).await
    }

    /// Tolerates a command that the source forbids, if the user has agreed to that.
    fn unless_unfenced<T: Default>(&self, result: redis::RedisResult<T>) -> Result<T, Failure> {
        match result {
            Err(error) if error.is_io_error() => Err(error.into()),
            Err(error) if !self.wanted.unfenced => Err(Failure::new(
                "CannotFence",
                format!(
                    "the source refuses a command that fences it ({error}). Make sure that no application writes to it, and use --unfenced"
                ),
            )),
            result => Ok(result.unwrap_or_default()),
        }
    }
}
