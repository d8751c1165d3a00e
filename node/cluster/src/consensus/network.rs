//! Sends Raft's messages over the connections between members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::error::{InstallSnapshotError, NetworkError, RPCError, RaftError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use parking_lot::Mutex;
use ringmaster_replica::Mono;
use ringmaster_ring::{Address, Ring, VoterId};
use ringmaster_runtime::env::Env;
use tokio::sync::watch;

use super::runtime::REPLY_TIMEOUT;
use super::{
    AppendRequest, AppendResponse, RaftNode, SnapshotRequest, SnapshotResponse, Types, VoteRequest, VoteResponse,
};
use crate::peer::{CallError, Pool, RaftRequest, RaftResponse, VoterRequest};

/// The bounds of the leader's backoff for an unreachable voter. openraft's default would be half a second, or no wait
/// at all.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(40);

/// When each voter last answered this process.
pub(crate) type LastReplies = Arc<Mutex<BTreeMap<VoterId, Mono>>>;

/// The discovered addresses of voters whose address in the ring is outdated. A voter may get a new address whenever it
/// restarts.
pub(crate) type AddressOverrides = Arc<Mutex<BTreeMap<VoterId, AddressOverride>>>;

#[derive(Clone, Debug)]
pub(crate) struct AddressOverride {
    address: Address,
    /// The ring's address at the time of discovery. The override expires as soon as the ring has a different one.
    instead_of: Option<Address>,
}

/// Sends requests to voters. Used as `dyn`, like [`Disk`](ringmaster_runtime::env::Disk).
pub(crate) trait Transport: Send + Sync {
    fn call<'a>(
        &'a self,
        address: &'a Address,
        request: &'a VoterRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<RaftResponse, CallError>>;
    fn now(&self) -> Mono;
}

impl<E: Env> Transport for Pool<E, VoterRequest, RaftResponse> {
    fn call<'a>(
        &'a self,
        address: &'a Address,
        request: &'a VoterRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<RaftResponse, CallError>> {
        Box::pin(Self::call(self, address, request, timeout))
    }

    fn now(&self) -> Mono {
        self.env.now()
    }
}

/// Raft's access to the other voters.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) ring: watch::Receiver<Option<Arc<Ring>>>,
    pub(crate) last_replies: LastReplies,
    pub(crate) overrides: AddressOverrides,
}

/// The Raft client for one other voter.
pub(crate) struct OtherVoter {
    network: Network,
    voter: VoterId,
    node: RaftNode,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = OtherVoter;

    async fn new_client(&mut self, target: u64, node: &RaftNode) -> OtherVoter {
        self.other(VoterId(target), node)
    }
}

impl Network {
    pub(crate) fn other(&self, voter: VoterId, node: &RaftNode) -> OtherVoter {
        OtherVoter { network: self.clone(), voter, node: node.clone() }
    }

    /// Records a voter's current address, overriding the one in the ring.
    pub(crate) fn override_address(&self, voter: VoterId, address: Address) {
        let instead_of = self.announced(voter);
        self.overrides.lock().insert(voter, AddressOverride { address, instead_of });
    }

    /// Returns the voter's discovered address, unless it has announced a new one in the ring since.
    fn address_of(&self, voter: VoterId) -> Option<Address> {
        let announced = self.announced(voter);
        let found = self.overrides.lock().get(&voter).filter(|found| found.instead_of == announced).cloned();
        found.map(|found| found.address).or(announced)
    }

    fn announced(&self, voter: VoterId) -> Option<Address> {
        let ring = self.ring.borrow();
        let (_, member) = ring.as_ref()?.member_of_voter(voter)?;
        member.present.as_ref().map(|presence| presence.address.clone())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the voter sent an answer of another kind, or takes no part now")]
struct NoAnswer;

impl OtherVoter {
    /// Sends a yes/no request, and returns the voter's ID if it answers yes.
    pub(crate) async fn agrees(self, question: RaftRequest, timeout: Duration) -> Option<VoterId> {
        let agreed: Result<(), RPCError<u64, RaftNode, RaftError<u64>>> =
            self.ask(question, timeout, |answer| matches!(answer, RaftResponse::Confirmed).then_some(())).await;
        agreed.ok().map(|()| self.voter)
    }

    /// The address in the Raft membership dates from when the voter was added, so it is only the fallback.
    fn address(&self) -> Address {
        self.network.address_of(self.voter).unwrap_or_else(|| Address {
            host: self.node.host.clone(),
            client_port: 0,
            peer_port: self.node.peer_port,
            http_port: 0,
        })
    }

    #[expect(clippy::result_large_err, reason = "openraft defines the error")]
    async fn ask<T, X: std::error::Error>(
        &self,
        request: RaftRequest,
        timeout: Duration,
        pick: impl FnOnce(RaftResponse) -> Option<T>,
    ) -> Result<T, RPCError<u64, RaftNode, X>> {
        let request = VoterRequest { voter: self.voter, request };
        let answer = self.network.transport.call(&self.address(), &request, timeout).await;
        let answer = answer.map_err(|error| match error {
            // These errors get no backoff: a timeout has already waited, and after a broken connection a new one may
            // well work.
            CallError::TimedOut | CallError::Broken => RPCError::Network(NetworkError::new(&error)),
            _ => RPCError::Unreachable(Unreachable::new(&error)),
        })?;
        let picked = pick(answer).ok_or_else(|| RPCError::Unreachable(Unreachable::new(&NoAnswer)))?;
        self.network.last_replies.lock().insert(self.voter, self.network.transport.now());
        Ok(picked)
    }
}

impl RaftNetwork<Types> for OtherVoter {
    async fn append_entries(
        &mut self,
        request: AppendRequest,
        option: RPCOption,
    ) -> Result<AppendResponse, RPCError<u64, RaftNode, RaftError<u64>>> {
        self.ask(RaftRequest::Append(request), option.hard_ttl().max(REPLY_TIMEOUT), |answer| match answer {
            RaftResponse::Append(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn install_snapshot(
        &mut self,
        request: SnapshotRequest,
        option: RPCOption,
    ) -> Result<SnapshotResponse, RPCError<u64, RaftNode, RaftError<u64, InstallSnapshotError>>> {
        self.ask(RaftRequest::Snapshot(request), option.hard_ttl().max(REPLY_TIMEOUT), |answer| match answer {
            RaftResponse::Snapshot(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn vote(
        &mut self,
        request: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RPCError<u64, RaftNode, RaftError<u64>>> {
        self.ask(RaftRequest::Vote(request), option.hard_ttl().max(REPLY_TIMEOUT), |answer| match answer {
            RaftResponse::Vote(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::successors(Some(BACKOFF_MIN), |pause| Some(pause.saturating_mul(2).min(BACKOFF_MAX))))
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_runtime::env::{RealDisk, RealEnv};
    use ringmaster_runtime::fixture::{ME, MY_VOTER, address, identity, ring_of_one};

    use super::*;
    use crate::peer::Purpose;

    #[test]
    fn a_discovered_address_applies_until_the_ring_has_a_new_one() {
        let env = RealEnv::new("127.0.0.1", RealDisk::open(&std::env::temp_dir()).unwrap());
        let rings = watch::Sender::new(Some(Arc::new(ring_of_one())));
        let network = Network {
            transport: Arc::new(Pool::new(env, identity(), Purpose::Raft)),
            ring: rings.subscribe(),
            last_replies: LastReplies::default(),
            overrides: AddressOverrides::default(),
        };
        assert_eq!(network.address_of(MY_VOTER), Some(address(1)));
        network.override_address(MY_VOTER, address(2));
        assert_eq!(network.address_of(MY_VOTER), Some(address(2)));
        let mut later = ring_of_one();
        later.members.get_mut(&ME.member).unwrap().present.as_mut().unwrap().address = address(3);
        rings.send_replace(Some(Arc::new(later)));
        assert_eq!(network.address_of(MY_VOTER), Some(address(3)), "it moved again, and said so");
    }
}
