//! Simulates slot migrations, which the members carry out themselves once the ring lists them.

use super::*;
use ringmaster_plan::Spec;
use ringmaster_plan::crd::EvictionPolicy;
use ringmaster_ring::{ImportProgress, SlotMove, SyncProgress};

/// How many turns a migration takes to transfer its data.
const MOVE_TURNS: u64 = 4;

impl World {
    /// Advances every migration by one second. Data is transferred while both primaries are up and the target has room.
    /// Then the target takes over the slots.
    pub(super) fn carry_slots(&mut self, mut ring: Ring) -> Ring {
        self.carried.retain(|(moved, _)| ring.moves.contains(moved));
        for moved in ring.moves.clone() {
            let serves = |id: &ShardId| self.takes_part(ring.shards[id].primary.member);
            if !serves(&moved.from) || !serves(&moved.to) || self.is_full(moved.to) {
                continue;
            }
            let turns = match self.carried.iter_mut().find(|(other, _)| *other == moved) {
                Some((_, turns)) => {
                    *turns += 1;
                    *turns
                }
                None => {
                    self.carried.push((moved.clone(), 1));
                    1
                }
            };
            let conditions = (ring.condition(moved.from), ring.condition(moved.to));
            if let (MOVE_TURNS.., (Some(from), Some(to))) = (turns, conditions) {
                // The ring rejects this while the target lacks a copy. The next turn retries it.
                ring = ring.apply(&Command::TakeSlots { slots: moved.slots, from, to }).unwrap_or(ring);
            }
        }
        ring
    }

    /// Whether a shard stops accepting migrated data, because it would have to reject its clients' writes.
    fn is_full(&self, shard: ShardId) -> bool {
        let spec = Spec::of(&self.cluster, &self.operator_image).unwrap();
        let tier = spec.persistence.as_ref().and_then(|persistence| persistence.tier).unwrap_or_default();
        let tier = if self.storage.values_stay_in_memory { Default::default() } else { tier };
        let room = tier.0 + spec.memory_max.0 - spec.memory_max.0 / 16;
        let used = self.used_bytes(Some(shard));
        match spec.policy {
            EvictionPolicy::Noeviction => used > room,
            EvictionPolicy::VolatileLru => used > spec.memory_max.0,
            EvictionPolicy::AllkeysLru => self.keys_expire && used > spec.memory_max.0 + spec.memory_max.0 / 16,
            _ => false,
        }
    }

    /// Gives each shard `mib_of(shard)` MiB of data. The data belongs to the shard's current slots, and migrates with
    /// them.
    pub fn hold_data(&mut self, mib_of: impl Fn(ShardId) -> u64) {
        let shards = self.ring.iter().flat_map(|ring| &ring.shards);
        self.data = shards.map(|(id, shard)| (shard.slots.clone(), mib_of(*id) << 20)).collect();
    }

    /// The bytes that a member of `shard` holds, including the data received so far for incoming slots.
    pub(super) fn used_bytes(&self, shard: Option<ShardId>) -> u64 {
        let Some((id, ring)) = shard.zip(self.ring.as_ref()).filter(|_| !self.data.is_empty()) else { return 0 };
        let owned = ring.shards.get(&id).map_or(0, |shard| self.bytes_in(&shard.slots));
        let arriving = self.carried.iter().filter(|(moved, _)| moved.to == id && ring.moves.contains(moved));
        let arrived: u64 = arriving.map(|(moved, turns)| self.bytes_in(&[moved.slots]) * turns / MOVE_TURNS).sum();
        let evicts_to = self.keys_expire.then(|| Spec::of(&self.cluster, &self.operator_image).unwrap().memory_max.0);
        // Migrated data is not evicted.
        (owned + arrived).min(evicts_to.unwrap_or(u64::MAX).max(arrived))
    }

    fn bytes_in(&self, slots: &[SlotRange]) -> u64 {
        let count = |ranges: &[SlotRange]| ranges.iter().map(SlotRange::count).sum::<usize>() as u64;
        let of_part = |(part, bytes): &(Vec<SlotRange>, u64)| {
            let all = count(part);
            bytes * (all - count(&SlotRange::difference(part, slots))) / all.max(1)
        };
        self.data.iter().map(of_part).sum()
    }

    pub(super) fn imports_of(&self, holder: Holder) -> Vec<ImportProgress> {
        let Some(ring) = &self.ring else { return Vec::new() };
        let is_target = |moved: &SlotMove| ring.shards[&moved.to].primary == holder;
        let moved = self.carried.iter().filter(|(moved, _)| ring.moves.contains(moved) && is_target(moved));
        let of_move = |(moved, turns): &(SlotMove, u64)| {
            let progress =
                SyncProgress { bytes_done: turns << 20, bytes_total: MOVE_TURNS << 20, bytes_per_second: 1 << 20 };
            ImportProgress { slots: moved.slots, from: moved.from, progress }
        };
        moved.map(of_move).collect()
    }
}
