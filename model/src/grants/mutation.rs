//! The rules of leases from replicas, each broken on purpose.

crate::mutation::mutations! {
    /// L1: a primary serves on the grant of any one replica.
    OneGrantSuffices: "in-sync=3 commits=1" => FormerPrimaryServes,
    /// L1: a primary checks its grants, and replies later.
    CheckBeforeReply: "commits=1" => FormerPrimaryServes,
    /// L1: grants count without a long lease.
    NoLongLease: "commits=1 false-deaths=2" => FormerPrimaryServes,
    /// L1: a primary without replicas serves on its long lease.
    LongLeaseAlone: "commits=2 false-deaths=1 withdrawals=1" => FormerPrimaryServes,
    /// L2: a replica that is being added need not grant.
    AdditionNeedNotGrant: "commits=2" => FormerPrimaryServes,
    /// L2: a primary stops needing a replica before it sees the removal.
    RemovalCountsUnseen: "in-sync=3 commits=1" => FormerPrimaryServes,
    /// L2: a replica is added without the primary's proposal.
    AnybodyAdds: "commits=2" => FormerPrimaryServes,
    /// L3: a grant runs from its arrival, and so outlasts the replica's timer.
    GrantRunsFromArrival: "commits=1" => FormerPrimaryServes,
    /// L4: the grant of a restarted member counts for its former process.
    GrantWithoutBoot: "commits=1 restarts=1" => FormerPrimaryServes,
    /// L4: a replica grants in an older epoch than it knows.
    GrantInOlderEpoch: "commits=1" => FormerPrimaryServes,
    /// L5: after a failover, the new primary does not outwait its own grant.
    FailoverIgnoresOwnGrant: "commits=1" => FormerPrimaryServes,
    /// L5: the same in a handover without a release.
    HandoverIgnoresOwnGrant: "commits=1" => FormerPrimaryServes,
    /// L6: a promoted replica activates at once, and only withholds its replies.
    WaitAfterActivation: "in-sync=3 commits=2" => FormerPrimaryServes,
    /// L7: the leader does not outwait the last grant of a withdrawn process.
    LastGrantNotOutwaited: "commits=1 restarts=1" => FormerPrimaryServes,
    /// L8: a promotion does not outwait the short lease.
    PromotionIgnoresShortLease: "commits=1" => FormerPrimaryServes,
    /// L9: `StartEmpty` does not outwait the long lease.
    EmptyStartIgnoresLongLease: "commits=1 false-deaths=2" => FormerPrimaryServes,
    /// L9: `Recover` does not outwait the long lease.
    RecoverIgnoresLongLease: "commits=1 restarts=1" => FormerPrimaryServes,
    /// L9: nobody outwaits a long lease once `copies` is 1.
    OneCopyForgetsLongLease: "commits=1 false-deaths=2 reductions=1" => FormerPrimaryServes,
    /// L10: a replica grants after it has withdrawn.
    WithdrawnReplicaGrants: "commits=1 false-deaths=2 withdrawals=1" => FormerPrimaryServes,
    /// L10: a primary accepts grants after it has withdrawn.
    WithdrawnPrimaryAccepts: "commits=1 false-deaths=2 withdrawals=1" => FormerPrimaryServes,
    /// L10: the withdrawal of a process outside the in-sync set counts.
    AnyWithdrawalCounts: "commits=1 false-deaths=2 withdrawals=1" => FormerPrimaryServes,
    /// L10: a process in another pod proves its predecessor dead.
    VolumeProvesDeath: "commits=1 restarts=1" => FormerPrimaryServes,
    /// L11: a new generation never waits for more than one lease.
    GenerationIgnoresLongLease: "lost-rings=1" => FormerPrimaryServes,
    /// L11: a new generation does not outwait the survivors' last grants.
    GenerationIgnoresLastGrant: "lost-rings=1" => FormerPrimaryServes,
    /// L11: one in-sync survivor ends the long wait, although it may have missed its removal.
    GenerationTrustsInSyncSet: "in-sync=3 commits=1 lost-rings=1" => FormerPrimaryServes,
    /// L11: a survivor in another pod accounts for its in-sync predecessor.
    GenerationCountsMembers: "in-sync=3 commits=1 restarts=1 lost-rings=1" => FormerPrimaryServes,
    /// L12: long leases begin before every leader outwaits them.
    LongLeaseBelowLevel: "commits=1 false-deaths=2 upgrade=true" => FormerPrimaryServes,
    /// A promoted replica gives slots away before it has activated.
    FreezeBeforeActivation: "commits=2 moves=1" => FormerPrimaryServes,
}
