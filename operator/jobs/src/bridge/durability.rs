//! Compares how safely the source keeps its keys with how safely this cluster would, so that a cut-over does not turn a
//! store into a cache.

use ringmaster_plan::crd::Loss;
use ringmaster_runtime::jobs::verify::Summary;

use super::Bridge;
use super::check::loss;
use super::server::{Info, Server};
use crate::backup::{Evicts, Failure};

#[derive(Clone, Copy, Debug)]
pub(super) struct Durability {
    evicts: Evicts,
    disk: Disk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Disk {
    Unused,
    /// Data reaches the disk in the background.
    Used,
    /// Each write reaches the disk before its reply.
    Synced,
}

impl Durability {
    /// No cluster is less safe than this.
    pub(super) const OF_A_CACHE: Self = Self { evicts: Evicts::AnyKey, disk: Disk::Unused };

    pub(super) async fn of_source(server: &Server, info: &Info) -> Result<Self, Failure> {
        let has_log = info.number("aof_enabled") == Some(1);
        let sync = match server.is_ringmaster {
            true => info.text("storage_sync").map(str::to_owned),
            false => server.setting("appendfsync").await?,
        };
        let has_snapshots = server.setting("save").await?.is_some_and(|schedule| !schedule.is_empty());
        let disk = match sync.as_deref() {
            Some("always") if has_log => Disk::Synced,
            _ if has_log || has_snapshots => Disk::Used,
            _ => Disk::Unused,
        };
        Ok(Self { evicts: Evicts::of_policy(info.text("maxmemory_policy").unwrap_or_default()), disk })
    }

    /// The safer of the two in each respect.
    pub(super) fn max(self, other: Self) -> Self {
        Self { evicts: self.evicts.min(other.evicts), disk: self.disk.max(other.disk) }
    }

    /// The respects in which this cluster is less safe than a source with this durability.
    pub(super) fn losses(self, bridge: &Bridge, ours: &[Summary]) -> Vec<Failure> {
        let evicting = ours.iter().find(|shard| Evicts::of_policy(&shard.eviction) > self.evicts);
        let eviction = evicting.map(|Summary { eviction, .. }| {
            let message = format!(
                "With the policy {eviction}, this cluster would evict keys that the source keeps. Set memory.policy to {}",
                if self.evicts == Evicts::Nothing { "noeviction" } else { "volatile-lru" }
            );
            loss(Loss::Eviction, &message)
        });
        let persistence = match self.disk {
            disk if disk <= our_disk(bridge) => None,
            Disk::Synced => Some(
                "The source syncs each write to its disk, and this cluster does not. Set storage to {type: Volume, \
                 sync: always} and wait for the rolling update",
            ),
            _ => Some(
                "The source saves its data to a disk, and this cluster has no volumes. Set storage.type to Volume and \
                 wait for the rolling update",
            ),
        };
        eviction.into_iter().chain(persistence.map(|message| loss(Loss::Persistence, message))).collect()
    }
}

fn our_disk(bridge: &Bridge) -> Disk {
    let ring = bridge.ring();
    let mut primaries = ring.shards.values().filter_map(|shard| ring.members.get(&shard.primary.member));
    let is_rolled_out = primaries.all(|member| member.has_disk());
    match ring.settings.following.as_ref().and_then(|following| following.wanted.volume_sync()) {
        Some("always") if is_rolled_out => Disk::Synced,
        Some(_) if is_rolled_out => Disk::Used,
        _ => Disk::Unused,
    }
}
