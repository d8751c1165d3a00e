//! The steps of one write, and the reads that only mutations allow. A correct read needs no step: it is possible in
//! every state in which the reader may read, and the properties judge those states.

use super::state::{Id, ids};
use super::{Mutation, Next, Step};

pub(super) fn add_steps(next: &mut Next<'_>) {
    let model = next.model;
    let state = next.state;
    let write = next.state.write;
    for id in ids().filter(|id| state.member(*id).role.is_active) {
        execute(next, id);
        if write.is_held_by(id) {
            for to in ids().filter(|to| state.follows(*to, id)) {
                next.add(Step::Replicate { from: id, to }, |state| state.write.holders.insert(to));
            }
        }
    }
    for id in state.serving().filter(|id| !write.is_visible && model.needed_by(state, *id).is_subset(write.holders)) {
        let may_be_lost = state.member(id).role.acks_alone;
        next.add(Step::Commit(id), |state| (state.write.is_visible, state.write.may_be_lost) = (true, may_be_lost));
    }
    let has_write = write.is_held_by(model.reader);
    if model.has(Mutation::ShowsUncommitted) && model.may_read(state) && has_write {
        next.add(Step::ShowUncommitted, |state| state.write.is_visible = true);
    }
    if model.has(Mutation::CheckedOnlyAtReply) && write.is_visible && !has_write {
        next.add(Step::ReadWithoutLease, |state| state.has_stale_reply = true);
    }
}

fn execute(next: &mut Next<'_>, at: Id) {
    if next.state.remaining.writes > 0 {
        next.add(Step::Write(at), |state| {
            state.remaining.writes -= 1;
            state.write.holders.insert(at);
        });
    }
}
