//! Replication from the primary to its replicas, and the handover of the primary's role.

use super::state::{Ack, Log, MemberId, Ring, State};
use super::{Mutation, ShardModel, Step, Steps};
use crate::collections::Set;

impl Steps<'_> {
    /// The primary sends its whole log and receives the acknowledgement, in one step.
    pub(super) fn replicate(&mut self, from: MemberId, to: MemberId) {
        let model = self.model;
        let state = self.state;
        let Some(view) = state.view(from).filter(|_| state.acts_as_primary(from)) else { return };
        // Replication to a member that is outside the in-sync set and cannot join it would only add states.
        let matters = view.in_sync[to].is_some()
            || state.ring().in_sync[to].is_some()
            || state.members[from].addition_of(to).is_some()
            || state.counts.additions < model.limits.additions
            || model.is_recovering;
        if matters && !view.retired.contains(to) {
            self.try_add(Step::Replicate { from, to }, |next| receive_stream(model, next, from, to));
        }
    }

    pub(super) fn advance_commit_mark(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        if model.former_primary_answers && state.acts_as_primary(id) && state.members[id].has_lease() {
            let mark = state.members[id].commit_mark.max(state.committed(id, model));
            self.add(Step::AdvanceCommitMark(id), |next| next.members[id].commit_mark = mark);
        }
    }

    pub(super) fn start_handover(&mut self, to: MemberId) {
        let model = self.model;
        let state = self.state;
        let Some(boot) = state.ring().in_sync[to].filter(|_| state.ring().primary != to) else { return };
        let is_allowed = state.ring().handover_from.is_none() || model.has(Mutation::OverlappingHandovers);
        if is_allowed && state.counts.handovers < model.limits.handovers {
            self.commit(Step::StartHandover { to }, |next, ring| {
                next.counts.handovers += 1;
                ring.promote(to, boot);
                ring.handover_from = Some(state.ring().primary);
            });
        }
    }

    /// The old primary stopped executing when it learned of the handover. It now sends the new primary its last
    /// records, and the `Release` message that says that it has stopped.
    pub(super) fn release(&mut self, id: MemberId) {
        let model = self.model;
        let member = &self.state.members[id];
        let Some(view) = self.state.view(id).filter(|view| view.handover_from == Some(id)) else { return };
        let is_frozen = member.owns_stream() && member.served_epoch < view.epoch;
        let may_release = (is_frozen && member.served_epoch + 1 == view.epoch)
            || (model.has(Mutation::OverlappingHandovers) && member.served_epoch != view.epoch);
        if may_release {
            self.try_add(Step::Release(id), |next| receive_release(model, next, view, member.log));
        }
        if is_frozen && model.has(Mutation::UnfreezeOnTimeout) {
            self.add(Step::Unfreeze(id), |next| next.members[id].is_unfrozen = true);
        }
    }

    pub(super) fn finish_handover(&mut self, id: MemberId) {
        let state = self.state;
        let ring = self.state.ring();
        let is_current = ring.primary == id && ring.epoch == state.members[id].served_epoch;
        if state.acts_as_primary(id) && is_current && ring.handover_from.is_some() {
            self.commit(Step::FinishHandover(id), |_, ring| {
                ring.handover_from = None;
                ring.version += 1;
            });
        }
    }

    /// Only a mutation takes this step. The real protocol aborts a handover with an ordinary failover (rule 11).
    pub(super) fn abort_handover(&mut self) {
        let ring = self.state.ring();
        if self.model.has(Mutation::AbortIgnoresLease)
            && let Some(old_primary) = ring.handover_from
            && let Some(boot) = ring.in_sync[old_primary]
        {
            self.commit(Step::AbortHandover, |_, ring| ring.promote(old_primary, boot));
        }
    }
}

/// Returns false if the replica refuses the stream.
fn receive_stream(model: &ShardModel, state: &mut State, from: MemberId, to: MemberId) -> bool {
    let primary = state.members[from];
    let view = state.view(to).copied();
    let epoch = primary.served_epoch;
    let mark = match model.has(Mutation::AnswerBeforeSuccessorCommits) {
        true => primary.log.length(),
        false => primary.commit_mark.min(state.committed(from, model)),
    };
    let replica = &mut state.members[to];
    if epoch < replica.stream_epoch || view.is_some_and(|view| epoch < view.epoch || view.retired.contains(to)) {
        return false;
    }

    let fits_by_length = model.has(Mutation::AppendIgnoresEpochs) && primary.log.len() >= replica.log.len();
    if primary.log.starts_with(&replica.log) || fits_by_length {
        replica.log = replica.log.iter().chain(primary.log.iter().skip(replica.log.len())).copied().collect();
        replica.is_resyncing = false;
        if epoch > replica.stream_epoch {
            replica.stream_epoch = epoch;
            replica.successor_mark = 0;
        }
        if model.former_primary_answers && replica.served_epoch != 0 && !replica.unanswered.is_empty() {
            replica.successor_mark = replica.successor_mark.max(mark);
        }
        state.members[from].acks[to] = Some(Ack { boot: replica.boot, length: primary.log.length() });
        return true;
    }

    // The logs have diverged. The replica may discard its log only once its ring shows that it has left the in-sync set
    // (rule 2).
    let may_be_in_sync = view.is_some_and(|view| view.in_sync[to] == Some(replica.boot) || view.epoch < epoch);
    if may_be_in_sync && !model.has(Mutation::DiscardWhileInSync) {
        return false;
    }
    replica.log = Log::default();
    replica.is_resyncing = true;
    replica.stream_epoch = epoch;
    replica.successor_mark = 0;
    replica.unanswered = Set::default();
    replica.pending_read = None;
    true
}

/// The new primary receives the old primary's log, and its message that it has stopped. `handover` is the ring as the
/// old primary knows it. Returns false if the new primary refuses the message.
fn receive_release(model: &ShardModel, state: &mut State, handover: &Ring, log: Log) -> bool {
    let id = handover.primary;
    let knows_handover = state.view(id).is_some_and(|view| view.epoch == handover.epoch);
    let successor = &mut state.members[id];
    if !knows_handover || !successor.is_promoted_by(id, handover) {
        return false;
    }
    if !model.has(Mutation::ReleaseWithoutRecords) {
        let refuses_records = model.has(Mutation::SuccessorRefusesRecords) && successor.log != log;
        if refuses_records || !log.starts_with(&successor.log) {
            return false;
        }
        successor.log = log;
    }
    successor.become_primary(handover.epoch);
    true
}
