//! One attempt at a cut-over, after which the cluster serves its own data. `model/src/cut_over.rs` checks the order of
//! these steps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use ringmaster_plan::crd::Loss;
use ringmaster_ring::{Command, FollowRequests, FollowStage, Ring, SETTLED_AFTER, SlotRange, SourceUrl};
use ringmaster_source::Source;
use tokio::time::{sleep, timeout};

use super::fence::Servers;
use super::{Barriers, Bridge, check, clients, empty, inspect, millis, sink};
use crate::backup::Failure;
use crate::migration::{CANNOT_FENCE, CLIENTS_AT_SOURCE};

/// The lag may be at most `1 / LAG_DIVISOR` of the hold, the time for which clients' requests may wait.
const LAG_DIVISOR: u64 = 4;
/// How much longer than the hold timeout the source's writes stay paused. This leaves time to fence it.
const FENCE_WITHIN: Duration = Duration::from_secs(1);
/// How long a source must stay unreachable to count as lost.
const LOST_AFTER: Duration = Duration::from_secs(3);

pub(super) struct CutOver<'a> {
    pub(super) bridge: &'a Bridge,
    pub(super) source: &'a Source,
    pub(super) barriers: &'a Barriers,
    pub(super) wanted: &'a FollowRequests,
}

impl CutOver<'_> {
    /// Runs the cheap checks for a cut-over, and returns the connections to the source.
    pub(super) async fn check(&self) -> Result<Servers, Failure> {
        let lag_max = u64::from(self.wanted.hold_ms) / LAG_DIVISOR;
        if self.bridge.lag_ms().is_none_or(|lag| lag > lag_max) {
            return Err(Failure::new("NotCaughtUp", format!("the copy is more than {lag_max} ms behind the source")));
        }
        let servers = Servers::connect(self.source).await?;
        self.refuse(self.obstacles(&servers).await?)?;
        Ok(servers)
    }

    /// Returns every obstacle that would block a cut-over unless the user allows it.
    pub(super) async fn dry_run(&self) -> Result<Vec<Failure>, Failure> {
        let servers = Servers::connect(self.source).await?;
        Ok(self.obstacles(&servers).await?.into_iter().chain(self.brief_clients(&servers).await).collect())
    }

    async fn obstacles(&self, servers: &Servers) -> Result<Vec<Failure>, Failure> {
        let mut found = check::run(self.bridge, self.source).await?;
        found.extend(servers.check_rights().await.err().map(cannot_fence).transpose()?);
        if !self.wanted.ignore_clients {
            let left = clients::list(servers).await;
            self.bridge.report(|report| report.clients_at_source = left.clone().unwrap_or_default());
            found.extend(left.map_or_else(|error| cannot_fence(error).map(Some), |left| Ok(still_connected(&left)))?);
        }
        if let Some(replicas) = check::listed(&servers.silent) {
            self.bridge.warn(format!(
                "These replicas of the source did not answer, so their clients are unknown: {replicas}."
            ));
        }
        Ok(found)
    }

    async fn brief_clients(&self, servers: &Servers) -> Option<Failure> {
        match self.wanted.ignore_clients {
            true => None,
            false => still_connected(&clients::list_brief(self.source, servers).await),
        }
    }

    /// Fails with the first obstacle that the user has not allowed.
    fn refuse(&self, obstacles: impl IntoIterator<Item = Failure>) -> Result<(), Failure> {
        let is_allowed = |reason| self.wanted.accepts(reason) || reason == CANNOT_FENCE && self.wanted.unfenced;
        obstacles.into_iter().find(|obstacle| !is_allowed(obstacle.reason)).map_or(Ok(()), Err)
    }

    pub(super) async fn run(
        &self,
        servers: &Servers,
        verified: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        self.refuse(self.brief_clients(servers).await)?;
        let (settled, verified) = tokio::join!(self.settle(), verified);
        let settled = verified.and(settled)?;
        let servers = self.check().await?;
        let ring = self.bridge.fresh_ring().await?;
        self.check_ring(&ring, &settled)?;
        self.commit(&ring, &servers, self.barriers.reach(true)).await
    }

    /// Whether the user has agreed to serve the copy as it is, and the source can no longer bring it up to date.
    pub(super) async fn is_source_lost(&self) -> bool {
        let problem = self.bridge.report.borrow().problem.clone();
        match problem.as_ref().map(|problem| problem.reason.as_str()) {
            _ if !self.wanted.accepts(Loss::SourceLost.name()) => false,
            Some(empty::EMPTY | empty::REWOUND) => true,
            // A broken connection to a running source has this reason too, so confirm it by connecting twice.
            Some("SourceUnreachable") if Servers::connect(self.source).await.is_err() => {
                sleep(LOST_AFTER).await;
                Servers::connect(self.source).await.is_err()
            }
            _ => false,
        }
    }

    pub(super) async fn run_without_source(&self) -> Result<(), Failure> {
        self.refuse(check::excess(self.bridge, &inspect::summaries(self.bridge).await?))?;
        self.check_complete().await?;
        let ring = self.bridge.fresh_ring().await?;
        self.check_ring(&ring, &ring)?;
        let complete = async {
            // The last writes to the source's other shards arrive meanwhile, if their replication streams still run.
            sleep(Duration::from_millis(u64::from(self.wanted.hold_ms) / LAG_DIVISOR)).await;
            self.check_complete().await
        };
        self.commit(&ring, &Servers::default(), complete).await
    }

    async fn check_complete(&self) -> Result<(), Failure> {
        for (shard, slots) in sink::parts(&self.bridge.ring(), &[SlotRange::ALL]) {
            if !sink::has_copy(self.bridge, shard, slots, |at| at.slots.clone()).await? {
                let message =
                    format!("shard {shard} has no complete copy. To save what it has, run export --source-lost");
                return Err(Failure::new("CopyIncomplete", message));
            }
        }
        Ok(())
    }

    /// Holds clients' requests, and cuts over once `is_current` has confirmed that the copy has every write that it
    /// will get.
    async fn commit(
        &self,
        ring: &Ring,
        servers: &Servers,
        is_current: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let (reach, began) = (&self.bridge.reach, Instant::now());
        let limit = Duration::from_millis(self.wanted.hold_ms.into());
        reach.configure(ring, ring.settings.with_stage(FollowStage::Holding)).await?;
        let late = || {
            Failure::new(
                "HoldTooShort",
                format!("the cut-over took more than {limit:?}; if that recurs, raise follow.holdSeconds"),
            )
        };
        let switched =
            timeout(limit, self.switch(ring, servers, limit, is_current)).await.unwrap_or_else(|_| Err(late()));
        if let Err(failure) = switched {
            tracing::warn!("{failure}");
            // The cut-over may have been committed although its reply was lost. It requires the same settings version
            // as this command, so only one of the two can succeed.
            let resume =
                Command::Configure { if_version: ring.settings_version.next(), settings: ring.settings.clone() };
            if reach.propose(ring, &resume).await.is_ok()
                || self.bridge.fresh_ring().await?.settings.restoring.is_some()
            {
                servers.unpause().await;
                return Err(failure);
            }
        }
        let held_ms = millis(began.elapsed());
        let is_fenced = !servers.all.is_empty() && servers.fence().await.is_ok();
        // A Ringmaster's primaries may learn of the fence a moment later than the member that has confirmed it.
        if !servers.is_ringmaster {
            servers.unpause().await;
        }
        tracing::info!(held_ms, is_fenced, "the cluster serves its own data");
        self.bridge.report(|report| (report.held_ms, report.is_fenced) = (Some(held_ms), is_fenced));
        Ok(())
    }

    /// Waits until no former primary can still forward a reply from the source. Returns the ring for which that is
    /// true.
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

    /// The steps that run while requests are held. `ring` is the ring from just before the hold.
    async fn switch(
        &self,
        ring: &Ring,
        servers: &Servers,
        limit: Duration,
        is_current: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let (reach, if_version, if_epochs) = (&self.bridge.reach, ring.settings_version.next(), ring.epochs());
        try_join_all(if_epochs.clone().into_iter().map(|(shard, epoch)| async move {
            let (primary, hold) = (reach.primary(ring, shard)?, (if_version, epoch));
            // Each call waits up to a second for the primary to hold requests.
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
        is_current.await?;
        reach.propose(ring, &Command::CutOver { if_version, if_epochs, writes }).await
    }

    /// Ignores that the source forbids a command, if the user has allowed an unfenced cut-over.
    fn unless_unfenced<T: Default>(&self, result: redis::RedisResult<T>) -> Result<T, Failure> {
        result.or_else(|error| self.refuse([cannot_fence(error)?]).map(|()| T::default()))
    }
}

/// Converts a rejected fencing command into an obstacle. Returns `Err` if the source did not respond at all.
fn cannot_fence(error: redis::RedisError) -> Result<Failure, Failure> {
    let message = format!(
        "the source refuses a command that fences it ({error}). Make sure that no application writes to it, and use --unfenced"
    );
    if error.is_io_error() { Err(error.into()) } else { Ok(Failure::new(CANNOT_FENCE, message)) }
}

fn still_connected(clients: &[String]) -> Option<Failure> {
    let list = clients.join(", ");
    let message = format!("applications are still connected to the source: {list}. Move them, or use --ignore-clients");
    (!clients.is_empty()).then(|| Failure::new(CLIENTS_AT_SOURCE, message))
}
