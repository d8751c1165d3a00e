//! The steps of member processes, and the expiry of their leases. Timers expire in any order, except that a lease
//! expires at the primary before it expires at the member that issued it.

use super::state::{Id, Leases, Role, bit, ids};
use super::{Mutation, Next, Step};

pub(super) fn add_steps(next: &mut Next<'_>, id: Id) {
    learn(next, id);
    if next.state.view(id).primary != id {
        return;
    }
    let role = next.state.process(id).role;
    if role.is_active {
        hold_leases(next, id, role);
        ids(next.state.alive & !bit(id)).for_each(|from| grant(next, from, id));
        change_replicas(next, id, role);
    } else {
        activate(next, id);
    }
    if next.state.remaining.moves > 0 && (role.is_active || next.model.has(Mutation::FreezeBeforeActivation)) {
        next.add(Step::FreezeSlots(id), |state| state.role_mut(id).has_frozen_slots = true);
    }
}

pub(super) fn add_grant_expiries(next: &mut Next<'_>) {
    let outlasts = next.model.has(Mutation::GrantRunsFromArrival);
    for id in ids(next.state.granting) {
        next.add(Step::GrantEnds(id), |state| {
            state.granting &= !bit(id);
            state.role_mut(id).withholds_replies = false;
            for holder in state.running() {
                let role = state.role_mut(holder);
                role.older_grants &= !bit(id);
                role.grants &= if outlasts { role.grants } else { !bit(id) };
            }
        });
    }
}

/// Only former and future primaries learn newer rings here. A newer ring could only make a replica renew fewer leases.
fn learn(next: &mut Next<'_>, id: Id) {
    let process = *next.state.process(id);
    let view = next.state.view(id);
    for version in process.version + 1..=next.state.version {
        let newer = next.state.ring_at(version);
        if view.primary != id && newer.primary != id {
            continue;
        }
        next.add(Step::Learn { process: id, version }, |state| {
            state.process_mut(id).version = version;
            let kept = if newer.epoch == view.epoch { process.role } else { Role::default() };
            *state.role_mut(id) = Role { adding: 0, has_frozen_slots: false, ..kept };
            if process.role.is_active && newer.handover_from == bit(id) && newer.epoch == view.epoch + 1 {
                state.released = newer.epoch;
            }
        });
    }
}

/// A promoted replica becomes the active primary once the old primary has reported that it stopped, or the old
/// primary's lease has expired (rules L5 and L6).
fn activate(next: &mut Next<'_>, id: Id) {
    let model = next.model;
    let state = next.state;
    let is_handover = state.view(id).handover_from != 0;
    let is_released = state.released == state.view(id).epoch;
    let skips = if is_handover { Mutation::HandoverIgnoresOwnGrant } else { Mutation::FailoverIgnoresOwnGrant };
    let awaits_grant = !is_released && state.granting & bit(id) != 0 && !model.has(skips);
    let awaits_lease = !is_released && is_handover && state.processes_where(|role| role.has_short_lease) != 0;
    if !awaits_lease && (!awaits_grant || model.has(Mutation::WaitAfterActivation)) {
        next.add(Step::Activate(id), |state| {
            let role = state.role_mut(id);
            (role.is_active, role.withholds_replies) = (true, awaits_grant);
        });
    }
}

fn hold_leases(next: &mut Next<'_>, id: Id, role: Role) {
    let model = next.model;
    let state = next.state;
    if state.succession.is_none() && state.view(id).epoch == state.ring().epoch {
        let is_early = model.has(Mutation::LongLeaseBelowLevel) && state.leases == Leases::BelowLevel;
        let is_long = state.is_self_sufficient() || (is_early && state.is_healthy());
        next.add(Step::Lease(id), |state| {
            *state.role_mut(id) =
                Role { has_short_lease: true, has_long_lease: role.has_long_lease || is_long, ..role };
        });
    }
    next.add(Step::ShortLeaseEnds(id), |state| state.role_mut(id).has_short_lease = false);
    next.add(Step::LongLeaseEnds(id), |state| state.role_mut(id).has_long_lease = false);
    if model.has(Mutation::CheckBeforeReply) && model.has_lease_from_replicas(state, id) {
        next.add(Step::CheckLease(id), |state| state.role_mut(id).has_checked = true);
    }
}

/// A replica renews a primary's lease (rules L4 and L10).
fn grant(next: &mut Next<'_>, from: Id, to: Id) {
    let model = next.model;
    let state = next.state;
    let takes_part = |id, mutation| state.terminating & bit(id) == 0 || model.has(mutation);
    let view = state.view(from);
    let epoch = state.view(to).epoch;
    // A primary of an older epoch must learn that it is deposed before it acts as a replica.
    let follows = (view.epoch <= epoch && view.primary != from) || model.has(Mutation::GrantInOlderEpoch);
    if follows
        && takes_part(from, Mutation::WithdrawnReplicaGrants)
        && takes_part(to, Mutation::WithdrawnPrimaryAccepts)
    {
        next.add(Step::Grant { from, to }, |state| {
            state.granting |= bit(from);
            state.role_mut(to).grants |= bit(from);
            state.role_mut(to).older_grants &= !bit(from);
        });
    }
}

/// The primary proposes to add a replica, and from then on needs that replica's lease renewals too (rule L2).
fn change_replicas(next: &mut Next<'_>, by: Id, role: Role) {
    let state = next.state;
    let view = next.state.view(by);
    // A proposal based on an older version of the shard is not modelled: the ring would refuse it, and it could only
    // prevent replies.
    if role.adding == 0 && state.process(by).version == state.version && state.remaining.commits > 0 {
        for of in ids(view.living() & !view.in_sync) {
            next.add(Step::ProposeAddition { by, of }, |state| {
                state.role_mut(by).adding = bit(of);
                state.proposed = bit(of);
            });
        }
    }
    if next.model.has(Mutation::RemovalCountsUnseen) {
        for of in ids(view.in_sync & !bit(by)) {
            next.add(Step::StopNeeding { by, of }, |state| state.role_mut(by).given_up = bit(of));
        }
    }
}
