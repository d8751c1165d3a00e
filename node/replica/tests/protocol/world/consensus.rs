//! A simplified consensus, the lifecycle of processes, and operator actions.

use std::sync::Arc;

use ringmaster_replica::*;
use ringmaster_ring::*;

use super::data::{Data, Entry, Region, regions_in};
use super::{MS, Packet, SHARD, TICK, World};
use crate::protocol::ledger::Writes;

pub(super) fn held_of(log: &[Entry]) -> HeldLog {
    let mut history = History::new();
    for (n, entry) in log.iter().enumerate() {
        if history.last_epoch() < entry.epoch {
            history.begin(entry.epoch, Seq(n as u64 + 1));
        }
    }
    HeldLog { history, end: Seq(log.len() as u64) }
}

impl World {
    /// Applies a command to the ring as if the leader had just proposed it. Returns whether the ring accepted it.
    pub fn commit(&mut self, command: &Command) -> bool {
        let Ok(next) = self.ring().apply(command) else { return false };
        if let Command::Shard {
            shard,
            change: change @ (ShardChange::StartEmpty { .. } | ShardChange::Recover { .. }),
            ..
        } = command
            && !self.modes.is_empty()
        {
            self.recoveries += usize::from(matches!(change, ShardChange::Recover { .. }));
            self.check_recovery(*shard, &next);
        }
        if let Command::Shard { shard, change: ShardChange::StartEmpty { .. }, .. } = command {
            self.lose_everything(*shard);
        }
        self.log_trace(|| format!("      commit {command:?}"));
        self.rings.push(Arc::new(next));
        self.update_owners();
        let index = self.rings.len() - 1;
        if let Some(leader) = self.leader {
            let delay = self.rng.below(3) * 200_000;
            self.local(leader, delay, Packet::LeadRing { index });
        }
        for to in 0..self.nodes.len() {
            let from = self.leader.unwrap_or(to);
            self.send(from, to, Packet::Learn { index });
        }
        true
    }

    /// Commits a change to the first shard.
    pub fn change(&mut self, change: ShardChange) -> bool {
        self.change_of(SHARD, change)
    }

    pub fn change_of(&mut self, shard: ShardId, change: ShardChange) -> bool {
        let command = Command::on_shard(self.ring(), shard, change).unwrap();
        self.commit(&command)
    }

    /// Records that a shard starts empty, and checks that no in-sync process is left.
    pub(super) fn lose_everything(&mut self, id: ShardId) {
        let shard = self.ring().shards[&id].clone();
        let left = shard.in_sync.iter().find(|(member, boot)| {
            let node = &self.nodes[member.0 as usize];
            node.alive && node.boot == **boot && !self.forgotten.contains(&Holder { member: **member, boot: **boot })
        });
        if let Some((member, _)) = left {
            let what = format!("started empty while the in-sync copy {member} is there");
            return self.fail(what);
        }
        self.losses += 1;
        for region in regions_in(&shard.slots) {
            self.ledger.lose(&self.writes_in(region));
        }
        for node in &mut self.nodes {
            node.pending.retain(|pending| pending.wrote.is_some());
        }
    }

    /// Every write that was executed in a region.
    pub(super) fn writes_in(&self, region: Region) -> Writes {
        let mut executed = Writes::NONE;
        (0..self.writes[region]).for_each(|nth| executed.insert(super::clients::number_of(region, nth)));
        executed
    }

    /// Makes `index` the leader. The former leader learns of it after a delay, and the other members at once.
    pub fn set_leader(&mut self, index: usize) {
        if let Some(former) = self.leader.filter(|former| *former != index && self.notifies_deposed) {
            let delay = self.rng.between(1, 300) * MS;
            self.local(former, delay, Packet::NotLeading);
        }
        self.leadership += 1;
        self.leader = Some(index);
        let leadership = self.leadership;
        self.believed_leader.fill(Some(index));
        let delay = self.delay() + self.leading_delay;
        self.local(index, delay, Packet::Leading { leadership });
    }

    pub fn no_leader(&mut self) {
        if let Some(former) = self.leader.take() {
            let delay = self.rng.between(1, 300) * MS;
            self.local(former, delay, Packet::NotLeading);
        }
        self.leadership += 1;
    }

    /// Pauses a process for `ms`. Packets that arrive meanwhile are delivered afterwards, in order. To keep that order,
    /// a pause is never shortened.
    pub fn pause(&mut self, index: usize, ms: u64) {
        let node = &mut self.nodes[index];
        node.paused_until = node.paused_until.max(self.now + ms * MS);
    }

    /// Declares a process gone although it keeps running, as after its pod was force-deleted.
    pub fn forget(&mut self, index: usize) {
        self.forgotten.insert(self.holder(index));
        assert!(self.commit(&Command::Gone(self.holder(index))));
    }

    /// Kills a process: its connections break.
    pub fn crash(&mut self, index: usize, keeps_disk: bool, back_after: Option<u64>) {
        self.log_trace(|| format!("      crash {index}"));
        self.break_streams_of(index);
        self.stop(index, keeps_disk, back_after);
    }

    /// Powers off a machine. No peer is notified, and its connections go silent.
    pub fn power_off(&mut self, index: usize, back_after: u64) {
        self.log_trace(|| format!("      power off {index}"));
        self.stop(index, false, Some(back_after));
    }

    fn stop(&mut self, index: usize, keeps_disk: bool, back_after: Option<u64>) {
        self.leave_volume(index);
        let node = &mut self.nodes[index];
        node.alive = false;
        node.out.clear();
        node.exports.clear();
        node.imports.clear();
        node.shares = None;
        node.pending.clear();
        node.records.clear();
        node.scan_allowed = None;
        node.scan_waiting = None;
        if !keeps_disk {
            node.log.clear();
            node.data = Data::EMPTY;
            node.kept_after = 0;
        }
        if self.leader == Some(index) {
            self.no_leader();
        }
        if let Some(delay) = back_after {
            self.local(index, delay, Packet::Restart);
        }
    }

    pub(super) fn boot_again(&mut self, index: usize) {
        if self.nodes[index].alive {
            return;
        }
        let boot = BootId(self.nodes[index].boot.0 + 1);
        let held = held_of(&self.nodes[index].log);
        let replica = self.replica(index, self.nodes[index].shard, boot, held);
        let node = &mut self.nodes[index];
        node.alive = true;
        node.boot = boot;
        node.replica = replica;
        node.gate = Gate::default();
        node.lead = LeaderCore::default();
        node.announced_at = 0;
        node.paused_until = 0;
        self.begin_to_load(index);
        self.log_trace(|| format!("      restarted {index} as {boot:?}"));
        if let Some(leader) = self.leader {
            let newest = self.rings.len() - 1;
            self.send(leader, index, Packet::Learn { index: newest });
        }
        self.local(index, TICK, Packet::Tick);
    }

    /// Resends the newest ring to every member.
    pub fn gossip(&mut self) {
        let newest = self.rings.len() - 1;
        if let Some(leader) = self.leader {
            self.local(leader, 0, Packet::LeadRing { index: newest });
            for to in 0..self.nodes.len() {
                self.send(leader, to, Packet::Learn { index: newest });
            }
        }
    }

    /// Creates a new member of the first shard, as the operator would.
    pub fn reserve(&mut self) -> Option<usize> {
        self.reserve_for(SHARD)
    }

    pub fn reserve_for(&mut self, shard: ShardId) -> Option<usize> {
        let if_next_serial = self.ring().next_serial;
        let wanted =
            ReserveMember { if_next_serial, shard: Some(shard), template: String::new(), replaces: None, reason: None };
        if !self.commit(&Command::ReserveMember(wanted)) {
            return None;
        }
        self.add_node(Some(shard));
        Some(self.nodes.len() - 1)
    }

    pub fn retire(&mut self, index: usize) -> bool {
        let member = MemberId(index as u32);
        let Some(if_version) = self.ring().members.get(&member).map(|m| m.version) else { return false };
        self.commit(&Command::Retire { member, if_version })
    }

    pub fn holder(&self, index: usize) -> Holder {
        Holder { member: MemberId(index as u32), boot: self.nodes[index].boot }
    }

    /// Trims a member's log to its last `keep` records.
    pub fn trim(&mut self, index: usize, keep: u64) {
        let node = &mut self.nodes[index];
        node.kept_after = node.kept_after.max((node.log.len() as u64).saturating_sub(keep));
    }
}
