//! The steps that issue a read lease and give it back. The reader asks at the moment at which the primary answers,
//! because an earlier request could only shorten the lease.

use super::state::{Id, LEASE_TICKS, ReadLease};
use super::{Mutation, Next, Step};

pub(super) fn add_steps(next: &mut Next<'_>) {
    let state = next.state;
    state.serving().for_each(|id| issue(next, id));
    if state.read_lease_in_flight.ticks > 0 {
        next.add(Step::ReceiveReadLease, |state| state.read_lease = std::mem::take(&mut state.read_lease_in_flight));
    }
    give_back(next);
}

/// Rules R2, R6, R7, R8 and R9.
fn issue(next: &mut Next<'_>, id: Id) {
    let model = next.model;
    let state = next.state;
    let member = next.state.member(id);
    let is_forbidden = member.role.has_frozen_slots && !model.has(Mutation::IssuedWhileFrozen)
        || member.role.acks_alone && !model.has(Mutation::IssuedWithAcksAtPrimary);
    if is_forbidden || !state.follows(model.reader, id) {
        return;
    }
    let ticks = if model.has(Mutation::OutlastsPrimarysLease) { LEASE_TICKS } else { state.lease_ticks(id) };
    let version = if model.limits.moves > 0 { member.version } else { 0 };
    next.add(Step::IssueReadLease(id), |state| {
        state.member_mut(id).issued_ticks = member.issued_ticks.max(ticks);
        state.read_lease_in_flight = ReadLease { ticks, issuer: id, version, needs_write: state.write.is_held_by(id) };
        if !model.has(Mutation::OlderGiveBackCounts) {
            state.give_back_in_flight.take_if(|to| *to == id);
        }
    });
}

/// The reader stops reading, and ends its stream with a message that says so (rule R6).
fn give_back(next: &mut Next<'_>) {
    let model = next.model;
    let state = next.state;
    if state.read_lease.ticks > 0 {
        next.add(Step::GiveBack, |state| {
            state.give_back_in_flight = Some(state.read_lease.issuer);
            if !model.has(Mutation::ReadsAfterGiveBack) {
                state.read_lease = ReadLease::default();
            }
            if !model.has(Mutation::AcceptsAfterGiveBack) {
                state.read_lease_in_flight = ReadLease::default();
            }
        });
    }
    if let Some(id) = state.give_back_in_flight {
        next.add(Step::ReceiveGiveBack, |state| {
            (state.give_back_in_flight, state.member_mut(id).issued_ticks) = (None, 0);
        });
    }
}
