//! Decides where a request is executed. This layer does no I/O.

mod decision;
mod ownership;
pub(crate) mod redirect_loop;
pub(crate) mod scope;

pub(crate) use decision::{ClientMode, Route, route};
pub(crate) use ownership::{admission, admission_without_disk, is_own_slot, is_primary, is_replica, slot_of_primary};
use ringmaster_engine::{CommandSpec, Flags, Keys};
use ringmaster_ring::{Database, Slot};

/// The keys of one request are in different slots.
pub(crate) struct CrossSlot;

/// The slot of a request's keys. `None` if there are no keys, if cluster mode is off, or if the arguments are invalid,
/// which the engine then reports. In a single-shard bucket, commands on all keys and scripts without keys use the
/// bucket's slot.
#[inline]
pub(crate) fn slot_of(
    db: Database,
    spec: &CommandSpec,
    args: &[&[u8]],
    cluster_mode: bool,
) -> Result<Option<Slot>, CrossSlot> {
    let uses_bucket = || {
        spec.name == "script"
            || [Flags::READONLY, Flags::WRITE, Flags::SCRIPT].into_iter().any(|flag| spec.flags.has(flag))
    };
    if cluster_mode && db.slot().is_some() && uses_bucket() {
        return Ok(db.slot());
    }
    if !cluster_mode || spec.keys == Keys::None {
        return Ok(None);
    }
    let Ok(mut keys) = spec.keys_of(args) else { return Ok(None) };
    let Some(first) = keys.next() else { return Ok(None) };
    let slot = db.slot_of(first);
    if keys.all(|key| db.slot_of(key) == slot) { Ok(Some(slot)) } else { Err(CrossSlot) }
}

pub(crate) const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
