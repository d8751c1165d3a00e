//! Warns early if a spare will not finish syncing before its member is killed.

use super::pair::Swap;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::reasons;

/// The shortest time that any cloud allows for a drain before it removes the node anyway. This is the limit of EKS node
/// groups.
const DRAIN_TIMEOUT_S: i64 = 900;

pub(super) fn warn_if_late(swap: &Swap<'_>, draft: &mut Draft) {
    let Swap { view, member_id, spare_id, .. } = *swap;
    let Some(sync) = view.status(spare_id).and_then(|status| status.sync) else { return };
    let left = sync.bytes_total.saturating_sub(sync.bytes_done);
    let Some(left_s) = left.checked_div(sync.bytes_per_second).and_then(|left_s| i64::try_from(left_s).ok()) else {
        return;
    };
    let member = view.name(member_id);
    let spare = view.name(spare_id);
    let killed_at = view.pod(member_id).and_then(|pod| pod.killed_at);
    if let Some(at) = killed_at.filter(|at| -view.seconds_since(*at) < left_s) {
        let message = format!("at the current rate, {spare} will not finish syncing before {member} is killed at {at}");
        draft.warn("SyncTooSlow", message);
    } else if killed_at.is_none() && left_s > DRAIN_TIMEOUT_S && reasons::is_on_leaving_node(view, member_id) {
        let message = format!(
            "{spare} needs more than {} minutes to sync, and the cloud provider may remove the node of {member} before that",
            DRAIN_TIMEOUT_S / 60
        );
        draft.warn("SyncTooSlow", message);
    }
}
