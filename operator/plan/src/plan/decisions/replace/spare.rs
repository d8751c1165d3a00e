//! What a replacement still waits for once its spare is in sync: the spare's sidecars and its disk.

use ringmaster_ring::{MemberId, ReplaceReason, Ring, StorageState};

use crate::plan::decisions::draft::Draft;
use crate::plan::facts::disks::storage;
use crate::plan::facts::reasons;
use crate::plan::facts::startup::unready_sidecar;
use crate::plan::facts::view::View;

/// How long a pod must stay ready. A sidecar that crashes soon after each start makes its pod ready for moments.
const STEADY_AFTER_S: i64 = 10;

/// A spare can be in sync although its sidecar fails. It must not replace a ready member of another spec, or a rolling
/// update would leave the Service without endpoints. Returns what the replacement waits for.
pub(super) fn sidecar_blocker(view: &View<'_>, member: MemberId, spare: MemberId, draft: &mut Draft) -> Option<String> {
    let template = &view.stateful_set(spare)?.template;
    let is_update = *template == view.spec.template.0 && *template != view.stateful_set(member)?.template;
    let is_steady = view.pod(spare)?.ready_since.is_some_and(|since| view.seconds_since(since) >= STEADY_AFTER_S);
    let may_stay = view.is_ready(member) && !view.pod(member)?.is_deleting();
    if view.spec.pod_extras.sidecars.is_empty() || !is_update || is_steady || !may_stay {
        return None;
    }
    if let Some(problem) = unready_sidecar(view, spare) {
        draft.cannot_start(format!("{} (the spare for {})", view.name(spare), view.name(member)), problem.clone());
    }
    Some(format!("the sidecars of {} to be ready for {STEADY_AFTER_S} s", view.name(spare)))
}

/// What a replacement waits for if its spare is in sync but has not persisted the data yet. A drain does not wait for a
/// disk that has stopped writing.
pub(super) fn disk_blocker(view: &View<'_>, ring: &Ring, id: MemberId, spare_id: MemberId) -> Option<String> {
    let member = ring.members.get(&id)?;
    let spare = ring.members.get(&spare_id)?;
    let state = storage(view, spare_id).map(|storage| storage.state);
    let is_needless = state.is_none() && !spare.has_disk() || spare.shard.is_none() || !view.is_in_sync(ring, id);
    let is_urgent = || {
        let reason = reasons::reason(view, ring, id, member);
        matches!(reason, Some(ReplaceReason::NodeCordoned | ReplaceReason::Terminating))
    };
    let name = view.name(spare_id);
    match state {
        _ if is_needless => None,
        Some(StorageState::Writing) => None,
        Some(StorageState::Stopped) if is_urgent() => None,
        Some(StorageState::Stopped) => Some(format!("the disk of {name} to work")),
        Some(StorageState::Loading | StorageState::Snapshotting) | None => {
            Some(format!("{name} to write its data to disk"))
        }
    }
}
