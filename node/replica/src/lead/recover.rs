//! Chooses the disk or stale copy from which a shard recovers when it has no replica to fail over to (rules D4 and S3).

use std::cmp::Reverse;
use std::time::Duration;

use ringmaster_ring::{
    BootId, EligibleDisk, Holder, MemberId, Position, RecoveryOutlook, Ring, Rule, Shard, ShardChange, ShardId,
};

/// How long a shard that could already recover from one disk waits for another that is still loading. The wait is
/// limited because the loading process may crash on every attempt.
const LOAD_WAIT: Duration = Duration::from_secs(15 * 60);
/// How long recovery from a complete disk (one with every acknowledged write) waits to compare it with another in-sync
/// member's disk. The first limit applies while that member is loading, the second while it has not restarted or does
/// not respond. A disk may have lost writes that it reported as synced, and only a longer log reveals that.
const COMPARISON_LOAD_WAIT: Duration = Duration::from_secs(2 * 60);
const COMPARISON_RESTART_WAIT: Duration = Duration::from_secs(5);

/// How long this leader has observed each of these conditions on a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WaitTimes {
    /// No in-sync process is left.
    pub(super) without_copy: Duration,
    /// The shard could recover from a disk that holds every acknowledged write.
    pub(super) with_complete_disk: Duration,
}

/// Whether a shard can recover with data.
#[derive(Debug)]
pub(super) enum RecoveryPlan {
    Recover(ShardChange),
    /// A disk or a process with data may still appear.
    Wait,
    /// Nothing is left to wait for.
    Lost,
}

/// Decides how a shard recovers. `is_alive` returns whether the process that loaded a disk answered a recent probe.
pub(super) fn plan_recovery(
    ring: &Ring,
    id: ShardId,
    is_alive: impl Fn(&EligibleDisk) -> bool,
    waited: WaitTimes,
) -> RecoveryPlan {
    let available = ring.eligible_disks(id).filter(&is_alive).max_by_key(EligibleDisk::rank);
    let recover =
        |disk: EligibleDisk| RecoveryPlan::Recover(ShardChange::Recover { on: disk.holder, position: disk.position });
    let has_waited = match ring.shards.get(&id).is_some_and(|shard| ring.is_loading_disk(shard)) {
        true => available.is_some() && waited.without_copy >= ring.settings.disk_wait().max(LOAD_WAIT),
        false => waited.without_copy >= ring.settings.disk_wait(),
    };
    match (ring.recovery_outlook(id), available) {
        (_, Some(disk)) if disk.is_complete => match waited.with_complete_disk >= comparison_wait(ring, id, is_alive) {
            true => recover(disk),
            false => RecoveryPlan::Wait,
        },
        (Some(RecoveryOutlook::MayLive), Some(disk)) if !Rule::RecoveryWaitsForAll.holds() => recover(disk),
        (Some(RecoveryOutlook::Recovers(best)), Some(disk)) if disk == best || has_waited => recover(disk),
        (Some(RecoveryOutlook::AwaitsDisks { .. }), Some(disk)) if has_waited => recover(disk),
        (Some(RecoveryOutlook::AwaitsDisks { best: None, .. }), None) if has_waited => RecoveryPlan::Lost,
        (Some(RecoveryOutlook::Lost), _) => RecoveryPlan::Lost,
        _ => RecoveryPlan::Wait,
    }
}

/// Chooses the stale copy from which a lost shard resumes. `reported` returns the position that a process has reported
/// in a recent probe, and `waited` how long the shard has waited for a member's report.
pub(super) fn plan_resume(
    ring: &Ring,
    id: ShardId,
    shard: &Shard,
    reported: impl Fn(Holder) -> Option<Position>,
    waited: impl Fn(MemberId) -> Duration,
) -> RecoveryPlan {
    let mut copies = Vec::new();
    for (member_id, member) in ring.members_of(id) {
        let Some(present) = &member.present else { continue };
        let holder = Holder { member: member_id, boot: present.boot };
        let runs = !ring.is_superseded(holder);
        let may_report = runs || present.disk.as_ref().is_some_and(|disk| disk.lasts);
        let wait = ring.settings.disk_wait().max(if member.is_loading_disk() { LOAD_WAIT } else { Duration::ZERO });
        match reported(holder).filter(|_| runs) {
            Some(position) if shard.may_resume_from(position) => copies.push((position, holder)),
            None if may_report && waited(member_id) < wait => return RecoveryPlan::Wait,
            Some(_) | None => {}
        }
    }
    let best =
        copies.into_iter().max_by_key(|(position, on)| (*position, !ring.differs(on.member), Reverse(on.member)));
    best.map_or(RecoveryPlan::Lost, |(_, on)| RecoveryPlan::Recover(ShardChange::Resume { on }))
}

/// How long to wait for the disks of in-sync members that cannot be compared yet. Zero if there is no such disk.
fn comparison_wait(ring: &Ring, id: ShardId, is_alive: impl Fn(&EligibleDisk) -> bool) -> Duration {
    let Some(shard) = ring.shards.get(&id) else { return Duration::ZERO };
    if ring.is_loading_disk(shard) {
        return COMPARISON_LOAD_WAIT;
    }
    let may_appear = |(&member, &boot): (&MemberId, &BootId)| match ring.eligible_disk(member) {
        Some(disk) => !is_alive(&disk),
        None => !ring.is_superseded(Holder { member, boot }),
    };
    if shard.in_sync.iter().any(may_appear) { COMPARISON_RESTART_WAIT } else { Duration::ZERO }
}
