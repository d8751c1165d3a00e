//! The ring leader's duties: granting leases and replacing failed primaries.
//!
//! A new leader does not know which leases earlier leaders granted, so it waits until they must have expired (rule 1).

mod grants;
mod io;
mod recover;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringmaster_ring::{
    Acks, BootId, Command, EligibleDisk, Feature, FeatureLevel, Holder, LONG_LEASE, Member, MemberId, OnDataLoss,
    Position, Ring, Rule, Shard, ShardChange, ShardId, Version,
};

use self::grants::{Grants, LeaseRequest, LeaseRequests};
use self::recover::{RecoveryPlan, plan_recovery, plan_resume};
use self::watch::{FailureDetector, Timeouts};
use crate::proposals::Proposals;
use crate::time::millis;
use crate::{AskId, Mono};

pub use io::*;

/// The lease and failover state machine of one voter. Idle unless the voter is the leader.
#[derive(Debug, Default)]
pub struct LeaderCore {
    ring: Option<Arc<Ring>>,
    leadership: Option<Leadership>,
    /// Overrides [`LONG_LEASE`]: how long a primary may serve on its replicas' lease renewals without contacting the
    /// leader.
    long_lease: Option<Duration>,
    last_round: u64,
    seen_at: Mono,
}

/// The state of one term as leader. It exists once the leader has applied an entry of its own term.
#[derive(Debug)]
struct Leadership {
    since: Mono,
    requests: LeaseRequests,
    grants: Grants,
    long_lease: Duration,
    long_grants: Grants,
    watch: FailureDetector,
    /// Failovers that were proposed and whose outcome is not known yet (rule 1).
    failovers: BTreeMap<ShardId, Failover>,
    proposals: Proposals,
}

impl Leadership {
    /// Whether this change is safe although the old primary's replicas may still be renewing its lease. In a failover,
    /// the promoted replica waits until the last renewal that it gave has expired. Any other new primary gave no
    /// renewals, so the leader has to do the waiting (rules L7, L9 and L10).
    fn is_safe(&self, change: &ShardChange, ring: &Ring, id: ShardId, shard: &Shard, now: Mono) -> bool {
        let is_last_grant_over =
            |since| now.since(since) >= millis(ring.settings.lease_ms) || !Rule::LossOutwaitsLastGrant.holds();
        matches!(change, ShardChange::Failover { .. })
            || !ring.may_have_long_lease(shard)
            || !Rule::LossOutwaitsLongLease.holds()
            || self.watch.withdrawn_since(id).is_some_and(is_last_grant_over)
            || now >= self.long_grants.end(id).max(self.since.plus(self.long_lease))
    }

    /// Whether the feature level may rise now. Below `Feature::ReplicaLeases`, the ring does not record that a process
    /// has stopped renewing leases. After the rise, a shard that has lost all its processes would therefore wait for a
    /// [`LONG_LEASE`] to expire, although none was ever granted (rule L12).
    fn can_raise_level(&self, to: FeatureLevel, ring: &Ring, now: Mono) -> bool {
        let is_down = |shard: &Shard| !ring.has_live_copy(shard);
        let begins_long_leases = to.has(Feature::ReplicaLeases) && !ring.has(Feature::ReplicaLeases);
        !begins_long_leases || !ring.shards.values().any(is_down) || now.since(self.since) >= self.long_lease
    }
}

/// A change of a shard's primary that the leader has proposed, and whose outcome it has not applied yet.
#[derive(Clone, Debug)]
struct Failover {
    /// The shard version that the command is conditional on. A higher version means that the outcome is known.
    version: Version,
    command: Command,
}

impl Failover {
    /// Whether the ring shows the outcome: the command was applied, another change came first, or it names a process
    /// that is gone and so can only be refused.
    fn is_decided(&self, id: ShardId, ring: &Ring) -> bool {
        let is_announced =
            |holder: &Holder| ring.members.get(&holder.member).is_some_and(|m| m.boot() == Some(holder.boot));
        let refused = match &self.command {
            Command::Shard {
                change: ShardChange::StartEmpty { on } | ShardChange::Recover { on, .. } | ShardChange::Resume { on },
                ..
            } => !is_announced(on),
            Command::Shard { change: ShardChange::Failover { to, .. }, .. } => ring.is_superseded(*to),
            _ => false,
        };
        refused || ring.shards.get(&id).is_none_or(|shard| shard.version > self.version)
    }
}

impl LeaderCore {
    /// Overrides [`LONG_LEASE`], for simulations. The members must use the same length.
    #[must_use]
    pub fn with_long_lease(self, long_lease: Duration) -> Self {
        Self { long_lease: Some(long_lease), ..self }
    }

    /// Handles one input at time `now`, and appends the resulting actions to `out`.
    pub fn handle(&mut self, input: LeadInput, now: Mono, out: &mut Vec<LeadOutput>) {
        self.discount_pause(now);
        // Many shards send these inputs at once, so they must not trigger a pass over all shards.
        let mut is_routine = matches!(input, LeadInput::LeaseAsk { .. } | LeadInput::QuorumConfirmed { .. });
        match input {
            LeadInput::Suspected(suspicion) => {
                if let (Some(leadership), Some(ring)) = (&mut self.leadership, &self.ring) {
                    is_routine = !leadership.watch.on_suspicion(suspicion, millis(ring.settings.lease_ms), now);
                }
            }
            LeadInput::Leading => self.begin(now, out),
            LeadInput::NotLeading => self.end(out),
            LeadInput::Ring(ring) => self.on_ring(ring, now),
            LeadInput::Tick => {}
            LeadInput::LeaseAsk { route, ask, shard, epoch, holder } => {
                let Some(leadership) = &mut self.leadership else {
                    out.push(refusal(route, ask));
                    return;
                };
                leadership.watch.on_lease_request(shard, holder, now);
                leadership.requests.push(route, ask, (shard, epoch, holder), now);
                if !Rule::QuorumAfterAsk.holds() {
                    let requests = leadership.requests.take_all();
                    self.answer(requests, true, now, out);
                }
            }
            LeadInput::QuorumConfirmed { round } => self.end_round(round, true, now, out),
            LeadInput::QuorumFailed { round } => self.end_round(round, false, now, out),
            LeadInput::Probed { member, result } => {
                if let Some(leadership) = &mut self.leadership {
                    leadership.watch.on_probe(member, result, now);
                }
            }
        }
        self.confirm_quorum(now, out);
        if !is_routine {
            self.advance(now, out);
        }
    }

    /// Whether this voter is a new leader that must still wait before it promotes a replica.
    #[must_use]
    pub fn is_waiting(&self, now: Mono) -> bool {
        match (&self.leadership, &self.ring) {
            (Some(leadership), Some(ring)) => now.since(leadership.since) < millis(ring.settings.lease_ms),
            (Some(_), None) => true,
            (None, _) => false,
        }
    }

    /// The earliest time at which a primary that is known to be dead can be replaced: when the last lease on its shard
    /// expires. A tick at that moment saves clients the wait for the next regular tick.
    #[must_use]
    pub fn next_failover(&self, now: Mono) -> Option<Mono> {
        let (Some(leadership), Some(ring)) = (&self.leadership, &self.ring) else { return None };
        let Leadership { since, watch, grants, failovers, .. } = leadership;
        let lease = millis(ring.settings.lease_ms);
        let timeouts = watch.timeouts(millis(ring.settings.failover_after_ms), lease, now);
        let dead =
            ring.shards.keys().filter(|id| !failovers.contains_key(id) && watch.is_dead(**id, ring, now, timeouts));
        dead.map(|id| grants.end(*id).max(since.plus(lease))).filter(|at| *at > now).min()
    }

    /// How long this voter can do without a tick, unless it gets another input. A leader has nothing to time while the
    /// replicas monitor all primaries, but must not mistake its sleep for a pause.
    #[must_use]
    pub fn sleep_max(&self, now: Mono) -> Duration {
        let (Some(leadership), Some(ring)) = (&self.leadership, &self.ring) else { return Duration::MAX };
        let is_at_rest = leadership.proposals.is_empty() && leadership.watch.trusts_all(now);
        if is_at_rest { millis(ring.settings.failover_after_ms) / 4 } else { Duration::ZERO }
    }

    fn begin(&mut self, now: Mono, out: &mut Vec<LeadOutput>) {
        // A restart within the same Raft term counts as a new election, because the leases granted before it are no
        // longer known.
        self.end(out);
        let mut watch = FailureDetector::default();
        if let Some(ring) = &self.ring {
            watch = FailureDetector::new(millis(ring.settings.failover_after_ms), now);
            watch.on_ring(ring, now);
        }
        self.leadership = Some(Leadership {
            since: now,
            requests: LeaseRequests::default(),
            grants: Grants::default(),
            long_lease: self.long_lease.unwrap_or(LONG_LEASE),
            long_grants: Grants::default(),
            watch,
            failovers: BTreeMap::new(),
            proposals: Proposals::default(),
        });
    }

    fn end(&mut self, out: &mut Vec<LeadOutput>) {
        let Some(mut leadership) = self.leadership.take() else { return };
        for LeaseRequest { route, ask, .. } in leadership.requests.take_all() {
            out.push(refusal(route, ask));
        }
    }

    fn on_ring(&mut self, ring: Arc<Ring>, now: Mono) {
        if self.ring.as_ref().is_some_and(|known| ring.epoch <= known.epoch) {
            return;
        }
        if let Some(leadership) = &mut self.leadership {
            leadership.watch.on_ring(&ring, now);
            leadership.failovers.retain(|id, failover| !failover.is_decided(*id, &ring));
        }
        self.ring = Some(ring);
    }

    fn end_round(&mut self, round: RoundId, confirmed: bool, now: Mono, out: &mut Vec<LeadOutput>) {
        if let Some(leadership) = &mut self.leadership {
            let requests = leadership.requests.end_round(round);
            self.answer(requests, confirmed, now, out);
        }
    }

    /// Answers lease requests once a quorum has confirmed this leader or failed to (the step `lease` in the protocol).
    fn answer(&mut self, requests: Vec<LeaseRequest>, confirmed: bool, now: Mono, out: &mut Vec<LeadOutput>) {
        let waiting = self.is_waiting(now);
        let (Some(leadership), Some(ring)) = (&mut self.leadership, &self.ring) else { return };
        for LeaseRequest { route, ask, shard: id, epoch, holder, received_at, .. } in requests {
            let failing_over = leadership.failovers.contains_key(&id) && Rule::NoGrantsDuringFailover.holds();
            let is_primary = ring.shards.get(&id).is_some_and(|s| s.primary == holder && s.epoch == epoch);
            let granted = confirmed && is_primary && !failing_over;
            if granted {
                // The member's own lease timer started earlier and is shorter, so it expires before this deadline.
                leadership.grants.grant(id, holder, received_at.plus(millis(ring.settings.lease_ms)));
            }
            let is_long = granted && ring.shards.get(&id).is_some_and(|shard| ring.is_self_sufficient(shard));
            if is_long {
                leadership.long_grants.grant(id, holder, received_at.plus(leadership.long_lease));
            }
            let others_over = !waiting && leadership.grants.have_expired(id, Some(holder), now);
            let prev_over = granted && (others_over || !Rule::PreviousOverMeansAllGrants.holds());
            out.push(LeadOutput::Answer { route, ask, granted, prev_over, is_long });
        }
    }

    /// Abandons an overdue quorum check of this leader, and starts a new one for the waiting lease requests.
    fn confirm_quorum(&mut self, now: Mono, out: &mut Vec<LeadOutput>) {
        let (Some(leadership), Some(ring)) = (&mut self.leadership, &self.ring) else { return };
        let lease = millis(ring.settings.lease_ms);
        if let Some(round) = leadership.requests.overdue(now, lease) {
            for LeaseRequest { route, ask, .. } in leadership.requests.end_round(round) {
                out.push(refusal(route, ask));
            }
        }
        if let Some(round) = leadership.requests.begin_round(RoundId(self.last_round.saturating_add(1)), now) {
            self.last_round = round.0;
            out.push(LeadOutput::ConfirmQuorum { round });
        }
    }

    /// Issues the probes, failovers and feature level changes that are due.
    fn advance(&mut self, now: Mono, out: &mut Vec<LeadOutput>) {
        let Some(ring) = self.ring.clone() else { return };
        let may_promote = !self.is_waiting(now) || !Rule::NewLeaderWaits.holds();
        let Some(leadership) = &mut self.leadership else { return };
        let lease = millis(ring.settings.lease_ms);
        let timeouts = leadership.watch.timeouts(millis(ring.settings.failover_after_ms), lease, now);

        let probes = leadership.watch.due_probes(&ring, now, timeouts);
        out.extend(probes.into_iter().map(|member| LeadOutput::Probe { member }));

        for (id, shard) in &ring.shards {
            let over = leadership.grants.have_expired(*id, None, now) || !Rule::FailoverWaitsForGrants.holds();
            if may_promote
                && over
                && !leadership.failovers.contains_key(id)
                && leadership.watch.is_dead(*id, &ring, now, timeouts)
                && let Some(change) = choose_successor(&ring, *id, shard, &leadership.watch, now, timeouts)
                && leadership.is_safe(&change, &ring, *id, shard, now)
                && let Some(command) = Command::on_shard(&ring, *id, change)
            {
                leadership.failovers.insert(*id, Failover { version: shard.version, command });
            }
        }
        leadership.grants.remove_expired(now);
        leadership.long_grants.remove_expired(now);

        let mut commands: Vec<Command> =
            leadership.failovers.values().map(|failover| failover.command.clone()).collect();
        let level = next_feature_level(&ring).filter(|to| leadership.can_raise_level(*to, &ring, now));
        commands.extend(level.map(|to| Command::RaiseFeatureLevel { to }));
        leadership.proposals.update(commands, now, |command| out.push(LeadOutput::Propose(command)));
    }

    /// Extends the members' deadlines by the time for which this process was paused. Leases still expire on schedule.
    fn discount_pause(&mut self, now: Mono) {
        let gap = now.since(self.seen_at);
        self.seen_at = self.seen_at.max(now);
        let Some(ring) = &self.ring else { return };
        if let Some(leadership) = self.leadership.as_mut().filter(|_| gap > millis(ring.settings.failover_after_ms) / 2)
        {
            leadership.watch.extend_deadlines(gap);
        }
    }
}

fn refusal(route: RouteId, ask: AskId) -> LeadOutput {
    LeadOutput::Answer { route, ask, granted: false, prev_over: false, is_long: false }
}

/// Chooses how to replace a shard's dead primary, once every lease granted for the shard has expired.
fn choose_successor(
    ring: &Ring,
    id: ShardId,
    shard: &Shard,
    watch: &FailureDetector,
    now: Mono,
    timeouts: Timeouts,
) -> Option<ShardChange> {
    let in_sync: Vec<Holder> =
        shard.in_sync.iter().map(|(member, boot)| Holder { member: *member, boot: *boot }).collect();
    let without_replica = || {
        let is_alive = |disk: &EligibleDisk| watch.position(disk.holder, now, timeouts).is_some();
        let waited = watch.wait_times(id, now);
        let policy = ring.on_data_loss(id);
        let mut plan = plan_recovery(ring, id, is_alive, waited);
        if matches!(plan, RecoveryPlan::Lost) && policy == OnDataLoss::ResumeStale {
            // The value may have been chosen long after the loss, just as the offered copy missed a probe.
            let waited = |member| waited.without_copy.min(watch.since_stale_report(member, now));
            plan = plan_resume(ring, id, shard, |holder| watch.stale_position(holder, now, timeouts), waited);
        }
        match plan {
            RecoveryPlan::Recover(change) => Some(change),
            RecoveryPlan::Lost if policy != OnDataLoss::Wait => start_empty_on(ring, id, shard, watch, now, timeouts),
            RecoveryPlan::Lost | RecoveryPlan::Wait => None,
        }
    };
    if !ring.has_live_copy(shard) {
        return without_replica();
    }
    let others = || in_sync.iter().copied().filter(|holder| *holder != shard.primary && !ring.is_superseded(*holder));
    if !others().all(|holder| watch.is_probed(id, holder.member, now, timeouts)) {
        return None;
    }
    let alive = others().filter_map(|holder| Some((watch.position(holder, now, timeouts)?, holder)));
    // Rule 11: a handover is aborted in favour of the member that handed over. Otherwise the most advanced replica
    // wins, with ties going to the lowest member number. A copy whose data is known to differ from the primary's comes
    // last, unless it may have acknowledged writes that the others lack.
    let rank = |(position, holder): &(Position, Holder)| {
        let is_equal = !ring.differs(holder.member);
        let is_complete = is_equal && ring.settings.acks == Acks::InSync;
        (shard.pending_from == Some(*holder), is_complete, *position, is_equal, std::cmp::Reverse(holder.member))
    };
    let Some((_, to)) = alive.max_by_key(rank) else { return without_replica() };
    // Drop an unreachable former primary from the in-sync set, or the new primary would wait for its acknowledgements.
    let drop_former = !watch.is_responsive(id, ring, now, timeouts);
    Some(ShardChange::Failover { to, drop_former })
}

/// Chooses the member on which a shard with no copies left starts empty. It must be alive, and the former primary's
/// member is preferred.
fn start_empty_on(
    ring: &Ring,
    id: ShardId,
    shard: &Shard,
    watch: &FailureDetector,
    now: Mono,
    timeouts: Timeouts,
) -> Option<ShardChange> {
    let process = |member: &Member| -> Option<BootId> { member.boot().filter(|boot| member.gone != Some(*boot)) };
    let present = ring.members_of(id).filter_map(|(member, m)| Some(Holder { member, boot: process(m)? }));
    let alive = present.filter(|holder| watch.position(*holder, now, timeouts).is_some());
    let on = alive.min_by_key(|holder| (holder.member != shard.primary.member, holder.member))?;
    Some(ShardChange::StartEmpty { on })
}

/// The feature level that every member supports, if it is above the ring's.
fn next_feature_level(ring: &Ring) -> Option<FeatureLevel> {
    let level = |(_, member): (&MemberId, &Member)| member.present.as_ref().map(|present| present.feature_level);
    let levels: Option<Vec<FeatureLevel>> = ring.members.iter().filter(|(_, m)| m.is_active()).map(level).collect();
    levels?.into_iter().min().filter(|lowest| *lowest > ring.feature_level)
}
