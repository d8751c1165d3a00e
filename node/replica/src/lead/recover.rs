//! From which disk a shard goes on that has no replica to fail over to (rule D4).

use std::time::Duration;

use ringmaster_ring::{CountingDisk, Prospect, Ring, Rule, ShardChange, ShardId};

/// How long a shard that has a disk to go on from waits for another one that is being loaded. That process may end in each attempt.
const LOAD_WAIT: Duration = Duration::from_secs(15 * 60);

/// What the disks of a shard allow.
#[derive(Debug)]
pub(super) enum ByDisks {
    Recover(ShardChange),
    /// A disk or a process may still come that has data.
    Wait,
    /// Nothing is left to wait for.
    Lost,
}

/// `answers`: whether the process that loaded the disk was found alive lately. `waited`: for how long no in-sync process has been left.
pub(super) fn by_disks(ring: &Ring, id: ShardId, answers: impl Fn(&CountingDisk) -> bool, waited: Duration) -> ByDisks {
    let there = ring.counting_disks(id).filter(answers).max_by_key(CountingDisk::rank);
    let recover =
        |disk: CountingDisk| ByDisks::Recover(ShardChange::Recover { on: disk.holder, position: disk.position });
    let has_waited = match ring.shards.get(&id).is_some_and(|shard| ring.loads_disk(shard)) {
        true => there.is_some() && waited >= ring.settings.disk_wait().max(LOAD_WAIT),
        false => waited >= ring.settings.disk_wait(),
    };
    match (ring.prospect(id), there) {
        (_, Some(disk)) if disk.is_complete => recover(disk),
        (Some(Prospect::MayLive), Some(disk)) if !Rule::RecoveryWaitsForAll.holds() => recover(disk),
        (Some(Prospect::Recovers(best)), Some(disk)) if disk == best || has_waited => recover(disk),
        (Some(Prospect::AwaitsDisks { .. }), Some(disk)) if has_waited => recover(disk),
        (Some(Prospect::AwaitsDisks { best: None, .. }), None) if has_waited => ByDisks::Lost,
        (Some(Prospect::Lost), _) => ByDisks::Lost,
        _ => ByDisks::Wait,
    }
}
