//! The model of linearizable reads at a replica, by rules R1 to R11 of ADR 0041. One of three members is the *reader*.
//! It answers reads under a *read lease* from its primary.
//!
//! A read lease may be as long as the rest of the primary's own lease, so this model has a clock: a lease lasts
//! [`LEASE_TICKS`](state::LEASE_TICKS). The primary's own lease follows the models `shard` and `grants`, but without
//! long leases. Where it saves states, the model allows more than a member would: a replica may ask for a read lease
//! while it is out of sync, and keep it after it has seen a newer epoch.

mod clients;
mod mutation;
mod primaries;
mod read_leases;
mod ring;
mod state;

pub use mutation::Mutation;

use self::state::{Id, Limits, State, ids};
use crate::Violation;
use crate::collections::Set;
use crate::options::Options;
use crate::search::{Model, Successors};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Tick,
    Learn { member: Id, version: u8 },
    Lease(Id),
    Grant { from: Id, to: Id },
    Activate(Id),
    Release(Id),
    FreezeSlots(Id),
    ChangeAcks(Id),

    IssueReadLease(Id),
    ReceiveReadLease,
    GiveBack,
    ReceiveGiveBack,

    Write(Id),
    Replicate { from: Id, to: Id },
    Commit(Id),
    ShowUncommitted,
    ReadWithoutLease,

    Add(Id),
    Remove(Id),
    Failover(Id),
    Handover(Id),
    TakeSlots,
}

type Next<'a> = Successors<'a, ReadsModel>;

pub(crate) struct ReadsModel {
    reader: Id,
    in_sync: u8,
    limits: Limits,
    mutation: Option<Mutation>,
}

impl ReadsModel {
    pub(crate) fn new(mut options: Options<'_>) -> Result<Self, String> {
        let limits = Limits {
            commits: options.number("commits", 0, 0..=state::COMMITS_MAX)?,
            writes: options.number("writes", 0, 0..=1)?,
            moves: options.number("moves", 0, 0..=1)?,
            acks_changes: options.limit("acks-changes")?,
        };
        let reader = options.number("reader", 1, 0..=2)?;
        let in_sync = options.number("in-sync", 2, 1..=3)?;
        let mutation = options.value("mutation")?;
        options.finish().map(|()| Self { reader, in_sync, limits, mutation })
    }

    fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Whether the reader may execute a read now (rules R1, R8 and R9).
    fn may_read(&self, state: &State) -> bool {
        let lease = state.read_lease;
        let member = state.member(self.reader);
        lease.ticks > 0
            && !state.view(self.reader).slots_have_moved
            && (member.version >= lease.version || self.has(Mutation::LeaseIgnoresRing))
            && (!lease.needs_write || state.write.is_held_by(self.reader) || self.has(Mutation::LeaseIgnoresLog))
    }

    /// The members that must hold a write before a primary acknowledges it (rule R3).
    fn needed_by(&self, state: &State, id: Id) -> Set {
        let member = state.member(id);
        let awaits_reader = member.issued_ticks > 0 && !self.has(Mutation::CommitIgnoresReadLease);
        if member.role.acks_alone {
            Set::from_iter([id])
        } else {
            state.view(id).in_sync.union(awaits_reader.then_some(self.reader).into_iter().collect())
        }
    }
}

impl Model for ReadsModel {
    type State = State;
    type Step = Step;

    fn initial_state(&self) -> State {
        State::new(self.in_sync, self.limits)
    }

    fn add_steps(next: &mut Next<'_>) {
        let delays_lease = next.model.has(Mutation::LeaseRunsFromArrival);
        next.add(Step::Tick, |state| state.tick(delays_lease));
        ids().for_each(|id| primaries::add_steps(next, id));
        read_leases::add_steps(next);
        clients::add_steps(next);
        ring::add_steps(next);
    }

    fn normalize(&self, state: &mut State) {
        state.forget_expired_leases();
    }

    /// A read is stale if another member can acknowledge a write without the reader, or has done so.
    fn violation(&self, state: &State) -> Option<Violation> {
        let write = state.write;
        if write.is_visible && state.serving().any(|id| !write.is_held_by(id)) {
            return Some(Violation::LostWrite);
        }
        let is_bypassed =
            state.ring().slots_have_moved || state.serving().any(|id| !self.needed_by(state, id).contains(self.reader));
        // With this mutation, the reader has forwarded the write, and the same client's read follows.
        let is_overtaking = !write.holders.is_empty() && self.has(Mutation::ReadOvertakesWrite);
        let is_behind = (write.is_visible || is_overtaking) && !write.is_held_by(self.reader);
        (self.may_read(state) && (is_bypassed || is_behind || state.has_stale_reply)).then_some(Violation::StaleRead)
    }

    /// Checks that the primary serves again, and that the reader then gets a read lease unless a rule forbids it.
    fn recovers(&self, mut state: State) -> bool {
        use Step::*;
        let state = &mut state;
        state.remaining = Limits::default();
        self.take_all(state, |step| matches!(step, Tick | Learn { .. } | Activate(_)));
        self.take_all(state, |step| matches!(step, Lease(_) | Replicate { .. }));
        self.take_step(state, |step| matches!(step, IssueReadLease(_)));
        self.take_step(state, |step| matches!(step, ReceiveReadLease));
        let ring = state.ring();
        let role = state.member(state.ring().primary).role;
        let must_forward =
            ring.primary == self.reader || ring.slots_have_moved || role.has_frozen_slots || role.acks_alone;
        role.is_active && role.lease_ticks > 0 && (must_forward || self.may_read(state))
    }
}
