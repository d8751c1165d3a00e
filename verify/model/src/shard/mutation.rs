//! The rules of a shard's protocol that can be broken on purpose.

crate::mutation::mutations! {
    /// A failover does not wait for granted leases to expire.
    FailoverIgnoresLeases: "failovers=1" => TwoPrimaries,
    /// A failover waits only for the lease of the ring's current primary, not for that of its predecessor.
    FailoverIgnoresOlderLeases: "in-sync=3 handovers=1 failovers=1" => TwoPrimaries,
    /// A lease's duration is counted from the leader's reply instead of from the request.
    LeaseStartsAtReply: "failovers=1" => TwoPrimaries,
    /// Leases have no margin for clock drift.
    NoDriftMargin: "failovers=1" => TwoPrimaries,
    /// The leader grants a lease between deciding on a failover and committing it.
    GrantDuringFailover: "failovers=1" => TwoPrimaries,
    /// The leader still renews the old primary's lease after a handover is committed.
    GrantAfterHandover: "handovers=1" => TwoPrimaries,
    /// A new leader grants a lease before it has applied a failover that the previous leader left in the Raft log.
    GrantBeforeInheritedFailover: "failovers=1 leader-changes=1" => TwoPrimaries,
    /// A deposed leader grants a lease without confirming that it still leads.
    DeposedLeaderGrants: "failovers=1 leader-changes=1" => TwoPrimaries,
    /// A new leader starts a failover without waiting for one lease period.
    NewLeaderFailsOverEarly: "failovers=1 leader-changes=1" => TwoPrimaries,
    /// A newly elected leader tells a new primary that the old primary's lease has expired, without waiting for that.
    NewLeaderEndsLeaseEarly: "handovers=1 leader-changes=1" => TwoPrimaries,
    /// Replies are sent without checking the lease.
    ReplyWithoutLease: "writes=1 reads=1 failovers=1" => StaleRead,
    /// A read is answered before the writes that it saw are committed.
    ReadUncommitted: "writes=1 reads=1" => InSyncCopyLacksWrite,
    /// The primary stops waiting for a replica as soon as it proposes to remove it.
    RemovalCountsWhenProposed: "writes=1 removals=1" => InSyncCopyLacksWrite,
    /// The primary does not wait for a replica whose addition is pending.
    PendingAdditionIgnored: "writes=1 additions=1" => InSyncCopyLacksWrite,
    /// A replica is added although it lacks committed writes.
    AddLaggingReplica: "writes=1 additions=1" => InSyncCopyLacksWrite,
    /// A joining replica must only reach the currently acknowledged log position, instead of the highest one so far.
    CommitMarkRecomputed: "writes=1 crashes=1 additions=1" => InSyncCopyLacksWrite,
    /// The ring accepts an addition without checking the member's boot ID.
    AdditionIgnoresBoot: "writes=1 crashes=1 additions=1" => InSyncCopyLacksWrite,
    /// After a timeout, the primary assumes that the ring has refused its proposal to add a replica.
    AdditionTimesOut: "writes=1 additions=1" => InSyncCopyLacksWrite,
    /// The primary cannot cancel its proposal to add a replica, and does not notice that the replica has restarted.
    AdditionNeverWithdrawn: "writes=1 crashes=1 additions=1" => NoProgress,
    /// A replica's acknowledgements count even if they come from a process with a different boot ID.
    AcksIgnoreBoot: "writes=1 crashes=1 additions=1" => InSyncCopyLacksWrite,
    /// A restarted member keeps the role of its previous process.
    RoleIgnoresBoot: "writes=1 crashes=1" => LostWrite,
    /// Proposals are not conditional on the shard's epoch and version.
    ProposalsUnconditional: "writes=1 failovers=1 additions=1" => InSyncCopyLacksWrite,
    /// Proposals are conditional on the epoch only.
    ProposalsIgnoreVersion: "writes=1 additions=1 removals=1" => InSyncCopyLacksWrite,
    /// A replica discards its data for a full sync while it is still in the in-sync set.
    DiscardWhileInSync: "writes=2 handovers=2" => InSyncCopyLacksWrite,
    /// A replica appends by sequence number without comparing the epochs of its records.
    AppendIgnoresEpochs: "writes=2 handovers=2" => InSyncCopyLacksWrite,
    /// The old primary resumes serving after a timeout during a handover.
    UnfreezeOnTimeout: "handovers=1" => TwoPrimaries,
    /// In a handover, the new primary serves before the old one has reported that it stopped or has lost its lease.
    SuccessorDoesNotWait: "handovers=1" => TwoPrimaries,
    /// In a handover, the new primary starts serving without the old primary's last records.
    ReleaseWithoutRecords: "writes=1 handovers=1" => InSyncCopyDiverged,
    /// The successor refuses the old primary's last records because they belong to an older epoch.
    SuccessorRefusesRecords: "writes=1 handovers=1" => InSyncCopyDiverged,
    /// The old primary answers writes once its successor has them, before they are committed.
    AnswerBeforeSuccessorCommits: "in-sync=3 writes=1 handovers=1 former-primary-answers=true" => InSyncCopyLacksWrite,
    /// A second handover starts while one is pending.
    OverlappingHandovers: "in-sync=3 handovers=2" => TwoPrimaries,
    /// A handover is aborted without waiting for the successor's lease to expire.
    AbortIgnoresLease: "handovers=1" => TwoPrimaries,
    /// The old primary is retired while its handover is pending.
    RetireDuringHandover: "in-sync=3 handovers=1 retirements=1" => RetiredDuringHandover,
    /// The ring does not count the remaining copies when it commits a retirement.
    RetireWithoutCounting: "retirements=1" => TooFewCopies,
}
