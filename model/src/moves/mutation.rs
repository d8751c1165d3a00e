//! The rules of slot migration that can be broken on purpose.

crate::mutation::mutations! {
    /// The source keeps serving the slot until it sees the commit.
    NoFreeze: "" => TwoPrimaries,
    /// The source resumes serving the slot after a timeout.
    UnfreezeOnTimeout: "" => TwoPrimaries,
    /// The freeze stops only writes.
    ReadsDuringFreeze: "writes=1 reads=1" => StaleRead,
    /// The target accepts the release without having the last records.
    ReleaseWithoutRecords: "writes=1" => LostWrite,
    /// The target proposes to take the slot before its replica has the data.
    TakeBeforeReplicated: "target=2 writes=1" => ReplicaShowsPartialImport,
    /// The commit is not conditional on the source's epoch and version.
    TakeIgnoresSource: "ended-freezes=1" => TwoPrimaries,
    /// The commit is conditional on the source's epoch, but not on its version.
    TakeIgnoresSourceVersion: "ended-freezes=1" => TwoPrimaries,
    /// The commit is not conditional on the target's epoch and version.
    TakeIgnoresTarget: "writes=2 import-restarts=1 aborts=1 moves=2" => LostWrite,
    /// The commit is conditional on the target's epoch, but not on its version.
    TakeIgnoresTargetVersion: "writes=2 import-restarts=1 aborts=1 moves=2" => LostWrite,
    /// Beginning and aborting a migration do not raise the shards' versions.
    MovesKeepVersions: "writes=1 aborts=1 moves=2" => LostWrite,
    /// The target serves the slot as soon as it has proposed to take it.
    ServeBeforeCommit: "writes=1" => LostWrite,
    /// The target restarts its import while its proposal may still be committed.
    RestartDuringTake: "writes=1 import-restarts=1" => LostWrite,
    /// An import does not empty the slot first.
    ImportKeepsOldKeys: "writes=2 import-restarts=1" => DeletedKeyReturned,
    /// The target resumes from a new source primary by sequence number alone.
    ResumeIgnoresEpochs: "source=2 writes=2 failovers=1" => LostWrite,
    /// The progress of an import is stored outside the target's log.
    ProgressOutsideLog: "target=2 writes=1 failovers=1" => LostWrite,
    /// The source empties the slot when it freezes it, before the ring has changed the owner.
    EmptyBeforeCommit: "writes=1" => LostWrite,
    /// A shard empties a slot that it does not own even while it imports it.
    EmptyDuringImport: "writes=1" => NoProgress,
    /// No shard empties a slot that it no longer owns.
    NeverEmpty: "writes=1" => NoProgress,
    /// Each member empties the slot by its own view of the ring, not by a record in the log.
    EmptyOutsideLog: "target=2 writes=1 moves=2" => ReplicaShowsEmptiedSlot,
    /// A replica serves reads by a ring that is older than the one under which its log emptied the slot.
    ReplicaUsesOldRing: "source=2 writes=1" => ReplicaShowsEmptiedSlot,
}
