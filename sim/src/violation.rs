//! What went against the system's promises.

use std::fmt;

/// What is promised, whatever happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
    /// At most one member serves a slot, and only one that the ring names.
    OneServes,
    /// One history explains all that clients were told.
    OneHistory,
    /// Flushed keys stay away and others stay, void refills are refused, and databases are apart.
    NothingStale,
    /// All members know the same ring, and one that can come to be.
    OneRing,
    /// Data is given up only once no copy of it lives, and copies in sync are equal.
    KeepsData,
    /// Slots that moved leave no data at their former shard.
    LeavesNothing,
    /// Planned work keeps every copy, and no client notices it.
    PlannedIsUnnoticed,
    /// Once nothing goes wrong any more, everything is whole again.
    Recovers,
    /// A healthy shard serves without the ring, and no shard waits longer for a lease than the rules require.
    ServesThroughOutages,
    /// The traffic between members grows about linearly with their number.
    GrowsLinearly,
    /// No process panics.
    NoPanic,
}

/// A promise that was broken, and how that showed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub promise: Promise,
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.promise, self.what)
    }
}
