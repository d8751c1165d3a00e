//! Client requests. Executing a request and answering it are separate steps, because a thread may pause in between.

use super::state::{MemberId, Read, Record, State};
use super::{Mutation, Step, Steps};
use crate::Violation;
use crate::collections::Set;

impl Steps<'_> {
    pub(super) fn execute_requests(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        let member = &state.members[id];
        if !state.executes_requests(id) {
            return;
        }
        if state.writes < model.max_writes {
            self.try_add(Step::Write(id), |next| {
                next.writes += 1;
                next.members[id].unanswered.insert(state.writes);
                next.members[id].log.push(Record { epoch: member.served_epoch, write: state.writes })
            });
        }
        if state.counts.reads < model.limits.reads && member.pending_read.is_none() {
            self.add(Step::Read(id), |next| {
                next.counts.reads += 1;
                next.members[id].pending_read = Some(Read {
                    epoch: member.served_epoch,
                    log_length: member.log.length(),
                    saw: member.writes(),
                    must_see: state.observed,
                });
            });
        }
    }

    pub(super) fn answer_writes(&mut self, id: MemberId) {
        let member = &self.state.members[id];
        let committed = self.state.committed(id, self.model);
        let writes = member.unanswered.intersection(member.writes_up_to(committed));
        let may_reply = member.has_lease() || self.model.has(Mutation::ReplyWithoutLease);
        if member.owns_stream() && may_reply && !writes.is_empty() {
            self.add(Step::AnswerWrites(id), |next| {
                acknowledge(next, id, writes);
                next.members[id].commit_mark = member.commit_mark.max(committed);
            });
        }
        let writes = member.unanswered.intersection(member.writes_up_to(member.successor_mark));
        if member.stream_epoch > member.served_epoch && !writes.is_empty() {
            self.add(Step::AnswerWritesAsFormerPrimary(id), |next| acknowledge(next, id, writes));
        }
    }

    pub(super) fn answer_read(&mut self, id: MemberId) {
        let model = self.model;
        let member = &self.state.members[id];
        let Some(read) = member.pending_read.filter(|read| read.epoch == member.served_epoch) else { return };
        let is_committed = self.state.committed(id, model) >= read.log_length;
        let may_reply = member.has_lease() || model.has(Mutation::ReplyWithoutLease);
        if may_reply && (is_committed || model.has(Mutation::ReadUncommitted)) {
            self.add(Step::AnswerRead(id), |next| {
                if !read.must_see.is_subset(read.saw) {
                    next.violation = Some(Violation::StaleRead);
                }
                next.observed = next.observed.union(read.saw);
                next.members[id].pending_read = None;
                if is_committed {
                    next.members[id].commit_mark = member.commit_mark.max(read.log_length);
                }
            });
        }
    }
}

fn acknowledge(state: &mut State, id: MemberId, writes: Set) {
    state.observed = state.observed.union(writes);
    state.members[id].unanswered = state.members[id].unanswered.without(writes);
}
