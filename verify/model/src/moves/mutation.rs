//! The rules of slot migration that can be broken on purpose.

crate::mutation::mutations! {
    /// The source shard keeps serving the slot until it sees that the ring has changed the owner.
    NoFreeze: "" => TwoPrimaries,
    /// The source shard resumes serving the slot after a timeout.
    UnfreezeOnTimeout: "" => TwoPrimaries,
    /// Before the slot changes its owner, the source shard stops only writes, and still serves reads.
    ReadsDuringFreeze: "writes=1 reads=1" => StaleRead,
    /// The target shard takes the slot without having the source shard's last records.
    ReleaseWithoutRecords: "writes=1" => LostWrite,
    /// The target shard's primary proposes to take the slot before its replica has the data.
    TakeBeforeReplicated: "target=2 writes=1" => ReplicaShowsPartialImport,
    /// The slot changes its owner even if the source shard's epoch or version has changed since the proposal.
    TakeIgnoresSource: "ended-freezes=1" => TwoPrimaries,
    /// The change of owner is conditional on the source shard's epoch, but not on its version.
    TakeIgnoresSourceVersion: "ended-freezes=1" => TwoPrimaries,
    /// The slot changes its owner even if the target shard's epoch or version has changed since the proposal.
    TakeIgnoresTarget: "writes=2 import-restarts=1 aborts=1 moves=2" => LostWrite,
    /// The change of owner is conditional on the target shard's epoch, but not on its version.
    TakeIgnoresTargetVersion: "writes=2 import-restarts=1 aborts=1 moves=2" => LostWrite,
    /// Beginning and aborting a migration do not raise the shards' versions.
    MovesKeepVersions: "writes=1 aborts=1 moves=2" => LostWrite,
    /// The target shard serves the slot as soon as it has proposed to take it.
    ServeBeforeCommit: "writes=1" => LostWrite,
    /// The target shard restarts its import while its proposal to take the slot may still be committed.
    RestartDuringTake: "writes=1 import-restarts=1" => LostWrite,
    /// An import does not empty the slot first.
    ImportKeepsOldKeys: "writes=2 import-restarts=1" => DeletedKeyReturned,
    /// After the source shard's primary has changed, the import resumes by sequence number without comparing epochs.
    ResumeIgnoresEpochs: "source=2 writes=2 failovers=1" => LostWrite,
    /// The progress of an import is stored outside the target shard's log.
    ProgressOutsideLog: "target=2 writes=1 failovers=1" => LostWrite,
    /// The source shard empties the slot as soon as it stops serving it, before the ring has changed the owner.
    EmptyBeforeCommit: "writes=1" => LostWrite,
    /// A shard empties a slot that it does not own even while it imports it.
    EmptyDuringImport: "writes=1" => NoProgress,
    /// No shard empties a slot that it no longer owns.
    NeverEmpty: "writes=1" => NoProgress,
    /// Each member empties the slot by its own view of the ring, not by a record in the log.
    EmptyOutsideLog: "target=2 writes=1 moves=2" => ReplicaShowsEmptiedSlot,
    /// A replica serves reads although its ring is older than the one that the primary had when it emptied the slot.
    ReplicaUsesOldRing: "source=2 writes=1" => ReplicaShowsEmptiedSlot,
}
