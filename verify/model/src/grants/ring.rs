//! The steps that the ring commits. A promotion is decided and committed in one step, because the model `shard` covers
//! the time in between.

use super::state::{ELSEWHERE, Id, Leases, RESTARTED, Ring, bit, ids};
use super::{Mutation, Next, Step};

pub(super) fn add_steps(next: &mut Next<'_>) {
    let ring = next.state.ring();
    ids(ring.announced).for_each(|id| report_process(next, id));
    change_settings(next);
    if next.state.remaining.commits > 0 {
        change_shard(next, ring);
        ids(ring.living() & !bit(ring.primary)).for_each(|id| promote(next, ring, id));
    }
}

fn commit(next: &mut Next<'_>, step: Step, ring: Ring) {
    next.add(step, |state| {
        state.remaining.commits -= 1;
        state.version += 1;
        state.proposed = 0;
        *state.ring_mut() = ring;
        if ring.slots_have_moved {
            (state.served, state.remaining.moves) = (ELSEWHERE, 0);
        }
    });
}

fn change_shard(next: &mut Next<'_>, ring: Ring) {
    let state = next.state;
    let proposed = if next.model.has(Mutation::AnybodyAdds) { !ring.in_sync } else { state.proposed };
    for id in ids(proposed & ring.announced) {
        commit(next, Step::Add(id), Ring { in_sync: ring.in_sync | bit(id), ..ring });
    }
    for id in ids((ring.in_sync | state.proposed) & !bit(ring.primary)) {
        let in_sync = ring.in_sync & !bit(id);
        if in_sync & ring.living() != 0 {
            commit(next, Step::Remove(id), Ring { in_sync, ..ring });
        }
    }
    let primary = state.process(ring.primary);
    if primary.version == state.version && primary.role.is_active && ring.handover_from != 0 {
        commit(next, Step::HandoverDone, Ring { handover_from: 0, ..ring });
    }
    if primary.version == state.version && primary.role.has_frozen_slots {
        commit(next, Step::TakeSlots, Ring { slots_have_moved: true, ..ring });
    }
}

fn promote(next: &mut Next<'_>, ring: Ring, to: Id) {
    let promoted = Ring { epoch: ring.epoch + 1, primary: to, handover_from: 0, ..ring };
    let is_in_sync = ring.in_sync & bit(to) != 0;
    if is_in_sync && ring.handover_from == 0 {
        commit(next, Step::Handover(to), Ring { handover_from: bit(ring.primary), ..promoted });
    }
    if next.state.processes_where(|role| role.has_short_lease) != 0
        && !next.model.has(Mutation::PromotionIgnoresShortLease)
    {
        return;
    }
    let alone = Ring { in_sync: bit(to), ..promoted };
    if is_in_sync {
        commit(next, Step::Failover { to, drops_former: false }, promoted);
        let in_sync = ring.in_sync & !bit(ring.primary);
        commit(next, Step::Failover { to, drops_former: true }, Ring { in_sync, ..promoted });
    } else if ring.in_sync & ring.living() == 0
        && no_former_primary_can_serve(next, Mutation::EmptyStartIgnoresLongLease)
    {
        commit(next, Step::StartEmpty(to), alone);
    } else if to == RESTARTED
        && ring.in_sync & next.state.replaced() != 0
        && no_former_primary_can_serve(next, Mutation::RecoverIgnoresLongLease)
    {
        // A complete disk is eligible even while other copies are alive.
        commit(next, Step::Recover(to), alone);
    }
}

/// Whether no former primary can still serve on its replicas' lease renewals (rules L7, L9 and L10).
fn no_former_primary_can_serve(next: &Next<'_>, skips: Mutation) -> bool {
    let model = next.model;
    let state = next.state;
    model.has(skips)
        || state.leases == Leases::BelowLevel
        || (state.leases == Leases::ReducedToOneCopy && model.has(Mutation::OneCopyForgetsLongLease))
        || (state.watched != 0 && (state.has_waited_one_lease() || model.has(Mutation::LastGrantNotOutwaited)))
        || (state.ring().withdrawn & !state.ring().in_sync != 0 && model.has(Mutation::AnyWithdrawalCounts))
        || state.processes_where(|role| role.has_long_lease) == 0
}

/// The ring declares a process gone, records that it has stopped taking part in lease renewals, or records its restart.
/// The process keeps running in each case, except after a restart in the same pod.
fn report_process(next: &mut Next<'_>, id: Id) {
    let remaining = next.state.remaining;
    let ring = next.state.ring();
    if remaining.false_deaths > 0 && ring.in_sync & !ring.gone & bit(id) != 0 {
        next.add(Step::DeclareGone(id), |state| {
            state.remaining.false_deaths -= 1;
            state.ring_mut().gone |= bit(id);
        });
    }
    if remaining.withdrawals > 0 && ring.withdrawn & bit(id) == 0 {
        next.add(Step::EndGrants(id), |state| {
            state.remaining.withdrawals -= 1;
            state.terminating |= bit(id);
            state.ring_mut().withdrawn |= bit(id);
        });
    }
    for is_in_same_pod in [true, false].into_iter().filter(|_| remaining.restarts > 0) {
        let is_proof = is_in_same_pod || next.model.has(Mutation::VolumeProvesDeath);
        next.add(Step::Restart { of: id, is_in_same_pod }, |state| {
            state.remaining.restarts -= 1;
            state.alive |= bit(RESTARTED);
            state.ring_mut().announced ^= bit(id) | bit(RESTARTED);
            state.ring_mut().withdrawn |= if is_proof { bit(id) } else { 0 };
            if is_in_same_pod {
                state.end_process(id);
            }
        });
    }
}

fn change_settings(next: &mut Next<'_>) {
    match next.state.leases {
        Leases::BelowLevel => next.add(Step::RaiseLevel, |state| state.leases = Leases::FromReplicas),
        Leases::FromReplicas if next.state.remaining.reductions > 0 => {
            next.add(Step::ReduceCopies, |state| state.leases = Leases::ReducedToOneCopy);
        }
        Leases::FromReplicas | Leases::ReducedToOneCopy => {}
    }
}
