//! Deliberate violations of the rules for reads at replicas (ADR 0041).

crate::mutation::mutations! {
    /// Breaks R1: a replica executes a read without a lease, and replies once it has one.
    CheckedOnlyAtReply: "writes=1 commits=1" => StaleRead,
    /// Breaks R1: a replica times its read lease from the arrival, so it expires later than at the primary.
    LeaseRunsFromArrival: "commits=1" => StaleRead,
    /// Breaks R2: a read lease has the full length, however soon the primary's own lease ends.
    OutlastsPrimarysLease: "in-sync=3 commits=2" => StaleRead,
    /// Breaks R3: the primary stops waiting for a replica with a read lease once it has left the in-sync set.
    CommitIgnoresReadLease: "commits=1" => StaleRead,
    /// Breaks R3: a primary that is promoted again forgets the read leases of its earlier epoch.
    NewEpochForgetsReadLease: "in-sync=3 commits=3" => StaleRead,
    /// Breaks R4: the primary adds a replica whose grant ends before a read lease does.
    AdditionShortensLease: "commits=3" => StaleRead,
    /// Breaks R5: in a handover, the successor may serve while a third member has a read lease.
    ReleaseIgnoresReadLease: "in-sync=3 commits=2" => StaleRead,
    /// Breaks R5: the successor keeps its own read lease, and uses it again after it has handed over.
    SuccessorKeepsReadLease: "in-sync=3 commits=3" => StaleRead,
    /// Breaks R6: a replica gives its lease back before it has stopped reading.
    ReadsAfterGiveBack: "commits=1" => StaleRead,
    /// Breaks R6: a replica accepts a read lease that was in flight when it gave its lease back.
    AcceptsAfterGiveBack: "commits=1" => StaleRead,
    /// Breaks R6: a late message from an earlier stream gives back a newer read lease.
    OlderGiveBackCounts: "commits=1" => StaleRead,
    /// Breaks R7: the primary freezes migrating slots while a replica has a read lease.
    FreezeIgnoresReadLease: "moves=1 commits=1" => StaleRead,
    /// Breaks R7: the primary issues a read lease while migrating slots are frozen.
    IssuedWhileFrozen: "moves=1 commits=1" => StaleRead,
    /// Breaks R8: a replica reads by an older ring than that of its read lease.
    LeaseIgnoresRing: "moves=1 commits=1" => StaleRead,
    /// Breaks R8: a replica reads before it has the log that the primary had when it issued the read lease.
    LeaseIgnoresLog: "writes=1 acks-changes=2" => StaleRead,
    /// Breaks R9: the primary switches to `acks: primary` while a replica has a read lease.
    AcksIgnoreReadLease: "acks-changes=1" => StaleRead,
    /// Breaks R9: the primary issues a read lease with `acks: primary`.
    IssuedWithAcksAtPrimary: "acks-changes=1" => StaleRead,
    /// Breaks R10: a replica shows a write that is not committed.
    ShowsUncommitted: "in-sync=3 writes=1 commits=1" => LostWrite,
    /// Breaks R11: a replica answers a read while an earlier write of the same connection is being forwarded.
    ReadOvertakesWrite: "writes=1" => StaleRead,
}
