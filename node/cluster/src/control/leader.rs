//! The leader's work: granting leases, detecting dead members, promoting replicas, moving votes, and broadcasting the
//! ring.
//!
//! Any voter may become the leader, so each has the leader's state machine, [`LeaderCore`]. It does nothing while its
//! member does not lead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_replica::{AskId, LeadInput, LeadOutput, LeaderCore, Probe, RouteId, Suspicion};
use ringmaster_ring::{MemberId, Ring, VoteMove, VoterId, next_vote_move, wanted_voters};
use ringmaster_runtime::env::{Env, within};
use tokio::sync::oneshot;

use super::Control;
use crate::consensus::Leadership;
use crate::peer::{LeaseRequest, ProbeReport, Response};

/// How long a lease request waits for the leader core's answer.
const LEASE_REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// How often the leader checks whether a vote should move.
const VOTE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long moving a vote may take. This includes sending the ring to the new voter.
const VOTE_MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How many times a leader tries to transfer leadership before it leaves or loses its vote.
const RESIGN_TRIES: u32 = 8;
/// How many other members probe a member that does not answer the leader.
const PROBERS: usize = 2;

/// The leader core, and the lease requests that wait for its answer.
#[derive(Debug)]
pub(super) struct LeaderState {
    core: Mutex<LeaderCore>,
    /// The term in which the core was last notified that it leads.
    term: AtomicU64,
    waiting: Mutex<PendingRequests>,
}

#[derive(Debug, Default)]
struct PendingRequests {
    next: u64,
    requests: BTreeMap<RouteId, oneshot::Sender<Response>>,
}

impl LeaderState {
    pub(super) fn new(core: LeaderCore) -> Self {
        Self { core: Mutex::new(core), term: AtomicU64::new(0), waiting: Mutex::default() }
    }
}

impl<E: Env> Control<E> {
    /// Passes Raft's leadership changes to the leader core. Exits the process if Raft stops unexpectedly.
    pub(super) async fn watch_leadership(self: Arc<Self>) {
        let mut leadership = Some(self.consensus.leadership());
        while let Some(known) = leadership {
            self.driver.resume_ticks();
            match known {
                Leadership::Leading { term } => {
                    tracing::info!(term, "this member leads the ring");
                    self.view.set_leader(Some(self.identity.member));
                    self.leader.term.store(term, Ordering::Release);
                    self.lead(LeadInput::Leading);
                    self.broadcast_ring();
                }
                Leadership::NotLeading { leader } => {
                    self.lead(LeadInput::NotLeading);
                    let ring = self.view.ring();
                    let member = leader.and_then(|voter| ring.as_ref()?.member_of_voter(voter).map(|(id, _)| id));
                    if member.is_some() {
                        self.view.set_leader(member);
                    }
                }
            }
            leadership = self.consensus.leadership_changed(known).await;
        }
        self.lead(LeadInput::NotLeading);
        if !self.is_stopping.load(Ordering::Acquire) {
            // Without Raft, this process would look healthy but take no part in the ring.
            let why = self.consensus.failure().unwrap_or_default();
            self.driver.fail(&format!("Raft ended: {why}"));
        }
    }

    pub(super) fn lead_with_ring(self: &Arc<Self>, ring: Arc<Ring>) {
        self.lead(LeadInput::Ring(ring));
        self.broadcast_ring();
    }

    /// Call this once per `period`.
    pub(super) fn lead_tick(self: &Arc<Self>, period: Duration) {
        self.lead(LeadInput::Tick);
        let now = self.env.now();
        let next = self.leader.core.lock().next_failover(now).map(|at| at.since(now));
        if let Some(pause) = next.filter(|pause| *pause < period) {
            let control = Arc::clone(self);
            self.env.spawn(async move {
                control.env.sleep(pause).await;
                control.lead(LeadInput::Tick);
            });
        }
    }

    /// How long the leader core can do without a tick.
    pub(super) fn lead_sleep_max(&self) -> Duration {
        self.leader.core.lock().sleep_max(self.env.now())
    }

    fn lead(self: &Arc<Self>, input: LeadInput) {
        let mut outputs = Vec::new();
        let now = self.env.now();
        let may_end_rest = matches!(input, LeadInput::Ring(_) | LeadInput::Suspected(_));
        self.leader.core.lock().handle(input, now, &mut outputs);
        if may_end_rest && self.lead_sleep_max().is_zero() {
            self.driver.resume_ticks();
        }
        for output in outputs {
            self.perform_lead_output(output);
        }
    }

    fn perform_lead_output(self: &Arc<Self>, output: LeadOutput) {
        let control = Arc::clone(self);
        let term = self.leader.term.load(Ordering::Acquire);
        match output {
            LeadOutput::ConfirmQuorum { round } => self.env.spawn(async move {
                match control.consensus.confirm_quorum(term).await {
                    Ok(()) => control.lead(LeadInput::QuorumConfirmed { round }),
                    Err(_) => control.lead(LeadInput::QuorumFailed { round }),
                }
            }),
            LeadOutput::Answer { route, granted, prev_over, is_long, .. } => {
                if let Some(requester) = self.leader.waiting.lock().requests.remove(&route) {
                    // The requester may have timed out.
                    let _ = requester.send(if is_long {
                        Response::LongLease { prev_over }
                    } else {
                        Response::Lease { granted, prev_over }
                    });
                }
            }
            LeadOutput::Propose(command) => self.env.spawn(async move {
                let proposed = control.consensus.propose_as_leader(term, command.clone()).await;
                tracing::info!(?command, ?proposed, "proposed as leader");
            }),
            LeadOutput::Probe { member } => self.env.spawn(async move {
                let result = control.probe_directly_and_through_others(member).await;
                control.lead(LeadInput::Probed { member, result });
            }),
        }
    }

    async fn probe_directly_and_through_others(self: &Arc<Self>, member: MemberId) -> Probe {
        let mut report = self.probe(member).await;
        if report == ProbeReport::Silent {
            // The problem may be a partition between this leader and that member, so probe through other members too.
            let ring = self.view.ring();
            let others: Vec<MemberId> = ring
                .iter()
                .flat_map(|ring| ring.members.keys().copied())
                .filter(|other| *other != member && *other != self.identity.member)
                .take(PROBERS)
                .collect();
            for other in others {
                match self.probe_through(other, member).await {
                    ProbeReport::Silent => {}
                    answer => {
                        report = answer;
                        break;
                    }
                }
            }
        }
        match report {
            ProbeReport::Alive { boot, shard_epoch, position, stale } => {
                Probe::Alive { boot, shard_epoch, position, stale }
            }
            ProbeReport::Refused => Probe::Refused,
            ProbeReport::Silent => Probe::Silent,
        }
    }

    /// Answers a primary's lease request. Returns `None` if this process does not lead.
    pub(super) async fn answer_lease(&self, ask: LeaseRequest) -> Option<Response> {
        if !self.is_leader() {
            return None;
        }
        let (answered, answer) = oneshot::channel();
        let route = {
            let mut waiting = self.leader.waiting.lock();
            waiting.next = waiting.next.wrapping_add(1);
            let route = RouteId(waiting.next);
            waiting.requests.insert(route, answered);
            route
        };
        self.lead_now(LeadInput::LeaseAsk {
            route,
            ask: AskId(route.0),
            shard: ask.shard,
            epoch: ask.epoch,
            holder: ask.holder,
        });
        let answer = within(&self.env, LEASE_REPLY_TIMEOUT, answer).await;
        self.leader.waiting.lock().requests.remove(&route);
        answer?.ok()
    }

    /// Handles a replica's report that its primary may have failed.
    pub(super) fn handle_suspicion(&self, suspicion: Suspicion) -> Response {
        self.lead_now(LeadInput::Suspected(suspicion));
        if self.is_leader() { Response::Done } else { Response::NotLeader }
    }

    /// Like [`Self::lead`], for callers that have no `Arc<Self>`.
    fn lead_now(&self, input: LeadInput) {
        if let Some(control) = self.myself.upgrade() {
            control.lead(input);
        }
    }

    /// Moves votes, one at a time, until the voters match the ring's desired set.
    pub(super) async fn move_votes(self: Arc<Self>) {
        let mut failed_resigns = 0;
        loop {
            self.env.sleep(if self.may_lead() { VOTE_CHECK_INTERVAL } else { VOTE_CHECK_INTERVAL * 4 }).await;
            if !self.is_leader() {
                continue;
            }
            // Resign before finishing a membership change that removes this leader's vote. If the leader crashed before
            // the other voters had that log entry, it could neither be elected nor vote for another.
            let others = self.consensus.next_voters().filter(|voters| !voters.contains(&self.consensus.voter()));
            if let Some(others) = others
                && self.try_resign(&others, &mut failed_resigns).await
            {
                continue;
            }
            match within(&self.env, VOTE_MOVE_TIMEOUT, self.consensus.finish_moving_vote()).await {
                Some(Ok(false)) => {}
                finished => {
                    tracing::info!(?finished, "a vote had moved by half");
                    continue;
                }
            }
            let rings = self.consensus.ring();
            let ring = rings.borrow().clone();
            let Some(ring) = ring else { continue };
            // A leaving or retired leader resigns early. An election after a timeout takes longer than a lease, so
            // clients would wait for it once this process is killed. Also, the ring lacks the new address of a retired
            // member that restarted, so the others could not send it proposals.
            if (self.is_retired(&ring) || self.is_leaving())
                && self.try_resign(&staying_voters(&ring), &mut failed_resigns).await
            {
                continue;
            }
            let reachable = self.reachable_candidates(&ring).await;
            let is_alive = |voter| self.consensus.is_alive(voter) || reachable.contains(&voter);
            let Some(step) = next_vote_move(&ring, self.consensus.voter(), is_alive) else {
                // The others cannot reach this leader, so keep trying to resign. They may still have to discover each
                // other.
                if self.is_retired(&ring)
                    && self.address_of(self.identity.member).as_ref() != Some(&self.config.address)
                {
                    failed_resigns = 0;
                }
                continue;
            };
            let (to, from) = match step {
                VoteMove::Give { to, from } => (ring.member_of_voter(to), from),
                VoteMove::Take { from } => (ring.member_of_voter(from), Some(from)),
            };
            let is_own = from == Some(self.consensus.voter());
            if is_own && self.try_resign(&wanted_voters(&ring), &mut failed_resigns).await {
                continue;
            }
            failed_resigns = 0;
            let address = to.and_then(|(_, member)| member.present.as_ref()).map(|presence| presence.address.clone());
            let address = address.unwrap_or_else(|| self.config.address.clone());
            match within(&self.env, VOTE_MOVE_TIMEOUT, self.consensus.move_vote(step, &address)).await {
                Some(Ok(())) => tracing::info!(?step, "a vote moved"),
                Some(Err(error)) => tracing::warn!(?step, %error, "a vote did not move"),
                None => tracing::warn!(?step, "a vote did not move in time"),
            }
        }
    }

    /// Tries to transfer leadership to one of `successors`. Returns whether it tried, which it does not if there is no
    /// candidate or too many attempts have failed.
    async fn try_resign(&self, successors: &BTreeSet<VoterId>, failures: &mut u32) -> bool {
        let successor = self.consensus.most_advanced(successors).filter(|_| *failures < RESIGN_TRIES);
        let Some(successor) = successor else { return false };
        if self.consensus.resign(successor).await {
            tracing::info!("this member leads the ring no more: it is to go, or its vote is");
        } else {
            *failures += 1;
        }
        true
    }

    /// The desired voters that have no vote yet and answer a probe. Raft has not contacted them, so it cannot tell
    /// whether they are alive.
    async fn reachable_candidates(&self, ring: &Ring) -> BTreeSet<VoterId> {
        let mut reachable = BTreeSet::new();
        for voter in wanted_voters(ring).difference(&ring.voters) {
            let Some((member, _)) = ring.member_of_voter(*voter) else { continue };
            if matches!(self.probe(member).await, ProbeReport::Alive { .. }) {
                reachable.insert(*voter);
            }
        }
        reachable
    }
}

/// The voters that are neither retired nor shutting down.
fn staying_voters(ring: &Ring) -> BTreeSet<VoterId> {
    let stays =
        |voter: &VoterId| ring.member_of_voter(*voter).is_some_and(|(_, member)| member.is_active() && !member.leaving);
    ring.voters.iter().copied().filter(stays).collect()
}
