//! Leases. The model has no clock: in one step, a whole lease period passes and every lease expires.

use super::state::{LeaseReply, MemberId, Ring, State, member_ids};
use super::{Mutation, Step, Steps};
use crate::collections::Set;

impl Steps<'_> {
    /// The request and the leader's decision are one step. The reply arrives in a later one.
    pub(super) fn request_lease(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        let ring = self.state.ring();
        let member = &state.members[id];
        let leader = &state.leader;
        let Some(view) = state.view(id) else { return };
        let names_it = |ring: &Ring| {
            ring.primary == id && (ring.primary_boot == member.boot || model.has(Mutation::RoleIgnoresBoot))
        };
        let epoch = if names_it(view) { view.epoch } else { member.served_epoch };

        let is_current_primary = names_it(view) && names_it(ring) && ring.epoch == epoch;
        let is_old_primary =
            ring.handover_from == Some(id) && view.epoch == member.served_epoch && view.epoch + 1 == ring.epoch;
        let is_entitled = is_current_primary || (is_old_primary && model.has(Mutation::GrantAfterHandover));
        let needs_it = member.lease != epoch || member.served_epoch != epoch;
        let awaits_reply = member.lease_reply.is_some_and(|reply| !reply.has_expired);
        let leader_grants = leader.failover.is_none_or(|failover| {
            model.has(Mutation::GrantDuringFailover)
                || (failover.is_inherited && model.has(Mutation::GrantBeforeInheritedFailover))
        });
        if is_entitled && needs_it && !awaits_reply && leader_grants {
            let others_have_expired = member_ids().all(|other| other == id || !leader.grants.contains(other))
                && (!leader.is_new || model.has(Mutation::NewLeaderEndsLeaseEarly));
            self.add(Step::RequestLease(id), |next| {
                next.leader.grants.insert(id);
                next.members[id].lease_reply = Some(LeaseReply { epoch, has_expired: false, others_have_expired });
            });
        }

        let has_deposed_leader = state.counts.leader_changes > 0 && model.has(Mutation::DeposedLeaderGrants);
        if has_deposed_leader && view.primary == id && view.epoch == member.served_epoch {
            self.add(Step::ReceiveLeaseFromDeposedLeader(id), |next| next.members[id].lease = view.epoch);
        }
    }

    pub(super) fn receive_lease(&mut self, id: MemberId) {
        let model = self.model;
        let state = self.state;
        let Some(reply) = state.members[id].lease_reply else { return };
        self.add(Step::ReceiveLease(id), |next| {
            let member = &mut next.members[id];
            member.lease_reply = None;
            if !reply.has_expired || model.has(Mutation::LeaseStartsAtReply) {
                member.lease = reply.epoch;
            }
            // Once the old primary's lease has expired, the new primary may serve without the old one's message that it
            // has stopped (rule 7).
            if let Some(view) = state.view(id).filter(|view| view.epoch == reply.epoch)
                && reply.others_have_expired
                && member.is_promoted_by(id, view)
            {
                member.become_primary(view.epoch);
                next.faults.failover |= view.handover_from.is_some() && !model.has(Mutation::SuccessorRefusesRecords);
            }
        });
    }

    pub(super) fn expire_leases(&mut self) {
        self.add(Step::LeasesExpire, |next| {
            expire_at_leader(next);
            next.members.0.iter_mut().for_each(|member| member.lease = 0);
        });
        if self.model.has(Mutation::NoDriftMargin) {
            self.add(Step::LeasesExpireOnlyAtLeader, expire_at_leader);
        }
    }
}

fn expire_at_leader(state: &mut State) {
    state.leader.grants = Set::default();
    state.leader.is_new = false;
    for reply in state.members.0.iter_mut().filter_map(|member| member.lease_reply.as_mut()) {
        reply.has_expired = true;
    }
}
