//! The model of one shard whose replicas may renew the primary's lease, by rules L1 to L12 of
//! `docs/internals/leases.md`. A renewal by a replica is a *grant*. Grants count only together with a *long lease* (90
//! s) from the leader. Otherwise the primary needs the leader's *short lease* (250 ms). A terminating process
//! *withdraws*: it never gives or accepts a grant again.
//!
//! The model has no data. It shows that no primary can reply once a later primary could, which is all that the models
//! `shard` and `moves` need from a lease. Where it saves states, the model allows more than the real node does: a grant
//! arrives instantly, and a process never learns that it was declared gone.

mod generations;
mod members;
mod mutation;
mod ring;
mod state;

pub use mutation::Mutation;

use self::state::{Id, Leases, Limits, Set, State, bit};
use crate::Violation;
use crate::options::Options;
use crate::search::{Model, Successors};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Lease(Id),
    ShortLeaseEnds(Id),
    LongLeaseEnds(Id),
    Grant { from: Id, to: Id },
    GrantEnds(Id),
    Learn { process: Id, version: u8 },
    Activate(Id),
    ProposeAddition { by: Id, of: Id },
    StopNeeding { by: Id, of: Id },
    CheckLease(Id),
    FreezeSlots(Id),

    Add(Id),
    Remove(Id),
    Failover { to: Id, drops_former: bool },
    Handover(Id),
    HandoverDone,
    StartEmpty(Id),
    Recover(Id),
    TakeSlots,
    EndGrants(Id),
    DeclareGone(Id),
    Restart { of: Id, is_in_same_pod: bool },
    RaiseLevel,
    ReduceCopies,

    LoseRing { survivors: Set, known_version: u8 },
    NextGeneration,
}

type Next<'a> = Successors<'a, GrantsModel>;

pub(crate) struct GrantsModel {
    in_sync: u8,
    leases: Leases,
    limits: Limits,
    mutation: Option<Mutation>,
}

impl GrantsModel {
    pub(crate) fn new(mut options: Options<'_>) -> Result<Self, String> {
        let limits = Limits {
            commits: options.number("commits", 0, 0..=state::COMMITS_MAX)?,
            false_deaths: options.limit("false-deaths")?,
            withdrawals: options.limit("withdrawals")?,
            restarts: options.number("restarts", 0, 0..=1)?,
            moves: options.number("moves", 0, 0..=1)?,
            reductions: options.number("reductions", 0, 0..=1)?,
            lost_rings: options.number("lost-rings", 0, 0..=1)?,
        };
        let in_sync = options.number("in-sync", 2, 1..=3)?;
        let leases = if options.value("upgrade")? == Some(true) { Leases::BelowLevel } else { Leases::FromReplicas };
        let mutation = options.value("mutation")?;
        options.finish().map(|()| Self { in_sync, leases, limits, mutation })
    }

    fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Whether the primary has the leader's 90 s lease, and a lease renewal from every in-sync or joining replica
    /// (rules L1 and L2).
    fn has_lease_from_replicas(&self, state: &State, id: Id) -> bool {
        let role = state.process(id).role;
        let adding = if self.has(Mutation::AdditionNeedNotGrant) { 0 } else { role.adding };
        let needed = (state.view(id).in_sync | adding) & !bit(id) & !role.given_up;
        let is_confused = self.has(Mutation::GrantWithoutBoot) && role.grants & bit(state::RESTARTED) != 0;
        let granted = needed & (role.grants | if is_confused { state.replaced() } else { 0 });
        let has_all = granted == needed || self.has(Mutation::OneGrantSuffices);
        let has_grants = if needed == 0 { self.has(Mutation::LongLeaseAlone) } else { granted != 0 && has_all };
        has_grants && (role.has_long_lease || self.has(Mutation::NoLongLease))
    }

    /// The epochs of the processes that may reply for the shard's slots.
    fn serving(&self, state: &State) -> impl Iterator<Item = u8> {
        let may_reply = |id: &Id| {
            let role = state.process(*id).role;
            role.is_active
                && !(role.withholds_replies || role.has_frozen_slots || state.view(*id).slots_have_moved)
                && (role.has_short_lease || role.has_checked || self.has_lease_from_replicas(state, *id))
        };
        state.running().filter(may_reply).map(|id| state.view(id).epoch)
    }
}

impl Model for GrantsModel {
    type State = State;
    type Step = Step;

    fn initial_state(&self) -> State {
        State::new(self.in_sync, self.leases, self.limits)
    }

    fn add_steps(next: &mut Next<'_>) {
        next.state.running().for_each(|id| members::add_steps(next, id));
        members::add_grant_expiries(next);
        if next.state.succession.is_none() {
            ring::add_steps(next);
        }
        generations::add_steps(next);
    }

    fn normalize(&self, state: &mut State) {
        state.served = self.serving(state).fold(state.served, u8::max);
        state.watch_withdrawals();
        state.clear_old_versions();
    }

    fn violation(&self, state: &State) -> Option<Violation> {
        self.serving(state).any(|epoch| epoch < state.served).then_some(Violation::FormerPrimaryServes)
    }

    /// Checks that some primary serves again, and that a healthy shard does so on its replicas' lease renewals, without
    /// a 250 ms lease from the leader.
    fn recovers(&self, mut state: State) -> bool {
        use Step::*;
        let state = &mut state;
        state.remaining = Limits { commits: 1, ..Limits::default() };
        self.take_all(state, |step| {
            matches!(step, ShortLeaseEnds(_) | LongLeaseEnds(_) | GrantEnds(_) | NextGeneration)
        });
        if state.succession.is_some() {
            return state.served == state::ELSEWHERE;
        }
        if state.ring().living() & bit(state.ring().primary) == 0
            && !self.take_step(state, |step| matches!(step, Failover { .. } | StartEmpty(_)))
        {
            return state.ring().living() == 0;
        }
        self.take_all(state, |step| matches!(step, Learn { .. } | Activate(_) | Lease(_)));
        self.take_all(state, |step| matches!(step, Grant { .. }));
        let primary = state.ring().primary;
        let role = state.process(primary).role;
        let needs_leader = !state.is_self_sufficient() || role.adding | role.given_up != 0;
        role.is_active && if needs_leader { role.has_short_lease } else { self.has_lease_from_replicas(state, primary) }
    }
}
