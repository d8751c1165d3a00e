//! [`Blocker`], and the condition types and reasons that more than one layer names.

/// A problem that blocks progress, or a warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// A CamelCase word, as in the `reason` of a condition.
    pub reason: String,
    pub message: String,
}

/// The condition that reports whether the restore has finished. It outlives the ring.
pub const RESTORED: &str = "Restored";
/// The `Ready` reason of a cluster that has never had a ring.
pub(crate) const NOT_FORMED: &str = "NotFormed";
/// The `Ready` reason of a cluster that has a ring, but an unavailable shard.
pub(crate) const NOT_SERVING: &str = "ShardsNotServing";
/// The reason reported when all or part of the spec is not applied.
pub const INVALID_SPEC: &str = "InvalidSpec";
/// The reason reported when a rolling update has stopped because its canary failed.
pub const ROLL_ABORTED: &str = "RollAborted";
pub(crate) const MEMBERS_TOO_OLD: &str = "MembersTooOld";
/// The reason reported while a cluster waits after a total loss, because `onDataLoss` is `Wait`.
pub(crate) const EVERY_COPY_LOST: &str = "EveryCopyLost";
pub(crate) const WAITING_FOR_VOLUMES: &str = "WaitingForVolumes";
