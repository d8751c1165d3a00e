//! The invariants that the simulation checks, and their violations.

use std::fmt;

/// A guarantee that must hold under all faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
    /// At most one member serves a slot, and only one that the ring names.
    OneServes,
    /// The replies to all clients form a linearizable history.
    OneHistory,
    /// Flushed keys stay deleted and other keys survive, refills with invalid tokens are refused, and databases are
    /// isolated.
    NothingStale,
    /// All members have the same ring for an epoch, and that ring is valid.
    OneRing,
    /// Data is declared lost only when no copy of it is alive, and in-sync copies are equal.
    KeepsData,
    /// Migrated slots leave no data in their former shard.
    LeavesNothing,
    /// Planned maintenance keeps every copy, and no client notices it.
    PlannedIsUnnoticed,
    /// Once all faults have ended, the cluster becomes healthy again.
    Recovers,
    /// A healthy shard keeps serving while the ring has no quorum, and no shard waits longer for a lease than the rules
    /// require.
    ServesThroughOutages,
    /// The traffic between members grows about linearly with their number.
    GrowsLinearly,
    /// No process panics.
    NoPanic,
}

/// A violated invariant, with a description of the evidence.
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
