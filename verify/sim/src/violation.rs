//! The invariants that the simulation checks, and their violations.

use std::fmt;

/// A guarantee that must hold under all faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// At most one member serves a slot, and only one that the ring names.
    SinglePrimary,
    /// The replies to all clients form a linearizable history.
    Linearizable,
    /// Flushed keys stay deleted and other keys survive, refills with invalid tokens are refused, and databases are
    /// isolated.
    NoStaleData,
    /// All members have the same ring for an epoch, and that ring is valid.
    ConsistentRing,
    /// Data is declared lost only when no copy of it is alive, and in-sync copies are equal.
    NoDataLoss,
    /// Migrated slots leave no data in their former shard.
    NoStaleSlots,
    /// Planned maintenance keeps every copy, and no client notices it.
    SeamlessMaintenance,
    /// Once all faults have ended, the cluster becomes healthy again.
    Recovers,
    /// A healthy shard keeps serving while the ring has no quorum, and no shard waits longer for a lease than the rules
    /// require.
    ServesThroughOutages,
    /// A primary whose disk follows the log refuses no write for lack of a disk.
    WritesWithWorkingDisk,
    /// The traffic between members grows about linearly with their number.
    GrowsLinearly,
    /// No process panics.
    NoPanic,
}

/// A violated invariant, with a description of the evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.invariant, self.message)
    }
}
