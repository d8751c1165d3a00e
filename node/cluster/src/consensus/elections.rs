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

use super::LogId;
use super::ring::{Consensus, Leadership, RaftTiming};
use super::runtime::ANSWER_LIMIT;
use crate::peer::RaftRequest;

/// How long a voter may take to answer a pre-vote request.
const CANVASS_LIMIT: Duration = Duration::from_millis(200);
/// A leader that waits for its disk still sends quorum confirmations. After this long without a Raft message from it,
/// they no longer count as heartbeats, so that it is replaced.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// How often a resigning leader checks whether it has been replaced.
const RESIGN_LOOK: Duration = Duration::from_millis(10);

/// This voter's election timing and state.
#[derive(Debug)]
pub(super) struct Elections {
    /// For this long after the leader's last message, a voter refuses its vote to other processes.
    lease: Duration,
    /// The minimum election timeout. It grows if the leader's messages arrive with long gaps.
    silence: Duration,
    /// For this long after an entry or heartbeat from the leader, openraft itself refuses votes.
    refusal: Duration,
    heard: Mutex<Heard>,
    /// This process leads, and is having a successor elected.
    is_resigning: AtomicBool,
    /// A round of [`Consensus::stand_in_for_heartbeats`] is in progress.
    is_confirming: AtomicBool,
}

#[derive(Debug)]
struct Heard {
    /// When the last Raft message arrived: entries, a snapshot or a heartbeat.
    log_at: Mono,
    /// When the last message of any kind arrived from a leader, or from a candidate that is about to lead.
    any_at: Mono,
    /// The gaps between messages. `None` until the first message, because the wait for it does not predict later gaps.
    gaps: Option<Gaps>,
    /// A random addition to the timeout. Two voters that always started elections together would split the vote.
    jitter: Duration,
    /// Set when the leader's process is known to be gone, and cleared by the next message from any leader.
    gone: Option<Gone>,
    /// No pre-vote starts before this time.
    next_at: Mono,
    is_asking: bool,
    /// When this process last checked whether to start an election, and whether that check was late.
    looked_at: Mono,
    was_late: bool,
}

#[derive(Clone, Copy, Debug)]
struct Gone {
    known_at: Mono,
    /// How long this voter waits so that preferred voters can be elected first.
    leaves_to_others: Duration,
}

/// A decision to start a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Canvass {
    /// When the last message from a leader arrived.
    last_sign: Mono,
    leader_is_gone: bool,
}

impl Heard {
    fn sign(&mut self, now: Mono) {
        self.gone = None;
        match &mut self.gaps {
            Some(gaps) => gaps.record(now.since(self.any_at), now),
            None => self.gaps = Some(Gaps::default()),
        }
        self.any_at = now;
    }

    /// The election timeout, adapted to the observed gaps between messages.
    fn patience(&self, least: Duration, now: Mono) -> Duration {
        self.gaps.map_or(least, |gaps| gaps.timeout(least, now))
    }
}

impl Elections {
    pub(super) fn new(timing: RaftTiming, now: Mono, random: u64) -> Self {
        let lease = Duration::from_millis(timing.election_ms_max);
        let heard = Heard {
            log_at: now,
            any_at: now,
            gaps: None,
            jitter: Duration::ZERO,
            gone: None,
            next_at: now,
            is_asking: false,
            looked_at: now,
            was_late: false,
        };
        let silence = lease + Duration::from_millis(timing.election_ms_min);
        let refusal = Duration::from_millis(timing.vote_refusal_ms());
        let elections = Self {
            lease,
            silence,
            refusal,
            heard: Mutex::new(heard),
            is_resigning: AtomicBool::new(false),
            is_confirming: AtomicBool::new(false),
        };
        elections.wait_again(now, random);
        elections
    }

    pub(super) fn is_resigning(&self) -> bool {
        self.is_resigning.load(Ordering::Acquire)
    }

    /// Records that an entry or heartbeat arrived from the leader.
    pub(super) fn heard_log(&self, now: Mono) {
        let mut heard = self.heard.lock();
        heard.log_at = now;
        heard.sign(now);
    }

    /// Records that Raft has processed the message passed to [`Self::record_append`]. Raft's period of refusing votes
    /// starts now, and not when the message arrived.
    pub(super) fn log_is_done(&self, now: Mono) {
        let mut heard = self.heard.lock();
        heard.log_at = heard.log_at.max(now);
    }

    /// Records that this voter cast a vote, possibly for itself. Resets the timers, so that the candidate has time to
    /// win.
    pub(super) fn votes(&self, now: Mono) {
        let mut heard = self.heard.lock();
        heard.gone = None;
        heard.log_at = now;
        heard.any_at = now;
    }

    /// Records that the leader asked this voter to confirm its leadership.
    pub(super) fn heard_confirm(&self, now: Mono) {
        let mut heard = self.heard.lock();
        if now.since(heard.log_at) < STUCK_AFTER {
            heard.sign(now);
        }
    }

    /// Records that the leader's process is gone. `turn` other voters get to start an election before this one.
    fn leader_is_gone(&self, turn: u32, now: Mono) {
        // Give each of those voters enough time to be elected.
        let leaves_to_others = self.refusal.saturating_mul(turn);
        self.heard.lock().gone = Some(Gone { known_at: now, leaves_to_others });
    }

    fn hears_leader(&self, now: Mono) -> bool {
        let heard = self.heard.lock();
        now.since(heard.any_at) < heard.patience(self.silence, now) + self.lease
    }

    /// Whether this voter would vote for another process. If the leader is resigning, its quorum confirmations do not
    /// count as heartbeats.
    fn may_vote(&self, leader_resigns: bool, now: Mono) -> bool {
        let heard = self.heard.lock();
        match (heard.gone, leader_resigns) {
            (Some(_), _) => now.since(heard.log_at) > self.refusal,
            (None, true) => now.since(heard.log_at) > self.lease,
            (None, false) => now.since(heard.any_at) > self.lease,
        }
    }

    /// Decides whether to start a pre-vote now. If so, the caller must call [`Self::rearm`] afterwards. A sole voter
    /// does not wait for the timeout.
    fn begin_canvass(&self, votes_alone: bool, now: Mono) -> Option<Canvass> {
        let mut heard = self.heard.lock();
        let is_late = now.since(heard.looked_at) > self.lease / 2;
        if is_late && !heard.was_late {
            // This process was paused, so messages from the leader may still be waiting to be read.
            heard.next_at = heard.next_at.max(now.plus(self.lease));
        }
        heard.looked_at = now;
        heard.was_late = is_late;
        let is_silent = now.since(heard.any_at) >= heard.patience(self.silence, now) + heard.jitter;
        // Use the shortcut for one election timeout only. If there is still no leader, the other voters have not
        // noticed the loss, or too few are left.
        let gone = heard.gone.filter(|gone| now.since(gone.known_at) < self.silence);
        let votes_given = now.since(heard.log_at).saturating_sub(self.refusal);
        let is_first = gone.is_some_and(|gone| votes_given > gone.leaves_to_others);
        let begins = !heard.is_asking && (votes_alone || is_first || now >= heard.next_at && is_silent);
        heard.is_asking |= begins;
        begins.then_some(Canvass { last_sign: heard.any_at, leader_is_gone: is_first })
    }

    fn heard_nothing_since(&self, sign: Mono) -> bool {
        self.heard.lock().any_at == sign
    }

    fn wait_again(&self, now: Mono, random: u64) {
        let spread_ms = u64::try_from(self.lease.as_millis()).unwrap_or(u64::MAX).max(1);
        let mut heard = self.heard.lock();
        heard.jitter = Duration::from_millis(random % spread_ms);
        heard.next_at = now.plus(heard.jitter);
        heard.is_asking = false;
    }
}

impl<E: Env> Consensus<E> {
    /// Starts an election if there is no leader and this voter can win. Call this periodically.
    pub fn mind_elections(&self) {
        let now = self.env.now();
        let (leads, votes_alone) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.state == ServerState::Leader, self.votes_alone(&metrics))
        };
        if leads {
            self.elections.heard_log(now);
            self.stand_in_for_heartbeats();
        } else if let Some(Canvass { last_sign, leader_is_gone }) = self.elections.begin_canvass(votes_alone, now) {
            let consensus = self.clone();
            self.env.spawn(async move {
                // The other voters treat a dead leader like one that resigned.
                if consensus.would_win(leader_is_gone).await && consensus.elections.heard_nothing_since(last_sign) {
                    consensus.stand().await;
                    // The others may have to wait for their disks before they answer.
                    consensus.env.sleep(ANSWER_LIMIT).await;
                }
                consensus.elections.wait_again(consensus.env.now(), consensus.env.random());
            });
        }
    }

    /// Raft sends no heartbeats while the leader waits for its disk or resigns. The leader then sends quorum
    /// confirmations instead, before the voters would be willing to elect another.
    fn stand_in_for_heartbeats(&self) {
        if let Leadership::Leading { term } = self.leadership()
            && !self.majority_has_answered(self.elections.lease * 2 / 3)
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
    pub fn leader_is_gone(&self, turn: u32) {
        self.elections.leader_is_gone(turn, self.env.now());
    }

    /// Whether a message from a leader arrived recently.
    #[must_use]
    pub fn hears_leader(&self) -> bool {
        self.elections.hears_leader(self.env.now())
    }

    /// Whether a majority would vote for this voter now.
    async fn would_win(&self, leader_resigns: bool) -> bool {
        let has_vote = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            metrics.membership_config.membership().voter_ids().any(|id| id == self.voter.0)
        };
        if !has_vote || self.disk_is_full() {
            return false;
        }
        let question = RaftRequest::Canvass { last_log: self.store.last_log(), leader_resigns };
        self.quorum_agrees(&question, CANVASS_LIMIT).await
    }

    async fn stand(&self) {
        self.elections.votes(self.env.now());
        // This fails only if Raft has stopped, which is handled elsewhere.
        drop(self.raft.trigger().elect().await);
    }

    /// Answers [`RaftRequest::Canvass`]: whether this voter would vote for a process whose log ends at `last_log`.
    pub(super) fn would_vote(&self, last_log: Option<LogId>, leader_resigns: bool) -> bool {
        let state = self.raft.metrics().borrow().state;
        let may_vote = match state {
            // A restarted leader resumes leading. If the voters in its membership are gone by then, it never learns of
            // a later term. So a leader that reaches no majority may vote for another.
            ServerState::Leader => leader_resigns && self.elections.is_resigning() || !self.hears_majority(),
            _ => self.elections.may_vote(leader_resigns, self.env.now()),
        };
        may_vote && last_log >= self.store.last_log()
    }

    /// Answers [`RaftRequest::Stand`]: the leader resigns in favour of this voter.
    pub(super) async fn stand_for_resigning(&self) -> bool {
        let would_win = self.would_win(true).await;
        if would_win {
            self.stand().await;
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
        self.env.sleep(self.elections.lease + RESIGN_LOOK * 2).await;
        let stands = self.network.other(successor, &node).agrees(RaftRequest::Stand, CANVASS_LIMIT).await.is_some();
        let leads = || self.raft.metrics().borrow().state == ServerState::Leader;
        let patience = self.env.now().plus(CANVASS_LIMIT);
        while stands && leads() && self.env.now() < patience {
            self.env.sleep(RESIGN_LOOK).await;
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
    fn asks_at(elections: &Elections, ms: std::ops::Range<u64>) -> Option<u64> {
        ms.step_by(20).find(|ms| elections.begin_canvass(false, at(*ms)).is_some())
    }

    #[test]
    fn a_voter_asks_for_votes_once_it_heard_nothing_for_long_enough() {
        let elections = Elections::new(TIMING, at(0), 100);
        elections.heard_log(at(40));
        elections.heard_confirm(at(80));
        assert_eq!(asks_at(&elections, 80..1_000), Some(380), "a leader that waits for its disk confirms its leases");
        assert_eq!(asks_at(&elections, 400..1_000), None, "one at a time");
        elections.wait_again(at(1_000), 50);
        assert_eq!(asks_at(&elections, 1_000..2_000), Some(1_060));
    }

    #[test]
    fn how_long_the_first_sign_took_makes_nobody_patient() {
        let elections = Elections::new(TIMING, at(0), 0);
        elections.heard_log(at(700));
        elections.heard_log(at(740));
        assert_eq!(asks_at(&elections, 740..2_000), Some(940));
    }

    #[test]
    fn who_votes_alone_stands_at_once_and_once() {
        let elections = Elections::new(TIMING, at(0), 100);
        elections.heard_log(at(40));
        assert_eq!(elections.begin_canvass(true, at(41)).map(|canvass| canvass.last_sign), Some(at(40)));
        assert_eq!(elections.begin_canvass(true, at(42)), None);
    }

    #[test]
    fn a_voter_that_did_not_run_reads_first_what_came_meanwhile() {
        let elections = Elections::new(TIMING, at(0), 0);
        assert_eq!(asks_at(&elections, 0..100), None);
        assert_eq!(asks_at(&elections, 500..1_000), Some(620));
        elections.wait_again(at(1_000), 0);
        let always_late = (1_000..2_000).step_by(100).find(|ms| elections.begin_canvass(false, at(*ms)).is_some());
        assert_eq!(always_late, Some(1_200), "one that is always late stands, too");
    }

    #[test]
    fn a_leader_that_is_known_to_be_gone_is_followed_as_soon_as_raft_gives_votes() {
        let voters = [0, 1].map(|turn| {
            let elections = Elections::new(TIMING, at(0), 100);
            elections.heard_log(at(100));
            elections.heard_confirm(at(125));
            assert!(!elections.may_vote(true, at(160)));
            elections.leader_is_gone(turn, at(130));
            elections
        });
        assert_eq!([141, 149, 151].map(|ms| voters[0].may_vote(true, at(ms))), [false, false, true]);
        assert_eq!([0, 1].map(|turn| asks_at(&voters[turn], 140..1_000)), [Some(160), Some(220)]);
        voters[1].wait_again(at(221), 100);
        assert_eq!(asks_at(&voters[1], 230..1_000), Some(230), "it tries again at once");
        voters[1].wait_again(at(231), 0);
        voters[1].heard_log(at(250));
        assert_eq!(asks_at(&voters[1], 250..450), None, "there is another leader");
    }

    #[test]
    fn who_is_not_elected_after_a_leader_has_gone_asks_no_more_often_than_others() {
        let elections = Elections::new(TIMING, at(0), 0);
        elections.heard_log(at(100));
        elections.leader_is_gone(0, at(101));
        let asked = (160..1_160).step_by(20).filter(|ms| {
            let begins = elections.begin_canvass(false, at(*ms)).is_some();
            if begins {
                elections.wait_again(at(*ms), 100);
            }
            begins
        });
        assert!(asked.count() < 20);
    }

    #[test]
    fn a_leader_whose_log_stands_still_is_replaced_although_it_confirms() {
        let elections = Elections::new(TIMING, at(0), 0);
        let asked = (0..3_000).step_by(20).find(|ms| {
            elections.heard_confirm(at(*ms));
            elections.begin_canvass(false, at(*ms)).is_some()
        });
        assert_eq!(asked, Some(1_180));
    }

    #[test]
    fn who_heard_a_leader_lately_votes_for_nobody_unless_it_resigns() {
        let elections = Elections::new(TIMING, at(0), 0);
        elections.heard_log(at(100));
        elections.heard_confirm(at(200));
        let would = |ms| [false, true].map(|resigns| elections.may_vote(resigns, at(ms)));
        assert_eq!((would(220), would(221), would(321)), ([false, false], [false, true], [true, true]));
    }
}
