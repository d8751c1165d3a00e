//! Decides when this voter starts an election.
//!
//! A voter that was briefly descheduled, or waited for its disk, may miss the heartbeats of a healthy leader. Its
//! election would depose that leader. A voter that lacks committed entries cannot win, and its rising terms would keep
//! others from winning. So a voter that misses the leader first asks the others, and starts an election only if a
//! majority would vote for it. This *canvass* is Raft's pre-vote (Ongaro, Consensus: Bridging Theory and Practice,
//! 9.6). openraft 0.9 lacks it, so openraft's own election timeout is disabled.
//!
//! A leader that is about to lose its vote first has another voter elected, and keeps granting leases until then: see
//! [`Consensus::resign`].
//!
//! A voter that detects the death of the leader's process does not wait for the election timeout: see
//! [`Consensus::record_leader_gone`].

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::ServerState;
use parking_lot::Mutex;
use ringmaster_replica::{Gaps, Mono};
use ringmaster_ring::VoterId;
use ringmaster_runtime::env::Env;
use tokio::sync::Notify;

use super::LogId;
use super::ring::{Consensus, Leadership, RaftTiming};
use super::runtime::REPLY_TIMEOUT;
use crate::peer::RaftRequest;

/// How long a voter may take to answer a pre-vote request.
const CANVASS_TIMEOUT: Duration = Duration::from_millis(200);
/// A leader that waits for its disk still asks the voters to confirm its leadership. After this long without a Raft
/// message from the leader, those requests no longer count as heartbeats, so that it is replaced.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// How often a resigning leader checks whether it has been replaced.
const RESIGN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// This voter's election timing and state.
#[derive(Debug)]
pub(super) struct Elections {
    /// For this long after the leader's last message, a voter refuses its vote to other processes.
    lease: Duration,
    /// The minimum election timeout. It grows if the leader's messages arrive with long gaps.
    timeout: Duration,
    /// For this long after an entry or heartbeat from the leader, openraft itself refuses votes.
    refusal: Duration,
    timers: Mutex<Timers>,
    /// This process leads, and is having a successor elected.
    is_resigning: AtomicBool,
    /// A round of [`Consensus::stand_in_for_heartbeats`] is in progress.
    is_confirming: AtomicBool,
    heartbeats: Notify,
}

#[derive(Debug)]
struct Timers {
    /// When the last Raft message arrived: entries, a snapshot or a heartbeat.
    log_at: Mono,
    /// When the last message of any kind arrived from a leader, or from a candidate that is about to lead.
    any_at: Mono,
    /// The gaps between messages. `None` until the first message, because the wait for it does not predict later gaps.
    gaps: Option<Gaps>,
    /// A random addition to the timeout. Two voters that always started elections together would split the vote.
    jitter: Duration,
    /// Set when the leader's process is known to be gone, and cleared by the next message from any leader.
    gone: Option<LeaderLoss>,
    /// No pre-vote starts before this time.
    next_at: Mono,
    is_canvassing: bool,
    /// When this process last checked whether to start an election, and whether that check was late.
    checked_at: Mono,
    was_late: bool,
    /// How much longer than usual this process meant to sleep since that check.
    extra_sleep: Duration,
}

#[derive(Clone, Copy, Debug)]
struct LeaderLoss {
    known_at: Mono,
    /// How long this voter waits so that preferred voters can be elected first.
    delay: Duration,
}

/// A decision to start a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Canvass {
    /// When the last message from a leader arrived.
    last_contact: Mono,
    leader_is_gone: bool,
}

impl Timers {
    fn record_contact(&mut self, now: Mono) {
        self.gone = None;
        match &mut self.gaps {
            Some(gaps) => gaps.record(now.since(self.any_at), now),
            None => self.gaps = Some(Gaps::default()),
        }
        self.any_at = now;
    }

    /// The election timeout, adapted to the observed gaps between messages.
    fn timeout(&self, min: Duration, now: Mono) -> Duration {
        self.gaps.map_or(min, |gaps| gaps.timeout(min, now))
    }
}

impl Elections {
    pub(super) fn new(timing: RaftTiming, now: Mono, random: u64) -> Self {
        let lease = Duration::from_millis(timing.election_ms_max);
        let timers = Timers {
            log_at: now,
            any_at: now,
            gaps: None,
            jitter: Duration::ZERO,
            gone: None,
            next_at: now,
            is_canvassing: false,
            checked_at: now,
            was_late: false,
            extra_sleep: Duration::ZERO,
        };
        let timeout = lease + Duration::from_millis(timing.election_ms_min);
        let refusal = Duration::from_millis(timing.vote_refusal_ms());
        let elections = Self {
            lease,
            timeout,
            refusal,
            timers: Mutex::new(timers),
            is_resigning: AtomicBool::new(false),
            is_confirming: AtomicBool::new(false),
            heartbeats: Notify::new(),
        };
        elections.rearm(now, random);
        elections
    }

    pub(super) fn is_resigning(&self) -> bool {
        self.is_resigning.load(Ordering::Acquire)
    }

    /// Records that an entry or heartbeat arrived from the leader.
    pub(super) fn record_append(&self, now: Mono) {
        let mut timers = self.timers.lock();
        timers.log_at = now;
        timers.record_contact(now);
    }

    /// Records that Raft has processed the message passed to [`Self::record_append`]. Raft's period of refusing votes
    /// starts now, and not when the message arrived.
    pub(super) fn record_append_done(&self, now: Mono) {
        let mut timers = self.timers.lock();
        timers.log_at = timers.log_at.max(now);
        self.heartbeats.notify_waiters();
    }

    /// Records that this voter cast a vote, possibly for itself, or that it leads. Resets the timers, so that the
    /// candidate or a successor has time to win.
    pub(super) fn record_vote(&self, now: Mono) {
        let mut timers = self.timers.lock();
        timers.gone = None;
        timers.log_at = now;
        timers.any_at = now;
    }

    /// Records that the leader asked this voter to confirm its leadership.
    pub(super) fn record_confirm(&self, now: Mono) {
        let mut timers = self.timers.lock();
        if now.since(timers.log_at) < STUCK_AFTER {
            timers.record_contact(now);
        }
    }

    /// Records that the leader's process is gone. `turn` other voters get to start an election before this one.
    fn record_leader_gone(&self, turn: u32, now: Mono) {
        // Give each of those voters enough time to be elected.
        let delay = self.refusal.saturating_mul(turn);
        self.timers.lock().gone = Some(LeaderLoss { known_at: now, delay });
    }

    fn has_leader_contact(&self, now: Mono) -> bool {
        let timers = self.timers.lock();
        now.since(timers.any_at) < timers.timeout(self.timeout, now) + self.lease
    }

    /// Whether this voter would vote for another process. If the leader is resigning, its quorum confirmations do not
    /// count as heartbeats.
    fn may_vote(&self, leader_resigns: bool, now: Mono) -> bool {
        let timers = self.timers.lock();
        match (timers.gone, leader_resigns) {
            (Some(_), _) => now.since(timers.log_at) > self.refusal,
            (None, true) => now.since(timers.log_at) > self.lease,
            (None, false) => now.since(timers.any_at) > self.lease,
        }
    }

    /// Decides whether to start a pre-vote now. If so, the caller must call [`Self::rearm`] afterwards. A sole voter
    /// does not wait for the timeout.
    fn begin_canvass(&self, is_sole_voter: bool, now: Mono) -> Option<Canvass> {
        let mut timers = self.timers.lock();
        let is_late = now.since(timers.checked_at) > self.lease / 2 + timers.extra_sleep;
        if is_late && !timers.was_late {
            // This process was paused, so messages from the leader may still be waiting to be read.
            timers.next_at = timers.next_at.max(now.plus(self.lease));
        }
        timers.checked_at = now;
        timers.was_late = is_late;
        let is_silent = now.since(timers.any_at) >= timers.timeout(self.timeout, now) + timers.jitter;
        // Skip the usual wait only during the first election timeout after the leader died. If there is still no leader
        // then, the other voters have not noticed the loss, or too few are left.
        let gone = timers.gone.filter(|gone| now.since(gone.known_at) < self.timeout);
        let since_refusal = now.since(timers.log_at).saturating_sub(self.refusal);
        let is_first = gone.is_some_and(|gone| since_refusal > gone.delay);
        let begins = !timers.is_canvassing && (is_sole_voter || is_first || now >= timers.next_at && is_silent);
        timers.is_canvassing |= begins;
        begins.then_some(Canvass { last_contact: timers.any_at, leader_is_gone: is_first })
    }

    /// The time until a follower may have to start a pre-vote.
    fn until_timeout(&self, now: Mono) -> Duration {
        let timers = self.timers.lock();
        if timers.gone.is_some() { Duration::ZERO } else { timers.any_at.plus(self.timeout).since(now) }
    }

    /// A leader asks for confirmations once no majority has answered for this long.
    fn stand_in_after(&self) -> Duration {
        self.lease * 2 / 3
    }

    fn is_silent_since(&self, last_contact: Mono) -> bool {
        self.timers.lock().any_at == last_contact
    }

    fn rearm(&self, now: Mono, random: u64) {
        let spread_ms = u64::try_from(self.lease.as_millis()).unwrap_or(u64::MAX).max(1);
        let mut timers = self.timers.lock();
        timers.jitter = Duration::from_millis(random % spread_ms);
        timers.next_at = now.plus(timers.jitter);
        timers.is_canvassing = false;
    }
}

impl<E: Env> Consensus<E> {
    /// Starts an election if there is no leader and this voter can win. Call this periodically.
    pub fn poll_elections(&self) {
        let now = self.env.now();
        let (leads, is_sole_voter) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            if metrics.state == ServerState::Shutdown {
                return;
            }
            (metrics.state == ServerState::Leader, self.is_sole_voter(&metrics))
        };
        if leads {
            self.elections.record_vote(now);
            self.stand_in_for_heartbeats();
        } else if let Some(Canvass { last_contact, leader_is_gone }) = self.elections.begin_canvass(is_sole_voter, now)
        {
            let consensus = self.clone();
            self.env.spawn(async move {
                // The other voters treat a dead leader like one that resigned.
                if consensus.would_win(leader_is_gone).await && consensus.elections.is_silent_since(last_contact) {
                    consensus.start_election().await;
                    // The others may have to wait for their disks before they answer.
                    consensus.env.sleep(REPLY_TIMEOUT).await;
                }
                consensus.elections.rearm(consensus.env.now(), consensus.env.random());
            });
        }
    }

    /// How long this voter can do without [`Self::poll_elections`].
    #[must_use]
    pub fn sleep_max(&self) -> Duration {
        let now = self.env.now();
        let state = self.raft.metrics().borrow().state;
        match state {
            ServerState::Follower => self.elections.until_timeout(now),
            ServerState::Leader => self.majority_answered_at().plus(self.elections.stand_in_after()).since(now),
            ServerState::Learner | ServerState::Candidate | ServerState::Shutdown => Duration::ZERO,
        }
    }

    /// Completes when this voter has processed the leader's next heartbeat or entries.
    pub async fn next_heartbeat(&self) {
        self.elections.heartbeats.notified().await;
    }

    /// Announces that the next poll comes this much later than usual, so that it does not count as a pause.
    pub fn record_sleep(&self, extra: Duration) {
        self.elections.timers.lock().extra_sleep = extra;
    }

    /// Raft sends no heartbeats while the leader waits for its disk or resigns. The leader then asks the voters to
    /// confirm its leadership instead, before they would be willing to elect another leader.
    fn stand_in_for_heartbeats(&self) {
        if let Leadership::Leading { term } = self.leadership()
            && !self.majority_has_answered(self.elections.stand_in_after())
            && !self.elections.is_confirming.swap(true, Ordering::AcqRel)
        {
            let consensus = self.clone();
            self.env.spawn(async move {
                drop(consensus.confirm_quorum(term).await);
                consensus.elections.is_confirming.store(false, Ordering::Release);
            });
        }
    }

    /// Records that the current leader's process is gone, so that another voter is elected soon. `turn` other voters go
    /// first. A false report is harmless: a leader that still reaches a majority stays.
    pub fn record_leader_gone(&self, turn: u32) {
        self.elections.record_leader_gone(turn, self.env.now());
    }

    /// Whether a message from a leader arrived recently.
    #[must_use]
    pub fn has_leader_contact(&self) -> bool {
        self.elections.has_leader_contact(self.env.now())
    }

    /// Whether a majority would vote for this voter now.
    async fn would_win(&self, leader_resigns: bool) -> bool {
        let has_vote = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            metrics.membership_config.membership().voter_ids().any(|id| id == self.voter.0)
        };
        if !has_vote || self.is_disk_full() {
            return false;
        }
        let question = RaftRequest::Canvass { last_log: self.store.last_log(), leader_resigns };
        self.quorum_agrees(&question, CANVASS_TIMEOUT).await
    }

    async fn start_election(&self) {
        self.elections.record_vote(self.env.now());
        // This fails only if Raft has stopped, which is handled elsewhere.
        drop(self.raft.trigger().elect().await);
    }

    /// Answers [`RaftRequest::Canvass`]: whether this voter would vote for a process whose log ends at `last_log`.
    pub(super) fn would_vote(&self, last_log: Option<LogId>, leader_resigns: bool) -> bool {
        let state = self.raft.metrics().borrow().state;
        let may_vote = match state {
            // A restarted leader resumes leading. If the voters in its membership are gone by then, it never learns of
            // a later term. So a leader that reaches no majority may vote for another.
            ServerState::Leader => leader_resigns && self.elections.is_resigning() || !self.can_reach_majority(),
            _ => self.elections.may_vote(leader_resigns, self.env.now()),
        };
        may_vote && last_log >= self.store.last_log()
    }

    /// Answers [`RaftRequest::Stand`]: the leader resigns in favour of this voter.
    pub(super) async fn succeed_leader(&self) -> bool {
        let would_win = self.would_win(true).await;
        if would_win {
            self.start_election().await;
        }
        would_win
    }

    /// Returns the one of `voters` that has replicated the most of this leader's log, excluding this process.
    #[must_use]
    pub fn most_advanced(&self, voters: &BTreeSet<VoterId>) -> Option<VoterId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let others = metrics.membership_config.membership().voter_ids().map(VoterId);
        let others = others.filter(|id| *id != self.voter && voters.contains(id));
        others.max_by_key(|id| metrics.replication.as_ref()?.get(&id.0).copied().flatten())
    }

    /// Transfers leadership to `successor`. The leader stops its heartbeats until the others may vote again, but keeps
    /// confirming leases, so that primaries are unaffected. Returns whether this process no longer leads.
    pub async fn resign(&self, successor: VoterId) -> bool {
        let node = self.raft.metrics().borrow().membership_config.membership().get_node(&successor.0).cloned();
        let Some(node) = node else { return false };
        // Reject new proposals meanwhile, because replicating an entry would count as a heartbeat.
        self.elections.is_resigning.store(true, Ordering::Release);
        self.raft.runtime_config().heartbeat(false);
        self.env.sleep(self.elections.lease + RESIGN_POLL_INTERVAL * 2).await;
        let stands = self.network.other(successor, &node).agrees(RaftRequest::Stand, CANVASS_TIMEOUT).await.is_some();
        let leads = || self.raft.metrics().borrow().state == ServerState::Leader;
        let deadline = self.env.now().plus(CANVASS_TIMEOUT);
        while stands && leads() && self.env.now() < deadline {
            self.env.sleep(RESIGN_POLL_INTERVAL).await;
        }
        self.raft.runtime_config().heartbeat(true);
        self.elections.is_resigning.store(false, Ordering::Release);
        !leads()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMING: RaftTiming = RaftTiming { heartbeat_ms: 40, election_ms_min: 80, election_ms_max: 120 };

    fn at(ms: u64) -> Mono {
        Mono::ZERO.plus(Duration::from_millis(ms))
    }

    /// Polls every 20 ms, and returns when the voter first started a pre-vote.
    fn first_canvass(elections: &Elections, ms: std::ops::Range<u64>) -> Option<u64> {
        ms.step_by(20).find(|ms| elections.begin_canvass(false, at(*ms)).is_some())
    }

    #[test]
    fn a_voter_starts_a_pre_vote_after_the_election_timeout() {
        let elections = Elections::new(TIMING, at(0), 100);
        elections.record_append(at(40));
        elections.record_confirm(at(80));
        assert_eq!(
            first_canvass(&elections, 80..1_000),
            Some(380),
            "a leader that waits for its disk confirms its leases"
        );
        assert_eq!(first_canvass(&elections, 400..1_000), None, "one at a time");
        elections.rearm(at(1_000), 50);
        assert_eq!(first_canvass(&elections, 1_000..2_000), Some(1_060));
    }

    #[test]
    fn a_late_first_heartbeat_does_not_extend_the_timeout() {
        let elections = Elections::new(TIMING, at(0), 0);
        elections.record_append(at(700));
        elections.record_append(at(740));
        assert_eq!(first_canvass(&elections, 740..2_000), Some(940));
    }

    #[test]
    fn a_sole_voter_starts_one_election_immediately() {
        let elections = Elections::new(TIMING, at(0), 100);
        elections.record_append(at(40));
        assert_eq!(elections.begin_canvass(true, at(41)).map(|canvass| canvass.last_contact), Some(at(40)));
        assert_eq!(elections.begin_canvass(true, at(42)), None);
    }

    #[test]
    fn a_paused_voter_reads_pending_messages_before_a_pre_vote() {
        let elections = Elections::new(TIMING, at(0), 0);
        assert_eq!(first_canvass(&elections, 0..100), None);
        assert_eq!(first_canvass(&elections, 500..1_000), Some(620));
        elections.rearm(at(1_000), 0);
        let always_late = (1_000..2_000).step_by(100).find(|ms| elections.begin_canvass(false, at(*ms)).is_some());
        assert_eq!(always_late, Some(1_200), "one that is always late stands, too");
    }

    #[test]
    fn an_idle_voter_sleeps_until_its_timeout_and_is_not_late_for_that() {
        let elections = Elections::new(TIMING, at(0), 0);
        elections.record_append(at(60));
        assert_eq!(first_canvass(&elections, 0..180), None);
        assert_eq!(elections.until_timeout(at(160)), Duration::from_millis(100));
        elections.timers.lock().extra_sleep = Duration::from_millis(80);
        assert_eq!(first_canvass(&elections, 260..1_000), Some(260));
        elections.record_append(at(300));
        elections.record_leader_gone(0, at(310));
        assert_eq!(elections.until_timeout(at(310)), Duration::ZERO);
    }

    #[test]
    fn a_dead_leader_is_replaced_as_soon_as_raft_allows_votes() {
        let voters = [0, 1].map(|turn| {
            let elections = Elections::new(TIMING, at(0), 100);
            elections.record_append(at(100));
            elections.record_confirm(at(125));
            assert!(!elections.may_vote(true, at(160)));
            elections.record_leader_gone(turn, at(130));
            elections
        });
        assert_eq!([141, 149, 151].map(|ms| voters[0].may_vote(true, at(ms))), [false, false, true]);
        assert_eq!([0, 1].map(|turn| first_canvass(&voters[turn], 140..1_000)), [Some(160), Some(220)]);
        voters[1].rearm(at(221), 100);
        assert_eq!(first_canvass(&voters[1], 230..1_000), Some(230), "it tries again at once");
        voters[1].rearm(at(231), 0);
        voters[1].record_append(at(250));
        assert_eq!(first_canvass(&voters[1], 250..450), None, "there is another leader");
    }

    #[test]
    fn failed_pre_votes_after_a_leaders_death_return_to_the_normal_rate() {
        let elections = Elections::new(TIMING, at(0), 0);
        elections.record_append(at(100));
        elections.record_leader_gone(0, at(101));
        let asked = (160..1_160).step_by(20).filter(|ms| {
            let begins = elections.begin_canvass(false, at(*ms)).is_some();
            if begins {
                elections.rearm(at(*ms), 100);
            }
            begins
        });
        assert!(asked.count() < 20);
    }

    #[test]
    fn a_leader_with_a_stuck_log_is_replaced_despite_its_confirmations() {
        let elections = Elections::new(TIMING, at(0), 0);
        let asked = (0..3_000).step_by(20).find(|ms| {
            elections.record_confirm(at(*ms));
            elections.begin_canvass(false, at(*ms)).is_some()
        });
        assert_eq!(asked, Some(1_180));
    }

    #[test]
    fn a_voter_refuses_votes_after_a_heartbeat_unless_the_leader_resigns() {
        let elections = Elections::new(TIMING, at(0), 0);
        elections.record_append(at(100));
        elections.record_confirm(at(200));
        let would = |ms| [false, true].map(|resigns| elections.may_vote(resigns, at(ms)));
        assert_eq!((would(220), would(221), would(321)), ([false, false], [false, true], [true, true]));
    }
}
