//! Crashes, failovers, and changes of the Raft leader.

use super::membership::apply_ring;
use super::state::{Failover, Leader, Log, Member, MemberId};
use super::{Mutation, Step, Steps};

impl Steps<'_> {
    /// The process restarts at once with a new boot ID. Its proposals stay in flight.
    pub(super) fn crash(&mut self, id: MemberId) {
        let model = self.model;
        let member = &self.state.members[id];
        if self.state.counts.crashes >= model.limits.crashes {
            return;
        }
        let can_keep_log = model.has_disks && !member.log.is_empty();
        for keeps_log in [false, true].into_iter().filter(|keeps_log| !keeps_log || can_keep_log) {
            self.add(Step::Crash { member: id, keeps_log }, |next| {
                next.counts.crashes += 1;
                next.faults.crash = true;
                let log = if keeps_log { member.log } else { Log::default() };
                next.members[id] = Member { boot: member.boot + 1, log, ..Member::default() };
                if model.has(Mutation::RoleIgnoresBoot) {
                    apply_ring(model, next, id, 0);
                }
            });
        }
    }

    pub(super) fn announce_boot(&mut self, id: MemberId) {
        let boot = self.state.members[id].boot;
        if self.state.ring().announced[id] != boot {
            self.commit(Step::AnnounceBoot(id), |_, ring| ring.announced[id] = boot);
        }
    }

    /// The leader may suspect any primary, even a healthy one.
    pub(super) fn decide_failover(&mut self, candidate: MemberId) {
        let model = self.model;
        let state = self.state;
        let ring = self.state.ring();
        let leader = &self.state.leader;
        let Some(boot) = ring.in_sync[candidate].filter(|_| ring.primary != candidate) else { return };
        let leases_have_expired = match model.mutation {
            Some(Mutation::FailoverIgnoresLeases) => true,
            Some(Mutation::FailoverIgnoresOlderLeases) => !leader.grants.contains(ring.primary),
            _ => leader.grants.is_empty(),
        };
        let must_wait = !leases_have_expired || (leader.is_new && !model.has(Mutation::NewLeaderFailsOverEarly));
        if must_wait || leader.failover.is_some() || state.counts.failovers >= model.limits.failovers {
            return;
        }
        for drops_primary in [false, true] {
            self.add(Step::DecideFailover { to: candidate, drops_primary }, |next| {
                next.counts.failovers += 1;
                next.leader.failover =
                    Some(Failover { version: ring.version, candidate, boot, drops_primary, is_inherited: false });
            });
        }
    }

    pub(super) fn commit_failover(&mut self) {
        let version = self.state.ring().version;
        let Some(failover) = self.state.leader.failover.filter(|failover| failover.version == version) else { return };
        self.commit(Step::CommitFailover, |next, ring| {
            next.leader.failover = None;
            next.faults.failover = true;
            if failover.drops_primary {
                ring.in_sync[ring.primary] = None;
            }
            ring.promote(failover.candidate, failover.boot);
        });
    }

    /// Elects a new Raft leader, which does not know which leases were granted. An uncommitted failover may or may not
    /// be in its log.
    pub(super) fn change_leader(&mut self) {
        if self.state.counts.leader_changes >= self.model.limits.leader_changes {
            return;
        }
        let inherited = self.state.leader.failover.map(|failover| Failover { is_inherited: true, ..failover });
        for failover in std::iter::once(None).chain(inherited.map(Some)) {
            self.add(Step::ChangeLeader { inherits_failover: failover.is_some() }, |next| {
                next.counts.leader_changes += 1;
                next.leader = Leader { is_new: true, failover, ..Leader::default() };
            });
        }
    }
}
