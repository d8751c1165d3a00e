//! The model of one shard with three members: replication, leases, handovers, failovers and membership changes.

mod clients;
mod faults;
mod leases;
mod membership;
mod mutation;
mod properties;
mod replication;
mod state;

pub use mutation::Mutation;
use state::{Counts, MemberId, Proposal, State, member_ids};

use crate::Violation;
use crate::options::Options;
use crate::search::{Model, Successors};

#[derive(Clone, Copy)]
pub(crate) struct ShardModel {
    /// How often each event may happen in one run.
    limits: Counts,
    max_writes: u8,
    /// How many members are in sync at the start.
    in_sync: u8,
    /// How many copies must remain after a planned change, such as retiring a member.
    copies: u8,
    /// Whether a crashed member may restart with its log.
    has_disks: bool,
    /// Whether a former primary answers its pending writes once the new primary reports them as committed (rule 8).
    former_primary_answers: bool,
    mutation: Option<Mutation>,
    /// Set during the progress check, in which no message is lost and proposals are retried.
    is_recovering: bool,
}

#[derive(Debug)]
#[expect(dead_code, reason = "some fields are only printed in traces")]
pub(crate) enum Step {
    LearnRing { member: MemberId, index: u8 },
    Write(MemberId),
    Read(MemberId),
    AnswerWrites(MemberId),
    AnswerWritesAsFormerPrimary(MemberId),
    AnswerRead(MemberId),
    Replicate { from: MemberId, to: MemberId },
    AdvanceCommitMark(MemberId),
    ProposeAddition { by: MemberId, member: MemberId },
    ProposeRemoval { by: MemberId, member: MemberId },
    TimeOutAddition(MemberId),
    DeliverProposal(Proposal),
    LoseProposal(Proposal),
    Retire(MemberId),
    StartHandover { to: MemberId },
    Release(MemberId),
    Unfreeze(MemberId),
    FinishHandover(MemberId),
    AbortHandover,
    RequestLease(MemberId),
    ReceiveLease(MemberId),
    ReceiveLeaseFromDeposedLeader(MemberId),
    LeasesExpire,
    LeasesExpireOnlyAtLeader,
    Crash { member: MemberId, keeps_log: bool },
    AnnounceBoot(MemberId),
    DecideFailover { to: MemberId, drops_primary: bool },
    CommitFailover,
    ChangeLeader { inherits_failover: bool },
}

type Steps<'a> = Successors<'a, ShardModel>;

impl ShardModel {
    pub(crate) fn new(mut options: Options<'_>) -> Result<Self, String> {
        let model = Self {
            limits: Counts {
                reads: options.limit("reads")?,
                handovers: options.limit("handovers")?,
                failovers: options.limit("failovers")?,
                crashes: options.limit("crashes")?,
                leader_changes: options.limit("leader-changes")?,
                additions: options.limit("additions")?,
                removals: options.limit("removals")?,
                retirements: options.limit("retirements")?,
            },
            max_writes: options.limit("writes")?,
            in_sync: options.number("in-sync", 2, 1..=3)?,
            copies: options.number("copies", 2, 1..=3)?,
            has_disks: options.value("disks")?.unwrap_or(false),
            former_primary_answers: options.value("former-primary-answers")?.unwrap_or(false),
            mutation: options.value("mutation")?,
            is_recovering: false,
        };
        options.finish().map(|()| model)
    }

    fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }
}

impl Model for ShardModel {
    type State = State;
    type Step = Step;

    fn initial_state(&self) -> State {
        State::new(self.in_sync)
    }

    fn add_steps(next: &mut Steps<'_>) {
        if next.state.all_copies_lost {
            return;
        }
        for id in member_ids() {
            next.learn_ring(id);
            next.execute_requests(id);
            next.answer_writes(id);
            next.answer_read(id);
            for replica in member_ids().filter(|replica| *replica != id) {
                next.replicate(id, replica);
                next.propose_changes(id, replica);
            }
            next.finish_handover(id);
            next.advance_commit_mark(id);
            next.time_out_addition(id);
            next.release(id);
            next.request_lease(id);
            next.receive_lease(id);
            next.crash(id);
            next.announce_boot(id);
            next.retire(id);
            next.start_handover(id);
            next.decide_failover(id);
        }
        next.commit_failover();
        next.abort_handover();
        next.change_leader();
        next.expire_leases();
        next.deliver_proposals();
    }

    fn normalize(&self, state: &mut State) {
        state.normalize(self);
    }

    fn violation(&self, state: &State) -> Option<Violation> {
        properties::violation(self, state)
    }

    fn recovers(&self, state: State) -> bool {
        properties::recovers(self, state)
    }
}

impl Steps<'_> {
    /// Adds a step that commits a change of the ring.
    fn commit(&mut self, step: Step, change: impl FnOnce(&mut State, &mut state::Ring)) {
        self.try_add(step, |state| {
            let mut ring = *state.ring();
            change(state, &mut ring);
            state.rings.commit(ring)
        });
    }
}
