//! Whether this member serves a slot or a request, according to the gate, the engine's slot table and the ring.

use std::sync::atomic::Ordering;

use ringmaster_engine::SlotState;
use ringmaster_replica::{Access, Admission, Mono};
use ringmaster_ring::Slot;
use ringmaster_runtime::admission::admission_to_slot;

use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// Asks whether a command may run now, in the slot of its keys if it has any. The answer is valid only while the caller
/// holds the command's lanes, because slots may migrate in or out at any time. The engine itself delays commands that
/// cover all keys.
#[inline]
pub(crate) fn admission(thread: &Thread, slot: Option<Slot>, access: Access, now: Mono) -> Admission {
    restrict(thread, thread.shared.gate.may_store(access, now), slot, access)
}

/// Reconsiders a request that [`admission`] has refused. It needs no disk if it only deletes, or in a cache that
/// promises to keep nothing: one that evicts any key, and whose disk is deleted with its pod.
#[cold]
pub(crate) fn admission_without_disk(
    thread: &Thread,
    slot: Option<Slot>,
    access: Access,
    only_deletes: bool,
    now: Mono,
) -> Admission {
    let shared = &thread.shared;
    let is_ephemeral = |topology: &Topology| {
        let presence = topology.ring.members.get(&shared.holder.member).and_then(|member| member.present.as_ref());
        presence.and_then(|presence| presence.disk.as_ref()).is_some_and(|disk| !disk.lasts)
    };
    let is_cache = shared.engine.limits.eviction().is_all_keys();
    if only_deletes || is_cache && thread.rings.newest().as_deref().is_some_and(is_ephemeral) {
        restrict(thread, shared.gate.may_execute(access, now), slot, access)
    } else {
        Admission::Refused
    }
}

/// Applies a restore, a fence and the slot's state to the gate's decision.
#[inline]
fn restrict(thread: &Thread, decision: Admission, slot: Option<Slot>, access: Access) -> Admission {
    if matches!(decision, Admission::Yes | Admission::Refused) && thread.rings.is_restoring() {
        return Admission::Refused;
    }
    if decision == Admission::Yes && access == Access::Write && thread.shared.pause.is_fenced.load(Ordering::Relaxed) {
        return Admission::Refused;
    }
    if decision != Admission::Yes || !thread.config.cluster_mode {
        return decision;
    }
    admission_to_slot(thread.shared.engine.slots(), slot, access)
}

/// Whether `slot` belongs to this member's shard, according to the ring. A slot that this member has asked to take over
/// also counts: other members may see that commit first and redirect their clients here. Requests for such a slot wait
/// until this member sees the commit too (rule M7).
#[inline]
pub(crate) fn is_own_slot(thread: &Thread, slot: Slot) -> bool {
    thread.rings.is_mine(slot) || thread.shared.engine.slots().of(slot) == SlotState::Parked
}

/// Whether the ring names this process as the primary of its shard.
pub(crate) fn is_primary(thread: &Thread, topology: &Topology) -> bool {
    topology.my_shard().is_some_and(|(_, shard)| shard.primary == thread.shared.holder)
}

/// Whether this member is a replica in cluster mode. A request without keys is then meant for this member itself.
pub(crate) fn is_replica(thread: &Thread, now: Mono) -> bool {
    thread.config.cluster_mode
        && thread.shared.gate.may_execute(Access::Write, now) == Admission::Elsewhere
        && thread.rings.newest().is_some_and(|topology| !topology.is_retired() && !is_primary(thread, &topology))
}

/// In cluster mode, if another member is this shard's primary: a slot by which to route keyless requests to it.
pub(crate) fn slot_of_primary(thread: &Thread, now: Mono) -> Option<Slot> {
    let is_serving = || thread.shared.gate.may_execute(Access::Write, now) != Admission::Elsewhere;
    if !thread.config.cluster_mode || is_serving() { None } else { thread.rings.first_of_mine() }
}
