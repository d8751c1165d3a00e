//! More `memory.max` for members that run: the pod is resized, the member says that it has room, and its StatefulSet is rewritten for the next
//! pod. The ring lets the data grow once every member has come that far. A member whose pod does not grow in time is replaced.

use std::borrow::Cow;

use ringmaster_ring::{Member, MemberId, ReplaceReason, Ring};

use super::draft::Draft;
use super::view::{View, replaced_by};
use super::{Step, reasons};
use crate::build::{MemberMemory, has_grace_for};
use crate::{Bytes, Observed};

/// Within this time a kubelet has resized a pod. If not, its node lacks room, a quota refuses it, or Kubernetes is too old.
const RESIZED_WITHIN_S: i64 = 30;

/// The ring names the template that a member was made from, and its StatefulSet the one that it has been resized to. The latter counts.
pub(super) fn in_force(observed: &Observed) -> Cow<'_, Observed> {
    let mut in_force = Cow::Borrowed(observed);
    for (id, member) in observed.ring.iter().flat_map(|ring| &ring.members) {
        let set = observed.workloads.get(id).and_then(|workload| workload.set.as_ref());
        if let Some(set) = set.filter(|set| set.recipe.is_some() && set.template != member.template)
            && let Some(member) = in_force.to_mut().ring.as_mut().and_then(|ring| ring.members.get_mut(id))
        {
            member.template.clone_from(&set.template);
        }
    }
    in_force
}

pub(super) fn follow(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    let max = view.spec.memory_max;
    let limit = MemberMemory::of(max, view.spec.client_memory).limit();
    for (&id, member) in ring.members.iter().filter(|(id, member)| may_grow(view, ring, **id, member, limit)) {
        let (Some(set), Some(pod), name) = (view.set(id), view.pod(id), view.name(id)) else { continue };
        let since = view.remembered.resizing_since(id).unwrap_or(view.now);
        draft.resizing_since.insert(id, since);
        if view.seconds_since(since) >= RESIZED_WITHIN_S && !has_grown(view, id, member, limit) {
            continue;
        }
        draft.resizing.insert(id);
        draft.doing.push(format!("resizing {name} for {max} of data"));
        if has_grown(view, id, member, limit) {
            let step = Step::RecordSize { member: id, uid: set.uid.clone(), limit: member.shard.map(|_| limit) };
            draft.step(step, format!("{name} stays: it has the room that a memory.max of {max} needs."));
        } else if pod.memory_limit != Some(limit) {
            let step = Step::ResizePod { member: id, uid: pod.uid.clone(), limit };
            draft.step(step, format!("Resizing the pod of {name} to {limit}."));
        }
    }
}

/// The `memory.max` that the ring should have. It does not rise while a member is made for less: a replica has to hold whatever its primary does.
pub(super) fn allowed(view: &View<'_>, ring: &Ring) -> u64 {
    let wanted = view.spec.memory_max;
    let is_smaller = |(id, member): (&MemberId, &Member)| {
        let may_be = member.is_active() && member.shard.is_some() && view.is_outdated(member);
        may_be && view.made_from(*id, &member.template).is_some_and(|spec| spec.memory_max < wanted)
    };
    let present = ring.settings.memory_bytes_max;
    present.filter(|present| *present < wanted.0 && ring.members.iter().any(is_smaller)).unwrap_or(wanted.0)
}

/// Whether a member lacks nothing but memory, and its process would notice more of it.
fn may_grow(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member, limit: Bytes) -> bool {
    let notices = || match view.status(id) {
        Some(status) => status.room_bytes.is_some(),
        None => view.remembered.resizing_since(id).is_some(),
    };
    member.is_active()
        && view.is_outdated(member)
        && notices()
        && ring.spare_of(id).is_none()
        && replaced_by(ring, member).is_none()
        && reasons::reason(view, ring, id, member) == Some(ReplaceReason::Outdated)
        && view.pod(id).and_then(|pod| pod.memory_limit).is_some_and(|has| has <= limit || member.shard.is_none())
        && view.made_from(id, &member.template).is_some_and(|former| {
            view.spec.only_adds_memory_to(&former)
                && (member.shard.is_none() || has_grace_for(view.spec, former.memory_max))
        })
}

/// A witness holds no data, and keeps its size.
fn has_grown(view: &View<'_>, id: MemberId, member: &Member, limit: Bytes) -> bool {
    let has_room = view.status(id).and_then(|status| status.room_bytes) >= Some(view.spec.memory_max.0);
    member.shard.is_none() || has_room && view.pod(id).is_some_and(|pod| pod.memory_limit == Some(limit))
}
