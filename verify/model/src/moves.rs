//! The model of one slot that migrates between two shards, each with one or two members.
//!
//! Inside a shard, this model is coarser than [`crate::shard`], which checks those steps in detail.

mod clients;
mod migration;
mod mutation;
mod normalize;
mod properties;
mod shards;
mod state;

pub use mutation::Mutation;
use state::{Counts, MemberId, Ring, ShardId, State, Take, member_ids, shard_of};

use crate::Violation;
use crate::collections::Table;
use crate::options::Options;
use crate::search::{Model, Successors};

#[derive(Clone, Copy)]
pub(crate) struct MovesModel {
    /// How often each event may happen in one run.
    limits: Counts,
    max_writes: u8,
    /// Whether each shard has a second member.
    has_replica: Table<bool, 2>,
    mutation: Option<Mutation>,
    /// Set during the progress check, in which no message is lost and repairs are not limited.
    is_recovering: bool,
}

#[derive(Debug)]
#[expect(dead_code, reason = "most fields are only printed in traces")]
pub(crate) enum Step {
    LearnRing { member: MemberId, index: u8 },
    Write(MemberId),
    WriteOtherSlot(MemberId),
    Read(MemberId),
    AnswerWrite { member: MemberId, write: u8 },
    AnswerWriteAsFormerPrimary { member: MemberId, write: u8 },
    AnswerRead(MemberId),
    ConfirmLeaseForRead(MemberId),
    AnswerReadAsFormerPrimary(MemberId),
    Replicate { from: MemberId, to: MemberId },
    AddReplica(MemberId),
    RemoveReplica(MemberId),
    Failover { to: MemberId },
    StartHandover { to: MemberId },
    Release(MemberId),
    ServeWithoutRelease(MemberId),
    FinishHandover(MemberId),
    Crash(MemberId),
    StartEmpty(MemberId),
    AcquireLease(MemberId),
    LeasesExpire,
    OtherChange(ShardId),
    BeginMove,
    AbortMove,
    StartImport(MemberId),
    ImportScan { from: MemberId, to: MemberId },
    ImportLog { from: MemberId, to: MemberId },
    Freeze(MemberId),
    EndFreeze(MemberId),
    UnfreezeOnTimeout(MemberId),
    ReleaseSlot { from: MemberId, to: MemberId },
    ProposeTake(MemberId),
    CommitTake(Take),
    LoseTake(Take),
    EmptySlot(MemberId),
}

type Steps<'a> = Successors<'a, MovesModel>;

impl MovesModel {
    pub(crate) fn new(mut options: Options<'_>) -> Result<Self, String> {
        let model = Self {
            limits: Counts {
                reads: options.limit("reads")?,
                other_writes: options.limit("other-writes")?,
                moves: options.number("moves", 1, 0..=3)?,
                aborts: options.limit("aborts")?,
                ended_freezes: options.limit("ended-freezes")?,
                import_restarts: options.limit("import-restarts")?,
                failovers: options.limit("failovers")?,
                handovers: options.limit("handovers")?,
                crashes: options.limit("crashes")?,
                additions: options.limit("additions")?,
                removals: options.limit("removals")?,
                other_changes: options.limit("other-changes")?,
            },
            max_writes: options.limit("writes")?,
            has_replica: Table([options.number("source", 1, 1..=2)? == 2, options.number("target", 1, 1..=2)? == 2]),
            mutation: options.value("mutation")?,
            is_recovering: false,
        };
        options.finish().map(|()| model)
    }

    fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// The members that take part in this configuration.
    fn members(&self) -> impl Iterator<Item = MemberId> {
        member_ids().filter(|id| id.is_multiple_of(2) || self.has_replica[shard_of(*id)])
    }
}

impl Model for MovesModel {
    type State = State;
    type Step = Step;

    fn initial_state(&self) -> State {
        State::new(self)
    }

    fn add_steps(next: &mut Steps<'_>) {
        let model = next.model;
        for id in model.members() {
            next.learn_ring(id);
            next.execute_requests(id);
            next.answer_writes(id);
            next.answer_read(id);
            next.write_other_slot(id);
            if model.has_replica[shard_of(id)] {
                next.replicate(id);
                next.change_in_sync_set(id);
                next.promote(id);
                next.continue_handover(id);
            }
            next.crash(id);
            next.start_empty(id);
            next.acquire_lease(id);
            next.freeze(id);
            next.import(id);
            next.empty_slot(id);
        }
        next.begin_or_abort_move();
        next.change_shards_otherwise();
        next.expire_leases();
        next.deliver_takes();
    }

    fn normalize(&self, state: &mut State) {
        normalize::normalize(self, state);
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
    fn commit(&mut self, step: Step, change: impl FnOnce(&mut State, &mut Ring)) {
        self.try_add(step, |state| {
            let mut ring = *state.ring();
            change(state, &mut ring);
            state.rings.commit(ring)
        });
    }
}
