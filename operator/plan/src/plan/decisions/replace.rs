//! Replaces members, one step at a time: reserve a serial, create the spare, wait until it is in sync, hand the shard
//! over if the member is the primary, wait for the member's vote to move, and retire the member. `cleanup` then deletes
//! its objects.
//!
//! The operator keeps no record of completed steps. The ring shows how far each replacement is, and each plan takes the
//! next step.

mod budget;
mod canary;
mod cancellation;
mod deadline;
mod in_place;
mod pair;
mod spare;
mod successor;
mod swap;

use ringmaster_ring::{Member, MemberId, ReplaceReason, ReserveMember, Ring, ShardId};

use super::draft::{Draft, Replacement};
use super::new_member::new_member;
use super::step::NewMember;
use super::{copies, memory, preemption};
use crate::plan::facts::members::replaced_by;
use crate::plan::facts::reasons::{self, Urgency};
use crate::plan::facts::startup::problem;
use crate::plan::facts::view::{Trust, View};
use crate::plan::facts::{disks, image, placement, stale, tls, volumes};
use budget::Budget;
pub use budget::URGENT_MAX;
pub(crate) use in_place::make_room;
use pair::Swap;

/// Takes the next step of each replacement in progress, and creates the members that the ring expects.
pub(crate) fn advance(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    create_members(view, ring, draft);
    report_start_failures(view, ring, draft);
    let canary = image::canary(view, ring);
    for swap in Swap::all(view, ring) {
        let Swap { member_id, spare_id, spare, .. } = swap;
        let waiting_for = if stale::is_kept(view, ring, spare_id) || stale::is_kept(view, ring, member_id) {
            "its shard to resume".to_owned()
        } else if canary == Some(spare_id) {
            canary::step(&swap, draft)
        } else {
            swap.step(draft)
        };
        draft.replacing.push(Replacement {
            member: member_id,
            spare: Some(spare_id),
            reason: spare.replaces.as_ref().map(|r| r.reason.to_string()).unwrap_or_default(),
            waiting_for,
        });
    }
}

/// Reports members that cannot start or that the ring rejects. A spare is reported by its replacement instead.
fn report_start_failures(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    for (id, member) in ring.members.iter().filter(|(_, member)| member.is_active()) {
        let has_joined = view.status(*id).is_some() && view.refused_level(*id).is_none();
        if replaced_by(ring, member).is_some() || ring.spare_of(*id).is_some() || has_joined {
            continue;
        }
        if let Some(problem) = problem(view, *id) {
            draft.cannot_start(view.name(*id), problem);
        }
    }
}

/// Creates the StatefulSet of each member that exists in the ring but not in Kubernetes. A member's serial is reserved
/// in the ring first, so that an operator that dies between the two steps leaves no untracked objects. The same rule
/// restores a StatefulSet that was deleted by hand.
fn create_members(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    for (id, member) in ring.members.iter().filter(|(_, m)| m.is_active()) {
        // A pod without a StatefulSet is either being deleted, or gets a new one from `ownership`.
        let is_there = view.has_stateful_set(*id) || view.pod(*id).is_some();
        // If the shard needs the data on this member's volume, the member needs a pod, even one with an outdated spec.
        let is_needed = disks::is_awaited(ring, *id);
        if is_there || !is_needed && (member.leaving || ring.spare_of(*id).is_some()) {
            continue;
        }
        let replaced = replaced_by(ring, member);
        let former = match (view.is_outdated(member), replaced) {
            (false, _) => None,
            (true, _) if view.is_template_in_use(member) => match view.spec_of(&member.template) {
                Some(spec) => Some(Box::new(spec)),
                None => continue,
            },
            (true, _) if is_needed => volumes::fitting_spec(view, *id),
            (true, Some(_)) if is_urgent(member) => match view.spec_of(&member.template) {
                Some(spec) => Some(Box::new(spec)),
                None => continue,
            },
            (true, _) => continue,
        };
        let name = view.name(*id);
        let why = match &member.replaces {
            Some(replaces) => {
                format!("Creating {name}, the spare for {} ({}).", view.name(replaces.member), replaces.reason)
            }
            None => format!("Creating {name}."),
        };
        let zone = replaced.and_then(|replaced| placement::zone_for_spare(view, ring, replaced));
        let found_no_node = replaced.is_some_and(|replaced| reasons::has_placement_failed(view, replaced));
        // A spare that requires its own node can still share one with a copy that lacks this requirement, but not with
        // the member that it replaces.
        let shares =
            found_no_node || replaced.is_some_and(|replaced| placement::lacked_room_recently(view, ring, replaced));
        let can_wait = member.shard.is_some() && replaced.is_some_and(|id| reasons::is_drained_later(view, ring, id));
        let shares = shares && !can_wait;
        let new = new_member(view, ring.generation, *id, member.shard);
        let mut soft_avoid: Vec<String> = replaced
            .and_then(|replaced| view.last_status.spare_lost_on(replaced))
            .map(str::to_owned)
            .into_iter()
            .collect();
        // The anti-affinity rule matches only copies of the same generation, so avoid the nodes of older copies
        // explicitly.
        let outlived = |id: &MemberId| view.workload(*id).is_some_and(|workload| workload.generation < ring.generation);
        let copies = member.shard.into_iter().flat_map(|shard| ring.members_of(shard)).map(|(id, _)| id);
        soft_avoid.extend(copies.filter(outlived).filter_map(|id| view.node_name(id)).map(str::to_owned));
        if shares && let Some(replaced) = replaced {
            // The spare has to share a node. Prefer the node of the departing member to that of a copy that stays.
            soft_avoid.extend(placement::nodes_of_others(view, ring, replaced));
        }
        let soft_avoid = soft_avoid.iter().map(|node| view.hostname(node)).collect();
        let own_node_required = can_wait || new.own_node_required && !shares;
        // For a member that is about to be killed, a small spare is better than none.
        let replaced_pod = replaced.and_then(|replaced| view.pod(replaced)).filter(|pod| !pod.is_deleting());
        let replaced_limit = member.shard.and(replaced_pod).and_then(|pod| pod.memory_limit);
        let new = NewMember { zone, soft_avoid, own_node_required, replaced_limit, former, ..new };
        preemption::create_member(view, ring, new, why, draft);
    }
}

/// Whether this spare was created for an urgent replacement.
fn is_urgent(spare: &Member) -> bool {
    spare.replaces.as_ref().is_some_and(|replaces| reasons::urgency(replaces.reason) == Urgency::Urgent)
}

/// The template hash for a member's next spare, normally that of the current spec. If the last spare failed to start
/// with it and the replacement is urgent, the member's own template is used instead, so that a broken spec cannot block
/// a node drain. During a pause, or while a lower `memory.max` is postponed, the member's own template is tried first.
///
/// While the current image is unproven, the default is reversed. The current spec is used only for the canary, and for
/// a member whose own template no longer starts. A spec whose canary was aborted is never used.
fn template_for(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member, reason: ReplaceReason) -> String {
    let present = &view.spec.template.0;
    let is_canary = view.trust == Trust::Untried && reasons::urgency(reason) == Urgency::Routine;
    if view.trust != Trust::Proven && !is_canary {
        let former =
            if view.is_template_in_use(member) { member.template.clone() } else { image::proven_template(view, ring) };
        let is_broken = image::problem(view, id).is_some();
        let starts = match view.last_status.failed_template(id) {
            Some(failed) => failed != former || reasons::urgency(reason) == Urgency::Routine,
            None => !is_broken,
        };
        return if starts || view.trust == Trust::Refused { former } else { present.clone() };
    }
    let needs_former = match view.last_status.failed_template(id) {
        Some(failed) if failed == present => true,
        Some(failed) if failed == member.template => false,
        _ => view.spec.paused || memory::postponed_limit(view, ring).is_some(),
    };
    let is_known = || view.spec_of(&member.template).is_some();
    match reasons::urgency(reason) == Urgency::Urgent && needs_former && is_known() {
        true => member.template.clone(),
        false => present.clone(),
    }
}

/// Begins the replacements that are due, by reserving a serial for each spare.
pub(crate) fn begin(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    let mut due = Vec::new();
    // Members of a shard that is not founded yet are recreated by `shards` instead of being replaced.
    let is_founded = |group: &Option<ShardId>| group.is_none_or(|shard| ring.shards.contains_key(&shard));
    for group in view.groups().filter(is_founded) {
        let surplus: Vec<MemberId> = copies::surplus(view, ring, group).iter().map(|(id, _)| *id).collect();
        for (id, member) in view.regular_members(ring, group) {
            if surplus.contains(&id) || draft.resizing.contains(&id) || ring.spare_of(id).is_some() {
                continue;
            }
            if let Some(reason) = reasons::reason(view, ring, id, member) {
                due.push((id, member, reason));
            }
        }
    }
    // Replicas go before primaries, so that with a bad spec the rolling update stops before the first handover.
    // Misplaced members go last, because nothing waits for them.
    due.sort_by_key(|(id, _, reason)| (*reason == ReplaceReason::Misplaced, ring.is_primary(*id), *id));
    let mut budget = Budget::of(view, ring);
    let mut has_canary = image::canary(view, ring).is_some();
    let opens = view.spec.window.as_ref().and_then(|window| window.opens(view.now));
    for (id, member, reason) in due {
        if let Some(opens) = opens.as_ref().filter(|_| reasons::urgency(reason) == Urgency::Routine) {
            let waiting_for =
                format!("the maintenance window, which opens on {}", opens.strftime("%a %Y-%m-%d at %H:%M (%Q)"));
            draft.postponed.push(Replacement { member: id, spare: None, reason: reason.to_string(), waiting_for });
            continue;
        }
        let is_outdated = reason == ReplaceReason::Outdated;
        let needs_canary = view.trust == Trust::Untried && reasons::urgency(reason) == Urgency::Routine;
        let begins = if reasons::urgency(reason) == Urgency::Routine && tls::is_unusable(view) {
            Err("a certificate that clients accept".to_owned())
        } else if is_outdated && memory::is_exceeded(view, member.shard, draft) {
            Err("its shard's data to fit into memory.max".to_owned())
        } else if needs_canary && let Some(waiting_for) = canary::rollout_blocker(view, ring, member.shard, has_canary)
        {
            Err(waiting_for)
        } else {
            budget.take(view, ring, (id, member), reason)
        };
        let waiting_for = match begins {
            Ok(()) => {
                has_canary |= needs_canary;
                let template = template_for(view, ring, id, member, reason);
                let like_it = match view.is_outdated(member) && template == member.template {
                    true if view.trust != Trust::Proven => {
                        ", using its previous spec because no canary of the new image has passed"
                    }
                    true if memory::postponed_limit(view, ring).is_some() => {
                        ", using its previous spec because memory.max is not lowered yet"
                    }
                    true => ", using its previous spec because the current spec did not start",
                    false if needs_canary => ", as a canary",
                    false => "",
                };
                let wanted = ReserveMember {
                    if_next_serial: MemberId(0),
                    shard: member.shard,
                    template,
                    replaces: Some(id),
                    reason: Some(reason),
                };
                draft.reserve(wanted, format!("Replacing {} ({reason}){like_it}.", view.name(id)));
                "its spare to be created".to_owned()
            }
            Err(waiting_for) => waiting_for,
        };
        let reason = reason.to_string();
        draft.replacing.push(Replacement { member: id, spare: None, reason, waiting_for });
    }
}
