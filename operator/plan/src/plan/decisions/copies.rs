//! Maintains the number of copies of each shard, and adds a witness if the cluster has only two members, which cannot
//! tell a partition from a failure.

use ringmaster_ring::{Command, Member, MemberId, ReserveMember, Ring, ShardId};

use super::draft::Draft;
use crate::plan::facts::members::holder;
use crate::plan::facts::retirement::{self, RetirementBlocker};
use crate::plan::facts::view::View;
use crate::plan::facts::{disks, image, reasons, stale, startup};

pub(crate) fn reconcile(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    for group in view.groups() {
        report_out_of_sync(view, ring, group, draft);
        let present = view.regular_members(ring, group).count();
        let wanted = view.desired_count(group);
        if present < wanted {
            for _ in present..wanted {
                add(view, ring, group, draft);
            }
        } else {
            let surplus = surplus(view, ring, group);
            let stays = |id: &MemberId| surplus.iter().all(|(other, _)| other != id);
            let mut staying = view.regular_members(ring, group).map(|(id, _)| id).filter(stays);
            let keeps_a_disk = staying.any(|id| view.is_in_sync(ring, id) && disks::is_writing(view, id));
            // A shard that was abandoned before it was initialized has no data, and keeps no member.
            let lacks_a_disk = wanted > 0 && !keeps_a_disk && view.spec.persistence.is_some();
            for &(id, member) in &surplus {
                if lacks_a_disk && disks::is_writing(view, id) {
                    draft
                        .activities
                        .push(format!("keeping {} until a remaining copy writes to its disk", view.name(id)));
                } else {
                    remove(view, ring, id, member, draft);
                }
            }
        }
    }
}

/// Reports members that are out of sync and not being replaced: they are starting, syncing or unable to start.
fn report_out_of_sync(view: &View<'_>, ring: &Ring, group: Option<ShardId>, draft: &mut Draft) {
    let missing = |id: MemberId| !view.is_in_sync(ring, id) && ring.spare_of(id).is_none();
    for (id, member) in view.regular_members(ring, group).filter(|(id, _)| missing(*id)) {
        if let Some(problem) = startup::problem(view, id) {
            draft.cannot_start(view.name(id), problem);
        }
        draft.activities.push(format!("waiting for {}", startup::waiting_for(view, id, member)));
    }
}

/// The members of a shard beyond the desired number, least valuable first. Empty until the ring has the lower `copies`.
/// The primary is never included.
pub(super) fn surplus<'r>(view: &View<'_>, ring: &'r Ring, group: Option<ShardId>) -> Vec<(MemberId, &'r Member)> {
    let mut members: Vec<(MemberId, &Member)> = view.regular_members(ring, group).collect();
    let is_settled = ring.settings.copies == view.spec.copies;
    let too_many = members.len().saturating_sub(view.desired_count(group));
    if too_many == 0 || !is_settled {
        return Vec::new();
    }
    members.retain(|(id, _)| !ring.is_primary(*id) && !stale::is_kept(view, ring, *id));
    members.sort_by_key(|(id, member)| {
        let is_unwanted = reasons::reason(view, ring, *id, member).is_some();
        (
            !member.leaving,
            view.is_in_sync(ring, *id),
            disks::is_writing(view, *id),
            !is_unwanted,
            std::cmp::Reverse(*id),
        )
    });
    members.truncate(too_many);
    members
}

fn add(view: &View<'_>, ring: &Ring, group: Option<ShardId>, draft: &mut Draft) {
    let what = group.map_or_else(|| "a witness".to_owned(), |shard| format!("a copy of shard {shard}"));
    draft.activities.push(format!("adding {what}"));
    let wanted = ReserveMember {
        if_next_serial: MemberId(0),
        shard: group,
        template: image::proven_template(view, ring),
        replaces: None,
        reason: None,
    };
    draft.reserve(wanted, format!("Adding {what}."));
}

fn remove(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member, draft: &mut Draft) {
    let name = view.name(id);
    draft.dismissed.insert(id);
    draft.activities.push(format!("retiring {name}, which is no longer needed"));
    if ring.spare_of(id).is_some() {
        // `replace` cancels its spare first.
        return;
    }
    match retirement::blocks_retirement(ring, id, member) {
        None => draft.propose_on(
            member.shard,
            Command::Retire { member: id, if_version: member.version },
            format!("Retiring {name}: it is no longer needed."),
        ),
        // Marking the member as leaving makes the ring move its vote away.
        Some(RetirementBlocker::Voter) => {
            if let Some(process) = holder(id, member).filter(|_| !member.leaving) {
                draft.propose_on(member.shard, Command::Leave(process), format!("Preparing to retire {name}."));
            }
        }
        Some(_) => {}
    }
}
