//! The steps of the bridge, and the commits that it causes.

use super::shards::FormerPrimary;
use super::{CutOverModel, Epochs, Mutation, State, Writes, is_holding};
use crate::search::Successors;

const BOTH_SHARDS: u8 = 0b11;

/// The progress of one cut-over attempt.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Bridge {
    epochs: Option<Epochs>,
    hold: Option<u8>,
    /// The shards that have confirmed that they no longer forward writes, one bit each.
    held: u8,
    position: Option<Writes>,
    /// The shards that have copied the source's writes up to `position`, one bit each.
    reached: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Settle,
    Hold,
    Confirm(usize),
    ReadPosition,
    Reach(usize),
    Propose,
    Decide,
    GiveUp,
    HoldTimesOut,
    Crash,
}

pub(super) fn add_steps(next: &mut Successors<'_, CutOverModel>) {
    let model = next.model;
    let state = *next.state;
    let now = next.state.bridge;
    let mut add = |is_possible: bool, step: Step, change: &dyn Fn(&mut State)| {
        if is_possible && !state.is_serving {
            next.add(super::Step::Bridge(step), change);
        }
    };
    let epochs = state.shards.map(|shard| shard.epoch);
    let is_settled = state.shards.iter().all(|shard| shard.former == FormerPrimary::Nothing)
        || model.has(Mutation::HoldBeforeSettled);
    add(now.epochs.is_none() && is_settled, Step::Settle, &|state| state.bridge.epochs = Some(epochs));
    add(now.epochs.is_some() && now.hold.is_none() && !is_holding(state.version), Step::Hold, &|state| {
        state.version += 1;
        state.bridge.hold = Some(state.version);
    });
    for (index, (shard, epoch)) in state.shards.iter().zip(now.epochs.unwrap_or_default()).enumerate() {
        let knows_hold = now.hold.is_some_and(|hold| {
            shard.known_version == hold || model.has(Mutation::HoldIgnoresVersion) && is_holding(shard.known_version)
        });
        let is_quiet = shard.in_flight == 0 || model.has(Mutation::HoldIgnoresRequests);
        let serves = shard.epoch == epoch && shard.former != FormerPrimary::Forwards;
        add(knows_hold && is_quiet && serves, Step::Confirm(index), &|state| state.bridge.held |= 1 << index);
        let has_position = now
            .position
            .is_some_and(|position| position & shard.sent & !shard.copied == 0 || model.has(Mutation::NoBarrier));
        add(has_position, Step::Reach(index), &|state| state.bridge.reached |= 1 << index);
    }
    let is_held = now.held == BOTH_SHARDS;
    let may_read = is_held || now.hold.is_some() && model.has(Mutation::PositionBeforeHold);
    add(may_read && now.position.is_none(), Step::ReadPosition, &|state| state.bridge.position = Some(state.at_source));
    add(is_held && now.reached == BOTH_SHARDS && state.proposal.is_none(), Step::Propose, &|state| {
        (state.proposal, state.bridge) = (now.hold.zip(now.epochs), Bridge::default());
    });
    add(state.proposal.is_some(), Step::Decide, &|state| {
        state.is_serving = state.proposal.take().is_some_and(|(version, named)| {
            is_holding(state.version)
                && (version == state.version || model.has(Mutation::CommitIgnoresVersion))
                && (named == epochs || model.has(Mutation::CommitIgnoresEpochs))
        });
    });
    let is_outdated =
        now.epochs.is_some_and(|named| named != epochs) || now.hold.is_some_and(|hold| hold != state.version);
    add(is_outdated, Step::GiveUp, &|state| state.bridge = Bridge::default());
    // If the bridge has abandoned the attempt, the timeout that resumes forwarding is not a fault, so it does not count
    // against `aborts`.
    let is_abandoned = now.hold.is_none() && state.proposal.is_none();
    add(is_holding(state.version) && (is_abandoned || state.remaining.aborts > 0), Step::HoldTimesOut, &|state| {
        state.remaining.aborts -= u8::from(!is_abandoned);
        state.version += 1;
    });
    add(state.remaining.crashes > 0, Step::Crash, &|state| {
        state.remaining.crashes -= 1;
        state.bridge = Bridge::default();
    });
}
