//! Lease renewals from replicas, called grants. A primary collects them, and a replica gives them and monitors its
//! primary. They count only while the primary also holds the long lease, which the leader issues for 90 s at a time.
//!
//! Rules L1 to L12 are in `docs/internals/leases.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{Command, Holder, Ring, Rule, Shard, ShardEpoch};

use super::follow::Stage;
use super::lease::LeaseTerms;
use super::{GrantRequest, MemberCore, Output, StreamId, Suspicion};
use crate::Mono;
use crate::time::millis;

/// A primary renews the leader's 90 s lease after 1/N of its length: every 10 s.
const RENEW_DIVISOR: u32 = 9;
/// A failed renewal is retried every second.
const RETRY_DIVISOR: u32 = 90;
/// In the last 5 s of the leader's 90 s lease, a primary that cannot reach the leader is replaced by one that can.
const RESERVE_DIVISOR: u32 = 18;

#[derive(Debug, Default)]
pub(super) struct Grants {
    /// [`Ring::is_self_sufficient`] for this shard, according to the newest ring.
    pub(super) is_self_sufficient: bool,
    /// As primary: when the lease renewal from each replica expires.
    held: BTreeMap<(ShardEpoch, Holder), Mono>,
    /// When the last lease renewal that this process gave expires.
    pub(super) given_until: Mono,
    /// When the primary was last known to be healthy, or when this replica began to watch it.
    pub(super) healthy_at: Mono,
    report_again_at: Mono,
}

impl MemberCore {
    /// Overrides [`LONG_LEASE`](ringmaster_ring::LONG_LEASE), for simulations. The leader must use the same length.
    #[must_use]
    pub fn with_long_lease(self, long_lease: Duration) -> Self {
        Self { long_lease, ..self }
    }

    /// The request for a lease renewal, which a primary sends to each replica that follows its log, at least four times
    /// per lease.
    #[must_use]
    pub fn grant_request(&self, now: Mono) -> Option<GrantRequest> {
        let (ring, shard) =
            self.own_shard().filter(|(ring, shard)| ring.has_replica_leases() && self.is_primary(shard))?;
        let is_stuck = self.needs_leader(ring, shard, now) && !self.lease.is_valid(shard.epoch, now);
        Some(GrantRequest { asked_at: now, is_stuck })
    }

    /// The next time at which a lease renewal expires or becomes overdue, or a read lease expires.
    #[must_use]
    pub fn next_deadline(&self, now: Mono) -> Option<Mono> {
        let (ring, shard) = self.own_shard()?;
        let half = millis(ring.settings.lease_ms) / 2;
        let deadline = match () {
            () if self.is_primary(shard) => self.granted_until(shard).minus(half),
            () if self.is_mine(shard) => self.grants.given_until,
            () => self.grants.healthy_at.plus(half),
        };
        self.reads.next_expiry().into_iter().chain([deadline]).filter(|deadline| *deadline > now).min()
    }

    pub(super) fn own_shard(&self) -> Option<(&Ring, &Shard)> {
        let ring = self.view.as_deref()?;
        Some((ring, ring.shards.get(&self.shard_id)?))
    }

    pub(super) fn lease_terms(&self) -> Option<LeaseTerms> {
        let length = millis(self.view.as_ref()?.settings.lease_ms);
        Some(LeaseTerms { length, long: self.long_lease, drift_ppm: self.drift_ppm })
    }

    /// Whether this process has permanently stopped giving and accepting lease renewals. It stops when it is first
    /// asked to terminate (rule L10).
    fn has_withdrawn(&self, ring: &Ring) -> bool {
        (self.termination.is_some() && Rule::LeavingEndsGrants.holds()) || ring.is_superseded(self.me)
    }

    /// The command that tells the ring that this terminating process will neither give nor accept lease renewals again.
    /// Once the process is gone, the leader can then skip waiting for the 90 s lease that it issued itself.
    pub(super) fn withdrawal_command(&self, ring: &Ring, shard: &Shard) -> Option<Command> {
        let matters = self.termination.is_some() && ring.may_have_long_lease(shard) && shard.has_in_sync(self.me);
        (matters && !shard.leases.withdrawn.contains(&self.me)).then_some(Command::EndGrants(self.me))
    }

    /// When the lease of the last epoch that this process served expires, whether it came from the leader or the
    /// replicas (rule L1).
    pub(super) fn lease_until(&self, shard: &Shard) -> Mono {
        self.progress
            .as_ref()
            .map_or(Mono::ZERO, |progress| self.lease.until(progress.epoch).max(self.granted_until(shard)))
    }

    /// The end of the lease from the replicas.
    fn granted_until(&self, shard: &Shard) -> Mono {
        let serves = self.is_primary(shard) || self.is_frozen(shard);
        let Some(progress) = self.progress.as_ref().filter(|_| serves) else { return Mono::ZERO };
        let needed = progress
            .needed(self.me, shard)
            .filter(|replica| Rule::AdditionMustGrant.holds() || shard.has_in_sync(*replica));
        let ends = needed.map(|replica| self.grants.held.get(&(progress.epoch, replica)).copied().unwrap_or_default());
        let until = if Rule::AllReplicasGrant.holds() { ends.min() } else { ends.max() }.unwrap_or_default();
        if Rule::GrantsNeedLongLease.holds() { until.min(self.lease.long_until(progress.epoch)) } else { until }
    }

    pub(super) fn on_granted(&mut self, from: Holder, epoch: ShardEpoch, asked_at: Mono, now: Mono) {
        let accepts = self.view.as_ref().is_some_and(|ring| !self.has_withdrawn(ring));
        let Some(terms) = self.lease_terms().filter(|_| accepts) else { return };
        self.grants.held.retain(|_, until| *until > now);
        let until = self.grants.held.entry((epoch, from)).or_default();
        *until = terms.end(asked_at, now).max(*until);
    }

    /// Whether the primary needs the leader to renew its lease: the replicas' renewals may soon expire, or the shard is
    /// about to need a ring commit.
    fn needs_leader(&self, ring: &Ring, shard: &Shard, now: Mono) -> bool {
        let is_steady = self.progress.as_ref().is_some_and(|progress| progress.is_steady(self.me, shard));
        let is_healthy = self.grants.is_self_sufficient && self.is_primary(shard) && is_steady;
        !is_healthy
            || !self.proposals.is_empty()
            || self.source.is_exporting()
            || self.granted_until(shard).since(now) <= millis(ring.settings.lease_ms) / 2
            || self.lease.long_until(shard.epoch).since(now) < self.long_lease / RESERVE_DIVISOR
    }

    pub(super) fn request_lease(&mut self, ring: &Ring, shard: &Shard, now: Mono, out: &mut Vec<Output>) {
        if !self.is_mine(shard) || ring.is_superseded(self.me) {
            return;
        }
        let lease = millis(ring.settings.lease_ms);
        let interval = if self.needs_leader(ring, shard, now) {
            if self.is_primary(shard) && now < self.lease_until(shard) { lease / 8 } else { lease / 16 }
        } else if self.lease.long_until(shard.epoch).since(now) + self.long_lease / RENEW_DIVISOR < self.long_lease {
            self.long_lease / RETRY_DIVISOR
        } else {
            return;
        };
        if let Some(ask) = self.lease.request(shard.epoch, now, interval) {
            out.push(Output::AskLease { ask, shard: self.shard_id, epoch: shard.epoch, holder: shard.primary });
        }
    }

    /// Renews the lease only for the primary of the newest epoch that this process knows (rule L4).
    pub(super) fn on_grant_asked(&mut self, id: StreamId, request: GrantRequest, now: Mono, out: &mut Vec<Output>) {
        let Some(stream) = self.follow.on_message(id, now).copied() else { return };
        let Some((ring, shard)) = self.own_shard() else { return };
        let to = stream.primary;
        let epoch = stream.epoch;
        if stream.stage != Stage::Following || (to, epoch) != (shard.primary, shard.epoch) {
            return;
        }
        if !self.has_withdrawn(ring) && !ring.is_superseded(to) {
            self.grants.given_until = now.plus(millis(ring.settings.lease_ms));
            out.push(Output::SendGrant { stream: id, to, epoch, asked_at: request.asked_at });
        }
        if !request.is_stuck {
            self.grants.healthy_at = now;
        }
        self.request_read_lease(now, out);
    }

    /// Reports a suspect primary to the leader, which does not monitor primaries whose leases are renewed by replicas.
    pub(super) fn watch_primary(&mut self, ring: &Ring, shard: &Shard, now: Mono, out: &mut Vec<Output>) {
        if !self.grants.is_self_sufficient || self.is_mine(shard) || !shard.has_in_sync(self.me) {
            self.grants.healthy_at = now;
            return;
        }
        let lease = millis(ring.settings.lease_ms);
        let is_suspect = self.follow.accepted().is_none() || now.since(self.grants.healthy_at) >= lease / 2;
        if is_suspect && now >= self.grants.report_again_at {
            self.grants.report_again_at = now.plus(lease / 8);
            let silent_ms = now.ms_since(self.grants.healthy_at);
            out.push(Output::Suspect(Suspicion { shard: self.shard_id, epoch: shard.epoch, silent_ms }));
        }
    }
}
