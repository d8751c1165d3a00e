//! Client requests. Executing a request and answering it are separate steps, because a thread may pause in between.

use super::state::{MemberId, Read, State, WRITES, peer_of};
use super::{Mutation, Step, Steps};

impl Steps<'_> {
    pub(super) fn execute_requests(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        let member = &self.state.members[id];
        let serves = state.serves_slot(id, model);
        if serves && state.writes < model.max_writes {
            self.try_add(Step::Write(id), |next| {
                next.writes += 1;
                let member = &mut next.members[id];
                member.unanswered[state.writes] = Some(member.append());
                member.slot.writes.push(state.writes)
            });
        }
        let serves_reads = serves || (model.has(Mutation::ReadsDuringFreeze) && state.is_primary_of_slot(id, model));
        if serves_reads && state.counts.reads < model.limits.reads && member.pending_read.is_none() {
            self.add(Step::Read(id), |next| {
                next.counts.reads += 1;
                next.members[id].pending_read = Some(Read {
                    epoch: member.served_epoch,
                    log_length: member.log.length(),
                    saw: member.slot.write_ids(),
                    must_see: state.observed,
                    is_confirmed: false,
                });
            });
        }
    }

    pub(super) fn write_other_slot(&mut self, id: MemberId) {
        if self.state.primary_view(id).is_some() && self.state.counts.other_writes < self.model.limits.other_writes {
            self.add(Step::WriteOtherSlot(id), |next| {
                next.counts.other_writes += 1;
                next.members[id].append();
            });
        }
    }

    pub(super) fn answer_writes(&mut self, id: MemberId) {
        let state = self.state;
        let member = &self.state.members[id];
        for write in WRITES {
            let Some(length) = member.unanswered[write] else { continue };
            let acknowledge = |next: &mut State| {
                next.observed.insert(write);
                next.members[id].unanswered[write] = None;
            };
            if state.primary_view(id).is_some() && member.has_lease() && state.committed(id) >= length {
                self.add(Step::AnswerWrite { member: id, write }, acknowledge);
            }
            if successor_has_committed(state, id, length) {
                self.add(Step::AnswerWriteAsFormerPrimary { member: id, write }, acknowledge);
            }
        }
    }

    pub(super) fn answer_read(&mut self, id: MemberId) {
        let state = self.state;
        let member = &self.state.members[id];
        let Some(read) = member.pending_read else { return };
        let answer = |next: &mut State| {
            next.has_stale_read |= !read.must_see.without(state.forfeited).is_subset(read.saw);
            next.observed = next.observed.union(read.saw);
            next.members[id].pending_read = None;
        };
        if member.has_lease() && read.epoch == member.served_epoch {
            if member.stream_epoch == read.epoch && state.committed(id) >= read.log_length {
                self.add(Step::AnswerRead(id), answer);
            }
            self.add(Step::ConfirmLeaseForRead(id), |next| {
                next.members[id].pending_read = Some(Read { is_confirmed: true, ..read });
            });
        }
        if read.is_confirmed && successor_has_committed(state, id, read.log_length) {
            self.add(Step::AnswerReadAsFormerPrimary(id), answer);
        }
    }
}

/// Whether this former primary replicates from a new primary that has committed the first `length` records of the
/// former primary's log.
fn successor_has_committed(state: &State, id: MemberId, length: u8) -> bool {
    let member = &state.members[id];
    let successor = &state.members[peer_of(id)];
    member.stream_epoch > member.served_epoch
        && state.primary_view(peer_of(id)).is_some()
        && successor.served_epoch == member.stream_epoch
        && successor.has_lease()
        && state.committed(peer_of(id)) >= length
        && member.log.is_prefix_of(&successor.log)
}
