//! The lifecycle of members' PVCs: expands them, sets whether they are deleted with the cluster, and deletes them once
//! their data is no longer needed.
//!
//! A PVC is deleted only if the ring no longer needs its member, or no ring ever had that member. A missing pod or
//! StatefulSet proves nothing.

use ringmaster_ring::{Generation, MemberId};

use super::draft::Draft;
use super::new_member::new_member;
use super::step::{NewMember, Step, VolumeChange, VolumeStep};
use crate::counted;
use crate::crd::OnDelete;
use crate::observed::{Identity, VolumeClaim};
use crate::plan::facts::loss;
use crate::plan::facts::members::is_loading;
use crate::plan::facts::startup::problem;
use crate::plan::facts::view::View;
use crate::plan::facts::vocabulary::WAITING_FOR_VOLUMES;
use crate::plan::facts::volumes::{self, fitting_spec, live_pvcs, too_small};

pub(crate) fn reconcile(view: &View<'_>, draft: &mut Draft) {
    for &id in view.observed.volumes.keys() {
        let unneeded = why_unneeded(view, id);
        for pvc in live_pvcs(view, id) {
            match unneeded {
                Some(why) => {
                    let why = format!("Deleting the PVC {}: {} {why}.", pvc.name, view.name(id));
                    step(draft, id, pvc, VolumeChange::Delete, why);
                }
                None => reconcile_metadata(view, id, pvc, draft),
            }
        }
        // A StatefulSet recreates a deleted PVC with its original size, which may be too small by now.
        if view.stateful_set(id).is_some_and(|set| set.template == view.spec.template.0) {
            grow(view, id, draft);
        }
    }
    draft.notes.extend(volumes::retained(view));
}

fn step(draft: &mut Draft, member: MemberId, pvc: &VolumeClaim, change: VolumeChange, why: String) {
    draft.step(Step::Volume(VolumeStep { member, name: pvc.name.clone(), uid: pvc.uid.clone(), change }), why);
}

/// Why a member's volumes are no longer needed, as the end of a message that starts with its name.
fn why_unneeded(view: &View<'_>, id: MemberId) -> Option<&'static str> {
    // The member's StatefulSet would recreate them.
    if view.has_stateful_set(id) {
        return None;
    }
    let identity = view.observed.identity.as_ref().filter(|identity| identity.uuid == view.spec.uuid)?;
    let Some(ring) = view.ring else {
        let is_new = view.observed.bootstrap.is_none() && view.last_status.newest_ring(identity.generation).is_none();
        return match belongs_to(view, id, identity) {
            true => is_new.then_some("was deleted before it joined a ring"),
            false => {
                generation(view, id).filter(|of| *of < identity.generation).map(|_| "belongs to a lost generation")
            }
        };
    };
    // Retirement and removal are never undone, so a stale copy of the ring gives the same result.
    match ring.members.get(&id) {
        Some(member) => (!member.is_active()).then_some("was retired"),
        None => (id < ring.next_serial).then_some("is no longer in the ring"),
    }
}

fn generation(view: &View<'_>, id: MemberId) -> Option<Generation> {
    live_pvcs(view, id).map(|pvc| pvc.generation).max()
}

fn belongs_to(view: &View<'_>, id: MemberId, identity: &Identity) -> bool {
    generation(view, id) == Some(identity.generation) || identity.recovered.contains(&id)
}

fn reconcile_metadata(view: &View<'_>, id: MemberId, pvc: &VolumeClaim, draft: &mut Draft) {
    if pvc.is_retained {
        step(draft, id, pvc, VolumeChange::Adopt, format!("Adopting the PVC {}.", pvc.name));
    }
    if !pvc.is_protected {
        let why = format!("Annotating the PVC {} so that Argo CD does not delete it.", pvc.name);
        step(draft, id, pvc, VolumeChange::Protect, why);
    }
    if let Some(size) = view.spec.store_size().filter(|size| pvc.store_size < Some(*size)) {
        let why = format!("Recording on the PVC {} that a cluster which adopts it needs {size}.", pvc.name);
        step(draft, id, pvc, VolumeChange::SetStoreSize(size), why);
    }
    let Some(volumes) = view.spec.volumes() else { return };
    let is_owned = volumes.on_delete == OnDelete::Delete;
    if pvc.is_owned_by_cluster != is_owned {
        let fate = if is_owned { "deleted" } else { "retained" };
        let why = format!("The PVC {} will be {fate} when {} is deleted.", pvc.name, view.spec.name);
        step(draft, id, pvc, VolumeChange::SetOwned(is_owned), why);
    }
}

/// Requests the expansion of a member's undersized PVCs. An unbound PVC cannot be resized.
pub(super) fn grow(view: &View<'_>, id: MemberId, draft: &mut Draft) {
    for (pvc, size) in too_small(view, id).filter(|(pvc, size)| pvc.capacity.is_some() && pvc.requested < *size) {
        let why = format!("Expanding the PVC {} to {size}.", pvc.name);
        step(draft, id, pvc, VolumeChange::Grow(size), why);
    }
}

/// Used when no ring is visible although one may have been formed. Returns whether any member with a volume has yet to
/// report its contents. The volume may hold a vote and data, so until then no founder is created and the ring is not
/// declared lost.
pub(super) fn await_members(view: &View<'_>, identity: &Identity, draft: &mut Draft) -> bool {
    let mut awaited = Vec::new();
    for &id in view.observed.volumes.keys().filter(|id| belongs_to(view, **id, identity)) {
        let Some(pvc) = live_pvcs(view, id).find(|pvc| pvc.capacity.is_some()) else { continue };
        if view.status(id).is_some_and(|status| !is_loading(status)) {
            continue;
        }
        let name = view.name(id);
        if view.workload(id).is_none() {
            let new =
                NewMember { former: fitting_spec(view, id), ..new_member(view, identity.generation, id, pvc.shard) };
            draft.step(Step::CreateMember(new), format!("Recreating {name} to read its volume."));
        } else if let Some(problem) = problem(view, id) {
            draft.cannot_start(name.clone(), problem);
        }
        awaited.push(name);
    }
    let Some(first) = awaited.first() else { return false };
    let count = awaited.len();
    draft.activities.push(format!("waiting for {} to restart from disk, including {first}", counted(count, "member")));
    let is_overdue = |id: &MemberId| loss::is_ring_overdue(view, *id);
    let is_reading = view.observed.statuses.values().any(is_loading);
    if !is_reading && view.observed.statuses.keys().any(is_overdue) {
        let message = format!(
            "the ring has no majority without {}. If their volumes are permanently lost, {}",
            awaited.join(", "),
            loss::recover_hint(view)
        );
        draft.block(WAITING_FOR_VOLUMES, message);
    }
    true
}
