//! The steps that the ring commits. Each is proposed and committed at once, because the other models cover the time in
//! between.

use super::state::{Id, Ring, ids};
use super::{Mutation, Next, Step};
use crate::collections::Set;

pub(super) fn add_steps(next: &mut Next<'_>) {
    let state = next.state;
    let ring = next.state.ring();
    if state.remaining.commits == 0 {
        return;
    }
    let primary = state.member(ring.primary);
    // A handover counts as done once the successor serves, which saves a commit.
    let has_begun = primary.role.is_active && state.view(ring.primary).epoch == ring.epoch;
    for id in ring.replicas() {
        let promoted = Ring { epoch: ring.epoch + 1, primary: id, handover_from: None, ..ring };
        commit(next, Step::Remove(id), Ring { in_sync: ring.in_sync.without(Set::from_iter([id])), ..ring });
        if ring.handover_from.is_none() || has_begun {
            commit(next, Step::Handover(id), Ring { handover_from: Some(ring.primary), ..promoted });
        }
        if state.leader_ticks == 0 {
            commit(next, Step::Failover(id), promoted);
        }
    }
    if primary.version != state.version || !has_begun {
        return;
    }
    ids().filter(|id| !ring.in_sync.contains(*id)).for_each(|id| add(next, ring, id));
    if primary.role.has_frozen_slots && !ring.slots_have_moved {
        commit(next, Step::TakeSlots, Ring { slots_have_moved: true, ..ring });
    }
}

fn commit(next: &mut Next<'_>, step: Step, ring: Ring) {
    next.add(step, |state| state.commit(ring));
}

/// The primary adds a replica that has its log. From then on it needs that replica's grant, which may shorten its
/// lease. It waits until the shorter lease covers the read lease (rule R4).
fn add(next: &mut Next<'_>, ring: Ring, id: Id) {
    let is_exempt = next.model.has(Mutation::AdditionShortensLease);
    next.try_add(Step::Add(id), |state| {
        state.commit(Ring { in_sync: ring.in_sync.union(Set::from_iter([id])), ..ring });
        let version = state.version;
        let primary = state.member_mut(ring.primary);
        (primary.version, primary.role.has_frozen_slots) = (version, false);
        let is_covered = primary.issued_ticks <= state.lease_ticks(ring.primary);
        (is_covered || is_exempt) && (state.write.is_held_by(id) || !state.write.is_held_by(ring.primary))
    });
}
