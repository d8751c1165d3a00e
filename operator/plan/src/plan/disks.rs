//! Evaluates the members' disk reports: whether the data would survive a power failure, which members need a new disk,
//! and which volumes a shard is waiting for after it has lost every process.

use ringmaster_ring::{
    Member, MemberId, MemberStatus, OnDataLoss, Position, RecoveryOutlook, ReplaceReason, Ring, ShardId, StorageCause,
    StorageProblem, StorageState, StorageStatus, TierStatus,
};

use super::draft::{Blocker, Draft};
use super::view::View;
use super::{image, reasons, shards, stale, volumes};
use crate::counted;
use crate::persistence::VolumePart;
use crate::{Bytes, Timestamp};

/// The type of the condition that clusters with storage have.
pub const PERSISTENT: &str = "Persistent";
pub(super) const WAITING_FOR_VOLUMES: &str = "WaitingForVolumes";

/// The usage at which the operator warns that a volume is filling up.
const ALMOST_FULL_PERCENT: u64 = 80;
/// The time within which deleted pods normally come back.
const POD_RETURN_TIMEOUT_S: i64 = 30;

fn storage<'a>(view: &View<'a>, id: MemberId) -> Option<&'a StorageStatus> {
    view.status(id)?.storage.as_ref()
}

fn problem<'a>(view: &View<'a>, id: MemberId) -> Option<&'a StorageProblem> {
    storage(view, id)?.problem.as_ref()
}

pub(super) fn tier(status: &MemberStatus) -> Option<TierStatus> {
    status.storage.as_ref()?.tier
}

/// What a member's data would take if all of it were in memory.
pub(super) fn data_bytes(status: &MemberStatus) -> Bytes {
    Bytes(status.used_bytes.saturating_add(tier(status).map_or(0, |tier| tier.used_bytes)))
}

pub(super) fn is_loading(status: &MemberStatus) -> bool {
    status.storage.as_ref().is_some_and(|storage| storage.state == StorageState::Loading)
}

/// Whether a member is loading its data from disk or writing a full snapshot, and so cannot join the in-sync set yet.
pub(super) fn is_busy(status: &MemberStatus) -> bool {
    let has_data = status.sync.is_none() && status.position > Position::default();
    let writes_snapshot = status.storage.as_ref().is_some_and(|storage| storage.state == StorageState::Snapshotting);
    is_loading(status) || has_data && writes_snapshot
}

/// The members that have found data on their disks, or are still reading.
pub(super) fn with_data<'a>(view: &View<'a>) -> impl Iterator<Item = MemberId> + use<'a> {
    let has_data = |status: &MemberStatus| {
        let found = status.presence.disk.as_ref().is_some_and(|disk| disk.position > Position::default());
        found || is_loading(status)
    };
    view.observed.statuses.iter().filter(move |(_, status)| has_data(status)).map(|(id, _)| *id)
}

/// Whether a member needs a new disk. Files of another member or a newer version are left for the user to handle,
/// because a replacement deletes the volume.
pub(super) fn is_lost(view: &View<'_>, id: MemberId) -> bool {
    let is_beyond_repair = |problem: &StorageProblem| match problem.cause {
        StorageCause::Damaged | StorageCause::ReadOnly | StorageCause::Failing => true,
        StorageCause::Full | StorageCause::Slow | StorageCause::IoError => false,
        StorageCause::Foreign | StorageCause::LaterVersion => false,
    };
    volumes::is_deleted(view, id) || problem(view, id).is_some_and(is_beyond_repair)
}

/// Whether this member's volume may hold its shard's only data, and the shard must wait for it. A spare would have no
/// source to sync from, and might occupy the only node that can mount the volume.
pub(super) fn is_awaited(ring: &Ring, id: MemberId) -> bool {
    let Some((shard, _)) = ring.shard_of_member(id) else { return false };
    ring.on_data_loss(shard) == OnDataLoss::Wait
        && matches!(ring.recovery_outlook(shard), Some(RecoveryOutlook::AwaitsDisks { members, best: None }) if members.contains(&id))
}

/// What a replacement waits for if its spare is in sync but has not persisted the data yet. A drain does not wait for a
/// disk that has stopped writing.
pub(super) fn swap_blocker(view: &View<'_>, ring: &Ring, id: MemberId, spare_id: MemberId) -> Option<String> {
    let (member, spare) = (ring.members.get(&id)?, ring.members.get(&spare_id)?);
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

/// An in-sync copy of the shard that has any disk problem. A slot migration commits only once every disk of the target
/// shard has the data.
pub(super) fn copy_with_problem(view: &View<'_>, ring: &Ring, shard: ShardId) -> Option<MemberId> {
    ring.members_of(shard).map(|(id, _)| id).find(|id| view.is_in_sync(ring, *id) && problem(view, *id).is_some())
}

/// An in-sync copy of the shard whose disk will not resume writing soon. A migration to this shard would be interrupted
/// repeatedly and never commit.
pub(super) fn copy_with_failure(view: &View<'_>, ring: &Ring, shard: ShardId) -> Option<MemberId> {
    let has_stopped = |id| problem(view, id).is_some_and(|problem| problem.cause != StorageCause::Slow);
    ring.members_of(shard).map(|(id, _)| id).find(|id| view.is_in_sync(ring, *id) && has_stopped(*id))
}

/// Whether a member's disk holds a complete copy and receives every new write.
pub(super) fn is_writing(view: &View<'_>, id: MemberId) -> bool {
    storage(view, id).is_some_and(|storage| storage.state == StorageState::Writing)
}

pub(super) fn report(view: &View<'_>, draft: &mut Draft) {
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
        let (name, namespace, uid) = (view.name(*id), &view.spec.namespace, &view.spec.uid);
        let (cluster, member) = (crate::names::LABEL_CLUSTER, crate::names::LABEL_MEMBER);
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
            let (name, part) = (view.name(id), part.name());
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

/// One message for each shard that recovered from disk and may have lost its latest writes.
pub(super) fn lost_tails(view: &View<'_>, ring: &Ring) -> Vec<String> {
    const MOST_RECENTLY: &str = ", most recently those after";
    let with_loss = ring.shards.iter().filter(|(_, shard)| shard.disks.tails_lost > 0);
    let messages = with_loss.map(|(id, shard)| {
        let (times, last) = (shard.disks.tails_lost, shard.disks.recovery.filter(|recovery| !recovery.is_complete));
        let written = last.filter(|last| last.written_ms > 0).and_then(|last| {
            let at = Timestamp::from_millisecond(i64::try_from(last.written_ms).ok()?).ok()?;
            Some(format!("{MOST_RECENTLY} {at} (the disk of {})", view.name(last.member)))
        });
        let loss =
            format!("shard {id} resumed {} from a disk that may have lacked its latest writes", counted(times, "time"));
        // The ring forgets the time after a later lossless recovery. Reuse it from the last status, because a changed
        // message would count as a new loss.
        let is_this_loss =
            |former: &&str| former.starts_with(&format!("shard {id} ")) && former.contains(&format!(" {times} time"));
        let former = view.last_status.data_loss().into_iter().flat_map(|former| former.message.split("; "));
        let remembered = former.filter(is_this_loss).find_map(|former| former.get(former.find(MOST_RECENTLY)?..));
        loss + written.as_deref().or(remembered).unwrap_or_default()
    });
    messages.collect()
}
