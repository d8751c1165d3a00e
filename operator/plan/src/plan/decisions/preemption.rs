//! Keeps a new member from preempting the others while `pod.priorityClassName` changes.
//!
//! The scheduler preempts only for a pod that fits nowhere. A trial pod with the lowest priority among the members
//! therefore first proves that there is room. Only one member is checked at a time, or several would count on the same
//! room.

use ringmaster_ring::{MemberId, Ring};

use super::draft::Draft;
use super::step::{NewMember, Step};
use crate::plan::facts::view::View;

/// Creates a member, or first starts the trial pod that checks for room.
pub(super) fn create_member(view: &View<'_>, ring: &Ring, new: NewMember, why: String, draft: &mut Draft) {
    let Some(priority_class) = outranked_class(view, ring, &new.spec(view.spec).pod.priority_class_name) else {
        return draft.step(Step::CreateMember(new), why);
    };
    let checks = &view.observed.environment.room_checks;
    let id = new.member;
    let is_active = |id: &MemberId| ring.members.get(id).is_some_and(|member| member.is_active());
    let seeks_room = |other: &MemberId| match view.has_stateful_set(*other) {
        // A pod that is unschedulable despite its priority does not compete for room.
        true => view.pod(*other).is_some_and(|pod| pod.node.is_none() && pod.problem.is_none()),
        false => checks.contains_key(other),
    };
    let is_taken =
        draft.steps.iter().any(|planned| matches!(planned.step, Step::CheckRoom { .. } | Step::CreateMember(_)));
    match checks.get(&id) {
        Some(check) if check.has_passed => draft.step(Step::CreateMember(new), why),
        Some(check) if check.lacks_class => {
            let why = format!("The PriorityClass {priority_class} no longer exists.");
            draft.step(Step::CancelRoomCheck { member: id }, why);
            let why = format!("Checking that {} fits with the default priority.", view.name(id));
            draft.step(Step::CheckRoom { like: new, priority_class: String::new() }, why);
        }
        None if !is_taken && !ring.members.keys().filter(|id| is_active(id)).any(seeks_room) => {
            let why = format!("Checking that {} fits without preempting a member.", view.name(id));
            draft.step(Step::CheckRoom { like: new, priority_class }, why);
        }
        Some(_) | None => {}
    }
}

/// The PriorityClass of the members with the lowest priority, unless that is `class`. The operator knows a class's
/// value only from pods that use it.
fn outranked_class(view: &View<'_>, ring: &Ring, class: &str) -> Option<String> {
    let active = ring.members.iter().filter(|(_, member)| member.is_active());
    let placed = active.filter_map(|(id, _)| Some((*id, view.pod(*id).filter(|pod| pod.node.is_some())?.priority)));
    let lowest = placed.clone().map(|(_, priority)| priority).min()?;
    let mut other = None;
    for (id, _) in placed.filter(|(_, priority)| *priority == lowest) {
        let found = match &view.stateful_set(id).map(|set| &set.template) {
            Some(template) if **template == view.spec.template.0 => Some(view.spec.pod.priority_class_name.clone()),
            Some(template) => view.member_spec(id, template).map(|spec| spec.pod.priority_class_name),
            None => None,
        };
        if found.as_deref() == Some(class) {
            return None;
        }
        other = other.or(found);
    }
    other
}
