//! The rules of the safety protocol by name, so that a test can drop one and show that it finds what goes wrong without it.
//!
//! The code that keeps a rule asks [`Rule::holds`]. The answer is a constant in production, where the compiler removes the other way. A build
//! with the feature `mutations` looks at what the test dropped on its thread: see [`Mutations::during`].

/// One rule of the protocol. Each was a hole in a first version of the design; `docs/internals/protocol.md` gives the shortest failure
/// without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A failover waits for the end of every grant on the shard.
    FailoverWaitsForGrants,
    /// A lease runs from when it was asked for, not from the answer.
    LeaseRunsFromAsk,
    /// A lease is shorter than its grant by what two clocks may drift apart.
    LeaseAllowsForDrift,
    /// No lease is granted on a shard from the proposal of a failover to its outcome.
    NoGrantsDuringFailover,
    /// A new leader promotes nobody before one lease has passed.
    NewLeaderWaits,
    /// A lease is granted only after a quorum confirmed the leader since the request came.
    QuorumAfterAsk,
    /// A removal from the in-sync set counts only once it is seen committed.
    RemovalSeenCommitted,
    /// From sending an addition on, acknowledgements of the old and the new set are needed.
    AdditionNeedsUnion,
    /// A timeout is no outcome of an addition.
    AdditionHasNoTimeout,
    /// An addition is sent only once the replica holds everything up to the mark.
    AdditionNeedsMark,
    /// An addition names the process that acknowledged.
    AdditionNamesBoot,
    /// A role belongs to one process of a member.
    RolesNameBoot,
    /// An acknowledgement counts for the process that sent it.
    AcksNameBoot,
    /// A change of a shard is conditional on its epoch and version.
    ChangesAreConditional,
    /// A replica discards nothing while it is in the in-sync set.
    NoDiscardInSet,
    /// A frozen primary unfreezes only by a commit of the ring.
    UnfreezeByCommit,
    /// The new primary of a handover waits for the release or the end of the former's lease.
    SuccessorWaits,
    /// One handover at a time, released only by a member that served in the epoch before.
    OneHandoverAtATime,
    /// A successor hears that the former lease is over only when every other grant is over and the leader has waited.
    PreviousOverMeansAllGrants,
    /// A primary that has stopped for a handover says so, and nobody waits for the end of its lease. The one rule here that is not for
    /// safety: without it clients wait.
    StoppedReleases,
    /// A release counts only once its last sequence is held.
    ReleaseNeedsTail,
    /// A former primary answers by what its successor counts as committed, not by what it holds.
    FormerAnswersByMark,
    /// A read is answered once everything that it may have seen is committed.
    ReadsAreGated,
    /// The lease is checked again when a reply is flushed.
    LeaseAtFlush,
    /// A retirement counts the in-sync copies at commit.
    RetireCounts,
    /// A replica's tail is compared by epoch, not by sequence alone.
    TailMatchesByEpoch,

    /// The source stops slots before the ring gives them away.
    FreezeBeforeTake,
    /// The source serves frozen slots again only when it sees a higher version, and nothing runs there any more when they count as frozen.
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
    /// To begin or abort a move raises the versions of both shards.
    MovesRaiseVersions,
    /// While the target's proposal to take slots may pass, it writes nothing to them: it neither imports them anew nor takes in what comes.
    ImportStandsWhileTaking,
    /// The target serves slots only when it sees that they are its own.
    ServeAfterTake,
    /// The target goes on behind a new source by epoch, not by sequence alone.
    ImportMatchesByEpoch,
    /// How far an import is stands in the target's log.
    ImportInLog,
    /// An import first empties the slots.
    ImportEmptiesFirst,
    /// The source empties slots only when it sees that they are another shard's.
    EmptyAfterTake,
    /// A shard does not empty the slots that it imports.
    ImportsAreNoLeftovers,
    /// Slots are emptied by the primary's log, not by each member's own view.
    EmptyByLog,
    /// A replica answers reads of slots that were emptied or imported by no older ring than the writer of that record knew.
    ReplicasGoByNoOlderRing,
    /// A shard empties slots that it neither owns nor imports. For progress and memory, not for safety.
    LeftoversAreEmptied,

    /// A disk counts only if the in-sync set names one of its boots.
    DiskNamesBoot,
    /// A process follows nobody while the in-sync set names an earlier boot of its disk.
    DiskStandsInSet,
    /// With `sync: always` a replica acknowledges only what its disk has.
    AcksFollowSync,
    /// With `sync: always` a primary counts as committed only what its own disk has.
    CommitFollowsSync,
    /// A replica joins the in-sync set only once its disk has caught up.
    AdditionNeedsDisk,
    /// What a disk says of data that was discarded since does not count.
    SyncNamesLineage,
    /// A shard goes on from a disk that is not complete only once every in-sync process is proven gone.
    RecoveryWaitsForAll,
    /// A shard goes on from the disk that goes furthest.
    RecoveryTakesGreatest,
    /// A disk that begins or ceases to count raises the version of its shard.
    DisksRaiseVersion,
    /// Once a shard has started empty, older data on its disks is void.
    EmptyVoidsDisks,
    /// The target takes slots only when the disks of its in-sync set hold them.
    TakeNeedsDisks,

    /// A primary needs the grants of all its in-sync replicas.
    AllReplicasGrant,
    /// A primary also needs the grant of a replica that is being added.
    AdditionMustGrant,
    /// A promoted replica outwaits its own last grant before it activates.
    PromotedOutwaitsGrant,
    /// Grants from replicas count only within a long lease.
    GrantsNeedLongLease,
    /// A shard starts empty, or from a disk, only after its long lease.
    LossOutwaitsLongLease,
    /// Where a copy has withdrawn, such a start still outwaits that copy's last grant.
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

    /// The rules of slot moves, in the order of the protocol's table.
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

    /// Whether this rule is kept: always, unless a test dropped it.
    #[cfg(not(feature = "mutations"))]
    #[inline(always)]
    #[must_use]
    pub const fn holds(self) -> bool {
        true
    }

    /// Whether this rule is kept: always, unless a test dropped it.
    #[cfg(feature = "mutations")]
    #[must_use]
    pub fn holds(self) -> bool {
        dropped::DROPPED.get() & (1 << self as u64) == 0
    }
}

/// Rules that a test does without. [`Mutations::none`] is the only value in a program that was built without the feature `mutations`.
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

    /// Every rule but `rule` holds. None in a program that cannot drop any.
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

    /// Does `run` without these rules. Other threads keep them, and so does this one afterwards.
    pub fn during<T>(self, run: impl FnOnce() -> T) -> T {
        #[cfg(feature = "mutations")]
        let _restored = dropped::Restored(dropped::DROPPED.replace(self.dropped));
        run()
    }
}

#[cfg(feature = "mutations")]
mod dropped {
    use std::cell::Cell;

    thread_local! {
        /// A bit for each [`Rule`](super::Rule) that this thread does without.
        pub(super) static DROPPED: Cell<u64> = const { Cell::new(0) };
    }

    /// Puts back what was dropped before, even where a test panics.
    pub(super) struct Restored(pub(super) u64);

    impl Drop for Restored {
        fn drop(&mut self) {
            DROPPED.set(self.0);
        }
    }
}

#[cfg(all(test, feature = "mutations"))]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_dropped_on_one_thread_and_for_a_while() {
        let rule = Rule::LeaseAtFlush;
        let dropped = Mutations::only(rule).during(|| {
            let elsewhere = std::thread::scope(|scope| scope.spawn(|| rule.holds()).join());
            (rule.holds(), Rule::ReadsAreGated.holds(), elsewhere.is_ok_and(|holds| holds))
        });
        assert_eq!(dropped, (false, true, true));
        assert!(rule.holds());
    }
}
