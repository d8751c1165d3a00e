//! Whether a request that the gate lets in may use its slot. The simulation's members ask here, too, so its seeds test this very code.

use ringmaster_engine::{SlotState, SlotStates};
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::{Rule, Slot};

/// The answer for a request with keys of this slot, or without keys. It holds for as long as the slot's lane is held.
#[inline]
#[must_use]
pub fn admission_to_slot(slots: &SlotStates, slot: Option<Slot>, access: Access) -> Admission {
    if access == Access::ReplicaRead && !slots.is_current() && Rule::ReplicasGoByNoOlderRing.holds() {
        // The primary knew a later ring when it emptied or took in some slots: only that ring says whether they are to be read here.
        return Admission::Park;
    }
    let Some(slot) = slot else { return Admission::Yes };
    match slots.of(slot) {
        // The slot is on its way to another shard, which has to catch up.
        SlotState::Served if access == Access::Write && slots.pauses_writes(slot) => Admission::Park,
        SlotState::Served => Admission::Yes,
        SlotState::Parked if access != Access::Write && !Rule::FreezeStopsReads.holds() => Admission::Yes,
        SlotState::Parked => Admission::Park,
        SlotState::Elsewhere => Admission::Elsewhere,
    }
}
