//! How members learn the ring, and how they join and leave the in-sync set.

use super::state::{Addition, Log, MemberId, Proposal, Ring, State, member_ids};
use super::{Mutation, ShardModel, Step, Steps};
use crate::Violation;
use crate::collections::Set;

impl Steps<'_> {
    /// A member may learn any newer ring, skipping those in between.
    pub(super) fn learn_ring(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        for index in state.members[id].view.map_or(0, |index| index + 1)..=state.rings.latest_index() {
            self.add(Step::LearnRing { member: id, index }, |next| apply_ring(model, next, id, index));
        }
    }

    pub(super) fn propose_changes(&mut self, by: MemberId, member: MemberId) {
        let model = self.model;
        let state = self.state;
        let primary = &state.members[by];
        let Some(view) = state.view(by).filter(|view| state.acts_as_primary(by) && !view.retired.contains(member))
        else {
            return;
        };
        let proposal =
            |boot, version, is_removal| Proposal { by, member, boot, epoch: view.epoch, version, is_removal };

        let mark = match model.mutation {
            Some(Mutation::AddLaggingReplica) => 0,
            Some(Mutation::CommitMarkRecomputed) => state.committed(by, model),
            _ => primary.commit_mark,
        };
        if state.counts.additions < model.limits.additions
            && view.in_sync[member].is_none()
            && primary.pending_addition.is_none()
            && let Some(ack) = primary.acks[member].filter(|ack| ack.length >= mark)
        {
            let boot = if model.has(Mutation::AcksIgnoreBoot) { view.announced[member] } else { ack.boot };
            self.try_add(Step::ProposeAddition { by, member }, |next| {
                next.counts.additions += 1;
                next.members[by].pending_addition = Some(Addition { member, boot, version: view.version });
                send(next, proposal(boot, view.version, false))
            });
        }

        let pending = primary.addition_of(member);
        if let Some(Addition { boot, version, .. }) = pending.filter(|_| model.is_recovering) {
            self.try_add(Step::ProposeAddition { by, member }, |next| send(next, proposal(boot, version, false)));
        }

        // Proposing a replica's removal also cancels its pending addition to the in-sync set (rule 5).
        let withdrawn = pending.filter(|_| !model.has(Mutation::AdditionNeverWithdrawn));
        if state.counts.removals < model.limits.removals
            && let Some(boot) = view.in_sync[member].or(withdrawn.map(|addition| addition.boot))
        {
            self.try_add(Step::ProposeRemoval { by, member }, |next| {
                next.counts.removals += 1;
                if model.has(Mutation::RemovalCountsWhenProposed) {
                    next.members[by].presumed_removed.insert(member);
                }
                send(next, proposal(boot, view.version, true))
            });
        }
    }

    pub(super) fn time_out_addition(&mut self, id: MemberId) {
        if self.model.has(Mutation::AdditionTimesOut) {
            self.add(Step::TimeOutAddition(id), |next| next.members[id].pending_addition = None);
        }
    }

    pub(super) fn deliver_proposals(&mut self) {
        let model = self.model;
        let state = self.state;
        for &proposal in state.proposals.iter() {
            let take = |next: &mut State| next.proposals.retain(|other| *other != proposal);
            self.try_add(Step::DeliverProposal(proposal), |next| {
                take(next);
                decide(model, next, proposal).is_none_or(|ring| next.rings.commit(ring))
            });
            if !model.is_recovering {
                self.add(Step::LoseProposal(proposal), take);
            }
        }
    }

    pub(super) fn retire(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        let ring = self.state.ring();
        let remaining = member_ids().filter(|other| *other != id && ring.in_sync[*other].is_some()).count();
        if state.counts.retirements < model.limits.retirements
            && !ring.retired.contains(id)
            && ring.primary != id
            && (ring.handover_from != Some(id) || model.has(Mutation::RetireDuringHandover))
            && (remaining >= model.copies.into() || model.has(Mutation::RetireWithoutCounting))
        {
            self.commit(Step::Retire(id), |next, ring| {
                next.counts.retirements += 1;
                ring.in_sync[id] = None;
                ring.retired.insert(id);
                ring.version += 1;
            });
        }
    }
}

pub(super) fn apply_ring(model: &ShardModel, state: &mut State, id: MemberId, index: u8) {
    let ring = *state.rings.at(index);
    let successor_serves = state.members[ring.primary].served_epoch == ring.epoch;
    let member = &mut state.members[id];
    member.view = Some(index);

    if ring.retired.contains(id) {
        if ring.handover_from == Some(id) && member.served_epoch + 1 == ring.epoch && !successor_serves {
            state.violation = Some(Violation::RetiredDuringHandover);
        }
        member.log = Log::default();
        member.served_epoch = 0;
        member.lease = 0;
        member.unanswered = Set::default();
        member.pending_read = None;
        return;
    }

    // The primary learns the outcome of a proposed addition only from the ring: the shard has a newer version, or the
    // replica has a newer boot ID (rule 5).
    member.pending_addition.take_if(|addition| {
        let has_restarted = ring.announced[addition.member] > addition.boot;
        ring.version > addition.version || (has_restarted && !model.has(Mutation::AdditionNeverWithdrawn))
    });
    member_ids().filter(|other| ring.in_sync[*other].is_none()).for_each(|other| member.presumed_removed.remove(other));

    let primary_boot = if model.has(Mutation::RoleIgnoresBoot) { member.boot } else { ring.primary_boot };
    let must_wait = ring.handover_from.is_some() && !model.has(Mutation::SuccessorDoesNotWait);
    if member.is_promoted_by(id, &Ring { primary_boot, ..ring }) && !must_wait {
        member.become_primary(ring.epoch);
    }
}

/// Returns false if the proposal is already in flight, or the network is full.
fn send(state: &mut State, proposal: Proposal) -> bool {
    let is_sent = !state.proposals.contains(&proposal) && state.proposals.push(proposal);
    state.proposals.sort_unstable();
    is_sent
}

/// The ring that results from the proposal, or `None` if it is refused.
fn decide(model: &ShardModel, state: &mut State, proposal: Proposal) -> Option<Ring> {
    let mut ring = *state.ring();
    let id = proposal.member;
    let has_version = ring.version == proposal.version || model.has(Mutation::ProposalsIgnoreVersion);
    let is_current = (ring.epoch == proposal.epoch && has_version) || model.has(Mutation::ProposalsUnconditional);
    if !is_current || ring.retired.contains(id) {
        return None;
    }
    let ignores_boot = model.has(Mutation::AdditionIgnoresBoot);
    if !proposal.is_removal {
        if ring.announced[id] != proposal.boot && !ignores_boot {
            return None;
        }
        ring.in_sync[id] = Some(if ignores_boot { state.members[id].boot } else { proposal.boot });
    } else if ring.primary == id {
        return None;
    } else if ring.in_sync[id] == Some(proposal.boot) || ignores_boot {
        ring.in_sync[id] = None;
        state.faults.removal = true;
    } else if ring.in_sync[id].is_some() {
        return None;
    }
    ring.version += 1;
    Some(ring)
}
