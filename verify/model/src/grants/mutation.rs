//! Deliberate violations of the rules by which replicas renew their primary's lease (`docs/internals/leases.md`).

crate::mutation::mutations! {
    /// Breaks L1: a lease renewal from any one replica is enough for the primary to serve.
    OneGrantSuffices: "in-sync=3 commits=1" => FormerPrimaryServes,
    /// Breaks L1: a primary checks its lease, and replies later without checking it again.
    CheckBeforeReply: "commits=1" => FormerPrimaryServes,
    /// Breaks L1: a primary serves on its replicas' lease renewals without the leader's 90 s lease.
    NoLongLease: "commits=1 false-deaths=2" => FormerPrimaryServes,
    /// Breaks L1: a primary without replicas serves on the leader's 90 s lease alone.
    LongLeaseAlone: "commits=2 false-deaths=1 withdrawals=1" => FormerPrimaryServes,
    /// Breaks L2: the primary serves without a lease renewal from a replica that is joining the in-sync set.
    AdditionNeedNotGrant: "commits=2" => FormerPrimaryServes,
    /// Breaks L2: a primary stops needing a replica's lease renewals before it sees that replica's removal.
    RemovalCountsUnseen: "in-sync=3 commits=1" => FormerPrimaryServes,
    /// Breaks L2: a replica joins the in-sync set although the primary has not proposed it.
    AnybodyAdds: "commits=2" => FormerPrimaryServes,
    /// Breaks L3: the primary times a lease renewal from its arrival, so it expires later than at the replica.
    GrantRunsFromArrival: "commits=1" => FormerPrimaryServes,
    /// Breaks L4: a lease renewal from a restarted replica counts as one from its previous process.
    GrantWithoutBoot: "commits=1 restarts=1" => FormerPrimaryServes,
    /// Breaks L4: a replica renews the lease of a primary that it knows has been replaced.
    GrantInOlderEpoch: "commits=1" => FormerPrimaryServes,
    /// Breaks L5: after a failover, the new primary serves before its last renewal of the old lease has expired.
    FailoverIgnoresOwnGrant: "commits=1" => FormerPrimaryServes,
    /// Breaks L5: in a handover without a release, the new primary serves before its last lease renewal has expired.
    HandoverIgnoresOwnGrant: "commits=1" => FormerPrimaryServes,
    /// Breaks L6: a promoted replica acts as the primary at once, and only delays its replies.
    WaitAfterActivation: "in-sync=3 commits=2" => FormerPrimaryServes,
    /// Breaks L7: the leader does not wait for a terminating process's last lease renewal to expire.
    LastGrantNotOutwaited: "commits=1 restarts=1" => FormerPrimaryServes,
    /// Breaks L8: a replica is promoted before the old primary's 250 ms lease from the leader has expired.
    PromotionIgnoresShortLease: "commits=1" => FormerPrimaryServes,
    /// Breaks L9: `StartEmpty` does not wait for the old primary's 90 s lease to expire.
    EmptyStartIgnoresLongLease: "commits=1 false-deaths=2" => FormerPrimaryServes,
    /// Breaks L9: `Recover` does not wait for the old primary's 90 s lease to expire.
    RecoverIgnoresLongLease: "commits=1 restarts=1" => FormerPrimaryServes,
    /// Breaks L9: once `copies` is reduced to 1, the leader ignores a 90 s lease that it issued earlier.
    OneCopyForgetsLongLease: "commits=1 false-deaths=2 reductions=1" => FormerPrimaryServes,
    /// Breaks L10: a terminating replica renews a lease after it has promised not to.
    WithdrawnReplicaGrants: "commits=1 false-deaths=2 withdrawals=1" => FormerPrimaryServes,
    /// Breaks L10: a terminating primary accepts lease renewals after it has promised not to.
    WithdrawnPrimaryAccepts: "commits=1 false-deaths=2 withdrawals=1" => FormerPrimaryServes,
    /// Breaks L10: the leader skips its 90 s wait because of a terminating process that is not in sync.
    AnyWithdrawalCounts: "commits=1 false-deaths=2 withdrawals=1" => FormerPrimaryServes,
    /// Breaks L10: a member's new process in another pod is taken as proof that the previous process has exited.
    VolumeProvesDeath: "commits=1 restarts=1" => FormerPrimaryServes,
    /// Breaks L11: a ring that is formed after quorum loss does not wait for the old ring's 90 s leases to expire.
    GenerationIgnoresLongLease: "lost-rings=1" => FormerPrimaryServes,
    /// Breaks L11: a ring that is formed after quorum loss does not wait for the survivors' lease renewals to expire.
    GenerationIgnoresLastGrant: "lost-rings=1" => FormerPrimaryServes,
    /// Breaks L11: after quorum loss, one in-sync survivor skips the 90 s wait, though it may have missed its removal.
    GenerationTrustsInSyncSet: "in-sync=3 commits=1 lost-rings=1" => FormerPrimaryServes,
    /// Breaks L11: after quorum loss, a survivor in a new pod is taken as proof that its previous process has exited.
    GenerationCountsMembers: "in-sync=3 commits=1 restarts=1 lost-rings=1" => FormerPrimaryServes,
    /// Breaks L12: 90 s leases are issued at a feature level at which a later leader may not wait for them to expire.
    LongLeaseBelowLevel: "commits=1 false-deaths=2 upgrade=true" => FormerPrimaryServes,
    /// A promoted replica hands slots to another shard before it has become the active primary.
    FreezeBeforeActivation: "commits=2 moves=1" => FormerPrimaryServes,
}
