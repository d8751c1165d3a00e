//! Raises `memory.max` of running members in place. The pod is resized, the member confirms the new capacity, and its
//! StatefulSet is updated for the next pod. The ring allows more data once every member is resized. A member whose pod
//! is not resized in time is replaced.
//!
//! Volumes are expanded in the same way: the PVCs request more, and the StatefulSet gets its new template hash once
//! they have grown.

use ringmaster_ring::{Member, MemberId, ReplaceReason, Ring};

use super::draft::Draft;
use super::step::Step;
use super::volumes;
use crate::Bytes;
use crate::build::{MemberMemory, has_grace_for};
use crate::plan::facts::members::replaced_by;
use crate::plan::facts::view::View;
use crate::plan::facts::{self, reasons};

/// A kubelet resizes a pod within this time, unless the node lacks room, a quota forbids it, or Kubernetes is too old.
const RESIZE_TIMEOUT_S: i64 = 30;
/// A volume reaches its requested size within this time, unless it cannot be expanded while in use.
const EXPAND_TIMEOUT_S: i64 = 600;

pub(crate) fn reconcile(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    let max = view.spec.memory_max;
    let limit = MemberMemory::for_spec(view.spec, max).limit();
    for (&id, member) in &ring.members {
        let Some(former) = memory_before_growth(view, ring, id, member, limit) else { continue };
        let (Some(set), Some(pod), name) = (view.stateful_set(id), view.pod(id), view.name(id)) else { continue };
        let since = view.last_status.resizing_since(id).unwrap_or(view.now);
        draft.resizing_since.insert(id, since);
        let needs_memory = former < max;
        let has_memory = !needs_memory || has_grown(view, id, member, limit);
        let is_done = has_memory && facts::volumes::too_small(view, id).next().is_none();
        let are_growing = facts::volumes::too_small(view, id).all(|(claim, size)| claim.requested >= size);
        let allowed_s = if has_memory && are_growing { EXPAND_TIMEOUT_S } else { RESIZE_TIMEOUT_S };
        if view.seconds_since(since) >= allowed_s && !is_done {
            continue;
        }
        draft.resizing.insert(id);
        let (activity, room) = match needs_memory {
            true => (format!("resizing {name} for {max} of data"), format!("the memory for a memory.max of {max}")),
            false => {
                (format!("expanding the volumes of {name}"), "the volume sizes that spec.storage requests".to_owned())
            }
        };
        draft.activities.push(activity);
        if is_done {
            let limit = member.shard.filter(|_| needs_memory).map(|_| limit);
            let step = Step::RecordSize { member: id, uid: set.uid.clone(), limit };
            draft.step(step, format!("Resized {name} in place: it has {room}."));
        } else if !has_memory && pod.memory_limit != Some(limit) {
            let step = Step::ResizePod { member: id, uid: pod.uid.clone(), limit };
            draft.step(step, format!("Resizing the pod of {name} to {limit}."));
        }
        volumes::grow(view, id, draft);
    }
}

/// The old `memory.max` of a member that can be resized in place: it is outdated only in its memory or volume sizes,
/// and its process detects a raised limit. `None` for any other member.
fn memory_before_growth(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member, limit: Bytes) -> Option<Bytes> {
    let may_stay = member.is_active()
        && view.is_outdated(member)
        && ring.spare_of(id).is_none()
        && replaced_by(ring, member).is_none()
        && reasons::reason(view, ring, id, member) == Some(ReplaceReason::Outdated);
    if !may_stay {
        return None;
    }
    let former = view.member_spec(id, &member.template).filter(|former| view.spec.only_enlarges(former))?.memory_max;
    let notices = match view.status(id) {
        Some(status) => status.room_bytes.is_some(),
        None => view.last_status.resizing_since(id).is_some(),
    };
    let takes_memory = notices
        && view.pod(id).and_then(|pod| pod.memory_limit).is_some_and(|has| has <= limit || member.shard.is_none())
        && (member.shard.is_none() || has_grace_for(view.spec, former));
    (former == view.spec.memory_max || takes_memory).then_some(former)
}

/// A witness holds no data, and keeps its size.
fn has_grown(view: &View<'_>, id: MemberId, member: &Member, limit: Bytes) -> bool {
    let has_room = view.status(id).and_then(|status| status.room_bytes) >= Some(view.spec.memory_max.0);
    member.shard.is_none() || has_room && view.pod(id).is_some_and(|pod| pod.memory_limit == Some(limit))
}
