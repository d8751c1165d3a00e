//! How backups affect the cluster's plan: a new cluster may be restored from one, and no slots migrate during a backup
//! or restore.

use ringmaster_ring::{Generation, Ring};

use crate::plan::facts::following;
use crate::plan::facts::view::View;

/// The initial [`Settings::restoring`](ringmaster_ring::Settings::restoring) of a generation. A later generation
/// follows a loss, and only resumes an unfinished restore. Otherwise it could load a backup that is months old, which
/// the user did not ask for.
pub(super) fn at_bootstrap(view: &View<'_>, generation: Generation) -> Option<u32> {
    let is_due = generation == Generation(1) || view.last_status.was_restored() == Some(false);
    (view.observed.cluster.spec.restore_from.is_some() && is_due).then_some(0)
}

/// The operation that slot migrations must wait for, if any.
pub(super) fn migration_blocker(view: &View<'_>, ring: &Ring) -> Option<String> {
    let backup = view.observed.environment.running_backup.as_ref().map(|name| format!("the backup {name}"));
    let filling = if following::is_forwarding(ring) { "the cut-over" } else { "the restore" };
    ring.settings.restoring.map(|_| filling.to_owned()).or(backup)
}
