//! The steps of a shard's primaries, and of the writes that they forward.

use super::{CutOverModel, Mutation, State, Writes, is_holding};
use crate::search::Successors;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Shard {
    pub(super) epoch: u8,
    /// The newest settings version that the shard's primary has seen.
    pub(super) known_version: u8,
    pub(super) former: FormerPrimary,
    pub(super) sent: Writes,
    /// The writes whose replies the current primary awaits. Any other unacknowledged write belongs to a former primary.
    pub(super) in_flight: Writes,
    /// The writes whose replies would arrive too late to be relayed to the client.
    overdue: Writes,
    pub(super) acknowledged: Writes,
    pub(super) copied: Writes,
}

/// What the previous epoch's primary can still do. A crash needs no variant: a crashed primary takes none of its steps.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum FormerPrimary {
    /// The former primary's lease is still valid, so it may forward writes, and the new primary does not serve yet.
    Forwards,
    Replies,
    #[default]
    Nothing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    LearnRing,
    Forward,
    SourceExecutes(Writes),
    Reply(Writes),
    Copy,
    NewPrimary,
    LoseData,
    LeaseEnds,
    LateRepliesEnd,
}

pub(super) fn add_steps(next: &mut Successors<'_, CutOverModel>, index: usize, now: Shard) {
    let model = next.model;
    let state = *next.state;
    let mut add = |is_possible: bool, step: Step, change: &dyn Fn(&mut State, &mut Shard)| {
        if is_possible {
            next.try_add(super::Step::Shard(index, step), |state| {
                let mut shard = now;
                change(state, &mut shard);
                state.shards.get_mut(index).map(|stored| *stored = shard).is_some()
            });
        }
    };
    add(now.known_version < state.version, Step::LearnRing, &|_, shard| shard.known_version += 1);
    let is_by_former = now.former == FormerPrimary::Forwards;
    add(
        state.remaining.writes > 0 && (is_by_former || !is_holding(now.known_version)),
        Step::Forward,
        &|state, shard| {
            state.remaining.writes -= 1;
            shard.sent |= 1 << state.remaining.writes;
            shard.in_flight |= u8::from(!is_by_former) << state.remaining.writes;
        },
    );
    for write in [1, 2, 4].into_iter().filter(|write| now.sent & write != 0) {
        add(true, Step::SourceExecutes(write), &|state, _| state.at_source |= write);
        let is_in_time = now.overdue & write == 0 || model.has(Mutation::ReplyWithoutLease);
        add(state.at_source & write != 0 && is_in_time, Step::Reply(write), &|_, shard| {
            shard.acknowledged |= write;
            shard.in_flight &= !write;
        });
    }
    add(!state.is_serving, Step::Copy, &|state, shard| shard.copied = state.at_source & shard.sent);
    // The former primary may still receive an older ring, whose stage is `Forwarding`.
    let may_forward = is_by_former || now.known_version < state.version || !is_holding(now.known_version);
    let former = if may_forward { FormerPrimary::Forwards } else { FormerPrimary::Replies };
    let succeeded = Shard { epoch: now.epoch + 1, known_version: state.version, former, in_flight: 0, ..now };
    add(state.remaining.failovers > 0, Step::NewPrimary, &|state, shard| {
        state.remaining.failovers -= 1;
        *shard = succeeded;
    });
    add(state.remaining.losses > 0 && !state.is_serving, Step::LoseData, &|state, shard| {
        state.remaining.losses -= 1;
        *shard = Shard { copied: 0, ..succeeded };
    });
    add(is_by_former, Step::LeaseEnds, &|_, shard| shard.former = FormerPrimary::Replies);
    add(now.former == FormerPrimary::Replies, Step::LateRepliesEnd, &|_, shard| {
        shard.former = FormerPrimary::Nothing;
        shard.overdue = shard.sent & !shard.in_flight & !shard.acknowledged;
    });
}
