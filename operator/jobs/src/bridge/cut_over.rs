//! One attempt at a cut-over, after which the cluster serves its own data. `verify/model/src/cut_over.rs` checks the order of
//! these steps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use ringmaster_plan::crd::{CANNOT_FENCE, CLIENTS_AT_SOURCE, Loss};
use ringmaster_ring::{Command, FollowRequests, FollowStage, Ring, SETTLED_AFTER, SlotRange, SourceUrl};
use ringmaster_source::Source;
use tokio::time::{sleep, timeout};

use super::fence::SourceServers;
use super::{BarrierSender, Bridge, Purpose, check, clients, inspect, millis, sink, source_loss};
use crate::backup::Failure;

/// The lag may be at most `1 / LAG_DIVISOR` of the hold, the time for which clients' requests may wait.
const LAG_DIVISOR: u64 = 4;
/// How much longer than the hold timeout the source's writes stay paused. This leaves time to fence it.
const FENCE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a source must stay unreachable to count as lost.
const SOURCE_LOST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct CutOver<'a> {
    pub(super) bridge: &'a Bridge,
    pub(super) source: &'a Source,
    pub(super) barriers: &'a BarrierSender,
    pub(super) wanted: &'a FollowRequests,
}

impl CutOver<'_> {
    /// Runs the cheap checks for a cut-over, and returns the connections to the source.
    pub(super) async fn check(&self) -> Result<SourceServers, Failure> {
        if self.bridge.has_mixed_ages() {
            return Err(Failure::new(
                "NotCaughtUp",
                "the copy's keys are of mixed ages until the new copy has finished",
            ));
        }
        let lag_max = u64::from(self.wanted.hold_ms) / LAG_DIVISOR;
        if self.bridge.lag_ms().is_none_or(|lag| lag > lag_max) {
            return Err(Failure::new("NotCaughtUp", format!("the copy is more than {lag_max} ms behind the source")));
        }
        let servers = SourceServers::connect(self.source).await?;
        self.check_allowed(self.obstacles(&servers).await?)?;
        Ok(servers)
    }

    /// Returns every obstacle that would block a cut-over unless the user allows it.
    pub(super) async fn dry_run(&self) -> Result<Vec<Failure>, Failure> {
        let servers = SourceServers::connect(self.source).await?;
        Ok(self.obstacles(&servers).await?.into_iter().chain(self.short_lived_clients(&servers).await).collect())
    }

    async fn obstacles(&self, servers: &SourceServers) -> Result<Vec<Failure>, Failure> {
        let mut found = check::run(self.bridge, self.source).await?;
        found.extend(servers.check_permissions().await.err().map(cannot_fence).transpose()?);
        if !self.wanted.ignore_clients {
            let connected = clients::list(servers).await;
            self.bridge.update_report(|report| report.clients_at_source = connected.clone().unwrap_or_default());
            found.extend(
                connected
                    .map_or_else(|error| cannot_fence(error).map(Some), |connected| Ok(still_connected(&connected)))?,
            );
        }
        if let Some(replicas) = check::format_list(&servers.unreachable) {
            self.bridge.warn(format!(
                "These replicas of the source did not answer, so their clients are unknown: {replicas}."
            ));
        }
        Ok(found)
    }

    async fn short_lived_clients(&self, servers: &SourceServers) -> Option<Failure> {
        match self.wanted.ignore_clients {
            true => None,
            false => still_connected(&clients::list_short_lived(self.source, servers).await),
        }
    }

    /// Fails with the obstacles that the user has not allowed, under the reason of the first.
    fn check_allowed(&self, obstacles: impl IntoIterator<Item = Failure>) -> Result<(), Failure> {
        let is_allowed = |reason| self.wanted.accepts(reason) || reason == CANNOT_FENCE && self.wanted.unfenced;
        let refused = obstacles.into_iter().filter(|obstacle| !is_allowed(obstacle.reason));
        let all =
            refused.reduce(|all, next| Failure::new(all.reason, format!("{}. Also: {}", all.message, next.message)));
        all.map_or(Ok(()), Err)
    }

    pub(super) async fn run(
        &self,
        servers: &SourceServers,
        verified: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        self.check_allowed(self.short_lived_clients(servers).await)?;
        let (settled, verified) = tokio::join!(self.wait_for_late_replies(), verified);
        let settled = verified.and(settled)?;
        let servers = self.check().await?;
        let ring = self.bridge.refresh_ring().await?;
        self.check_ring(&ring, &settled)?;
        self.commit(&ring, &servers, self.barriers.wait(Purpose::Exact)).await
    }

    /// Whether the user has agreed to serve the copy as it is, and the source can no longer bring it up to date.
    pub(super) async fn is_source_lost(&self) -> bool {
        let problem = self.bridge.report.borrow().problem.clone();
        match problem.as_ref().map(|problem| problem.reason.as_str()) {
            _ if !self.wanted.accepts(Loss::SourceLost.name()) => false,
            Some(source_loss::REWOUND) => true,
            // A broken connection to a running source has this reason too, so confirm it by connecting twice.
            Some("SourceUnreachable") if SourceServers::connect(self.source).await.is_err() => {
                sleep(SOURCE_LOST_TIMEOUT).await;
                SourceServers::connect(self.source).await.is_err()
            }
            _ => false,
        }
    }

    pub(super) async fn run_without_source(&self) -> Result<(), Failure> {
        self.check_complete().await?;
        let ours = inspect::summaries(self.bridge).await?;
        let durability = *self.bridge.source_durability.borrow();
        self.check_allowed(check::excess_memory(self.bridge, &ours))?;
        self.check_allowed(durability.losses(self.bridge, &ours))?;
        let ring = self.bridge.refresh_ring().await?;
        self.check_ring(&ring, &ring)?;
        let complete = async {
            // The last writes to the source's other shards arrive meanwhile, if their replication streams still run.
            sleep(Duration::from_millis(u64::from(self.wanted.hold_ms) / LAG_DIVISOR)).await;
            self.check_complete().await
        };
        self.commit(&ring, &SourceServers::default(), complete).await
    }

    async fn check_complete(&self) -> Result<(), Failure> {
        for (shard, slots) in sink::slots_by_shard(&self.bridge.ring(), &[SlotRange::ALL]) {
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
        servers: &SourceServers,
        is_current: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let client = &self.bridge.client;
        let started = Instant::now();
        let hold_timeout = Duration::from_millis(self.wanted.hold_ms.into());
        client.configure(ring, ring.settings.with_stage(FollowStage::Holding)).await?;
        let timed_out = || {
            Failure::new(
                "HoldTooShort",
                format!("the cut-over took more than {hold_timeout:?}; if that recurs, raise follow.holdSeconds"),
            )
        };
        let switched = timeout(hold_timeout, self.switch(ring, servers, hold_timeout, is_current))
            .await
            .unwrap_or_else(|_| Err(timed_out()));
        if let Err(failure) = switched {
            tracing::warn!("{failure}");
            // The cut-over may have been committed although its reply was lost. It requires the same settings version
            // as this command, so only one of the two can succeed.
            let resume =
                Command::Configure { if_version: ring.settings_version.next(), settings: ring.settings.clone() };
            if client.propose(ring, &resume).await.is_ok()
                || self.bridge.refresh_ring().await?.settings.restoring.is_some()
            {
                servers.unpause().await;
                return Err(failure);
            }
        }
        let held_ms = millis(started.elapsed());
        let is_fenced = !servers.all.is_empty() && servers.fence().await.is_ok();
        // A Ringmaster's primaries may learn of the fence a moment later than the member that has confirmed it.
        if !servers.is_ringmaster {
            servers.unpause().await;
        }
        tracing::info!(held_ms, is_fenced, "the cluster serves its own data");
        self.bridge.update_report(|report| (report.held_ms, report.is_fenced) = (Some(held_ms), is_fenced));
        Ok(())
    }

    /// Waits until no former primary can still forward a reply from the source. Returns the ring for which that is
    /// true.
    async fn wait_for_late_replies(&self) -> Result<Arc<Ring>, Failure> {
        let ring = self.bridge.refresh_ring().await?;
        if ring.epochs().values().any(|epoch| epoch.0 > 1) || ring.generation.0 > 1 {
            // A shard commits only after the lease of its former primary has ended.
            self.barriers.wait(Purpose::Exact).await?;
            sleep(SETTLED_AFTER).await;
        }
        Ok(ring)
    }

    fn check_ring(&self, ring: &Ring, settled: &Ring) -> Result<(), Failure> {
        let is_as_requested = ring.settings.following.as_ref().is_some_and(|following| {
            following.stage == FollowStage::Forwarding
                && following.wanted == *self.wanted
                && following.url.parse::<SourceUrl>().as_ref() == Ok(self.source.url())
        });
        match is_as_requested && ring.settings.restoring == Some(self.bridge.run) && ring.epochs() == settled.epochs() {
            true => Ok(()),
            false => Err(Failure::new("ClusterChanged", "a primary or spec.follow has just changed")),
        }
    }

    /// The steps that run while requests are held. `ring` is the ring from just before the hold.
    async fn switch(
        &self,
        ring: &Ring,
        servers: &SourceServers,
        hold_timeout: Duration,
        is_current: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let client = &self.bridge.client;
        let if_version = ring.settings_version.next();
        let if_epochs = ring.epochs();
        try_join_all(if_epochs.clone().into_iter().map(|(shard, epoch)| async move {
            let primary = client.primary(ring, shard)?;
            let hold = (if_version, epoch);
            // Each call waits up to a second for the primary to hold requests.
            while !client.call::<bool>(&primary, "/v1/held", &hold).await.map_err(|error| Failure::of_member(&error))? {
            }
            Ok::<(), Failure>(())
        }))
        .await?;
        self.tolerate_if_unfenced(servers.pause(hold_timeout + FENCE_TIMEOUT).await)?;
        let writes = self.tolerate_if_unfenced(servers.write_counts().await)?;
        is_current.await?;
        client.propose(ring, &Command::CutOver { if_version, if_epochs, writes }).await
    }

    /// Ignores that the source forbids a command, if the user has allowed an unfenced cut-over.
    fn tolerate_if_unfenced<T: Default>(&self, result: redis::RedisResult<T>) -> Result<T, Failure> {
        result.or_else(|error| self.check_allowed([cannot_fence(error)?]).map(|()| T::default()))
    }
}

/// Converts the source's rejection of a fencing command into a failure that stops the cut-over unless the user allowed
/// it, as with `--unfenced`. Returns `Err` for an I/O error.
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
