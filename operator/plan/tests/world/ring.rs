//! Simulates the decisions that members and the ring's leader make without the operator.

use std::collections::BTreeSet;

use ringmaster_plan::observed::Pod;
use ringmaster_ring::{
    Command, FeatureLevel, Holder, OnDataLoss, Position, Rejection, Ring, ShardChange, ShardId, VoteMove, VoterId,
    next_vote_move,
};

use super::{SYNC_TURNS, World};

impl World {
    pub(super) fn advance_ring(&mut self) {
        let Some(mut ring) = self.ring.clone() else { return };
        if !self.has_quorum(&ring) {
            return;
        }
        for id in self.processes.keys().copied().filter(|id| self.is_participating(*id)).collect::<Vec<_>>() {
            let Some(member) = ring.members.get(&id) else { continue };
            let presence = self.presence(id).at_level(ring.feature_level);
            let process = self.processes.get_mut(&id).unwrap();
            process.known_epoch = Some(ring.epoch);
            if !member.is_active() {
                process.retired_at.get_or_insert(self.now);
            }
            let holder = Holder { member: id, boot: process.boot };
            if member.is_active() && member.present.as_ref() != Some(&presence) {
                let is_new = member.boot() != Some(process.boot);
                let announce = Command::Announce { member: id, if_version: member.version, presence };
                ring = match ring.apply(&announce) {
                    Err(Rejection::FeatureUnsupported { .. } | Rejection::CopyInOtherPod { .. }) => continue,
                    applied => applied.unwrap(),
                };
                process.synced_turns = if is_new { 0 } else { process.synced_turns };
            }
            let is_terminating = self.workloads[&id].pod.as_ref().is_some_and(Pod::is_deleting);
            if is_terminating && ring.members[&id].is_active() && !ring.members[&id].leaving {
                ring = ring.apply(&Command::Leave(holder)).unwrap();
            }
        }
        let active = ring.members.values().filter(|member| member.is_active());
        let levels: Option<Vec<FeatureLevel>> = active.map(|m| Some(m.present.as_ref()?.feature_level)).collect();
        if let Some(to) = levels.into_iter().flatten().min().filter(|lowest| *lowest > ring.feature_level) {
            ring = ring.apply(&Command::RaiseFeatureLevel { to }).unwrap();
        }
        for shard in ring.shards.keys().copied().collect::<Vec<_>>() {
            ring = self.advance_shard(ring, shard);
        }
        ring = self.advance_migrations(ring);
        let alive: BTreeSet<VoterId> =
            ring.members.values().filter_map(|m| m.voter()).filter(|v| self.is_voter_alive(*v)).collect();
        match next_vote_move(&ring, VoterId(0), |voter| alive.contains(&voter)) {
            Some(VoteMove::Give { to, from }) => {
                let voters = ring.voters.iter().copied().filter(|voter| Some(*voter) != from).chain([to]).collect();
                ring = ring.with_voters(voters);
            }
            Some(VoteMove::Take { from }) => {
                let voters = ring.voters.iter().copied().filter(|voter| *voter != from).collect();
                ring = ring.with_voters(voters);
            }
            None => {}
        }
        for id in self.processes.keys().copied().filter(|id| self.is_participating(*id)).collect::<Vec<_>>() {
            let process = self.processes.get_mut(&id).unwrap();
            process.known_epoch = Some(ring.epoch);
            process.holds_data |= ring.is_ready(Holder { member: id, boot: process.boot });
        }
        self.published_rings.insert(ring.epoch, ring.clone());
        self.ring = Some(ring);
    }

    fn advance_shard(&mut self, mut ring: Ring, id: ShardId) -> Ring {
        let shard = ring.shards[&id].clone();
        if shard.pending_from.is_some() && !self.stalls_handovers {
            ring = self.change_shard(&ring, id, ShardChange::HandoverDone { start: Position::default() }).unwrap();
        }
        let is_alive = |world: &Self, holder: Holder| {
            world.is_participating(holder.member) && world.processes[&holder.member].boot == holder.boot
        };
        if !is_alive(self, shard.primary) {
            let next = shard.in_sync.iter().map(|(member, boot)| Holder { member: *member, boot: *boot });
            if let Some(to) = next.into_iter().find(|holder| *holder != shard.primary && is_alive(self, *holder)) {
                ring = self.change_shard(&ring, id, ShardChange::Failover { to, drop_former: true }).unwrap();
                return ring;
            }
            if let Some(recovered) = self.recover_from_disk(&ring, id) {
                return recovered;
            }
            let survivors =
                ring.members_of(id).map(|(member, _)| member).filter(|member| self.is_participating(*member));
            let mut survivors = survivors.map(|member| Holder { member, boot: self.processes[&member].boot });
            let change = match ring.settings.on_data_loss {
                OnDataLoss::Wait => None,
                OnDataLoss::StartEmpty => survivors.next().map(|on| ShardChange::StartEmpty { on }),
                OnDataLoss::ResumeStale => {
                    survivors.find(|on| self.processes[&on.member].holds_data).map(|on| ShardChange::Resume { on })
                }
            };
            drop(survivors);
            if let Some(change) = change {
                ring = self.change_shard(&ring, id, change).unwrap_or(ring);
            }
            return ring;
        }
        for (member, boot) in ring.shards[&id].in_sync.clone() {
            let copy = Holder { member, boot };
            if !is_alive(self, copy) && copy != ring.shards[&id].primary {
                ring = self.change_shard(&ring, id, ShardChange::Remove(copy)).unwrap();
            }
        }
        for (member, _) in ring.clone().members_of(id) {
            let Some(process) = self.processes.get(&member).cloned() else { continue };
            let copy = Holder { member, boot: process.boot };
            let is_announced = ring.members[&member].boot() == Some(process.boot);
            if !self.is_participating(member)
                || !is_announced
                || ring.shards[&id].has_in_sync(copy)
                || ring.is_superseded(copy)
            {
                continue;
            }
            if self.is_blocked_by_disk(member) || self.is_sync_blocked(&ring) {
                continue;
            }
            self.processes.get_mut(&member).unwrap().synced_turns += 1;
            if process.synced_turns >= SYNC_TURNS {
                if ring.shards[&id].in_sync.contains_key(&member) {
                    let former = Holder { member, boot: ring.shards[&id].in_sync[&member] };
                    ring = self.change_shard(&ring, id, ShardChange::Remove(former)).unwrap();
                }
                ring = self.change_shard(&ring, id, ShardChange::Add(copy)).unwrap();
            }
        }
        ring
    }

    pub(super) fn is_sync_blocked(&self, ring: &Ring) -> bool {
        self.blocks_syncs.is_some_and(|member| ring.is_primary(member))
    }

    pub(super) fn change_shard(&mut self, ring: &Ring, id: ShardId, change: ShardChange) -> Result<Ring, Rejection> {
        let ring = ring.apply_at(&Command::on_shard(ring, id, change).unwrap(), Some(1_800_000_000_000))?;
        self.count_copies(&ring);
        Ok(ring)
    }

    pub(super) fn has_quorum(&self, ring: &Ring) -> bool {
        ring.voters.iter().filter(|voter| self.is_voter_alive(**voter)).count() * 2 > ring.voters.len()
    }

    pub(super) fn is_voter_alive(&self, voter: VoterId) -> bool {
        self.processes.iter().any(|(id, process)| process.voter == voter && self.is_participating(*id))
    }
}
