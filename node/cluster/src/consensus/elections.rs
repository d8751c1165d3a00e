//! When this voter stands for election.
//!
//! A voter that was not scheduled for a moment, or waited for its disk, has heard of no leader although there is one.
//! Its election would depose that leader. A voter that lacks committed entries cannot win, and its ever higher terms
//! would keep others from winning. So a voter that hears of no leader first asks the others, and stands only if a
//! majority would vote for it. This is Raft's pre-vote (Ongaro, Consensus: Bridging Theory and Practice, 9.6). openraft
//! 0.9 does not have it, so its own elections by timeout are switched off.
//!
//! A leader whose vote is to be taken has another voter elected first, and answers for the leases until then: see
//! [`Consensus::resign`].
//!
//! A voter that knows the leader's process to be gone does not wait until the silence is long: see [`Consensus::leader_is_gone`].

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

/// How long a voter may take to say whether it would vote for this process.
const CANVASS_LIMIT: Duration = Duration::from_millis(200);
/// A leader that waits for its disk goes on to confirm leases. After this time without its log, another leader is better.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// How often a leader that resigns checks whether another process leads.
const RESIGN_LOOK: Duration = Duration::from_millis(10);

/// What this voter has heard of leaders.
#[derive(Debug)]
pub(super) struct Elections {
    /// For this long after the leader's last message, a voter refuses its vote to other processes.
    lease: Duration,
    /// A voter that hears nothing for this long asks for votes. It waits longer if the leader's messages come late.
    silence: Duration,
    /// So long after an entry or a heartbeat of the leader, Raft itself refuses votes.
    refusal: Duration,
    heard: Mutex<Heard>,
    /// This process leads, and is letting another one be elected.
    is_resigning: AtomicBool,
    /// A round of [`Consensus::stand_in_for_heartbeats`] is under way.
    is_confirming: AtomicBool,
}

#[derive(Debug)]
struct Heard {
    /// When Raft's own messages last came: entries, snapshots, heartbeats.
    log_at: Mono,
    /// When any message last came of a leader, or of a voter that is about to lead.
    any_at: Mono,
    /// How far apart messages are. `None` until the first one: how long it took says nothing about the next.
    gaps: Option<Gaps>,
    /// How much longer this voter waits, at random: two voters that always asked at once would never win.
    jitter: Duration,
    /// The leader's process is known to be gone. Nothing was heard of any leader since.
    gone: Option<Gone>,
    /// No canvass begins before this time.
    next_at: Mono,
    is_asking: bool,
    /// When this process last checked whether to stand, and whether that check was late.
    looked_at: Mono,
    was_late: bool,
}

#[derive(Clone, Copy, Debug)]
struct Gone {
    known_at: Mono,
    /// How long this voter leaves the election to others.
    leaves_to_others: Duration,
}

/// The voter should ask for votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Canvass {
    /// When it last heard of a leader.
    last_sign: Mono,
    leader_is_gone: bool,
}

impl Heard {
    fn sign(&mut self, now: Mono) {
        self.gone = None;
        match &mut self.gaps {
            Some(gaps) => gaps.saw(now.since(self.any_at), now),
            None => self.gaps = Some(Gaps::default()),
        }
        self.any_at = now;
    }

    /// How long silence is normal.
    fn patience(&self, least: Duration, now: Mono) -> Duration {
        self.gaps.map_or(least, |gaps| gaps.patience(least, now))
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

    /// Notes that an entry or a heartbeat of the leader came.
    pub(super) fn heard_log(&self, now: Mono) {
        let mut heard = self.heard.lock();
        heard.log_at = now;
        heard.sign(now);
    }

    /// Notes that Raft has executed what [`Self::heard_log`] noted. It refuses votes from now on, and not from when the message came.
    pub(super) fn log_is_done(&self, now: Mono) {
        let mut heard = self.heard.lock();
        heard.log_at = heard.log_at.max(now);
    }

    /// Notes that this voter gives its vote, perhaps to itself. The candidate gets time to win.
    pub(super) fn votes(&self, now: Mono) {
        let mut heard = self.heard.lock();
        heard.gone = None;
        heard.log_at = now;
        heard.any_at = now;
    }

    /// Notes that the leader asked whether it still leads.
    pub(super) fn heard_confirm(&self, now: Mono) {
        let mut heard = self.heard.lock();
        if now.since(heard.log_at) < STUCK_AFTER {
            heard.sign(now);
        }
    }

    /// Notes that the process that led is gone. `turn` voters stand for election before this one does.
    fn leader_is_gone(&self, turn: u32, now: Mono) {
        // Each gets the time to be elected.
        let leaves_to_others = self.refusal.saturating_mul(turn);
        self.heard.lock().gone = Some(Gone { known_at: now, leaves_to_others });
    }

    fn hears_leader(&self, now: Mono) -> bool {
        let heard = self.heard.lock();
        now.since(heard.any_at) < heard.patience(self.silence, now) + self.lease
    }

    /// Whether this voter would vote for another process. If the leader resigns, its questions about leases do not count as signs of it.
    fn may_vote(&self, leader_resigns: bool, now: Mono) -> bool {
        let heard = self.heard.lock();
        match (heard.gone, leader_resigns) {
            (Some(_), _) => now.since(heard.log_at) > self.refusal,
            (None, true) => now.since(heard.log_at) > self.lease,
            (None, false) => now.since(heard.any_at) > self.lease,
        }
    }

    /// Whether this voter should ask for votes now. Then [`Self::wait_again`] has to follow. A process that votes alone does not have to wait.
    fn begin_canvass(&self, votes_alone: bool, now: Mono) -> Option<Canvass> {
        let mut heard = self.heard.lock();
        let is_late = now.since(heard.looked_at) > self.lease / 2;
        if is_late && !heard.was_late {
            // This process did not run for a moment: messages that came meanwhile are still to be read.
            heard.next_at = heard.next_at.max(now.plus(self.lease));
        }
        heard.looked_at = now;
        heard.was_late = is_late;
        let is_silent = now.since(heard.any_at) >= heard.patience(self.silence, now) + heard.jitter;
        // If nobody was elected by then, the others do not know of it, or too few are left.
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
    /// Stands for election if there is no leader and this voter can win. To be called now and then.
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
                // For the others it is as if the leader had resigned.
                if consensus.would_win(leader_is_gone).await && consensus.elections.heard_nothing_since(last_sign) {
                    consensus.stand().await;
                    // The others may have to wait for their disks before they answer.
                    consensus.env.sleep(ANSWER_LIMIT).await;
                }
                consensus.elections.wait_again(consensus.env.now(), consensus.env.random());
            });
        }
    }

    /// Raft sends no heartbeats while the leader waits for its disk, or resigns. The leader then asks the voters to confirm
    /// it, before they would give their votes to another.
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

    /// Takes note that the process of the present leader is gone, so that another voter is elected soon. `turn` other voters are to be preferred.
    /// Nothing depends on whether it is true: a leader that still reaches a majority stays.
    pub fn leader_is_gone(&self, turn: u32) {
        self.elections.leader_is_gone(turn, self.env.now());
    }

    /// Whether there was a sign of a leader lately.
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
        // This fails only if Raft has ended, which is noticed elsewhere.
        drop(self.raft.trigger().elect().await);
    }

    /// Answers [`RaftRequest::Canvass`]: whether this voter would vote for a process whose log ends at `last_log`.
    pub(super) fn would_vote(&self, last_log: Option<LogId>, leader_resigns: bool) -> bool {
        let state = self.raft.metrics().borrow().state;
        let may_vote = match state {
            // A leader leads again after a restart. If the voters that it knew have gone since, nobody ever tells it of a later term.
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

    /// The voter among these that holds the most of this leader's log. This process itself does not count.
    #[must_use]
    pub fn most_advanced(&self, voters: &BTreeSet<VoterId>) -> Option<VoterId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let others = metrics.membership_config.membership().voter_ids().map(VoterId);
        let others = others.filter(|id| *id != self.voter && voters.contains(id));
        others.max_by_key(|id| metrics.replication.as_ref()?.get(&id.0).copied().flatten())
    }

    /// Has `successor` elected in place of this leader. The leader sends no heartbeats until the others may vote again, and confirms leases
    /// all the while, so that their holders notice nothing. Returns whether it no longer leads.
    pub async fn resign(&self, successor: VoterId) -> bool {
        let node = self.raft.metrics().borrow().membership_config.membership().get_node(&successor.0).cloned();
        let Some(node) = node else { return false };
        // New proposals go to the next leader, because an entry would count as a heartbeat.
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

    /// Checks every 20 ms, and returns when the voter first asked for votes.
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
