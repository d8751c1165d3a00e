//! Reduces a plan to what cannot wait for the end of `maintenance.paused`.

use ringmaster_ring::{Command, MemberId, ShardChange};

use super::cleanup;
use super::draft::Draft;
use super::step::Step;
use crate::observed::Pod;
use crate::plan::facts::members::replaced_by;
use crate::plan::facts::view::View;
use crate::plan::facts::volumes;

/// Drops the steps that can wait, and what the status would have recorded about them.
pub(crate) fn apply(view: &View<'_>, draft: &mut Draft) {
    // A store without volumes would lose its data with its pods, so those that are deleted are still replaced.
    let is_retired = |id| view.ring.and_then(|ring| ring.members.get(&id)).is_some_and(|member| !member.is_active());
    let cannot_wait = |id: MemberId| {
        // The spec may have an edit of `storage` that is paused too.
        let has_volume = volumes::live_pvcs(view, id).next().is_some();
        view.observed.cluster.spec.is_store()
            && !has_volume
            && (view.pod(id).is_some_and(Pod::is_deleting) || is_retired(id))
    };
    // A spare that does not start must make way for another.
    let is_urgent = |id| {
        let replaced = view.ring.and_then(|ring| replaced_by(ring, ring.members.get(&id)?));
        cannot_wait(id) || replaced.is_some_and(cannot_wait)
    };
    // Rotating a leaked password cannot wait either.
    let changes_users = |step: &Step| matches!(step, Step::Propose(Command::Users(_)));
    draft.steps.retain(|it| changes_users(&it.step) || member_of(view, &it.step).is_some_and(is_urgent));
    renumber_spares(view, draft);
    draft.steps.extend(cleanup::gone_steps(view.observed));
    draft.activities.clear();
    draft.placement_failed.retain(|id| cannot_wait(*id));
    draft.failed_templates.retain(|id, _| cannot_wait(*id));
    draft.lost_spares.retain(|id, _| cannot_wait(*id));
    draft.resizing_since.clear();
    draft.postponed.extend(draft.replacing.extract_if(.., |replacing| !cannot_wait(replacing.member)));
    for replacing in &mut draft.postponed {
        "maintenance.paused to be unset".clone_into(&mut replacing.waiting_for);
    }
}

/// Closes the gaps that dropped reservations leave among the serials. The ring would reject all that follow a gap.
fn renumber_spares(view: &View<'_>, draft: &mut Draft) {
    let Some(mut serial) = view.ring.map(|ring| ring.next_serial) else { return };
    for planned in &mut draft.steps {
        if let Step::Propose(Command::ReserveMember(spare)) = &mut planned.step {
            spare.if_next_serial = serial;
            serial = serial.next();
        }
    }
}

/// The member or spare that a step of a replacement concerns.
fn member_of(view: &View<'_>, step: &Step) -> Option<MemberId> {
    let ring = view.ring?;
    match step {
        Step::Propose(Command::ReserveMember(spare)) => spare.replaces,
        Step::CreateMember(spare) | Step::CheckRoom { like: spare, .. } => {
            replaced_by(ring, ring.members.get(&spare.member)?)
        }
        Step::Propose(Command::Shard { shard, change: ShardChange::Handover { .. }, .. }) => {
            Some(ring.shards.get(shard)?.primary.member)
        }
        Step::Propose(Command::Retire { member, .. } | Command::Forget { member, .. })
        | Step::DeleteMember { member, .. } => Some(*member),
        Step::Propose(Command::Leave(process)) => Some(process.member),
        _ => None,
    }
}
