//! The rules of the safety protocol as an enum, so that a test can disable one and show that it detects the resulting
//! failure.
//!
//! Code that enforces a rule calls [`Rule::holds`]. In production that is a constant, so the compiler removes the other
//! branch. With debug assertions, it checks which rules the test has disabled on the current thread: see
//! [`Mutations::during`].

/// One rule of the protocol. Each closes a hole in an early version of the design. `docs/internals/verification.md`
/// describes what fails without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A failover waits until every lease that the leader issued for the shard has expired.
    FailoverWaitsForGrants,
    /// A lease is timed from the request, not from the reply.
    LeaseRunsFromAsk,
    /// A primary treats its lease as shorter than the issuer does, by the maximum drift between two clocks.
    LeaseAllowsForDrift,
    /// The leader issues no lease for a shard while a proposed failover of that shard is undecided.
    NoGrantsDuringFailover,
    /// A new leader promotes no replica until one lease length has passed.
    NewLeaderWaits,
    /// The leader grants a lease only after a quorum has confirmed its leadership since the request arrived.
    QuorumAfterAsk,
    /// A removal from the in-sync set takes effect only once the primary sees its commit.
    RemovalSeenCommitted,
    /// Once a primary has proposed to add a replica to the in-sync set, its writes need that replica's acknowledgement
    /// too.
    AdditionNeedsUnion,
    /// A primary does not assume that its proposal to add a replica has failed just because it timed out.
    AdditionHasNoTimeout,
    /// A primary proposes to add a replica to the in-sync set only once the replica has reached a required log
    /// position.
    AdditionNeedsMark,
    /// The process that joins the in-sync set is the one that acknowledged the log, not a later process of its member.
    AdditionNamesBoot,
    /// A role belongs to one process of a member.
    RolesNameBoot,
    /// An acknowledgement counts only for the process that sent it.
    AcksNameBoot,
    /// A change of a shard is conditional on its epoch and version.
    ChangesAreConditional,
    /// A replica discards nothing while it is in the in-sync set.
    NoDiscardInSet,
    /// A primary that has stopped executing for a handover resumes only after a ring commit.
    UnfreezeByCommit,
    /// In a handover, the new primary waits until the old one reports that it has stopped executing, or until the old
    /// one's lease expires.
    SuccessorWaits,
    /// A shard has one handover at a time, and only a member that served in the previous epoch may tell the new primary
    /// to start serving.
    OneHandoverAtATime,
    /// The leader tells a new primary that the old lease has expired only once all other leases on the shard have
    /// expired, and it has been leader for one lease length.
    PreviousOverMeansAllGrants,
    /// In a handover, the old primary reports that it has stopped executing, so that the new one need not wait for the
    /// lease to expire. This rule is for latency, not safety: without it, clients wait.
    StoppedReleases,
    /// In a handover, the new primary starts serving only once it has the last record that the old primary reported.
    ReleaseNeedsTail,
    /// A former primary sends replies based on what its successor has committed, not merely received.
    FormerAnswersByMark,
    /// A read is answered only once every write that it may have seen is committed.
    ReadsAreGated,
    /// The lease is checked again when a reply is flushed.
    LeaseAtFlush,
    /// A retirement counts the in-sync copies at commit time.
    RetireCounts,
    /// A replica's last records are compared with the primary's log by epoch, not by sequence number alone.
    TailMatchesByEpoch,

    /// The source shard stops serving (*freezes*) migrating slots before the ring changes their owner.
    FreezeBeforeTake,
    /// The source shard resumes serving paused slots only when it sees a higher shard version. Slots count as paused
    /// only once no command is running on them.
    FreezeEndsByVersion,
    /// Slots that are paused for migration serve no reads either.
    FreezeStopsReads,
    /// The target shard takes over slots only when it has the source shard's log up to the point where they were
    /// paused.
    TakeNeedsLog,
    /// The target shard takes over slots only when all its in-sync copies hold their data.
    TakeNeedsCopies,
    /// The source shard gives up slots only when its in-sync set has acknowledged every write to them, in this epoch.
    ReleaseNeedsCopies,
    /// Taking over slots is conditional on the source shard's epoch and version.
    TakeNamesSource,
    /// Taking over slots is conditional on the target shard's epoch and version.
    TakeNamesTarget,
    /// Starting or aborting a migration raises the versions of both shards.
    MovesRaiseVersions,
    /// While the target shard's `TakeSlots` may still commit, that shard writes nothing to the slots: it neither
    /// restarts the import nor accepts data from the source shard.
    ImportStandsWhileTaking,
    /// The target shard serves slots only once it sees that it owns them.
    ServeAfterTake,
    /// When the source shard has a new primary, the target shard compares epochs, not only sequence numbers, to resume
    /// its import.
    ImportMatchesByEpoch,
    /// The progress of an import is stored in the target shard's log.
    ImportInLog,
    /// An import first empties the slots.
    ImportEmptiesFirst,
    /// The source shard empties slots only once it sees that another shard owns them.
    EmptyAfterTake,
    /// A shard does not empty the slots that it imports.
    ImportsAreNoLeftovers,
    /// Slots are emptied by records in the primary's log, not by each member's own view of the ring.
    EmptyByLog,
    /// After the primary has emptied or imported slots, a replica serves reads of them only once its ring is at least
    /// as new as the one that the primary had then.
    ReplicasGoByNoOlderRing,
    /// A shard empties slots that it neither owns nor imports. This rule ensures progress and frees memory; safety does
    /// not depend on it.
    LeftoversAreEmptied,

    /// A shard recovers from a disk only if a process that wrote the disk is in the in-sync set.
    DiskNamesBoot,
    /// A process does not replicate while the in-sync set still lists an earlier process that wrote its disk.
    DiskStandsInSet,
    /// With `sync: always` a replica acknowledges only what its disk has.
    AcksFollowSync,
    /// With `sync: always` a primary counts as committed only what its own disk has.
    CommitFollowsSync,
    /// A replica joins the in-sync set only once its disk has caught up.
    AdditionNeedsDisk,
    /// An fsync does not count if the member has since discarded the data that it covered.
    SyncNamesLineage,
    /// A shard recovers from a disk that may lack acknowledged writes only once every in-sync process is proven gone.
    RecoveryWaitsForAll,
    /// A shard recovers from the disk with the highest position.
    RecoveryTakesGreatest,
    /// When a disk becomes or stops being usable for recovery, its shard's version rises.
    DisksRaiseVersion,
    /// Once a shard has started empty, older data on its disks is invalid.
    EmptyVoidsDisks,
    /// The target shard takes over slots only when the disks of its in-sync copies hold their data.
    TakeNeedsDisks,

    /// A primary needs lease renewals from all its in-sync replicas.
    AllReplicasGrant,
    /// A primary also needs a lease renewal from a replica that is joining the in-sync set.
    AdditionMustGrant,
    /// Before a promoted replica serves, it waits until the last lease renewal that it gave has expired.
    PromotedOutwaitsGrant,
    /// Lease renewals from replicas count only for [`LONG_LEASE`](crate::LONG_LEASE) after the primary's last request
    /// to the leader.
    GrantsNeedLongLease,
    /// A shard restarts empty, or from a disk, only after the [`LONG_LEASE`](crate::LONG_LEASE) that the leader issued
    /// has expired.
    LossOutwaitsLongLease,
    /// Even if a copy has permanently stopped renewing leases, its shard restarts empty or from a disk only after that
    /// copy's last renewal has expired.
    LossOutwaitsLastGrant,
    /// A terminating process neither gives nor accepts lease renewals.
    LeavingEndsGrants,

    /// A replica answers a read that must not be stale only under a read lease.
    ReadsNeedLease,
}

impl Rule {
    /// The rules of a single shard, in the order of the protocol's table.
    pub const OF_SHARDS: [Self; 26] = [
        Self::FailoverWaitsForGrants,
        Self::LeaseRunsFromAsk,
        Self::LeaseAllowsForDrift,
        Self::NoGrantsDuringFailover,
        Self::NewLeaderWaits,
        Self::QuorumAfterAsk,
        Self::RemovalSeenCommitted,
        Self::AdditionNeedsUnion,
        Self::AdditionHasNoTimeout,
        Self::AdditionNeedsMark,
        Self::AdditionNamesBoot,
        Self::RolesNameBoot,
        Self::AcksNameBoot,
        Self::ChangesAreConditional,
        Self::NoDiscardInSet,
        Self::UnfreezeByCommit,
        Self::SuccessorWaits,
        Self::OneHandoverAtATime,
        Self::PreviousOverMeansAllGrants,
        Self::StoppedReleases,
        Self::ReleaseNeedsTail,
        Self::FormerAnswersByMark,
        Self::ReadsAreGated,
        Self::LeaseAtFlush,
        Self::RetireCounts,
        Self::TailMatchesByEpoch,
    ];

    /// The rules of slot migration, in the order of the protocol's table.
    pub const OF_MOVES: [Self; 19] = [
        Self::FreezeBeforeTake,
        Self::FreezeEndsByVersion,
        Self::FreezeStopsReads,
        Self::TakeNeedsLog,
        Self::TakeNeedsCopies,
        Self::ReleaseNeedsCopies,
        Self::TakeNamesSource,
        Self::TakeNamesTarget,
        Self::MovesRaiseVersions,
        Self::ImportStandsWhileTaking,
        Self::ServeAfterTake,
        Self::ImportMatchesByEpoch,
        Self::ImportInLog,
        Self::ImportEmptiesFirst,
        Self::EmptyAfterTake,
        Self::ImportsAreNoLeftovers,
        Self::EmptyByLog,
        Self::ReplicasGoByNoOlderRing,
        Self::LeftoversAreEmptied,
    ];

    /// The rules of disks, in the order of the protocol's table.
    pub const OF_DISKS: [Self; 11] = [
        Self::DiskNamesBoot,
        Self::DiskStandsInSet,
        Self::AcksFollowSync,
        Self::CommitFollowsSync,
        Self::AdditionNeedsDisk,
        Self::SyncNamesLineage,
        Self::RecoveryWaitsForAll,
        Self::RecoveryTakesGreatest,
        Self::DisksRaiseVersion,
        Self::EmptyVoidsDisks,
        Self::TakeNeedsDisks,
    ];

    /// The rules of leases that replicas renew.
    pub const OF_GRANTS: [Self; 7] = [
        Self::AllReplicasGrant,
        Self::AdditionMustGrant,
        Self::PromotedOutwaitsGrant,
        Self::GrantsNeedLongLease,
        Self::LossOutwaitsLongLease,
        Self::LossOutwaitsLastGrant,
        Self::LeavingEndsGrants,
    ];

    /// The rules of reads at replicas.
    pub const OF_READS: [Self; 1] = [Self::ReadsNeedLease];

    /// Whether this rule is enforced. Always true, unless a test disabled it.
    #[cfg(not(debug_assertions))]
    #[inline(always)]
    #[must_use]
    pub const fn holds(self) -> bool {
        true
    }

    /// Whether this rule is enforced. Always true, unless a test disabled it.
    #[cfg(debug_assertions)]
    #[must_use]
    pub fn holds(self) -> bool {
        dropped::DROPPED.get() & (1 << self as u64) == 0
    }
}

/// The rules that a test disables. Without debug assertions, [`Mutations::none`] is the only value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mutations {
    #[cfg(debug_assertions)]
    dropped: u64,
}

impl Mutations {
    /// Every rule holds.
    #[must_use]
    pub const fn none() -> Self {
        Self {
            #[cfg(debug_assertions)]
            dropped: 0,
        }
    }

    /// Every rule but `rule` holds.
    #[cfg(debug_assertions)]
    #[must_use]
    pub const fn only(rule: Rule) -> Self {
        Self { dropped: 1 << rule as u64 }
    }

    /// Every rule but `rule` holds. `None` without debug assertions.
    #[must_use]
    pub const fn without(rule: Rule) -> Option<Self> {
        #[cfg(debug_assertions)]
        return Some(Self::only(rule));
        #[cfg(not(debug_assertions))]
        {
            let _holds = rule;
            None
        }
    }

    /// Calls `run` with these rules disabled. This affects only the current thread, and only during the call.
    pub fn during<T>(self, run: impl FnOnce() -> T) -> T {
        #[cfg(debug_assertions)]
        let _restored = dropped::RestoreGuard(dropped::DROPPED.replace(self.dropped));
        run()
    }
}

#[cfg(debug_assertions)]
mod dropped {
    use std::cell::Cell;

    thread_local! {
        /// One bit for each [`Rule`](super::Rule) that is disabled on this thread.
        pub(super) static DROPPED: Cell<u64> = const { Cell::new(0) };
    }

    /// Restores the previous set of disabled rules, even if the test panics.
    pub(super) struct RestoreGuard(pub(super) u64);

    impl Drop for RestoreGuard {
        fn drop(&mut self) {
            DROPPED.set(self.0);
        }
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_disabled_only_on_one_thread_and_temporarily() {
        let rule = Rule::LeaseAtFlush;
        let dropped = Mutations::only(rule).during(|| {
            let elsewhere = std::thread::scope(|scope| scope.spawn(|| rule.holds()).join());
            (rule.holds(), Rule::ReadsAreGated.holds(), elsewhere.is_ok_and(|holds| holds))
        });
        assert_eq!(dropped, (false, true, true));
        assert!(rule.holds());
    }
}
