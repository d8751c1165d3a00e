//! The rules of the safety protocol as an enum, so that a test can disable one and show that it detects the resulting
//! failure.
//!
//! Code that enforces a rule calls [`Rule::holds`]. In production that is a constant, so the compiler removes the other
//! branch. With the feature `mutations`, it checks which rules the test has disabled on the current thread: see
//! [`Mutations::during`].

/// One rule of the protocol. Each closes a hole in an early version of the design. `docs/internals/verification.md`
/// describes what fails without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A failover waits until every grant on the shard has expired.
    FailoverWaitsForGrants,
    /// A lease is timed from the request, not from the reply.
    LeaseRunsFromAsk,
    /// A lease is shorter than its grant by the maximum drift between two clocks.
    LeaseAllowsForDrift,
    /// No lease is granted on a shard from the proposal of a failover to its outcome.
    NoGrantsDuringFailover,
    /// A new leader promotes no replica until one lease length has passed.
    NewLeaderWaits,
    /// The leader grants a lease only after a quorum has confirmed its leadership since the request arrived.
    QuorumAfterAsk,
    /// A removal from the in-sync set takes effect only once the primary sees its commit.
    RemovalSeenCommitted,
    /// Once a primary has proposed an addition, it needs acknowledgements from both the old and the new set.
    AdditionNeedsUnion,
    /// A timeout does not decide the outcome of an addition.
    AdditionHasNoTimeout,
    /// An addition is proposed only once the replica has every record up to the mark.
    AdditionNeedsMark,
    /// An addition names the process that acknowledged.
    AdditionNamesBoot,
    /// A role belongs to one process of a member.
    RolesNameBoot,
    /// An acknowledgement counts only for the process that sent it.
    AcksNameBoot,
    /// A change of a shard is conditional on its epoch and version.
    ChangesAreConditional,
    /// A replica discards nothing while it is in the in-sync set.
    NoDiscardInSet,
    /// A frozen primary unfreezes only after a ring commit.
    UnfreezeByCommit,
    /// The successor in a handover waits for the release, or for the old primary's lease to expire.
    SuccessorWaits,
    /// A shard has one handover at a time, and only a member that served in the previous epoch may send the release.
    OneHandoverAtATime,
    /// The leader reports the old lease as expired to a successor only once all other grants have expired and it has
    /// led for one lease length.
    PreviousOverMeansAllGrants,
    /// A primary that has frozen for a handover sends the release, so that its successor need not wait for the lease to
    /// expire. This rule is for latency, not safety: without it, clients wait.
    StoppedReleases,
    /// The successor honours a release only once it has the release's last sequence.
    ReleaseNeedsTail,
    /// A former primary sends replies based on what its successor has committed, not merely received.
    FormerAnswersByMark,
    /// A read is answered once everything that it may have seen is committed.
    ReadsAreGated,
    /// The lease is checked again when a reply is flushed.
    LeaseAtFlush,
    /// A retirement counts the in-sync copies at commit time.
    RetireCounts,
    /// A replica's tail is compared by epoch, not by sequence alone.
    TailMatchesByEpoch,

    /// The source freezes slots before the ring changes their owner.
    FreezeBeforeTake,
    /// The source serves frozen slots again only when it sees a higher version. Slots count as frozen only once no
    /// command is running on them.
    FreezeEndsByVersion,
    /// A freeze stops reads, too.
    FreezeStopsReads,
    /// The target takes slots only when it has the source's log up to the end of the freeze.
    TakeNeedsLog,
    /// The target takes slots only when its in-sync set holds them.
    TakeNeedsCopies,
    /// The source releases slots only when its in-sync set acknowledged everything in them, in this epoch.
    ReleaseNeedsCopies,
    /// Taking slots is conditional on the source's epoch and version.
    TakeNamesSource,
    /// Taking slots is conditional on the target's epoch and version.
    TakeNamesTarget,
    /// Starting or aborting a migration raises the versions of both shards.
    MovesRaiseVersions,
    /// While the target's `TakeSlots` may still commit, it writes nothing to the slots: it neither restarts the import
    /// nor accepts data from the source.
    ImportStandsWhileTaking,
    /// The target serves slots only once it sees that it owns them.
    ServeAfterTake,
    /// The target resumes an import from a new source primary by comparing epochs, not only sequences.
    ImportMatchesByEpoch,
    /// The progress of an import is stored in the target's log.
    ImportInLog,
    /// An import first empties the slots.
    ImportEmptiesFirst,
    /// The source empties slots only once it sees that another shard owns them.
    EmptyAfterTake,
    /// A shard does not empty the slots that it imports.
    ImportsAreNoLeftovers,
    /// Slots are emptied by records in the primary's log, not by each member's own view of the ring.
    EmptyByLog,
    /// A replica answers reads of emptied or imported slots only if its ring is at least as new as the ring of that
    /// record's writer.
    ReplicasGoByNoOlderRing,
    /// A shard empties slots that it neither owns nor imports. For progress and memory, not for safety.
    LeftoversAreEmptied,

    /// A disk is eligible only if the in-sync set names one of its boots.
    DiskNamesBoot,
    /// A process does not replicate while the in-sync set names an earlier boot of its disk.
    DiskStandsInSet,
    /// With `sync: always` a replica acknowledges only what its disk has.
    AcksFollowSync,
    /// With `sync: always` a primary counts as committed only what its own disk has.
    CommitFollowsSync,
    /// A replica joins the in-sync set only once its disk has caught up.
    AdditionNeedsDisk,
    /// A sync of data that has since been discarded does not count.
    SyncNamesLineage,
    /// A shard recovers from an incomplete disk only once every in-sync process is proven gone.
    RecoveryWaitsForAll,
    /// A shard recovers from the disk with the highest position.
    RecoveryTakesGreatest,
    /// When a disk becomes or stops being eligible, its shard's version rises.
    DisksRaiseVersion,
    /// Once a shard has started empty, older data on its disks is invalid.
    EmptyVoidsDisks,
    /// The target takes slots only when the disks of its in-sync set hold them.
    TakeNeedsDisks,

    /// A primary needs the grants of all its in-sync replicas.
    AllReplicasGrant,
    /// A primary also needs the grant of a replica that is being added.
    AdditionMustGrant,
    /// A promoted replica waits for its own last grant to expire before it activates.
    PromotedOutwaitsGrant,
    /// Grants from replicas count only within a long lease.
    GrantsNeedLongLease,
    /// A shard starts empty, or from a disk, only after its long lease has expired.
    LossOutwaitsLongLease,
    /// If a copy has withdrawn, an empty start or disk recovery still waits for that copy's last grant to expire.
    LossOutwaitsLastGrant,
    /// A terminating process neither gives nor accepts grants.
    LeavingEndsGrants,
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

    /// The rules of leases from replicas.
    pub const OF_GRANTS: [Self; 7] = [
        Self::AllReplicasGrant,
        Self::AdditionMustGrant,
        Self::PromotedOutwaitsGrant,
        Self::GrantsNeedLongLease,
        Self::LossOutwaitsLongLease,
        Self::LossOutwaitsLastGrant,
        Self::LeavingEndsGrants,
    ];

    /// Whether this rule is enforced. Always true, unless a test disabled it.
    #[cfg(not(feature = "mutations"))]
    #[inline(always)]
    #[must_use]
    pub const fn holds(self) -> bool {
        true
    }

    /// Whether this rule is enforced. Always true, unless a test disabled it.
    #[cfg(feature = "mutations")]
    #[must_use]
    pub fn holds(self) -> bool {
        dropped::DROPPED.get() & (1 << self as u64) == 0
    }
}

/// The rules that a test disables. Without the feature `mutations`, [`Mutations::none`] is the only value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mutations {
    #[cfg(feature = "mutations")]
    dropped: u64,
}

impl Mutations {
    /// Every rule holds.
    #[must_use]
    pub const fn none() -> Self {
        Self {
            #[cfg(feature = "mutations")]
            dropped: 0,
        }
    }

    /// Every rule but `rule` holds.
    #[cfg(feature = "mutations")]
    #[must_use]
    pub const fn only(rule: Rule) -> Self {
        Self { dropped: 1 << rule as u64 }
    }

    /// Every rule but `rule` holds. `None` without the feature `mutations`.
    #[must_use]
    pub const fn without(rule: Rule) -> Option<Self> {
        #[cfg(feature = "mutations")]
        return Some(Self::only(rule));
        #[cfg(not(feature = "mutations"))]
        {
            let _holds = rule;
            None
        }
    }

    /// Calls `run` with these rules disabled. This affects only the current thread, and only during the call.
    pub fn during<T>(self, run: impl FnOnce() -> T) -> T {
        #[cfg(feature = "mutations")]
        let _restored = dropped::RestoreGuard(dropped::DROPPED.replace(self.dropped));
        run()
    }
}

#[cfg(feature = "mutations")]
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

#[cfg(all(test, feature = "mutations"))]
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
