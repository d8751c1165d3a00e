//! Simulates slot migrations, which the members carry out themselves once the ring lists them.

use super::*;
use ringmaster_plan::Spec;
use ringmaster_plan::crd::EvictionPolicy;
use ringmaster_ring::{ImportProgress, SlotMove, SyncProgress};

/// How many turns a migration takes to transfer its data.
const MIGRATION_TURNS: u64 = 4;

impl World {
    /// Advances every migration by one second. Data is transferred while both primaries are up and the target has room.
    /// Then the target takes over the slots.
    pub(super) fn advance_migrations(&mut self, mut ring: Ring) -> Ring {
        self.migrations.retain(|(migration, _)| ring.moves.contains(migration));
        for migration in ring.moves.clone() {
            let serves = |id: &ShardId| self.is_participating(ring.shards[id].primary.member);
            if !serves(&migration.from) || !serves(&migration.to) || self.is_full(migration.to) {
                continue;
            }
            let turns = match self.migrations.iter_mut().find(|(other, _)| *other == migration) {
                Some((_, turns)) => {
                    *turns += 1;
                    *turns
                }
                None => {
                    self.migrations.push((migration.clone(), 1));
                    1
                }
            };
            let conditions = (ring.condition(migration.from), ring.condition(migration.to));
            if let (MIGRATION_TURNS.., (Some(from), Some(to))) = (turns, conditions) {
                // The ring rejects this while the target lacks a copy. The next turn retries it.
                ring = ring.apply(&Command::TakeSlots { slots: migration.slots, from, to }).unwrap_or(ring);
            }
        }
        ring
    }

    /// Whether a shard stops accepting migrated data, because it would have to reject its clients' writes.
    fn is_full(&self, shard: ShardId) -> bool {
        let spec = Spec::of(&self.cluster_in_effect(), &self.operator_image).unwrap();
        let tier = spec.persistence.as_ref().and_then(|persistence| persistence.tier).unwrap_or_default();
        let tier = if self.storage.values_stay_in_memory { Default::default() } else { tier };
        let capacity = tier.0 + spec.memory_max.0 - spec.memory_max.0 / 16;
        let used = self.used_bytes(Some(shard));
        match spec.policy {
            EvictionPolicy::Noeviction => used > capacity,
            EvictionPolicy::VolatileLru => used > spec.memory_max.0,
            EvictionPolicy::AllkeysLru => self.keys_expire && used > spec.memory_max.0 + spec.memory_max.0 / 16,
            _ => false,
        }
    }

    /// Gives each shard `mib_of(shard)` MiB of data. The data belongs to the shard's current slots, and migrates with
    /// them.
    pub fn set_data_size(&mut self, mib_of: impl Fn(ShardId) -> u64) {
        let shards = self.ring.iter().flat_map(|ring| &ring.shards);
        self.data = shards.map(|(id, shard)| (shard.slots.clone(), mib_of(*id) << 20)).collect();
    }

    /// The bytes that a member of `shard` holds, including the data received so far for incoming slots.
    pub(super) fn used_bytes(&self, shard: Option<ShardId>) -> u64 {
        let Some((id, ring)) = shard.zip(self.ring.as_ref()).filter(|_| !self.data.is_empty()) else { return 0 };
        let owned_bytes = ring.shards.get(&id).map_or(0, |shard| self.bytes_in(&shard.slots));
        let arriving =
            self.migrations.iter().filter(|(migration, _)| migration.to == id && ring.moves.contains(migration));
        let arrived: u64 =
            arriving.map(|(migration, turns)| self.bytes_in(&[migration.slots]) * turns / MIGRATION_TURNS).sum();
        let eviction_limit =
            self.keys_expire.then(|| Spec::of(&self.cluster_in_effect(), &self.operator_image).unwrap().memory_max.0);
        // Migrated data is not evicted.
        (owned_bytes + arrived).min(eviction_limit.unwrap_or(u64::MAX).max(arrived))
    }

    fn bytes_in(&self, slots: &[SlotRange]) -> u64 {
        let count = |ranges: &[SlotRange]| ranges.iter().map(SlotRange::count).sum::<usize>() as u64;
        let bytes_of = |(part, bytes): &(Vec<SlotRange>, u64)| {
            let all = count(part);
            bytes * (all - count(&SlotRange::difference(part, slots))) / all.max(1)
        };
        self.data.iter().map(bytes_of).sum()
    }

    pub(super) fn imports_of(&self, holder: Holder) -> Vec<ImportProgress> {
        let Some(ring) = &self.ring else { return Vec::new() };
        let is_target = |migration: &SlotMove| ring.shards[&migration.to].primary == holder;
        let incoming =
            self.migrations.iter().filter(|(migration, _)| ring.moves.contains(migration) && is_target(migration));
        let progress_of = |(migration, turns): &(SlotMove, u64)| {
            let progress =
                SyncProgress { bytes_done: turns << 20, bytes_total: MIGRATION_TURNS << 20, bytes_per_second: 1 << 20 };
            ImportProgress { slots: migration.slots, from: migration.from, progress }
        };
        incoming.map(progress_of).collect()
    }
}
