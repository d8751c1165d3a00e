//! From which disk a shard goes on that has no replica to fail over to (rule D4).

use std::time::Duration;

use ringmaster_ring::{BootId, CountingDisk, Holder, MemberId, Prospect, Ring, Rule, ShardChange, ShardId};

/// How long a shard that has a disk to go on from waits for another one that is being loaded. That process may end in each attempt.
const LOAD_WAIT: Duration = Duration::from_secs(15 * 60);
/// How long a complete disk waits to be compared with that of another in-sync member, while that member loads it, and while it has not
/// restarted or does not answer. A disk may have lost writes that it had reported as synced, and nothing but a longer log shows that.
const COMPARISON_LOAD_WAIT: Duration = Duration::from_secs(2 * 60);
const COMPARISON_RESTART_WAIT: Duration = Duration::from_secs(5);

/// For how long this leader has known something of a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Waited {
    /// That no in-sync process is left.
    pub(super) without_copy: Duration,
    /// That a complete disk counts.
    pub(super) with_complete_disk: Duration,
}

/// What the disks of a shard allow.
#[derive(Debug)]
pub(super) enum ByDisks {
    Recover(ShardChange),
    /// A disk or a process may still come that has data.
    Wait,
    /// Nothing is left to wait for.
    Lost,
}

/// `answers`: whether the process that loaded the disk was found alive lately.
pub(super) fn by_disks(ring: &Ring, id: ShardId, answers: impl Fn(&CountingDisk) -> bool, waited: Waited) -> ByDisks {
    let there = ring.counting_disks(id).filter(&answers).max_by_key(CountingDisk::rank);
    let recover =
        |disk: CountingDisk| ByDisks::Recover(ShardChange::Recover { on: disk.holder, position: disk.position });
    let has_waited = match ring.shards.get(&id).is_some_and(|shard| ring.loads_disk(shard)) {
        true => there.is_some() && waited.without_copy >= ring.settings.disk_wait().max(LOAD_WAIT),
        false => waited.without_copy >= ring.settings.disk_wait(),
    };
    match (ring.prospect(id), there) {
        (_, Some(disk)) if disk.is_complete => match waited.with_complete_disk >= comparison_wait(ring, id, answers) {
            true => recover(disk),
            false => ByDisks::Wait,
        },
        (Some(Prospect::MayLive), Some(disk)) if !Rule::RecoveryWaitsForAll.holds() => recover(disk),
        (Some(Prospect::Recovers(best)), Some(disk)) if disk == best || has_waited => recover(disk),
        (Some(Prospect::AwaitsDisks { .. }), Some(disk)) if has_waited => recover(disk),
        (Some(Prospect::AwaitsDisks { best: None, .. }), None) if has_waited => ByDisks::Lost,
        (Some(Prospect::Lost), _) => ByDisks::Lost,
        _ => ByDisks::Wait,
    }
}

/// How long to wait for the disks of in-sync members that cannot be compared yet. Zero if there is no such disk.
fn comparison_wait(ring: &Ring, id: ShardId, answers: impl Fn(&CountingDisk) -> bool) -> Duration {
    let Some(shard) = ring.shards.get(&id) else { return Duration::ZERO };
    if ring.loads_disk(shard) {
        return COMPARISON_LOAD_WAIT;
    }
    let may_come = |(&member, &boot): (&MemberId, &BootId)| match ring.counting_disk(member) {
        Some(disk) => !answers(&disk),
        None => !ring.is_superseded(Holder { member, boot }),
    };
    if shard.in_sync.iter().any(may_come) { COMPARISON_RESTART_WAIT } else { Duration::ZERO }
}
