//! Routes requests to the ring's leader, trying the last known leader first and then each voter.

use std::sync::Arc;
use std::time::Duration;

use ringmaster_ring::{Address, Command, MemberId, Presence, Ring, RingEpoch};
use ringmaster_runtime::env::Env;

use super::Control;
use crate::consensus::{ConsensusError, Leadership};
use crate::peer::{ProposalOutcome, Request, Response};

/// How long a request to the ring's leader may take.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a proposal keeps trying to reach a leader.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A member's address as discovered through the seeds.
#[derive(Debug)]
pub(super) struct DiscoveredAddress {
    /// The member's entry in the ring at the time of discovery. Once that entry changes, the ring takes precedence.
    announced: Presence,
    address: Address,
}

impl<E: Env> Control<E> {
    /// Whether this process believes that it is the leader.
    pub(super) fn is_leader(&self) -> bool {
        matches!(self.consensus.leadership(), Leadership::Leading { .. })
    }

    /// The member that leads the ring, as far as this one knows.
    pub fn ring_leader(&self) -> Option<MemberId> {
        match self.consensus.leadership() {
            Leadership::Leading { .. } => Some(self.identity.member),
            Leadership::NotLeading { leader } => {
                let ring = self.view.ring()?;
                // A member that has lost its vote gets no more Raft messages, so its Raft node keeps reporting an
                // outdated leader.
                let leader = leader.filter(|_| self.votes_in(&ring)).and_then(|voter| ring.member_of_voter(voter));
                leader.map(|(id, _)| id).or_else(|| self.view.leader())
            }
        }
    }

    /// Whether this process is a voter, or has no ring yet and may be asked to form one.
    pub(super) fn may_lead(&self) -> bool {
        self.view.ring().is_none() || self.has_vote()
    }

    /// Whether this process is a voter according to the ring or, since that may be missing or outdated, to its own log.
    pub(super) fn has_vote(&self) -> bool {
        !self.consensus.is_learner() || self.view.ring().is_some_and(|ring| self.votes_in(&ring))
    }

    fn votes_in(&self, ring: &Ring) -> bool {
        ring.voters.contains(&self.consensus.voter())
    }

    /// The ring versions after `epoch` that this process applied as a voter.
    pub fn rings_after(&self, epoch: RingEpoch) -> Vec<Arc<Ring>> {
        self.consensus.rings_after(epoch)
    }

    /// Whether a leader is known, from this process's Raft node if it votes, and otherwise from other members.
    pub(crate) fn is_leader_known(&self) -> bool {
        match self.consensus.leadership() {
            Leadership::Leading { .. } => true,
            Leadership::NotLeading { leader } => {
                let votes = self.view.ring().is_some_and(|ring| self.votes_in(&ring));
                if votes {
                    leader.is_some() && self.consensus.has_leader_contact()
                } else {
                    self.view.leader().is_some()
                }
            }
        }
    }

    /// Proposes a command without retrying. The caller proposes it again if it is still needed.
    pub(super) async fn propose_once(&self, command: Command) -> Option<ProposalOutcome> {
        if self.is_leader() {
            return self.consensus.propose(command).await.ok();
        }
        match self.ask_leader(&Request::Propose(command)).await {
            Some(Response::Proposed(proposed)) => Some(proposed),
            _ => None,
        }
    }

    /// Sends a request to the leader, trying each candidate. Returns `None` if no member answered as the leader.
    pub(super) async fn ask_leader(&self, request: &Request) -> Option<Response> {
        let mut refused = None;
        for member in self.leader_candidates() {
            let Some(address) = self.newest_address_of(member) else { continue };
            match self.peers.call(&address, request, CALL_TIMEOUT).await {
                Ok(Response::NotLeader) => {}
                // A deposed leader that has not noticed yet also refuses, so try the other candidates.
                Ok(answer @ Response::Lease { granted: false, .. }) => {
                    self.catch_up_with(address);
                    refused = Some(answer);
                }
                Ok(answer) => {
                    self.view.set_leader(Some(member));
                    return Some(answer);
                }
                // The member may have executed the request. Retrying elsewhere is harmless: commands are conditional on
                // versions, and a lease request only changes a time.
                Err(_) => {
                    if self.view.leader() == Some(member) {
                        self.view.set_leader(None);
                    }
                }
            }
        }
        refused
    }

    /// Records a voter's discovered address. A leader may be unable to announce its address, for example once it is
    /// retired.
    pub(super) fn record_address(&self, found: &Presence) {
        let Some(ring) = self.view.ring() else { return };
        let mut moved = self.address_overrides.lock();
        moved.retain(|member, _| ring.members.contains_key(member));
        if let Some((id, member)) = ring.member_of_voter(found.voter)
            && let Some(announced) = member.present.clone()
        {
            moved.insert(id, DiscoveredAddress { announced, address: found.address.clone() });
        }
    }

    fn newest_address_of(&self, member: MemberId) -> Option<Address> {
        let ring = self.view.ring()?;
        let announced = ring.members.get(&member)?.present.as_ref()?;
        let moved = self.address_overrides.lock();
        let found = moved.get(&member).filter(|moved| moved.announced == *announced);
        Some(found.map_or(&announced.address, |moved| &moved.address).clone())
    }

    /// The members that may be the leader, most likely first. Excludes this process, which callers check directly.
    fn leader_candidates(&self) -> Vec<MemberId> {
        let mut candidates: Vec<MemberId> = self.ring_leader().into_iter().collect();
        if let Some(ring) = self.view.ring() {
            let voters = ring.voters.iter().filter_map(|voter| ring.member_of_voter(*voter)).map(|(id, _)| id);
            candidates.extend(voters);
        }
        let mut seen = std::collections::BTreeSet::from([self.identity.member]);
        candidates.retain(|member| seen.insert(*member));
        candidates
    }

    /// Proposes a command locally or through the leader, retrying until a leader answers or the timeout expires.
    /// Commands are conditional on versions, so they take effect at most once.
    pub async fn propose(self: &Arc<Self>, command: Command) -> ProposalOutcome {
        let until = self.env.now().plus(PROPOSAL_TIMEOUT);
        let mut tried = false;
        while self.env.now() < until {
            if self.is_leader() {
                match self.consensus.propose(command.clone()).await {
                    Ok(ProposalOutcome::Unknown) => return ProposalOutcome::Unknown,
                    Ok(proposed) => return self.unknown_if_retried(proposed, tried),
                    Err(ConsensusError::NotLeader) => {}
                    Err(_) => tried = true,
                }
            } else {
                match self.ask_leader(&Request::Propose(command.clone())).await {
                    Some(Response::Proposed(ProposalOutcome::Unknown)) => return ProposalOutcome::Unknown,
                    Some(Response::Proposed(proposed)) => return self.unknown_if_retried(proposed, tried),
                    _ => tried = true,
                }
            }
            self.env.sleep(RETRY_DELAY).await;
        }
        ProposalOutcome::Unknown
    }

    /// Turns the rejection of a retry into `Unknown`, because the first attempt may have been applied.
    fn unknown_if_retried(&self, proposed: ProposalOutcome, tried: bool) -> ProposalOutcome {
        match proposed {
            ProposalOutcome::Rejected(_) if tried => ProposalOutcome::Unknown,
            other => other,
        }
    }
}
