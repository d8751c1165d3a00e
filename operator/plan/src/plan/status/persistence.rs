//! Reports on the members' disks: whether the data would survive a power failure, and which volumes a shard is waiting
//! for after it has lost every process.

use ringmaster_ring::{
    Member, MemberId, OnDataLoss, RecoveryOutlook, Ring, ShardId, StorageCause, StorageProblem, StorageState,
};

use crate::persistence::VolumePart;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::disks::{problem, storage};
use crate::plan::facts::members::is_loading;
use crate::plan::facts::view::View;
use crate::plan::facts::vocabulary::{Blocker, WAITING_FOR_VOLUMES};
use crate::plan::facts::{image, shards, stale, volumes};

/// The type of the condition that clusters with storage have.
pub const PERSISTENT: &str = "Persistent";

/// The usage at which the operator warns that a volume is filling up.
const ALMOST_FULL_PERCENT: u64 = 80;
/// The time within which deleted pods normally come back.
const POD_RETURN_TIMEOUT_S: i64 = 30;

pub(crate) fn report(view: &View<'_>, draft: &mut Draft) {
    let Some(ring) = view.ring else { return };
    for Blocker { reason, message } in write_problems(view, ring).into_iter().chain(almost_full(view, ring)) {
        draft.warn(&reason, message);
    }
    for (id, _) in data_members(ring).filter(|(id, _)| view.status(*id).is_some_and(is_loading)) {
        draft.activities.push(format!("waiting for {} to load its data from disk", view.name(id)));
    }
    for shard in ring.shards.keys() {
        report_awaited_volumes(view, ring, *shard, draft);
    }
}

fn report_awaited_volumes(view: &View<'_>, ring: &Ring, shard: ShardId, draft: &mut Draft) {
    let Some(RecoveryOutlook::AwaitsDisks { members, best }) = ring.recovery_outlook(shard) else { return };
    let names = members.iter().map(|id| view.name(*id)).collect::<Vec<_>>().join(", ");
    let is_read = ring.shards.get(&shard).is_some_and(|shard| ring.is_loading_disk(shard));
    // Each restarted process reports that it is loading, which pauses the shard's timeout. A crash loop would therefore
    // block the shard forever.
    let crashes =
        |id: &&MemberId| image::problem(view, **id).is_some_and(|problem| problem.reason == image::CRASH_LOOP);
    for id in members.iter().filter(crashes).filter(|_| is_read) {
        let name = view.name(*id);
        let namespace = &view.spec.namespace;
        let uid = &view.spec.uid;
        let cluster = crate::names::LABEL_CLUSTER;
        let member = crate::names::LABEL_MEMBER;
        let message = format!(
            "shard {shard} is waiting for {name}, which crashes while loading its data: see `kubectl logs --previous`. `kubectl delete pvc,pods -n {namespace} -l {cluster}={uid},{member}={id}` discards that disk"
        );
        draft.block(WAITING_FOR_VOLUMES, message);
    }
    let waits_for_ever = !is_read && best.is_none() && ring.on_data_loss(shard) == OnDataLoss::Wait;
    if waits_for_ever && view.last_status.is_unavailable_for(POD_RETURN_TIMEOUT_S) {
        let message = format!(
            "the only data of shard {shard} is on the volumes of {names}, and the shard is waiting for them because consistency.onDataLoss is Wait. If they are permanently lost, {}",
            stale::choices(view, ring, shard)
        );
        draft.block(WAITING_FOR_VOLUMES, message);
    } else {
        draft.activities.push(format!("shard {shard} is waiting for the volumes of {names}"));
    }
}

/// The [`PERSISTENT`] condition: whether it is true, and why. `None` for a cluster with neither storage nor leftover
/// volumes.
pub(super) fn condition(view: &View<'_>, without_ring: impl FnOnce() -> Blocker) -> Option<(bool, Blocker)> {
    if view.spec.persistence.is_none() {
        let message = "storage.type is Memory, and some volumes have not been deleted yet";
        return (!view.observed.volumes.is_empty()).then(|| (false, blocker(CHANGING, message)));
    }
    let Some(ring) = view.ring else { return Some((false, without_ring())) };
    if let Some(problem) = merge(write_problems(view, ring)).or_else(|| unwritten(view, ring)) {
        return Some((false, problem));
    }
    let is_well = || {
        let advice =
            view.spec.advised_storage_size().map(|size| format!("; a full tier needs a storage.size of {size}"));
        blocker("OnDisk", format!("every in-sync copy writes to its disk{}", advice.unwrap_or_default()))
    };
    Some((true, merge(almost_full(view, ring)).unwrap_or_else(is_well)))
}

/// The condition's reason while members are being replaced to match a changed `spec.storage`.
const CHANGING: &str = "StorageChanging";

fn blocker(reason: &str, message: impl Into<String>) -> Blocker {
    Blocker { reason: reason.to_owned(), message: message.into() }
}

/// Merges problems into one, with the reason of the first and the messages of all.
fn merge(problems: Vec<Blocker>) -> Option<Blocker> {
    problems
        .into_iter()
        .reduce(|first, next| Blocker { message: format!("{}; {}", first.message, next.message), ..first })
}

fn data_members(ring: &Ring) -> impl Iterator<Item = (MemberId, &Member)> {
    let active = ring.members.iter().filter(|(_, member)| member.is_active() && member.shard.is_some());
    active.map(|(id, member)| (*id, member))
}

/// The problems that keep members with storage from writing to disk.
fn write_problems(view: &View<'_>, ring: &Ring) -> Vec<Blocker> {
    data_members(ring).filter_map(|(id, _)| Some(of_problem(view, id, problem(view, id)?))).collect()
}

fn of_problem(view: &View<'_>, id: MemberId, StorageProblem { cause, message }: &StorageProblem) -> Blocker {
    let replaced = "The operator replaces the member".to_owned();
    let give_up = |what_else: &str| {
        let pvcs: Vec<&str> = volumes::live_pvcs(view, id).map(|claim| claim.name.as_str()).collect();
        let (kind, names) = match pvcs.is_empty() {
            true => ("pod", crate::names::pod(&view.spec.name, id)),
            false => ("pvc", pvcs.join(" ")),
        };
        let namespace = &view.spec.namespace;
        format!(
            "The files are left untouched. {what_else}, or discard them with `kubectl delete {kind} -n {namespace} {names}`"
        )
    };
    let (reason, what, help) = match cause {
        StorageCause::Full => ("VolumeFull", "its disk is full", "Raise storage.size".to_owned()),
        StorageCause::Slow => ("DiskTooSlow", "its disk is too slow", "Set a faster storage.className".to_owned()),
        StorageCause::IoError => {
            ("DiskFailing", "its disk returned an I/O error", "The member retries once".to_owned())
        }
        StorageCause::Failing => ("DiskFailing", "its disk keeps returning I/O errors", replaced),
        StorageCause::ReadOnly => ("VolumeReadOnly", "its disk is read-only", replaced),
        StorageCause::Damaged => ("FilesDamaged", "its files are corrupt", replaced),
        StorageCause::Foreign => {
            ("ForeignFiles", "the files on its disk belong to another member", give_up("Move them away"))
        }
        StorageCause::LaterVersion => {
            ("FilesOfLaterVersion", "its files were written by a newer version", give_up("Return to the newer image"))
        }
    };
    blocker(reason, format!("{} stopped writing to disk because {what}: {message}. {help}", view.name(id)))
}

fn almost_full(view: &View<'_>, ring: &Ring) -> Vec<Blocker> {
    let mut found = Vec::new();
    for (id, _) in data_members(ring).filter(|(id, _)| problem(view, *id).is_none()) {
        let Some(storage) = storage(view, id) else { continue };
        let data = (VolumePart::Data, storage.used_bytes, storage.capacity_bytes);
        for (part, used, capacity) in [data, (VolumePart::Log, storage.log_used_bytes, storage.log_capacity_bytes)] {
            let percent = used.saturating_mul(100).checked_div(capacity).unwrap_or(0);
            if percent < ALMOST_FULL_PERCENT {
                continue;
            }
            let help = match view.observed.volumes.contains_key(&id) {
                true => format!("raise {}.size", part.field()),
                false => "free disk space on its node, or raise storage.limit if its pod has a limit".to_owned(),
            };
            // Report the threshold and not the exact usage, which would cause constant status updates.
            let name = view.name(id);
            let part = part.name();
            let message = format!("the {part} volume of {name} is at least {ALMOST_FULL_PERCENT}% full: {help}");
            found.push(blocker("VolumeAlmostFull", message));
        }
    }
    found
}

/// Why some data would not survive a power failure, although no disk has a problem.
fn unwritten(view: &View<'_>, ring: &Ring) -> Option<Blocker> {
    let wants_volumes = view.spec.volumes().is_some();
    let lacks_disk = |(id, member): &(MemberId, &Member)| {
        let disk = member.present.as_ref().and_then(|present| present.disk.as_ref());
        view.is_in_sync(ring, *id) && view.is_outdated(member) && disk.is_none_or(|disk| wants_volumes && !disk.lasts)
    };
    if data_members(ring).any(|member| lacks_disk(&member)) {
        return Some(blocker(
            CHANGING,
            "some members were created without this storage and have not been replaced yet",
        ));
    }
    shards::with_slots(ring).find_map(|(id, shard)| {
        let states: Vec<StorageState> =
            view.copies_left(ring, shard).filter_map(|copy| Some(storage(view, copy)?.state)).collect();
        let is_written = !states.is_empty() && states.iter().all(|state| *state == StorageState::Writing);
        (!is_written).then(|| {
            blocker(
                "NotWriting",
                format!("shard {id} has no in-sync copy, or a copy that has not written its data to disk yet"),
            )
        })
    })
}
