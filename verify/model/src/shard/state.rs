//! The state of a shard: the ring, the members, the Raft leader and the proposals in flight.

use std::ops::Range;

use super::{Mutation, ShardModel};
use crate::Violation;
use crate::collections::{List, RingLog, Set, Table};

pub(super) type MemberId = u8;
/// A boot ID, which identifies one process of a member. It grows with each restart.
pub(super) type Boot = u8;
/// Grows with each change of the primary. The first epoch is 1, and 0 means none.
pub(super) type Epoch = u8;
pub(super) type Log = List<Record, 3>;
type PerMember<T> = Table<T, 3>;

pub(super) fn member_ids() -> Range<MemberId> {
    0..3
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct State {
    pub(super) rings: RingLog<Ring>,
    pub(super) members: PerMember<Member>,
    pub(super) leader: Leader,
    /// The proposals in flight. Kept sorted, because they can arrive in any order.
    pub(super) proposals: List<Proposal, 2>,
    /// The writes that clients know of, because they were acknowledged or read.
    pub(super) observed: Set,
    /// The number of writes so far, which is also the ID of the next one.
    pub(super) writes: u8,
    pub(super) counts: Counts,
    pub(super) faults: Faults,
    /// Every in-sync process has crashed. The protocol promises nothing then, so the run ends.
    pub(super) all_copies_lost: bool,
    /// A violation that was noticed during the last step.
    pub(super) violation: Option<Violation>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Ring {
    pub(super) epoch: Epoch,
    /// Grows with each change of the shard.
    pub(super) version: u8,
    pub(super) primary: MemberId,
    pub(super) primary_boot: Boot,
    /// The old primary, while a handover is pending.
    pub(super) handover_from: Option<MemberId>,
    pub(super) in_sync: PerMember<Option<Boot>>,
    pub(super) announced: PerMember<Boot>,
    pub(super) retired: Set,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Member {
    pub(super) boot: Boot,
    /// The index of the newest ring that this process has applied.
    pub(super) view: Option<u8>,
    /// The last epoch in which this process served as the primary.
    pub(super) served_epoch: Epoch,
    /// The newest epoch whose replication stream this process has sent or accepted.
    pub(super) stream_epoch: Epoch,
    /// The epoch for which this process holds an unexpired lease.
    pub(super) lease: Epoch,
    pub(super) lease_reply: Option<LeaseReply>,
    pub(super) log: Log,
    /// The member has discarded its log, and waits for a full sync.
    pub(super) is_resyncing: bool,
    /// On a primary: each replica's latest acknowledgement in this epoch.
    pub(super) acks: PerMember<Option<Ack>>,
    /// On a primary: the log length that a replica needs before it may be added (rule 3).
    pub(super) commit_mark: u8,
    /// On a former primary: how much of the log its successor has committed.
    pub(super) successor_mark: u8,
    pub(super) pending_addition: Option<Addition>,
    /// The writes that this process has executed but not yet answered.
    pub(super) unanswered: Set,
    pub(super) pending_read: Option<Read>,
    /// Only with [`Mutation::RemovalCountsWhenProposed`]: the replicas that this primary no longer waits for.
    pub(super) presumed_removed: Set,
    /// Only with [`Mutation::UnfreezeOnTimeout`]: this former primary serves again despite a handover.
    pub(super) is_unfrozen: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Record {
    pub(super) epoch: Epoch,
    pub(super) write: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Ack {
    pub(super) boot: Boot,
    pub(super) length: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Addition {
    pub(super) member: MemberId,
    pub(super) boot: Boot,
    pub(super) version: u8,
}

/// A read that was executed but not yet answered.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Read {
    pub(super) epoch: Epoch,
    pub(super) log_length: u8,
    pub(super) saw: Set,
    /// The writes that clients knew of when the read started.
    pub(super) must_see: Set,
}

/// A lease that the leader has granted, on its way to the member.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LeaseReply {
    pub(super) epoch: Epoch,
    pub(super) has_expired: bool,
    /// The leader confirms that no other member holds a lease (rule 10).
    pub(super) others_have_expired: bool,
}

/// The Raft leader's state outside the ring. Raft itself is not modelled.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Leader {
    /// The members that hold an unexpired lease from this leader.
    pub(super) grants: Set,
    /// The leader was elected less than one lease period ago, so its predecessor's leases may still be valid.
    pub(super) is_new: bool,
    pub(super) failover: Option<Failover>,
}

/// A failover that is decided but not yet committed.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Failover {
    pub(super) version: u8,
    pub(super) candidate: MemberId,
    pub(super) boot: Boot,
    pub(super) drops_primary: bool,
    pub(super) is_inherited: bool,
}

/// A primary's request to change the in-sync set, conditional on the shard's epoch and version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Proposal {
    pub(super) by: MemberId,
    pub(super) member: MemberId,
    pub(super) boot: Boot,
    pub(super) epoch: Epoch,
    pub(super) version: u8,
    pub(super) is_removal: bool,
}

/// How often each bounded event has happened.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Counts {
    pub(super) reads: u8,
    pub(super) handovers: u8,
    pub(super) failovers: u8,
    pub(super) crashes: u8,
    pub(super) leader_changes: u8,
    pub(super) additions: u8,
    pub(super) removals: u8,
    pub(super) retirements: u8,
}

/// The kinds of faults that have happened so far. Some properties hold only in runs without any fault.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Faults {
    pub(super) crash: bool,
    pub(super) removal: bool,
    /// Also set by a handover in which the old primary never reported that it had stopped.
    pub(super) failover: bool,
}

impl Ring {
    /// Starts the next epoch with this process as the primary.
    pub(super) fn promote(&mut self, id: MemberId, boot: Boot) {
        self.epoch += 1;
        self.version += 1;
        self.primary = id;
        self.primary_boot = boot;
        self.handover_from = None;
    }
}

impl Member {
    /// The IDs of the writes in the first `length` records of the log.
    pub(super) fn writes_up_to(&self, length: u8) -> Set {
        self.log.iter().take(length.into()).map(|record| record.write).collect()
    }

    pub(super) fn writes(&self) -> Set {
        self.writes_up_to(self.log.length())
    }

    /// Whether this process has served as the primary, and has not replicated from another primary since.
    pub(super) fn owns_stream(&self) -> bool {
        self.served_epoch != 0 && self.stream_epoch == self.served_epoch
    }

    pub(super) fn has_lease(&self) -> bool {
        self.lease == self.served_epoch
    }

    pub(super) fn addition_of(&self, replica: MemberId) -> Option<Addition> {
        self.pending_addition.filter(|addition| addition.member == replica)
    }

    /// Whether the ring names this process as the primary of an epoch in which it has not started serving yet.
    pub(super) fn is_promoted_by(&self, id: MemberId, ring: &Ring) -> bool {
        let is_new_epoch = self.served_epoch != ring.epoch && self.stream_epoch <= ring.epoch;
        ring.primary == id && ring.primary_boot == self.boot && is_new_epoch
    }

    pub(super) fn become_primary(&mut self, epoch: Epoch) {
        self.served_epoch = epoch;
        self.stream_epoch = epoch;
        self.acks = Table::default();
        self.commit_mark = self.log.length();
        self.successor_mark = 0;
        self.pending_addition = None;
        self.presumed_removed = Set::default();
        self.is_unfrozen = false;
    }
}

impl State {
    /// Member 0 is the primary, and the first `in_sync` members are in sync.
    pub(super) fn new(in_sync: u8) -> Self {
        let in_sync = Table([0, 1, 2].map(|id| (id < in_sync).then_some(1)));
        let ring = Ring { epoch: 1, version: 1, primary_boot: 1, in_sync, announced: Table([1; 3]), ..Ring::default() };
        let replica = Member { boot: 1, view: Some(0), stream_epoch: 1, ..Member::default() };
        Self {
            rings: RingLog::new(ring),
            members: Table([Member { served_epoch: 1, ..replica }, replica, replica]),
            leader: Leader::default(),
            proposals: List::default(),
            observed: Set::default(),
            writes: 0,
            counts: Counts::default(),
            faults: Faults::default(),
            all_copies_lost: false,
            violation: None,
        }
    }

    /// The latest committed ring.
    pub(super) fn ring(&self) -> &Ring {
        self.rings.latest()
    }

    /// The ring as this member knows it.
    pub(super) fn view(&self, id: MemberId) -> Option<&Ring> {
        self.members[id].view.map(|index| self.rings.at(index))
    }

    /// Whether the member believes that it is the serving primary.
    pub(super) fn acts_as_primary(&self, id: MemberId) -> bool {
        let member = &self.members[id];
        member.owns_stream()
            && self.view(id).is_some_and(|view| view.primary == id && view.epoch == member.served_epoch)
    }

    pub(super) fn executes_requests(&self, id: MemberId) -> bool {
        self.acts_as_primary(id) || (self.members[id].is_unfrozen && self.members[id].owns_stream())
    }

    /// Whether the in-sync set has the member's current process.
    pub(super) fn is_live_copy(&self, id: MemberId) -> bool {
        self.ring().in_sync[id] == Some(self.members[id].boot)
    }

    /// How much of its log the member counts as committed: what all replicas that it waits for have acknowledged.
    pub(super) fn committed(&self, id: MemberId, model: &ShardModel) -> u8 {
        let (member, Some(view)) = (&self.members[id], self.view(id)) else { return 0 };
        let mut committed = member.log.length();
        for replica in member_ids().filter(|replica| *replica != id) {
            let in_sync = view.in_sync[replica].filter(|_| !member.presumed_removed.contains(replica));
            let joining = member.addition_of(replica).filter(|_| !model.has(Mutation::PendingAdditionIgnored));
            for boot in in_sync.into_iter().chain(joining.map(|addition| addition.boot)) {
                let ack = member.acks[replica].filter(|ack| ack.boot == boot || model.has(Mutation::AcksIgnoreBoot));
                committed = committed.min(ack.map_or(0, |ack| ack.length));
            }
        }
        committed
    }

    pub(super) fn normalize(&mut self, model: &ShardModel) {
        let ring = *self.ring();
        if model.limits.additions == 0 {
            self.update_bystanders();
        }
        let views = self.members.0.iter().filter_map(|member| member.view);
        let oldest = views.min().unwrap_or(self.rings.latest_index());
        self.rings.forget_before(oldest);

        self.proposals.retain(|proposal| {
            let has_version = proposal.version >= ring.version || model.has(Mutation::ProposalsIgnoreVersion);
            (proposal.epoch >= ring.epoch && has_version) || model.has(Mutation::ProposalsUnconditional)
        });
        self.leader.failover.take_if(|failover| failover.version < ring.version);
        for member in &mut self.members.0 {
            member.view = member.view.map(|index| index - oldest);
            member.unanswered = member.unanswered.intersection(member.writes());
            member.pending_read = member.pending_read.filter(|read| may_get_lease(model, &ring, member, read.epoch));
        }
        if !self.all_copies_lost && !member_ids().any(|id| self.is_live_copy(id)) {
            self.all_copies_lost = true;
            self.observed = Set::default();
            self.members.0.iter_mut().for_each(|member| member.pending_read = None);
        }
    }

    /// Gives the latest ring to each member that has no role and can never get one, since its view does not matter.
    fn update_bystanders(&mut self) {
        let ring = *self.ring();
        for id in member_ids() {
            let member = &self.members[id];
            let has_role = ring.in_sync[id].is_some() || ring.primary == id || ring.retired.contains(id);
            let had_role = member.served_epoch != 0 || self.view(id).is_some_and(|view| view.in_sync[id].is_some());
            if !has_role && !had_role && ring.announced[id] == member.boot {
                self.members[id].view = Some(self.rings.latest_index());
            }
        }
    }
}

/// Whether the member has, or may still get, the lease that it needs to answer a read of this epoch.
fn may_get_lease(model: &ShardModel, ring: &Ring, member: &Member, epoch: Epoch) -> bool {
    let is_usable = |reply: LeaseReply| !reply.has_expired || model.has(Mutation::LeaseStartsAtReply);
    epoch >= ring.epoch
        || member.lease == epoch
        || member.lease_reply.is_some_and(|reply| reply.epoch == epoch && is_usable(reply))
        || model.has(Mutation::ReplyWithoutLease)
        || model.has(Mutation::GrantAfterHandover)
}
