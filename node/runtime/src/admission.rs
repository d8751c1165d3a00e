//! Decides whether a request that has passed the gate may access its slot. Simulated members call this too, so the
//! simulation tests the production code.

use ringmaster_engine::{SlotState, SlotStates};
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::{Rule, Slot};

/// Admits a request whose keys are in `slot` (`None` if it has no keys). The result is valid while the caller holds the
/// slot's lane.
#[inline]
#[must_use]
pub fn admission_to_slot(slots: &SlotStates, slot: Option<Slot>, access: Access) -> Admission {
    let is_for_replicas = matches!(access, Access::ReplicaRead | Access::AnyCopyRead);
    if is_for_replicas && !slots.is_current() && Rule::ReplicasGoByNoOlderRing.holds() {
        // The primary had a newer ring than this replica when it cleared or imported some slots. The read waits until
        // this replica has that ring, which says whether those slots may be read here.
        return Admission::Park;
    }
    let Some(slot) = slot else { return Admission::Yes };
    match slots.of(slot) {
        // The slot is migrating, and writes wait until the target shard has caught up.
        SlotState::Served if access == Access::Write && slots.pauses_writes(slot) => Admission::Park,
        SlotState::Served => Admission::Yes,
        SlotState::Parked if access != Access::Write && !Rule::FreezeStopsReads.holds() => Admission::Yes,
        SlotState::Parked => Admission::Park,
        SlotState::Elsewhere => Admission::Elsewhere,
    }
}
