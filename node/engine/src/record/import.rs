//! The progress of a slot import, which the target shard stores in its log.

use ringmaster_ring::{Position, RingEpoch, ShardId, Slot, SlotRange};

/// The progress of an import of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Import {
    pub slots: SlotRange,
    /// The ring epoch in which the migration started. An import is resumed only for the same migration.
    pub started_in: RingEpoch,
    pub from: ShardId,
    /// The last record of the source shard's log that the complete slots reflect.
    pub position: Position,
    /// How many slots, from the first on, have arrived completely. If the import is interrupted, the others must be
    /// sent again.
    pub slots_done: u16,
    /// The latest ring epoch that the target shard's primary knew.
    pub ring: RingEpoch,
}

impl Import {
    /// The slots that have not arrived completely.
    #[must_use]
    pub fn missing(&self) -> Option<SlotRange> {
        let first = self.slots.first.number().checked_add(self.slots_done).and_then(Slot::new)?;
        (first <= self.slots.last).then_some(SlotRange { first, ..self.slots })
    }
}
