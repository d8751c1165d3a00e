//! What backups mean to the cluster itself: it may begin with the data of one, and no slots move while one is taken or restored.

use ringmaster_ring::{Feature, FeatureLevel, Generation, Ring};

use super::draft::{Blocker, Draft};
use super::view::View;
use crate::backups::Schedule;

/// Why a cluster is not ready that waits for the data of a backup.
pub(super) const RESTORING: &str = "Restoring";

/// What [`Settings::restoring`](ringmaster_ring::Settings::restoring) is when a generation is formed. A later one follows a loss: the data of
/// the backup may be months old by then, and nobody has asked for them.
pub(super) fn at_birth(view: &View<'_>, generation: Generation) -> Option<u32> {
    (view.observed.cluster.spec.restore_from.is_some() && generation == Generation(1)).then_some(0)
}

/// Keeps a ring from being formed that would not know that it has to wait for data, and so would serve without them. Returns whether it did.
pub(super) fn refuse_old_founders(
    view: &View<'_>,
    generation: Generation,
    level: FeatureLevel,
    draft: &mut Draft,
) -> bool {
    let are_too_old = at_birth(view, generation).is_some() && !level.has(Feature::Backups);
    if are_too_old {
        let message =
            format!("restoreFrom needs members of a later version than {}: change spec.image", view.spec.image);
        draft.block("MembersTooOld", message);
    }
    are_too_old
}

/// What a move of slots has to wait for, if anything.
pub(super) fn holding_slots(view: &View<'_>, ring: &Ring) -> Option<String> {
    let backup = view.observed.surroundings.running_backup.as_ref().map(|name| format!("the backup {name}"));
    ring.settings.restoring.map(|_| "the restore".to_owned()).or(backup)
}

pub(super) fn tell(view: &View<'_>, draft: &mut Draft) {
    if let Err(why) = Schedule::of(&view.observed.cluster, view.now) {
        draft.warn("InvalidSpec", format!("no backups are taken: {why}"));
    }
    if view.ring.is_none_or(|ring| ring.settings.restoring.is_none()) {
        return;
    }
    match (&view.observed.cluster.spec.restore_from, &view.observed.surroundings.restore_problem) {
        (None, _) => draft.block(
            "RestoreGivenUp",
            "restoreFrom was removed before the restore had ended, and a part of a backup is never served: delete the CacheCluster and make it anew",
        ),
        (Some(from), Some(Blocker { reason, message })) => {
            draft.block(reason, format!("{} is not restored, and is tried again: {message}", from.url));
        }
        (Some(from), None) => draft.doing.push(format!("restoring {}", from.url)),
    }
}
