//! Keeps the ring and Kubernetes consistent: reports each member's node and any dead process to the ring, and deletes
//! the objects of retired members.

use std::cmp::Ordering;

use ringmaster_ring::{Command, Member, MemberId, MemberStatus, Placement, Ring, Role};

use super::draft::Draft;
use super::step::{PlannedStep, Step};
use crate::observed::Pod;
use crate::plan::facts::members::{gone_process, holder};
use crate::plan::facts::view::View;
use crate::plan::facts::{reasons, startup};
use crate::{Observed, names, parse_uid};

/// Reports dead processes to the ring. This must run first, because a plan has only one change per shard. Other changes
/// would count on a dead copy, and a change that the ring keeps rejecting would block this report forever.
pub(crate) fn declare_gone(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    debug_assert!(!draft.changes_a_shard(), "dead processes are reported before any other change of a shard");
    for (id, member) in ring.members.iter().filter(|(_, member)| member.is_active()) {
        if let Some(process) = gone_process(view.observed, ring, *id) {
            draft.propose_on(member.shard, Command::Gone(process), why_gone(view.observed, *id));
        }
    }
}

pub(crate) fn reconcile(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    for (id, member) in &ring.members {
        if member.is_active() {
            withdraw_mark(view, ring, *id, member, draft);
            update_placement(view, *id, member, draft);
            delete_mismatched(view, ring, *id, member, draft);
        } else {
            clear_retired(view, ring, *id, member, draft);
        }
    }
    delete_forgotten(view, ring, draft);
}

/// Clears the leaving mark of a member that is needed after all, so that it can receive a vote again.
fn withdraw_mark(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member, draft: &mut Draft) {
    let Some(process) = holder(id, member) else { return };
    // A status that is older than the ring may predate the request to terminate.
    let is_current = view.status(id).is_some_and(|status| status.ring_epoch >= Some(ring.epoch));
    if is_current && reasons::is_marked_only(view, id, member) && !draft.dismissed.contains(&id) {
        let why = format!("Keeping {}: it no longer has to leave.", view.name(id));
        draft.propose_on(member.shard, Command::Stay(process), why);
    }
}

/// Reports a member's node and zone to the ring, which spreads votes across zones.
fn update_placement(view: &View<'_>, id: MemberId, member: &Member, draft: &mut Draft) {
    let Some(name) = view.pod(id).and_then(|pod| pod.node.clone()) else { return };
    let Some(node) = view.observed.nodes.get(&name) else { return };
    let placement = Placement { zone: node.zone(&view.spec.placement).to_owned(), node: name };
    if placement != member.placement {
        let why = format!("{} runs on {}.", view.name(id), placement.node);
        draft.propose_on(member.shard, Command::Place { member: id, placement }, why);
    }
}

/// The steps that declare processes gone while nothing else is done, because the cluster is paused or has no
/// usable spec. The ring admits a new pod's process only after that, so without them a shard could stay down.
pub(crate) fn gone_steps(observed: &Observed) -> Vec<PlannedStep> {
    let cluster = &observed.cluster.metadata;
    let is_own = |ring: &&Ring| {
        parse_uid(observed.cluster.ring_uid()) == Some(ring.cluster)
            && observed.identity.as_ref().is_some_and(|identity| identity.generation == ring.generation)
    };
    let ring = observed.ring.as_ref().filter(is_own).filter(|_| cluster.deletion_timestamp.is_none());
    let Some(ring) = ring else { return Vec::new() };
    let members = ring.members.iter().filter(|(_, member)| member.is_active());
    let gone = members.filter_map(|(id, _)| gone_process(observed, ring, *id));
    gone.map(|it| PlannedStep { step: Step::Propose(Command::Gone(it)), why: why_gone(observed, it.member) }).collect()
}

fn why_gone(observed: &Observed, id: MemberId) -> String {
    let name = names::member(observed.cluster.metadata.name.as_deref().unwrap_or_default(), id);
    format!("The pod of {name} no longer exists.")
}

/// Deletes a member that can never join, because it was started for a different generation or shard than the ring has
/// for it.
fn delete_mismatched(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member, draft: &mut Draft) {
    let (Some(status), Some(set)) = (view.status(id), view.stateful_set(id).filter(|set| !set.deleting)) else {
        return;
    };
    let started_for = match status.generation.cmp(&ring.generation) {
        // Its pod was first created before a recovery, and recreated after it.
        Ordering::Less => "an earlier generation of the ring",
        // It was created as a founder while the operator could not see that the ring was already formed. It holds no
        // data of either shard.
        Ordering::Equal if status.shard != member.shard => "a different shard than the ring assigns to it",
        Ordering::Equal | Ordering::Greater => return,
    };
    let why = format!("Deleting {}: it was started for {started_for}.", view.name(id));
    draft.step(Step::DeleteMember { member: id, uid: set.uid.clone() }, why);
}

/// Removes a retired member. It redirects clients until the last one has left; then its objects are deleted, and then
/// the ring forgets it.
fn clear_retired(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member, draft: &mut Draft) {
    let name = view.name(id);
    if view.observed.environment.room_checks.contains_key(&id) {
        draft.step(Step::CancelRoomCheck { member: id }, format!("No longer looking for room for {name}."));
    }
    let Some(workload) = view.workload(id) else {
        let command = Command::Forget { member: id, if_version: member.version };
        draft.propose_on(member.shard, command, format!("Removing {name} from the ring: its pod is gone."));
        return;
    };
    // It may have received a vote while its retirement was in flight. Deleting it with that vote could cost the ring
    // its majority.
    let votes = member.voter().is_some_and(|voter| ring.voters.contains(&voter));
    match &workload.set {
        Some(set) if set.deleting => {}
        // Deleting the StatefulSet now would leave its orphaned pod behind.
        Some(_) if workload.pod.as_ref().is_some_and(|pod| pod.is_orphan && !pod.is_deleting()) => {}
        Some(_) if votes => draft.activities.push(format!("{name} is retired and is handing over its vote")),
        // A member that never joined the ring has no clients.
        Some(set) if member.present.is_none() => {
            let why = format!("Deleting {name}: it was retired before it joined the ring.");
            draft.step(Step::DeleteMember { member: id, uid: set.uid.clone() }, why);
        }
        Some(set) if can_delete(view, ring, id) => {
            let why = match view.pod(id).is_some_and(Pod::is_deleting) {
                true => {
                    format!("Deleting {name}: it was retired, and its pod exits after redirecting its last client.")
                }
                false => format!("Deleting {name}: it was retired and has finished redirecting clients."),
            };
            draft.step(Step::DeleteMember { member: id, uid: set.uid.clone() }, why);
        }
        Some(_) | None => {}
    }
    if view.is_on_lost_node(id) {
        // Kubernetes deletes the pod with the node, or the pod ends when the node is back. Either leads to another
        // reconciliation.
        let node = view.node_name(id).unwrap_or_default();
        draft.notes.push(format!("{name} is retired, but its pod remains on {node}, which is not ready"));
    } else if view.status(id).is_none_or(|status| has_lingered(view, ring, status)) {
        draft.activities.push(format!("{name} is retired and is terminating"));
    } else if ring.settings.quick_linger {
        draft.activities.push(format!("{name} is retired and redirects clients until none needs it"));
    } else {
        let linger_s = ring.settings.linger_s;
        draft
            .activities
            .push(format!("{name} is retired and redirects clients until it has been idle for {linger_s} s"));
    }
}

/// Whether a retired member has lingered long enough. It lingers for the full time while a Service points to it.
fn has_lingered(view: &View<'_>, ring: &Ring, status: &MemberStatus) -> bool {
    let mut targets = view.observed.addresses.values().filter_map(|address| address.target);
    let is_reached = view.is_ready(status.member) || targets.any(|target| target.member == status.member);
    let mut settings = ring.settings.clone();
    settings.quick_linger &= !is_reached;
    settings.has_lingered(status.retired_ms, status.last_client_use_ms)
}

fn can_delete(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let Some(pod) = view.pod(id) else { return true };
    if pod.is_deleting() || pod.node.is_none() {
        return true;
    }
    match view.status(id) {
        // A member starts redirecting clients once it learns that it is retired. A member that is partitioned from the
        // others never learns it.
        Some(status) if !matches!(status.role, Role::Retired | Role::Idle) => {
            reasons::is_stalled(view, ring, id, reasons::STALLED_S)
        }
        Some(status) => has_lingered(view, ring, status),
        // The member does not answer: its container has stopped, its image is missing, or its node is lost.
        None => {
            startup::problem(view, id).is_some()
                || pod.ready_since.is_none() && view.node(id).is_none_or(|node| !node.ready)
        }
    }
}

/// Deletes the objects of members that the ring has forgotten. Serials are never reused, so a stale copy of the ring
/// gives the same result.
fn delete_forgotten(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    for (id, workload) in &view.observed.workloads {
        let is_forgotten = *id < ring.next_serial && !ring.members.contains_key(id);
        let Some(set) = workload.set.as_ref().filter(|set| !set.deleting && is_forgotten) else { continue };
        let why = format!("Deleting {}: it is no longer in the ring.", view.name(*id));
        draft.step(Step::DeleteMember { member: *id, uid: set.uid.clone() }, why);
    }
}
