//! Injects a scenario's faults and planned changes into the current members, and ends each fault when its time is up.

use std::io::ErrorKind;

use rand::Rng;
use rand::seq::{IteratorRandom, SliceRandom};
use ringmaster_cluster::consensus::Leadership;
use ringmaster_engine::SlotState;
use ringmaster_ring::{BootId, Command, FeatureLevel, Holder, MemberId, Ring, ShardChange, ShardId};

use crate::kubernetes::Kubernetes;
use crate::net::HostId;
use crate::operator::OPERATOR_HOST;
use crate::outages::running;
use crate::process::{Machine, Process};
use crate::scenario::{Disks, Fault, Moment, Target, Weather, parts};
use crate::world::{CLIENTS_HOST, HEAL_LIMIT_MS, World};

/// How much longer an orphaned process keeps running while the ring needs its vote.
const REPRIEVE_MS: u64 = 100;

/// The action that ends a fault.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ending {
    /// Restarts the process on its disk.
    Start {
        member: MemberId,
    },
    /// Removes the pod of a machine that is permanently down, as Kubernetes' garbage collection would.
    PodIsCollected {
        member: MemberId,
    },
    GoOn {
        member: MemberId,
        holder: Holder,
    },
    HealLinks,
    /// Powers off a machine whose pod was force-deleted.
    LeftBehindEnds {
        host: HostId,
    },
}

impl World {
    pub(crate) fn endure(&mut self) -> std::io::Result<()> {
        let mut began_ms = self.now_ms;
        let faults = std::mem::take(&mut self.scenario.faults);
        for (at_ms, fault) in faults {
            let pause_ms = (began_ms + at_ms).saturating_sub(self.now_ms);
            self.run_until(pause_ms, true, |_| false)?;
            // Let shards regain their copies before the next fault. Not in runs with volumes, which may be in the
            // middle of a power cut.
            if self.scenario.weather == Weather::Showers
                && self.scenario.sync.is_none()
                && !self.run_until(HEAL_LIMIT_MS, true, |world| world.has_every_copy())?
            {
                self.fail("a shard does not get its copies back");
            }
            if self.is_broken() {
                return Ok(());
            }
            if let Fault::Await { moment, for_ms } = fault {
                self.wait_for(moment, for_ms)?;
                // Later faults keep their offsets, counted from the milestone.
                began_ms = self.now_ms.saturating_sub(at_ms);
            } else if let Fault::Expect { what, ms } = fault {
                self.expect(what, ms)?;
                began_ms = self.now_ms.saturating_sub(at_ms);
            } else {
                self.inflict(fault);
            }
        }
        let rest_ms = (began_ms + self.scenario.lasts_ms).saturating_sub(self.now_ms);
        self.run_until(rest_ms, true, |_| false)?;
        Ok(())
    }

    fn wait_for(&mut self, moment: Moment, for_ms: u64) -> std::io::Result<()> {
        let Some(before) = self.checks.newest().cloned() else { return Ok(()) };
        let until_ms = self.now_ms + for_ms;
        while self.now_ms < until_ms && !self.is_broken() && !self.has_come(moment, &before) {
            self.step(true)?;
        }
        self.trace.line(format_args!("{moment:?}: {}", if self.now_ms < until_ms { "now" } else { "not yet" }));
        Ok(())
    }

    /// Whether the milestone has been reached. `before` is the ring at the start of the wait.
    fn has_come(&self, moment: Moment, before: &Ring) -> bool {
        let Some(ring) = self.checks.newest() else { return false };
        let owner = |ring: &Ring, part: u16| {
            let first = parts().get(usize::from(part))?.first;
            ring.shard_of_slot(first).map(|(id, shard)| (id, shard.primary))
        };
        let destination = |part: u16| {
            let member = self.find_in(ring, Target::Destination { part, is_replica: false })?;
            let process = self.machines.get(&member)?.process.as_ref()?;
            Some((process.engine(), *parts().get(usize::from(part))?))
        };
        match moment {
            Moment::Whole => self.has_every_copy(),
            Moment::Taking { part } => {
                destination(part).is_some_and(|(engine, slots)| engine.slots().of(slots.first) == SlotState::Parked)
            }
            Moment::Emptied { part } => destination(part).is_some_and(|(engine, slots)| {
                engine.imports().iter().any(|import| import.slots == slots && import.slots_done == 0)
            }),
            Moment::Taken { part } => owner(ring, part).map(|(id, _)| id) != owner(before, part).map(|(id, _)| id),
            Moment::FailedOver { part } => owner(ring, part) != owner(before, part),
        }
    }

    /// Whether every shard has all its copies in sync, and their processes are alive.
    fn has_every_copy(&self) -> bool {
        let lives = |member: &MemberId, boot: &BootId| {
            let process = self.machines.get(member).and_then(|machine| machine.process.as_ref());
            process.is_some_and(|process| process.holder.boot == *boot)
        };
        self.checks.newest().is_some_and(|ring| {
            let wanted = usize::from(ring.settings.copies);
            ring.shards
                .values()
                .all(|shard| shard.in_sync.iter().filter(|(id, boot)| lives(id, boot)).count() >= wanted)
        })
    }

    fn inflict(&mut self, fault: Fault) {
        self.faults += 1;
        self.trace.line(format_args!("{fault:?}"));
        match fault {
            Fault::Kill { target, back_after_ms, loses_disk } => {
                let Some(member) = self.find(target) else { return };
                let loses_disk = loses_disk && self.may_lose_disk(member);
                if let Some(machine) = self.machines.get_mut(&member).filter(|machine| machine.process.is_some()) {
                    self.trace.line(format_args!("kill {member}"));
                    machine.kill(&self.net);
                    if loses_disk {
                        // The pod is force-deleted, and its replacement starts on another machine with an empty disk.
                        self.remove_machine(member);
                        self.kubernetes.lose_pod(member);
                    } else {
                        self.end_later(back_after_ms, Ending::Start { member });
                    }
                }
            }
            Fault::PowerOff { target, back_after_ms, loses_disk } => {
                let Some(member) = self.find(target) else { return };
                let loses_disk = loses_disk && self.may_lose_disk(member);
                if let Some(machine) = self.machines.get_mut(&member).filter(|machine| machine.process.is_some()) {
                    self.trace.line(format_args!("power off {member}"));
                    machine.power_off(&self.net);
                    if loses_disk {
                        machine.lose_disk();
                        self.end_later(back_after_ms, Ending::PodIsCollected { member });
                    } else {
                        self.end_later(back_after_ms, Ending::Start { member });
                    }
                }
            }
            Fault::PowerCut { back_after_ms, disks } => self.cut_power(back_after_ms, disks),
            Fault::DiskFails { target, after_calls, calls, is_full } => {
                let volume = self.find(target).and_then(|member| self.machines.get(&member)?.volume.as_ref());
                let kind = if is_full { ErrorKind::StorageFull } else { ErrorKind::Other };
                if let Some(volume) = volume {
                    volume.files.fail_after(after_calls, ringmaster_store::Fault::Error(kind, calls));
                }
            }
            Fault::DisksEnd { within_calls } => {
                for volume in self.machines.values().filter_map(|machine| machine.volume.as_ref()) {
                    volume.files.fail_after(self.random.gen_range(0..within_calls), ringmaster_store::Fault::Crash);
                }
            }
            Fault::LeaveBehind { target, for_ms, is_cut_off } => {
                let Some(member) = self.find(target) else { return };
                self.leave_behind(member, for_ms, is_cut_off);
            }
            Fault::Stop { target, for_ms } => {
                let Some(member) = self.find(target) else { return };
                self.stop(member, for_ms);
            }
            Fault::StopVoters { for_ms } => self.stop_voters(for_ms),
            Fault::LeaveShardBehind { for_ms } => self.leave_shard_behind(for_ms),
            Fault::TerminateAll => self.machines.values().filter_map(running).for_each(Process::ask_to_end),
            Fault::RecreatePods => self.recreate_pods(),
            Fault::Isolate { target, for_ms, from_clients_too } => {
                let Some((member, host)) = self.find_host(target) else { return };
                self.trace.line(format_args!("isolate {member}"));
                self.isolate(host, from_clients_too);
                self.end_later(for_ms, Ending::HealLinks);
            }
            Fault::Split { sides, for_ms } => {
                let hosts: Vec<HostId> = self.machines.values().map(|machine| machine.host).collect();
                let side = |index: usize| (sides >> (index % 64)) & 1;
                for (index, host) in hosts.iter().enumerate() {
                    let others = hosts.iter().enumerate().filter(|(other, _)| side(*other) != side(index));
                    others.for_each(|(_, other)| self.net.cut(*host, *other));
                }
                self.end_later(for_ms, Ending::HealLinks);
            }
            Fault::CutOneWay { from, to, for_ms } => {
                let (Some((from, here)), Some((to, there))) = (self.find_host(from), self.find_host(to)) else {
                    return;
                };
                self.trace.line(format_args!("cut {from} to {to}"));
                self.net.cut(here, there);
                self.end_later(for_ms, Ending::HealLinks);
            }
            Fault::Delay { from, to, ms, for_ms } => {
                let (Some((from, here)), Some((to, there))) = (self.find_host(from), self.find_host(to)) else {
                    return;
                };
                self.trace.line(format_args!("delay {from} to {to}"));
                self.net.delay(here, there, ms);
                self.end_later(for_ms, Ending::HealLinks);
            }
            Fault::BreakConnections { one, other } => {
                let (Some((one, here)), Some((other, there))) = (self.find_host(one), self.find_host(other)) else {
                    return;
                };
                self.trace.line(format_args!("break the connections between {one} and {other}"));
                self.net.break_connections(here, there);
            }
            Fault::ShutIn { target, for_ms } => {
                let Some((member, host)) = self.find_host(target) else { return };
                self.trace.line(format_args!("shut in {member}"));
                self.net.shut_in(host);
                self.end_later(for_ms, Ending::HealLinks);
            }
            Fault::ForgetLog { target } => {
                let Some(member) = self.find(target) else { return };
                if let Some(process) = self.machines.get(&member).and_then(|machine| machine.process.as_ref()) {
                    let log = process.engine().log();
                    log.reset(log.end());
                }
            }
            Fault::OperatorPauses { for_ms } => {
                let until_ms = self.now_ms + for_ms;
                self.operators.iter_mut().for_each(|operator| operator.pause_until(until_ms));
            }
            Fault::LinksHeal => self.net.heal(),
            // `run_faults` handles these, because they advance time.
            Fault::Await { .. } | Fault::Expect { .. } => {}
            Fault::Cordon { target } => {
                let Some(member) = self.find(target) else { return };
                let Some(node) = self.kubernetes.node_of(member).map(str::to_owned) else { return };
                self.trace.line(format_args!("cordon {node}, where {member} is"));
                self.kubernetes.cordon(&node);
            }
            Fault::Uncordon => self.kubernetes.uncordon_oldest(),
            Fault::DeletePod { target } => {
                let Some(member) = self.find(target) else { return };
                self.trace.line(format_args!("delete the pod of {member}"));
                self.kubernetes.delete_pod(member, Kubernetes::timestamp(self.now_ms));
            }
            Fault::Roll { image } => {
                let level = self.checks.newest().map(|ring| ring.feature_level);
                if image > 0 || level == Some(FeatureLevel::FIRST) {
                    self.kubernetes.roll(image);
                }
            }
            Fault::Handover { from } => {
                let Some(member) = self.find(from) else { return };
                self.hand_over(member);
            }
            Fault::MoveSlots { part } => self.move_slots(part),
            Fault::Scale { shards } => self.kubernetes.change_spec(|spec| spec.shards = i32::from(shards)),
            Fault::AbortMove { part } => {
                if let Some(slots) = parts().get(usize::from(part)).copied() {
                    self.propose(Command::AbortMove { slots });
                }
            }
        }
    }

    /// Cuts the links between this host and all other members, in both directions.
    fn isolate(&self, host: HostId, from_clients_too: bool) {
        let mut others: Vec<HostId> = self.machines.values().map(|machine| machine.host).collect();
        if from_clients_too {
            others.extend([CLIENTS_HOST, OPERATOR_HOST]);
        }
        for other in others.into_iter().filter(|other| *other != host) {
            self.net.cut(host, other);
            self.net.cut(other, host);
        }
    }

    fn cut_power(&mut self, back_after_ms: u64, disks: Disks) {
        let votes = |machine: &&Machine| {
            let ring = self.checks.newest();
            machine.voter.is_some_and(|voter| ring.is_some_and(|ring| ring.voters.contains(&voter)))
        };
        let survivor = match disks {
            Disks::FoundersKept => self.kubernetes.birth.map(|birth| birth.founder),
            Disks::MostLost => {
                let voters: Vec<MemberId> =
                    self.machines.values().filter(votes).map(|machine| machine.member).collect();
                voters.choose(&mut self.random).copied()
            }
            Disks::Kept | Disks::AllLost => None,
        };
        for member in self.machines.keys().copied().collect::<Vec<_>>() {
            let host = self.new_host();
            let Some(machine) = self.machines.get_mut(&member) else { continue };
            machine.power_off(&self.net);
            machine.host = host;
            let ending = match disks {
                Disks::AllLost => Ending::PodIsCollected { member },
                Disks::MostLost | Disks::FoundersKept if Some(member) != survivor => Ending::PodIsCollected { member },
                Disks::MostLost | Disks::FoundersKept | Disks::Kept => Ending::Start { member },
            };
            if matches!(ending, Ending::PodIsCollected { .. }) {
                machine.lose_disk();
            }
            self.end_later(back_after_ms, ending);
        }
        self.was_cut = true;
        self.publish_members();
    }

    /// Force-deletes a running pod, if the ring can survive losing its disk. The pod is replaced at once.
    fn leave_behind(&mut self, member: MemberId, for_ms: u64, is_cut_off: bool) {
        let runs = self.machines.get(&member).is_some_and(|machine| machine.process.is_some());
        if runs && self.may_lose_disk(member) {
            self.forget_machine(member, for_ms, is_cut_off);
        }
    }

    pub(crate) fn forget_machine(&mut self, member: MemberId, for_ms: u64, is_cut_off: bool) {
        let Some(machine) = self.machines.remove(&member) else { return };
        self.trace.line(format_args!("leave the process of {member} behind"));
        if is_cut_off {
            self.isolate(machine.host, false);
            self.end_later(for_ms, Ending::HealLinks);
        }
        self.end_later(for_ms, Ending::LeftBehindEnds { host: machine.host });
        self.left_behind.push(machine);
        self.kubernetes.lose_pod(member);
        self.publish_members();
    }

    /// Proposes a handover from this primary to a random in-sync replica.
    fn hand_over(&mut self, from: MemberId) {
        let Some(ring) = self.checks.newest().cloned() else { return };
        let Some((id, shard)) = ring.shards.iter().find(|(_, shard)| shard.primary.member == from) else { return };
        let replicas: Vec<Holder> = shard
            .in_sync
            .iter()
            .map(|(member, boot)| Holder { member: *member, boot: *boot })
            .filter(|replica| replica.member != shard.primary.member)
            .collect();
        if let Some(to) = replicas.choose(&mut self.random).copied() {
            let command = Command::on_shard(&ring, *id, ShardChange::Handover { to });
            command.into_iter().for_each(|command| self.propose(command));
        }
    }

    /// Proposes to migrate a slot range to another shard.
    fn move_slots(&mut self, part: u16) {
        let Some(ring) = self.checks.newest().cloned() else { return };
        let Some(slots) = parts().get(usize::from(part)).copied() else { return };
        let Some((from, _)) = ring.shard_of_slot(slots.first) else { return };
        let under_way = ring.moves.iter().find(|other| other.slots == slots).map(|other| other.to);
        let others = ring.shards.keys().copied().filter(|shard| *shard != from);
        if let Some(to) = under_way.or_else(|| others.choose(&mut self.random)) {
            self.propose(Command::MoveSlots { slots, from, to });
        }
    }

    /// Resolves a fault's target to a member.
    fn find(&self, target: Target) -> Option<MemberId> {
        self.find_in(self.checks.newest()?, target)
    }

    fn find_in(&self, ring: &Ring, target: Target) -> Option<MemberId> {
        let member_of = |shard: ShardId, is_replica: bool| {
            let shard = ring.shards.get(&shard)?;
            let primary = shard.primary.member;
            if is_replica { shard.in_sync.keys().copied().find(|member| *member != primary) } else { Some(primary) }
        };
        let owner = |part: u16| {
            let slots = *parts().get(usize::from(part))?;
            Some((slots, ring.shard_of_slot(slots.first)?.0))
        };
        let found = match target {
            Target::Primary { shard } => member_of(ShardId(shard), false)?,
            Target::Replica { shard } => member_of(ShardId(shard), true)?,
            Target::Source { part, is_replica } => member_of(owner(part)?.1, is_replica)?,
            Target::Destination { part, is_replica } => {
                let (slots, from) = owner(part)?;
                let wanted = ring.moves.iter().find(|wanted| wanted.slots == slots).map(|wanted| wanted.to);
                member_of(wanted.or_else(|| ring.shards.keys().copied().find(|id| *id != from))?, is_replica)?
            }
            Target::RingLeader => self.ring_leader()?,
            Target::Any(number) => {
                let count = u32::try_from(self.machines.len()).ok()?;
                *self.machines.keys().nth(number.checked_rem(count)? as usize)?
            }
        };
        self.machines.contains_key(&found).then_some(found)
    }

    /// Resolves a fault's target to a member and its host.
    fn find_host(&self, target: Target) -> Option<(MemberId, HostId)> {
        let member = self.find(target)?;
        Some((member, self.machines.get(&member)?.host))
    }

    fn ring_leader(&self) -> Option<MemberId> {
        let leads = |machine: &&Machine| {
            let control = machine.process.as_ref().and_then(Process::control);
            control.is_some_and(|control| matches!(control.consensus().leadership(), Leadership::Leading { .. }))
        };
        self.machines.values().find(leads).map(|machine| machine.member)
    }

    pub(crate) fn end_later(&mut self, after_ms: u64, ending: Ending) {
        self.endings.insert((self.now_ms + after_ms, self.next_ending), ending);
        self.next_ending += 1;
    }

    pub(crate) fn end_faults(&mut self) -> std::io::Result<()> {
        while let Some(entry) = self.endings.first_entry() {
            if entry.key().0 > self.now_ms {
                break;
            }
            let ending = entry.remove();
            self.end_fault(ending)?;
        }
        Ok(())
    }

    fn end_fault(&mut self, ending: Ending) -> std::io::Result<()> {
        match ending {
            Ending::Start { member } => {
                let machine = self.machines.get(&member);
                if machine.is_some_and(|machine| machine.process.is_none() && !machine.is_lost) {
                    self.kubernetes.note_restart(member);
                    self.start(member)?;
                }
            }
            Ending::PodIsCollected { member } => {
                // Skip this if the pod was already removed, and its replacement is on another machine.
                if self.machines.get(&member).is_some_and(|machine| machine.is_down) {
                    self.trace.line(format_args!("the pod of {member} is collected"));
                    self.remove_machine(member);
                    self.kubernetes.lose_pod(member);
                }
            }
            Ending::GoOn { member, holder } => {
                let process = self.machines.get_mut(&member).and_then(|machine| machine.process.as_mut());
                if let Some(process) = process.filter(|process| process.holder == holder) {
                    self.trace.line(format_args!("go on {member}"));
                    process.go_on();
                }
            }
            Ending::HealLinks => {
                self.trace.line(format_args!("links heal"));
                self.net.heal();
            }
            Ending::LeftBehindEnds { host } => {
                if self.left_behind.iter().any(|machine| machine.host == host && self.may_decide_majority(machine)) {
                    self.end_later(REPRIEVE_MS, ending);
                } else if let Some(index) = self.left_behind.iter().position(|machine| machine.host == host) {
                    self.left_behind.remove(index).power_off(&self.net);
                }
            }
        }
        Ok(())
    }

    /// Ends every fault at once.
    pub(crate) fn clear_up(&mut self) -> std::io::Result<()> {
        self.trace.line(format_args!("the weather clears"));
        for ending in std::mem::take(&mut self.endings).into_values() {
            self.end_fault(ending)?;
        }
        self.net.heal();
        if self.scenario.starts_old {
            self.kubernetes.roll(1);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plot::Plot;
    use crate::world::Options;

    fn world() -> World {
        World::new(&Options { plot: Some(Plot::PrimariesLeftBehind), ..Options::of_seed(2) }).unwrap()
    }

    fn reach(world: &mut World, what: &str, is_so: impl Fn(&World, &Ring) -> bool) {
        let done = |world: &mut World| world.checks.newest().is_some_and(|ring| is_so(world, ring));
        assert!(world.run_until(HEAL_LIMIT_MS, true, done).unwrap(), "never {what}: {:?}", world.checks.violations());
    }

    fn is_in_sync(world: &World, ring: &Ring, member: MemberId) -> bool {
        let process = world.machines.get(&member).and_then(|machine| machine.process.as_ref());
        process.is_some_and(|process| ring.is_ready(process.holder))
    }

    /// Force-deletes a member's pod while a process is starting in it. That process resumes only once the new pod is in
    /// sync. Returns the member, and the boot of that late process.
    fn with_late_process() -> (World, MemberId, BootId) {
        let mut world = world();
        assert!(world.form().unwrap());
        reach(&mut world, "three voters", |world, _| world.machines.keys().all(|id| world.may_lose_disk(*id)));
        let member = world.find(Target::Replica { shard: 0 }).unwrap();
        world.machines.get_mut(&member).unwrap().kill(&world.net);
        world.start(member).unwrap();
        world.forget_machine(member, 10 * HEAL_LIMIT_MS, false);
        let late = world.left_behind[0].process.as_mut().unwrap();
        late.stop();
        let boot = late.holder.boot;
        reach(&mut world, "the next pod in sync", |world, ring| is_in_sync(world, ring, member));
        world.left_behind[0].process.as_mut().unwrap().go_on();
        (world, member, boot)
    }

    #[test]
    fn a_process_in_a_deleted_pod_does_not_displace_a_copy_that_answers() {
        let (mut world, member, _) = with_late_process();
        let is_displaced = |world: &mut World| !is_in_sync(world, world.checks.newest().unwrap(), member);
        assert!(!world.run_until(3_000, true, is_displaced).unwrap());
    }

    #[test]
    fn a_member_comes_back_after_a_process_in_its_deleted_pod_announced_itself_last() {
        let (mut world, member, boot) = with_late_process();
        world.machines.get_mut(&member).unwrap().process.as_mut().unwrap().stop();
        reach(&mut world, "announced late", |_, ring| ring.members[&member].boot() == Some(boot));
        world.machines.get_mut(&member).unwrap().process.as_mut().unwrap().go_on();
        world.clear_up().unwrap();
        reach(&mut world, "in sync again", |world, ring| is_in_sync(world, ring, member));
    }

    #[test]
    fn what_was_left_behind_outlives_a_ring_of_two_voters() {
        let mut world = world();
        reach(&mut world, "two voters", |_, ring| ring.voters.len() == 2);
        let ring = world.checks.newest().unwrap();
        let voters = ring.voters.iter().map(|voter| ring.member_of_voter(*voter).unwrap().0);
        let second = voters.max().unwrap();
        world.forget_machine(second, 0, false);
        reach(&mut world, "switched off", |world, _| world.left_behind.is_empty());
        assert!(!world.is_ring_lost());
    }
}
