//! The steps by which a member becomes the primary, holds its own lease, and gives up the shard or its slots.

use super::state::{Id, LEASE_TICKS, ReadLease, Role, ids};
use super::{Mutation, Next, Step};

pub(super) fn add_steps(next: &mut Next<'_>, id: Id) {
    learn(next, id);
    let member = next.state.member(id);
    if member.owes_release {
        release(next, id);
    } else if member.role.is_active {
        renew_lease(next, id);
        stop_including_reader(next, id);
    } else if next.state.view(id).primary == id {
        activate(next, id);
    }
}

/// Only former and future primaries learn newer rings here, and the reader if slots may move.
fn learn(next: &mut Next<'_>, id: Id) {
    let model = next.model;
    let member = next.state.member(id);
    let view = next.state.view(id);
    for version in member.version + 1..=next.state.version {
        let newer = next.state.ring_at(version);
        if view.primary != id && newer.primary != id && !(id == model.reader && model.limits.moves > 0) {
            continue;
        }
        next.add(Step::Learn { member: id, version }, |state| {
            let learner = state.member_mut(id);
            (learner.version, learner.role.has_frozen_slots) = (version, false);
            if newer.epoch != view.epoch {
                learner.role = Role::default();
                learner.owes_release =
                    member.role.is_active && newer.handover_from == Some(id) && newer.epoch == view.epoch + 1;
            }
        });
    }
}

fn renew_lease(next: &mut Next<'_>, id: Id) {
    let state = next.state;
    if state.view(id).epoch == state.ring().epoch {
        next.add(Step::Lease(id), |state| {
            (state.leader_ticks, state.member_mut(id).role.lease_ticks) = (LEASE_TICKS, LEASE_TICKS);
        });
    }
    for from in ids().filter(|from| state.follows(*from, id)) {
        next.add(Step::Grant { from, to: id }, |state| state.grant(from, id));
    }
}

/// The steps after which writes no longer reach the reader first (rules R7 and R9).
fn stop_including_reader(next: &mut Next<'_>, id: Id) {
    let model = next.model;
    let remaining = next.state.remaining;
    let is_free = |mutation| next.state.member(id).issued_ticks == 0 || model.has(mutation);
    let may_freeze = is_free(Mutation::FreezeIgnoresReadLease);
    let may_change_acks = is_free(Mutation::AcksIgnoreReadLease);
    if remaining.moves > 0 && may_freeze {
        next.add(Step::FreezeSlots(id), |state| state.member_mut(id).role.has_frozen_slots = true);
    }
    if remaining.acks_changes > 0 && may_change_acks {
        next.add(Step::ChangeAcks(id), |state| {
            state.remaining.acks_changes -= 1;
            state.member_mut(id).role.acks_alone ^= true;
        });
    }
}

/// A primary that has stopped for a handover tells its successor, unless a third member has a read lease (rule R5).
fn release(next: &mut Next<'_>, id: Id) {
    let model = next.model;
    let view = next.state.view(id);
    let is_free = next.state.member(id).issued_ticks == 0 || view.primary == model.reader;
    if is_free || model.has(Mutation::ReleaseIgnoresReadLease) {
        next.add(Step::Release(id), |state| {
            (state.released, state.member_mut(id).owes_release) = (state.released.max(view.epoch), false);
            if state.write.is_held_by(id) {
                state.write.holders.insert(view.primary);
            }
        });
    }
}

/// A promoted member serves once its predecessor has released the shard, or can have no lease any more. It drops its
/// own read lease, but still honours those that it issued in an earlier epoch (rules R3 and R5).
fn activate(next: &mut Next<'_>, id: Id) {
    let model = next.model;
    let state = next.state;
    let view = next.state.view(id);
    let is_over = state.member(id).granted_ticks == 0 && (view.handover_from.is_none() || state.leader_ticks == 0);
    if state.released != view.epoch && !is_over {
        return;
    }
    next.add(Step::Activate(id), |state| {
        state.member_mut(id).role.is_active = true;
        if model.has(Mutation::NewEpochForgetsReadLease) {
            state.member_mut(id).issued_ticks = 0;
        }
        if id == model.reader && !model.has(Mutation::SuccessorKeepsReadLease) {
            (state.read_lease, state.read_lease_in_flight) = (ReadLease::default(), ReadLease::default());
        }
        if state.write.may_be_lost && !state.write.is_held_by(id) {
            state.write.is_visible = false;
        }
    });
}
