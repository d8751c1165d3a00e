//! This process's Raft node: it proposes commands, exposes the ring and the leadership, and moves votes between
//! members.

mod pending;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use openraft::error::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, Config, Raft, RaftMetrics, ServerState, SnapshotPolicy, Vote};
use parking_lot::Mutex;
use ringmaster_replica::Mono;
use ringmaster_ring::{Address, Command, FeatureLevel, Rejection, Ring, RingEpoch, UPGRADE_STEP, VoteMove, VoterId};
use ringmaster_runtime::env::Env;
use tokio::sync::watch;

use super::elections::Elections;
use super::log::{RaftStore, RaftStoreError, StoreIdentity};
use super::network::{AddressOverrides, LastReplies, Network};
use super::recent::RecentRings;
use super::runtime::TICKS;
use super::state::StateMachine;
use super::{AppendResponse, Proposal, RaftNode, Types};
use crate::peer::{Identity, Pool, ProposalOutcome, Purpose, RaftRequest, RaftResponse, VoterRequest};

/// When votes are moved, a voter counts as dead if it has not answered for this long.
const VOTER_SILENT_AFTER: Duration = Duration::from_secs(2);
/// How long a voter may take to confirm that it still follows the leader.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a proposal waits for its commit.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// New proposals are dropped while more than this many entries wait for a quorum. Proposers retry when they get no
/// answer. If proposals arrived faster than the other voters' disks can write them, those voters would never catch up,
/// under this leader or any later one.
const ENTRIES_WAITING_MAX: u64 = 32;
/// How often the leader checks how much of the log a future voter holds.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Raft's timing, in ms.
#[derive(Clone, Copy, Debug)]
pub struct RaftTiming {
    pub heartbeat_ms: u64,
    /// A voter starts a pre-vote after `election_ms_min + election_ms_max` without a message from a leader. For
    /// `election_ms_max` after such a message, it refuses to vote for another process.
    pub election_ms_min: u64,
    pub election_ms_max: u64,
}

impl RaftTiming {
    /// Voters time out after five to eight heartbeat intervals, or later if the leader's messages have been late. That
    /// is less than the time left on a lease when the leader fails.
    #[must_use]
    pub fn with_heartbeat(heartbeat_ms: u64) -> Self {
        Self { heartbeat_ms, election_ms_min: heartbeat_ms * 2, election_ms_max: heartbeat_ms * 3 }
    }

    /// How long openraft refuses votes after a heartbeat. This is as short as possible, because the pre-vote decides
    /// which voter is elected, and when.
    const fn raft_lease_ms(self) -> u64 {
        self.heartbeat_ms + 2
    }

    /// The time after a heartbeat from which openraft certainly grants votes again.
    pub(super) const fn vote_refusal_ms(self) -> u64 {
        self.raft_lease_ms() + self.heartbeat_ms / 5
    }
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self::with_heartbeat(40)
    }
}

/// Whether this process leads the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// This process leads, and has applied an entry of this term.
    Leading {
        term: u64,
    },
    NotLeading {
        leader: Option<VoterId>,
    },
}

#[derive(Debug, thiserror::Error)]
pub enum ConsensusError {
    #[error(transparent)]
    RaftStore(#[from] RaftStoreError),
    #[error("the timing is not usable: {0}")]
    Timing(String),
    #[error("Raft stopped: {0}")]
    Stopped(String),
    #[error("this process does not lead the ring")]
    NotLeader,
    #[error("the ring is being formed by another voter")]
    NotFounder,
    #[error("of the voters that would be left, no majority answers")]
    TooFewLeft,
}

/// The Raft node of this process, which is a voter or may become one.
#[derive(Clone)]
pub struct Consensus<E: Env> {
    pub(super) env: E,
    pub(super) raft: Raft<Types>,
    pub(super) voter: VoterId,
    ring: watch::Receiver<Option<Arc<Ring>>>,
    recent: RecentRings,
    pub(super) store: RaftStore,
    pub(super) network: Network,
    pub(super) elections: Arc<Elections>,
    last_replies: LastReplies,
    pending: Arc<pending::PendingProposals>,
    /// Whether Raft's tick timer is enabled.
    ticks: watch::Sender<bool>,
    /// The newest term that this process led, and its last log index when it first saw itself leading. A leader that
    /// restarts within its own term leads at once, before it has reapplied the entries that it had committed.
    led_from: Arc<Mutex<Option<(u64, u64)>>>,
    /// This voter answers no request until this time. After a restart, it has forgotten its promise not to vote so soon
    /// after a heartbeat.
    silent_until: Mono,
}

/// Starts Raft. The future is boxed: the body of an `async fn` would be compiled again, and Raft's core with it, in
/// each crate that has an [`Env`] of its own.
fn start(
    voter: VoterId,
    config: Config,
    network: Network,
    store: RaftStore,
    state: StateMachine,
) -> BoxFuture<'static, Result<Raft<Types>, ConsensusError>> {
    Box::pin(async move {
        let raft = Raft::new(voter.0, Arc::new(config), network, store, state).await;
        raft.map_err(|error| ConsensusError::Stopped(error.to_string()))
    })
}

/// Whether a majority of every configuration has confirmed. While the membership changes there are two configurations.
fn is_quorum(configurations: &[BTreeSet<u64>], confirmed: &BTreeSet<u64>) -> bool {
    configurations.iter().all(|voters| voters.intersection(confirmed).count() * 2 > voters.len())
}

impl<E: Env> std::fmt::Debug for Consensus<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus").field("voter", &self.voter).finish_non_exhaustive()
    }
}

impl<E: Env> Consensus<E> {
    /// Opens the store and starts Raft. Until this process has a vote, it is passive. `supported` is the highest
    /// feature level of this process: Raft stops once the ring exceeds it.
    ///
    /// # Errors
    /// The store is unusable, belongs to another ring, or was written by a later version. Nothing was changed.
    pub async fn open(
        env: E,
        identity: &Identity,
        timing: RaftTiming,
        supported: FeatureLevel,
    ) -> Result<Self, ConsensusError> {
        let fresh =
            StoreIdentity { cluster: identity.cluster, generation: identity.generation, voter: VoterId(env.random()) };
        let store = RaftStore::open(env.disk(), fresh).await?;
        let voter = store.identity().voter;
        let was_voter = !store.is_blank();
        let recent = RecentRings::default();
        let (state, ring) = StateMachine::open(store.clone(), recent.clone(), supported)?;
        let config = Config {
            cluster_name: identity.cluster.to_string(),
            heartbeat_interval: timing.heartbeat_ms,
            election_timeout_min: timing.raft_lease_ms() - 1,
            election_timeout_max: timing.raft_lease_ms(),
            max_payload_entries: 8,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(200),
            max_in_snapshot_log_to_keep: 50,
            replication_lag_threshold: 300,
            install_snapshot_timeout: 500,
            ..Config::default()
        };
        let config = config.validate().map_err(|error| ConsensusError::Timing(error.to_string()))?;
        let last_replies = LastReplies::default();
        let network = Network {
            transport: Arc::new(Pool::new(env.clone(), identity.clone(), Purpose::Raft)),
            ring: ring.clone(),
            last_replies: Arc::clone(&last_replies),
            overrides: AddressOverrides::default(),
        };
        let own_store = store.clone();
        let own_network = network.clone();
        let ticks = watch::Sender::new(true);
        let raft = TICKS.scope(Some(ticks.subscribe()), start(voter, config, network, store, state)).await?;
        raft.runtime_config().elect(false);
        let silence = if was_voter { Duration::from_millis(timing.election_ms_max) } else { Duration::ZERO };
        let silent_until = env.now().plus(silence);
        let elections = Arc::new(Elections::new(timing, env.now(), env.random()));
        Ok(Self {
            env,
            raft,
            voter,
            ring,
            recent,
            store: own_store,
            network: own_network,
            elections,
            last_replies,
            ticks,
            pending: Arc::default(),
            led_from: Arc::default(),
            silent_until,
        })
    }

    #[must_use]
    pub fn voter(&self) -> VoterId {
        self.voter
    }

    /// The voter sets in this voter's log: a leader needs a majority in each. Empty until this voter has joined.
    #[must_use]
    pub fn electorates(&self) -> Vec<BTreeSet<VoterId>> {
        self.store.electorates()
    }

    /// The ring as this voter has applied it.
    #[must_use]
    pub fn ring(&self) -> watch::Receiver<Option<Arc<Ring>>> {
        self.ring.clone()
    }

    /// The ring that results from this voter's entire log. Its last changes may never be committed, so it must not be
    /// acted on while the ring has a quorum.
    #[must_use]
    pub fn logged_ring(&self, supported: FeatureLevel) -> Option<Arc<Ring>> {
        StateMachine::replay(&self.store, supported)
    }

    /// The rings after `epoch` that this voter has applied, one per commit, as far back as they are retained.
    #[must_use]
    pub fn rings_after(&self, epoch: RingEpoch) -> Vec<Arc<Ring>> {
        self.recent.after(epoch)
    }

    /// Makes this process the only voter of a new ring. Repeating it is harmless.
    ///
    /// # Errors
    /// Raft stopped.
    pub async fn initialize(&self, address: &Address) -> Result<(), ConsensusError> {
        let node = RaftNode { host: address.host.clone(), peer_port: address.peer_port };
        match self.raft.initialize(BTreeMap::from([(self.voter.0, node)])).await {
            Ok(()) | Err(RaftError::APIError(openraft::error::InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(ConsensusError::Stopped(error.to_string())),
        }
    }

    /// Proposes a command. This works only on the leader.
    ///
    /// # Errors
    /// [`ConsensusError::NotLeader`]: the command will not be applied. After any other error, the outcome is unknown.
    pub async fn propose(&self, command: Command) -> Result<ProposalOutcome, ConsensusError> {
        self.propose_in(None, command).await
    }

    /// Proposes a command that this process decided on as leader of `term`. In another term the command is rejected.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn propose_as_leader(&self, term: u64, command: Command) -> Result<ProposalOutcome, ConsensusError> {
        self.propose_in(Some(term), command).await
    }

    async fn propose_in(&self, if_term: Option<u64>, command: Command) -> Result<ProposalOutcome, ConsensusError> {
        if self.is_disk_full() || self.elections.is_resigning() {
            return Err(ConsensusError::NotLeader);
        }
        let ring = self.ring.borrow().clone();
        if let Some(rejection) = ring.and_then(|ring| level_rejection(&ring, &command)) {
            // Reject this without a log entry. A voter of an older version could not decode a command of a later level.
            // Also, a process that is too old for the ring keeps announcing itself, and each entry would be a write to
            // every voter's disk.
            return match self.leadership() {
                Leadership::Leading { .. } => Ok(ProposalOutcome::Rejected(rejection)),
                Leadership::NotLeading { .. } => Err(ConsensusError::NotLeader),
            };
        }
        if self.entries_waiting() > ENTRIES_WAITING_MAX {
            return Ok(ProposalOutcome::Unknown);
        }
        let term = self.raft.metrics().borrow().current_term;
        let Some(_pending) = self.pending.admit(term, &command) else {
            return match self.leadership() {
                Leadership::Leading { .. } => Ok(ProposalOutcome::Unknown),
                Leadership::NotLeading { .. } => Err(ConsensusError::NotLeader),
            };
        };
        let proposed_ms = matches!(command, Command::Shard { .. }).then(|| self.env.wall_ms());
        let writing = self.raft.client_write(Proposal { command, if_term, proposed_ms });
        match ringmaster_runtime::env::within(&self.env, PROPOSAL_TIMEOUT, writing).await {
            None => Ok(ProposalOutcome::Unknown),
            Some(Ok(written)) => Ok(match written.data.0 {
                Ok(epoch) => ProposalOutcome::Applied(epoch),
                Err(rejection) => ProposalOutcome::Rejected(rejection),
            }),
            Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => Err(ConsensusError::NotLeader),
            Some(Err(error)) => Err(ConsensusError::Stopped(error.to_string())),
        }
    }

    /// How many entries of this process's log are not known to be on the disks of a quorum.
    fn entries_waiting(&self) -> u64 {
        let applied = self.raft.metrics().borrow().last_applied.map_or(0, |id| id.index);
        self.store.last_log().map_or(0, |id| id.index).saturating_sub(applied)
    }

    /// Returns once a quorum has confirmed, after this call began, that it still follows this leader of `term`. So any
    /// leader of a later term was elected after the call began.
    ///
    /// Raft's own heartbeats would prove the same, but a voter does not answer them while it waits for its disk.
    ///
    /// # Errors
    /// No quorum confirmed in time: this process may not lead any more.
    pub async fn confirm_quorum(&self, term: u64) -> Result<(), ConsensusError> {
        let leads = || self.leadership() == Leadership::Leading { term } && self.follows(self.voter, term);
        let question = RaftRequest::Confirm { leader: self.voter, term };
        let is_confirmed = leads() && self.quorum_agrees(&question, CONFIRM_TIMEOUT).await && leads();
        if is_confirmed { Ok(()) } else { Err(ConsensusError::NotLeader) }
    }

    /// Whether a quorum, including this process, answers yes to `question`.
    pub(super) async fn quorum_agrees(&self, question: &RaftRequest, timeout: Duration) -> bool {
        self.majority_agrees(None, question, timeout).await
    }

    /// Like [`Self::quorum_agrees`], but requires a majority of the voters in `of`, if given.
    async fn majority_agrees(&self, of: Option<&BTreeSet<u64>>, question: &RaftRequest, timeout: Duration) -> bool {
        let membership = self.raft.metrics().borrow().membership_config.membership().clone();
        let configurations = of.map_or(membership.get_joint_config().as_slice(), std::slice::from_ref);
        let others = membership.nodes().filter(|(id, _)| VoterId(**id) != self.voter);
        let mut answers: FuturesUnordered<_> =
            others.map(|(id, node)| self.network.other(VoterId(*id), node).agrees(question.clone(), timeout)).collect();
        let mut agreed = BTreeSet::from([self.voter.0]);
        while !is_quorum(configurations, &agreed) {
            match answers.next().await {
                Some(answer) => agreed.extend(answer.map(|voter| voter.0)),
                None => return false,
            }
        }
        true
    }

    /// Whether this voter gave its last vote to this leader of this term.
    fn follows(&self, leader: VoterId, term: u64) -> bool {
        let last = |vote: Vote<u64>| (VoterId(vote.leader_id.node_id), vote.leader_id.term);
        self.store.vote().map(last) == Some((leader, term))
    }

    /// Whether the disk is too full to store votes and entries. The voter neither votes nor acknowledges until there is
    /// space.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.store.is_full()
    }

    /// Pauses Raft's tick while the disk is full, so that ticks do not pile up, and while this process follows a
    /// leader or has no vote: only a leader acts on them. Call this periodically.
    pub fn update_ticking(&self) {
        let state = self.raft.metrics().borrow().state;
        let runs = !self.is_disk_full() && !self.is_learner() && state != ServerState::Follower;
        self.ticks.send_if_modified(|ran| std::mem::replace(ran, runs) != runs);
    }

    /// Whether this process neither leads nor is a voter, according to its own log.
    #[must_use]
    pub fn is_learner(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.state == ServerState::Learner
            && metrics.membership_config.membership().voter_ids().all(|id| id != self.voter.0)
    }

    /// Answers a request of another voter.
    pub async fn serve(&self, request: VoterRequest) -> RaftResponse {
        let VoterRequest { voter, request } = request;
        if voter != self.voter || self.env.now() < self.silent_until {
            return RaftResponse::Unavailable;
        }
        if self.is_disk_full() && !matches!(request, RaftRequest::Confirm { .. }) {
            return RaftResponse::Unavailable;
        }
        // Record contact with the leader on arrival, because Raft may take a while to process the request.
        let is_newest = |vote: Vote<u64>| self.store.vote().is_none_or(|known| vote >= known);
        let answer = match request {
            RaftRequest::Append(request) => {
                if is_newest(request.vote) {
                    self.elections.record_append(self.env.now());
                }
                let answer = self.raft.append_entries(request).await.ok();
                if !matches!(answer, None | Some(AppendResponse::HigherVote(_))) {
                    self.elections.record_append_done(self.env.now());
                }
                answer.map(RaftResponse::Append)
            }
            RaftRequest::Vote(request) => {
                if is_newest(request.vote) && request.last_log_id >= self.store.last_log() {
                    self.elections.record_vote(self.env.now());
                }
                self.raft.vote(request).await.ok().map(RaftResponse::Vote)
            }
            RaftRequest::Snapshot(request) => {
                if is_newest(request.vote) {
                    self.elections.record_append(self.env.now());
                }
                self.raft.install_snapshot(request).await.ok().map(RaftResponse::Snapshot)
            }
            RaftRequest::Confirm { leader, term } => {
                let follows = self.follows(leader, term);
                if follows {
                    self.elections.record_confirm(self.env.now());
                }
                follows.then_some(RaftResponse::Confirmed)
            }
            RaftRequest::Canvass { last_log, leader_resigns } => {
                self.would_vote(last_log, leader_resigns).then_some(RaftResponse::Confirmed)
            }
            RaftRequest::Stand => self.succeed_leader().await.then_some(RaftResponse::Confirmed),
        };
        answer.unwrap_or(RaftResponse::Unavailable)
    }

    #[must_use]
    pub fn leadership(&self) -> Leadership {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        if self.is_disk_full() && !self.is_sole_voter(&metrics) {
            // While Raft is blocked on the disk, it cannot notice that another process leads.
            return Leadership::NotLeading { leader: None };
        }
        self.leadership_of(&metrics)
    }

    /// Whether this process is the only voter, so that no other can lead.
    pub(super) fn is_sole_voter(&self, metrics: &RaftMetrics<u64, RaftNode>) -> bool {
        let mut voters = metrics.membership_config.membership().voter_ids();
        voters.next() == Some(self.voter.0) && voters.next().is_none()
    }

    /// Waits until the leadership differs from `known`. Returns `None` once Raft has stopped, for example because its
    /// log cannot be written.
    ///
    /// Only one task may call this. A watch channel wakes several waiters in an order that the simulation's seed does
    /// not control, and simulations must be repeatable.
    pub async fn leadership_changed(&self, known: Leadership) -> Option<Leadership> {
        let mut metrics = self.raft.metrics();
        loop {
            let now = {
                let metrics = metrics.borrow_and_update();
                metrics.running_state.as_ref().ok()?;
                self.leadership_of(&metrics)
            };
            if now != known {
                return Some(now);
            }
            metrics.changed().await.ok()?;
        }
    }

    /// Whether a voter answered recently. This process itself always counts as alive.
    #[must_use]
    pub fn is_alive(&self, voter: VoterId) -> bool {
        self.has_answered(voter, VOTER_SILENT_AFTER)
    }

    fn has_answered(&self, voter: VoterId, within: Duration) -> bool {
        let replied_at = self.last_replies.lock().get(&voter).copied();
        voter == self.voter || replied_at.is_some_and(|at| self.env.now() < at.plus(within))
    }

    /// Finishes a membership change that a timeout or a leader failure interrupted. Until then, commits needlessly
    /// require a majority of the old voters too. Returns whether there was such a change.
    ///
    /// # Errors
    /// As [`Self::move_vote`].
    pub async fn finish_moving_vote(&self) -> Result<bool, ConsensusError> {
        let Some(voters) = self.next_voters() else { return Ok(false) };
        let voters = voters.into_iter().map(|voter| voter.0).collect();
        let change = self.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), false);
        change.await.map(|_| true).map_err(|error| ConsensusError::Stopped(error.to_string()))
    }

    /// The new voter set of the membership change in progress, if any.
    #[must_use]
    pub fn next_voters(&self) -> Option<BTreeSet<VoterId>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let [_, .., voters] = metrics.membership_config.membership().get_joint_config().as_slice() else { return None };
        Some(voters.iter().copied().map(VoterId).collect())
    }

    /// Moves one vote. This works only on the leader.
    ///
    /// # Errors
    /// The membership was not changed, or the outcome is unknown. The ring's `voters` show whether it changed.
    pub async fn move_vote(&self, step: VoteMove, address: &Address) -> Result<(), ConsensusError> {
        let (mut voters, mut learners): (BTreeSet<u64>, BTreeSet<u64>) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            let membership = metrics.membership_config.membership();
            (membership.voter_ids().collect(), membership.learner_ids().collect())
        };
        let stopped = |error: &dyn std::fmt::Display| ConsensusError::Stopped(error.to_string());
        if let VoteMove::Give { to, .. } = step {
            learners.remove(&to.0);
        }
        if !learners.is_empty() {
            // Remove old learners, or the leader would keep sending its log to one that disappeared while catching up.
            let forget = self.raft.change_membership(ChangeMembers::RemoveNodes(learners), false);
            forget.await.map_err(|e| stopped(&e))?;
        }
        match step {
            VoteMove::Give { to, from } => {
                let node = RaftNode { host: address.host.clone(), peer_port: address.peer_port };
                let added = self.raft.add_learner(to.0, node, false).await.map_err(|e| stopped(&e))?;
                self.await_catch_up(to, added.log_id.index).await?;
                voters.insert(to.0);
                if let Some(from) = from {
                    voters.remove(&from.0);
                }
            }
            VoteMove::Take { from } => {
                voters.remove(&from.0);
            }
        }
        // Check again that a majority of the new voters answers. A dead voter counts as alive for a while, and seconds
        // may have passed since the step was chosen. From the next entry on, the ring needs that majority and cannot
        // roll back.
        let question = RaftRequest::Confirm { leader: self.voter, term: self.raft.metrics().borrow().current_term };
        if !self.majority_agrees(Some(&voters), &question, CONFIRM_TIMEOUT).await {
            return Err(ConsensusError::TooFewLeft);
        }
        let change = self.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), false);
        change.await.map(|_| ()).map_err(|e| stopped(&e))
    }

    /// Waits until a future voter holds the log up to `index`. A voter that lacks the log cannot help to commit
    /// anything.
    ///
    /// openraft's own wait would accept a voter that lacks a few entries. It would also share a watch channel with
    /// other tasks, whose wake-up order the simulation's seed does not control.
    async fn await_catch_up(&self, voter: VoterId, index: u64) -> Result<(), ConsensusError> {
        loop {
            let held = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow();
                let followers = metrics.replication.as_ref().ok_or(ConsensusError::NotLeader)?;
                followers.get(&voter.0).copied().flatten()
            };
            if held.is_some_and(|held| held.index >= index) {
                return Ok(());
            }
            self.env.sleep(CATCH_UP_POLL_INTERVAL).await;
        }
    }

    /// Records a voter's current address, overriding the one in the ring until that changes.
    pub fn override_address(&self, voter: VoterId, address: Address) {
        self.network.override_address(voter, address);
    }

    /// Whether a majority of the known voters has answered this process recently.
    pub(super) fn can_reach_majority(&self) -> bool {
        self.majority_has_answered(VOTER_SILENT_AFTER)
    }

    pub(super) fn majority_has_answered(&self, within: Duration) -> bool {
        let at = self.majority_answered_at();
        at > Mono::ZERO && self.env.now() < at.plus(within)
    }

    /// The latest time since which a majority of every configuration has answered. Zero if none has.
    pub(super) fn majority_answered_at(&self) -> Mono {
        let stored = Arc::clone(&self.raft.metrics().borrow().membership_config);
        let replies = self.last_replies.lock();
        let now = self.env.now();
        let of_majority = |voters: &BTreeSet<u64>| {
            let reply = |id: &u64| if *id == self.voter.0 { Some(now) } else { replies.get(&VoterId(*id)).copied() };
            let mut times: Vec<Mono> = voters.iter().filter_map(reply).collect();
            times.sort_unstable();
            times.into_iter().nth_back(voters.len() / 2).unwrap_or(Mono::ZERO)
        };
        stored.membership().get_joint_config().iter().map(of_majority).min().unwrap_or(now)
    }

    /// A leader counts as leading once it has applied all entries that its log held when it began to lead.
    fn leadership_of(&self, metrics: &RaftMetrics<u64, RaftNode>) -> Leadership {
        let term = metrics.current_term;
        if metrics.state != ServerState::Leader {
            let leader = metrics.current_leader.filter(|leader| *leader != metrics.id);
            return Leadership::NotLeading { leader: leader.map(VoterId) };
        }
        let end = metrics.last_log_index.unwrap_or(0);
        let mut led_from = self.led_from.lock();
        let from = match *led_from {
            Some((led, from)) if led == term => from,
            _ => led_from.insert((term, end)).1,
        };
        match metrics.last_applied {
            Some(applied) if applied.leader_id.term == term && applied.index >= from => Leadership::Leading { term },
            _ => Leadership::NotLeading { leader: None },
        }
    }

    /// The error that stopped Raft, or `None` while it runs.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.raft.metrics().borrow().running_state.as_ref().err().map(ToString::to_string)
    }

    /// Stops Raft's tasks, and leaves the store unchanged.
    pub async fn stop(&self) {
        // This fails only if one of the tasks has already stopped.
        drop(self.raft.shutdown().await);
    }
}

/// Why the feature level of the ring, or of an announcing process, rules a command out. [`Ring::apply`] cannot refuse a
/// process for its age, because it also replays stored logs.
fn level_rejection(ring: &Ring, command: &Command) -> Option<Rejection> {
    match command {
        Command::Announce { member, presence, .. } if presence.feature_level.is_too_old() => {
            // The process repeats its announcement ten times a second.
            static WARNING: std::sync::Once = std::sync::Once::new();
            WARNING.call_once(|| tracing::warn!(%member, "refused a member that is older than 0.4.0: {UPGRADE_STEP}"));
            Some(Rejection::FeatureUnsupported { level: ring.feature_level.max(FeatureLevel::PREVIOUS_RELEASE) })
        }
        _ => ring.apply(command).err().filter(|rejection| matches!(rejection, Rejection::FeatureUnsupported { .. })),
    }
}
