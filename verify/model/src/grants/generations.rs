//! Permanent quorum loss: the surviving members form a new ring (the next *generation*), while processes of the old
//! ring may keep running (rule L11).

use super::state::{ELSEWHERE, Limits, Ring, Set, Wait, ids};
use super::{Mutation, Next, Step};

pub(super) fn add_steps(next: &mut Next<'_>) {
    let model = next.model;
    let state = next.state;
    if let Some(wait) = state.succession {
        let is_leased =
            state.processes_where(|role| role.has_short_lease || (role.has_long_lease && wait == Wait::LongLease)) != 0;
        if !is_leased && (state.has_waited_one_lease() || model.has(Mutation::GenerationIgnoresLastGrant)) {
            next.add(Step::NextGeneration, |state| state.served = ELSEWHERE);
        }
    } else if state.remaining.lost_rings > 0 {
        let announced = state.ring().announced;
        for survivors in (0..=announced).filter(|set| set & !announced == 0) {
            // The survivors may have missed any commit, except one that added a restarted process to the ring.
            let oldest = ids(survivors).map(|id| state.process(id).version).max().unwrap_or_default();
            let known = (oldest..=state.version).filter(|version| state.ring_at(*version).announced == announced);
            known.for_each(|version| lose_ring(next, survivors, version));
        }
    }
}

/// The survivors leave the old ring. From that ring's point of view, their processes have exited.
fn lose_ring(next: &mut Next<'_>, survivors: Set, known_version: u8) {
    let wait = wait_for(next, next.state.ring_at(known_version), survivors);
    next.add(Step::LoseRing { survivors, known_version }, |state| {
        ids(survivors).for_each(|id| state.end_process(id));
        state.begin_wait_of_one_lease();
        (state.succession, state.remaining, state.watched, state.proposed) = (Some(wait), Limits::default(), 0, 0);
    });
}

fn wait_for(next: &Next<'_>, former: Ring, survivors: Set) -> Wait {
    let has_stopped_copy = former.in_sync & (survivors | former.withdrawn) != 0;
    // Commits that the survivors missed may have made any two other processes the in-sync set.
    let in_sync = if next.model.has(Mutation::GenerationCountsMembers) { 0 } else { former.in_sync };
    let may_pair_up = ((in_sync | former.announced) & !survivors).count_ones() > 1;
    let is_stopped = has_stopped_copy && (!may_pair_up || next.model.has(Mutation::GenerationTrustsInSyncSet));
    if is_stopped || next.model.has(Mutation::GenerationIgnoresLongLease) { Wait::OneLease } else { Wait::LongLease }
}
