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
use crate::outages::running_process;
use crate::process::{Machine, Process};
use crate::scenario::{DiskLoss, Fault, FaultProfile, Milestone, Target, slot_ranges};
use crate::world::{CLIENTS_HOST, RECOVERY_TIMEOUT_MS, World};

/// How much longer the process of a force-deleted pod keeps running while the ring needs its vote.
const ORPHAN_GRACE_MS: u64 = 100;

/// The action that ends a fault.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FaultEnd {
    /// Restarts the process on its disk.
    Restart {
        member: MemberId,
    },
    /// Removes the pod of a machine that is permanently down, as Kubernetes' garbage collection would.
    RemovePod {
        member: MemberId,
    },
    Resume {
        member: MemberId,
        holder: Holder,
    },
    HealLinks,
    /// Powers off a machine whose pod was force-deleted.
    PowerOffOrphan {
        host: HostId,
    },
}

impl World {
    pub(crate) fn run_faults(&mut self) -> std::io::Result<()> {
        let mut began_ms = self.now_ms;
        let faults = std::mem::take(&mut self.scenario.faults);
        for (at_ms, fault) in faults {
            let pause_ms = (began_ms + at_ms).saturating_sub(self.now_ms);
            self.run_until(pause_ms, true, |_| false)?;
            // Let shards regain their copies before the next fault. Not in runs with volumes, which may be in the
            // middle of a power cut.
            if self.scenario.profile == FaultProfile::Showers
                && self.scenario.sync.is_none()
                && !self.run_until(RECOVERY_TIMEOUT_MS, true, |world| world.has_every_copy())?
            {
                self.fail("a shard does not get its copies back");
            }
            if self.has_failed() {
                return Ok(());
            }
            if let Fault::Await { milestone, for_ms } = fault {
                self.wait_for(milestone, for_ms)?;
                // Later faults keep their offsets, counted from the milestone.
                began_ms = self.now_ms.saturating_sub(at_ms);
            } else if let Fault::Expect { expectation, ms } = fault {
                self.check_expectation(expectation, ms)?;
                began_ms = self.now_ms.saturating_sub(at_ms);
            } else {
                self.inject(fault);
            }
        }
        let remaining_ms = (began_ms + self.scenario.duration_ms).saturating_sub(self.now_ms);
        self.run_until(remaining_ms, true, |_| false)?;
        Ok(())
    }

    fn wait_for(&mut self, milestone: Milestone, for_ms: u64) -> std::io::Result<()> {
        let Some(before) = self.checks.newest().cloned() else { return Ok(()) };
        let until_ms = self.now_ms + for_ms;
        while self.now_ms < until_ms && !self.has_failed() && !self.has_reached(milestone, &before) {
            self.step(true)?;
        }
        self.trace.log(format_args!("{milestone:?}: {}", if self.now_ms < until_ms { "now" } else { "not yet" }));
        Ok(())
    }

    /// Whether the milestone has been reached. `before` is the ring at the start of the wait.
    fn has_reached(&self, milestone: Milestone, before: &Ring) -> bool {
        let Some(ring) = self.checks.newest() else { return false };
        let owner = |ring: &Ring, range: u16| {
            let first = slot_ranges().get(usize::from(range))?.first;
            ring.shard_of_slot(first).map(|(id, shard)| (id, shard.primary))
        };
        let destination = |range: u16| {
            let member = self.find_member_in(ring, Target::Destination { range, is_replica: false })?;
            let process = self.machines.get(&member)?.process.as_ref()?;
            Some((process.engine(), *slot_ranges().get(usize::from(range))?))
        };
        match milestone {
            Milestone::FullyReplicated => self.has_every_copy(),
            Milestone::TakeoverProposed { range } => {
                destination(range).is_some_and(|(engine, slots)| engine.slots().of(slots.first) == SlotState::Parked)
            }
            Milestone::Emptied { range } => destination(range).is_some_and(|(engine, slots)| {
                engine.imports.all().iter().any(|import| import.slots == slots && import.slots_done == 0)
            }),
            Milestone::OwnerChanged { range } => {
                owner(ring, range).map(|(id, _)| id) != owner(before, range).map(|(id, _)| id)
            }
            Milestone::FailedOver { range } => owner(ring, range) != owner(before, range),
        }
    }

    /// Whether every shard has all its copies in sync, and their processes are alive.
    fn has_every_copy(&self) -> bool {
        let is_alive = |member: &MemberId, boot: &BootId| {
            let process = self.machines.get(member).and_then(|machine| machine.process.as_ref());
            process.is_some_and(|process| process.holder.boot == *boot)
        };
        self.checks.newest().is_some_and(|ring| {
            let copies = usize::from(ring.settings.copies);
            ring.shards
                .values()
                .all(|shard| shard.in_sync.iter().filter(|(id, boot)| is_alive(id, boot)).count() >= copies)
        })
    }

    fn inject(&mut self, fault: Fault) {
        self.faults += 1;
        self.trace.log(format_args!("{fault:?}"));
        match fault {
            Fault::Kill { target, back_after_ms, loses_disk } => {
                let Some(member) = self.find_member(target) else { return };
                let loses_disk = loses_disk && self.may_lose_disk(member);
                if let Some(machine) = self.machines.get_mut(&member).filter(|machine| machine.process.is_some()) {
                    self.trace.log(format_args!("kill {member}"));
                    machine.kill(&self.net);
                    if loses_disk {
                        // The pod is force-deleted, and its replacement starts on another machine with an empty disk.
                        self.remove_machine(member);
                        self.kubernetes.lose_pod(member);
                    } else {
                        self.schedule_end(back_after_ms, FaultEnd::Restart { member });
                    }
                }
            }
            Fault::PowerOff { target, back_after_ms, loses_disk } => {
                let Some(member) = self.find_member(target) else { return };
                let loses_disk = loses_disk && self.may_lose_disk(member);
                if let Some(machine) = self.machines.get_mut(&member).filter(|machine| machine.process.is_some()) {
                    self.trace.log(format_args!("power off {member}"));
                    machine.power_off(&self.net);
                    if loses_disk {
                        machine.lose_disk();
                        self.schedule_end(back_after_ms, FaultEnd::RemovePod { member });
                    } else {
                        self.schedule_end(back_after_ms, FaultEnd::Restart { member });
                    }
                }
            }
            Fault::PowerCut { back_after_ms, disks } => self.cut_power(back_after_ms, disks),
            Fault::DiskFails { target, after_calls, calls, is_full } => {
                let volume = self.find_member(target).and_then(|member| self.machines.get(&member)?.volume.as_ref());
                let kind = if is_full { ErrorKind::StorageFull } else { ErrorKind::Other };
                if let Some(volume) = volume {
                    volume.files.fail_after(after_calls, ringmaster_store::Fault::Error(kind, calls));
                }
            }
            Fault::DisksLosePower { within_calls } => {
                for volume in self.machines.values().filter_map(|machine| machine.volume.as_ref()) {
                    volume.files.fail_after(self.random.gen_range(0..within_calls), ringmaster_store::Fault::Crash);
                }
            }
            Fault::Orphan { target, for_ms, is_cut_off } => {
                let Some(member) = self.find_member(target) else { return };
                self.try_orphan(member, for_ms, is_cut_off);
            }
            Fault::Stop { target, for_ms } => {
                let Some(member) = self.find_member(target) else { return };
                self.stop(member, for_ms);
            }
            Fault::StopVoters { for_ms } => self.stop_voters(for_ms),
            Fault::OrphanShard { for_ms } => self.orphan_shard(for_ms),
            Fault::TerminateAll => self.machines.values().filter_map(running_process).for_each(Process::terminate),
            Fault::RecreatePods => self.recreate_pods(),
            Fault::Isolate { target, for_ms, from_clients_too } => {
                let Some((member, host)) = self.find_host(target) else { return };
                self.trace.log(format_args!("isolate {member}"));
                self.isolate(host, from_clients_too);
                self.schedule_end(for_ms, FaultEnd::HealLinks);
            }
            Fault::Split { sides, for_ms } => {
                let hosts: Vec<HostId> = self.machines.values().map(|machine| machine.host).collect();
                let side = |index: usize| (sides >> (index % 64)) & 1;
                for (index, host) in hosts.iter().enumerate() {
                    let others = hosts.iter().enumerate().filter(|(other, _)| side(*other) != side(index));
                    others.for_each(|(_, other)| self.net.cut(*host, *other));
                }
                self.schedule_end(for_ms, FaultEnd::HealLinks);
            }
            Fault::CutOneWay { from, to, for_ms } => {
                let (Some((from, from_host)), Some((to, to_host))) = (self.find_host(from), self.find_host(to)) else {
                    return;
                };
                self.trace.log(format_args!("cut {from} to {to}"));
                self.net.cut(from_host, to_host);
                self.schedule_end(for_ms, FaultEnd::HealLinks);
            }
            Fault::Delay { from, to, ms, for_ms } => {
                let (Some((from, from_host)), Some((to, to_host))) = (self.find_host(from), self.find_host(to)) else {
                    return;
                };
                self.trace.log(format_args!("delay {from} to {to}"));
                self.net.delay(from_host, to_host, ms);
                self.schedule_end(for_ms, FaultEnd::HealLinks);
            }
            Fault::BreakConnections { one, other } => {
                let (Some((one, from_host)), Some((other, to_host))) = (self.find_host(one), self.find_host(other))
                else {
                    return;
                };
                self.trace.log(format_args!("break the connections between {one} and {other}"));
                self.net.break_connections(from_host, to_host);
            }
            Fault::BlockOutbound { target, for_ms } => {
                let Some((member, host)) = self.find_host(target) else { return };
                self.trace.log(format_args!("shut in {member}"));
                self.net.block_outbound(host);
                self.schedule_end(for_ms, FaultEnd::HealLinks);
            }
            Fault::DropLog { target } => {
                let Some(member) = self.find_member(target) else { return };
                if let Some(process) = self.machines.get(&member).and_then(|machine| machine.process.as_ref()) {
                    let log = process.engine().log();
                    log.reset(log.end());
                }
            }
            Fault::OperatorPauses { for_ms } => {
                let until_ms = self.now_ms + for_ms;
                self.operators.iter_mut().for_each(|operator| operator.pause_until(until_ms));
            }
            Fault::HealLinks => self.net.heal(),
            // `run_faults` handles these, because they advance time.
            Fault::Await { .. } | Fault::Expect { .. } => {}
            Fault::Cordon { target } => {
                let Some(member) = self.find_member(target) else { return };
                let Some(node) = self.kubernetes.node_of(member).map(str::to_owned) else { return };
                self.trace.log(format_args!("cordon {node}, where {member} is"));
                self.kubernetes.cordon(&node);
            }
            Fault::Uncordon => self.kubernetes.uncordon_oldest(),
            Fault::DeletePod { target } => {
                let Some(member) = self.find_member(target) else { return };
                self.trace.log(format_args!("delete the pod of {member}"));
                self.kubernetes.delete_pod(member, Kubernetes::timestamp(self.now_ms));
            }
            Fault::SetImage { image } => {
                let level = self.checks.newest().map(|ring| ring.feature_level);
                if image > 0 || level == Some(FeatureLevel::PREVIOUS_RELEASE) {
                    self.kubernetes.set_image(image);
                }
            }
            Fault::Handover { from } => {
                let Some(member) = self.find_member(from) else { return };
                self.hand_over(member);
            }
            Fault::MoveSlots { range } => self.move_slots(range),
            Fault::Scale { shards } => self.kubernetes.change_spec(|spec| spec.shards = i32::from(shards)),
            Fault::AbortMove { range } => {
                if let Some(slots) = slot_ranges().get(usize::from(range)).copied() {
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

    fn cut_power(&mut self, back_after_ms: u64, disks: DiskLoss) {
        let is_voter = |machine: &&Machine| {
            let ring = self.checks.newest();
            machine.voter.is_some_and(|voter| ring.is_some_and(|ring| ring.voters.contains(&voter)))
        };
        let survivor = match disks {
            DiskLoss::AllButFounderLost => self.kubernetes.bootstrap.map(|bootstrap| bootstrap.founder),
            DiskLoss::MostLost => {
                let voters: Vec<MemberId> =
                    self.machines.values().filter(is_voter).map(|machine| machine.member).collect();
                voters.choose(&mut self.random).copied()
            }
            DiskLoss::NoneLost | DiskLoss::AllLost => None,
        };
        for member in self.machines.keys().copied().collect::<Vec<_>>() {
            let host = self.new_host();
            let Some(machine) = self.machines.get_mut(&member) else { continue };
            machine.power_off(&self.net);
            machine.host = host;
            let fault_end = match disks {
                DiskLoss::AllLost => FaultEnd::RemovePod { member },
                DiskLoss::MostLost | DiskLoss::AllButFounderLost if Some(member) != survivor => {
                    FaultEnd::RemovePod { member }
                }
                DiskLoss::MostLost | DiskLoss::AllButFounderLost | DiskLoss::NoneLost => FaultEnd::Restart { member },
            };
            if matches!(fault_end, FaultEnd::RemovePod { .. }) {
                machine.lose_disk();
            }
            self.schedule_end(back_after_ms, fault_end);
        }
        self.had_power_cut = true;
        self.publish_members();
    }

    /// Force-deletes a running pod, if the ring can survive losing its disk. The pod is replaced at once.
    fn try_orphan(&mut self, member: MemberId, for_ms: u64, is_cut_off: bool) {
        let is_running = self.machines.get(&member).is_some_and(|machine| machine.process.is_some());
        if is_running && self.may_lose_disk(member) {
            self.orphan_machine(member, for_ms, is_cut_off);
        }
    }

    pub(crate) fn orphan_machine(&mut self, member: MemberId, for_ms: u64, is_cut_off: bool) {
        let Some(machine) = self.machines.remove(&member) else { return };
        self.trace.log(format_args!("leave the process of {member} behind"));
        if is_cut_off {
            self.isolate(machine.host, false);
            self.schedule_end(for_ms, FaultEnd::HealLinks);
        }
        self.schedule_end(for_ms, FaultEnd::PowerOffOrphan { host: machine.host });
        self.orphans.push(machine);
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
    fn move_slots(&mut self, range: u16) {
        let Some(ring) = self.checks.newest().cloned() else { return };
        let Some(slots) = slot_ranges().get(usize::from(range)).copied() else { return };
        let Some((from, _)) = ring.shard_of_slot(slots.first) else { return };
        let current_target = ring.moves.iter().find(|other| other.slots == slots).map(|other| other.to);
        let others = ring.shards.keys().copied().filter(|shard| *shard != from);
        if let Some(to) = current_target.or_else(|| others.choose(&mut self.random)) {
            self.propose(Command::MoveSlots { slots, from, to });
        }
    }

    /// Resolves a fault's target to a member.
    fn find_member(&self, target: Target) -> Option<MemberId> {
        self.find_member_in(self.checks.newest()?, target)
    }

    fn find_member_in(&self, ring: &Ring, target: Target) -> Option<MemberId> {
        let member_of = |shard: ShardId, is_replica: bool| {
            let shard = ring.shards.get(&shard)?;
            let primary = shard.primary.member;
            if is_replica { shard.in_sync.keys().copied().find(|member| *member != primary) } else { Some(primary) }
        };
        let owner = |range: u16| {
            let slots = *slot_ranges().get(usize::from(range))?;
            Some((slots, ring.shard_of_slot(slots.first)?.0))
        };
        let found = match target {
            Target::Primary { shard } => member_of(ShardId(shard), false)?,
            Target::Replica { shard } => member_of(ShardId(shard), true)?,
            Target::Source { range, is_replica } => member_of(owner(range)?.1, is_replica)?,
            Target::Destination { range, is_replica } => {
                let (slots, from) = owner(range)?;
                let to = ring.moves.iter().find(|slot_move| slot_move.slots == slots).map(|slot_move| slot_move.to);
                member_of(to.or_else(|| ring.shards.keys().copied().find(|id| *id != from))?, is_replica)?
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
        let member = self.find_member(target)?;
        Some((member, self.machines.get(&member)?.host))
    }

    fn ring_leader(&self) -> Option<MemberId> {
        let is_leader = |machine: &&Machine| {
            let control = machine.process.as_ref().and_then(Process::control);
            control.is_some_and(|control| matches!(control.consensus().leadership(), Leadership::Leading { .. }))
        };
        self.machines.values().find(is_leader).map(|machine| machine.member)
    }

    pub(crate) fn schedule_end(&mut self, after_ms: u64, fault_end: FaultEnd) {
        self.fault_ends.insert((self.now_ms + after_ms, self.next_fault_end), fault_end);
        self.next_fault_end += 1;
    }

    pub(crate) fn end_due_faults(&mut self) -> std::io::Result<()> {
        while let Some(entry) = self.fault_ends.first_entry() {
            if entry.key().0 > self.now_ms {
                break;
            }
            let fault_end = entry.remove();
            self.end_fault(fault_end)?;
        }
        Ok(())
    }

    fn end_fault(&mut self, fault_end: FaultEnd) -> std::io::Result<()> {
        match fault_end {
            FaultEnd::Restart { member } => {
                let machine = self.machines.get(&member);
                if machine.is_some_and(|machine| machine.process.is_none() && !machine.is_lost) {
                    self.kubernetes.record_restart(member);
                    self.start_process(member)?;
                }
            }
            FaultEnd::RemovePod { member } => {
                // Skip this if the pod was already removed, and its replacement is on another machine.
                if self.machines.get(&member).is_some_and(|machine| machine.is_down) {
                    self.trace.log(format_args!("the pod of {member} is collected"));
                    self.remove_machine(member);
                    self.kubernetes.lose_pod(member);
                }
            }
            FaultEnd::Resume { member, holder } => {
                let process = self.machines.get_mut(&member).and_then(|machine| machine.process.as_mut());
                if let Some(process) = process.filter(|process| process.holder == holder) {
                    self.trace.log(format_args!("go on {member}"));
                    process.resume();
                }
            }
            FaultEnd::HealLinks => {
                self.trace.log(format_args!("links heal"));
                self.net.heal();
            }
            FaultEnd::PowerOffOrphan { host } => {
                if self.orphans.iter().any(|machine| machine.host == host && self.may_need_for_majority(machine)) {
                    self.schedule_end(ORPHAN_GRACE_MS, fault_end);
                } else if let Some(index) = self.orphans.iter().position(|machine| machine.host == host) {
                    self.orphans.remove(index).power_off(&self.net);
                }
            }
        }
        Ok(())
    }

    /// Ends every fault at once.
    pub(crate) fn end_all_faults(&mut self) -> std::io::Result<()> {
        self.trace.log(format_args!("the weather clears"));
        for fault_end in std::mem::take(&mut self.fault_ends).into_values() {
            self.end_fault(fault_end)?;
        }
        self.net.heal();
        if self.scenario.starts_old {
            self.kubernetes.set_image(1);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::ScriptedScenario;
    use crate::world::Options;

    fn world() -> World {
        World::new(&Options { scripted: Some(ScriptedScenario::PrimariesLeftBehind), ..Options::of_seed(2) }).unwrap()
    }

    fn run_to(world: &mut World, expectation: &str, condition: impl Fn(&World, &Ring) -> bool) {
        let done = |world: &mut World| world.checks.newest().is_some_and(|ring| condition(world, ring));
        assert!(
            world.run_until(RECOVERY_TIMEOUT_MS, true, done).unwrap(),
            "never {expectation}: {:?}",
            world.checks.violations()
        );
    }

    fn is_in_sync(world: &World, ring: &Ring, member: MemberId) -> bool {
        let process = world.machines.get(&member).and_then(|machine| machine.process.as_ref());
        process.is_some_and(|process| ring.is_ready(process.holder))
    }

    /// Force-deletes a member's pod while a process is starting in it. That process resumes only once the new pod is in
    /// sync. Returns the member, and the boot ID of that late process.
    fn with_late_process() -> (World, MemberId, BootId) {
        let mut world = world();
        assert!(world.form().unwrap());
        run_to(&mut world, "three voters", |world, _| world.machines.keys().all(|id| world.may_lose_disk(*id)));
        let member = world.find_member(Target::Replica { shard: 0 }).unwrap();
        world.machines.get_mut(&member).unwrap().kill(&world.net);
        world.start_process(member).unwrap();
        world.orphan_machine(member, 10 * RECOVERY_TIMEOUT_MS, false);
        let late = world.orphans[0].process.as_mut().unwrap();
        late.stop();
        let boot = late.holder.boot;
        run_to(&mut world, "the next pod in sync", |world, ring| is_in_sync(world, ring, member));
        world.orphans[0].process.as_mut().unwrap().resume();
        (world, member, boot)
    }

    #[test]
    fn a_process_in_a_deleted_pod_does_not_displace_a_responsive_copy() {
        let (mut world, member, _) = with_late_process();
        let is_displaced = |world: &mut World| !is_in_sync(world, world.checks.newest().unwrap(), member);
        assert!(!world.run_until(3_000, true, is_displaced).unwrap());
    }

    #[test]
    fn a_member_recovers_after_a_process_in_its_deleted_pod_announces_itself_last() {
        let (mut world, member, boot) = with_late_process();
        world.machines.get_mut(&member).unwrap().process.as_mut().unwrap().stop();
        run_to(&mut world, "announced late", |_, ring| ring.members[&member].boot() == Some(boot));
        world.machines.get_mut(&member).unwrap().process.as_mut().unwrap().resume();
        world.end_all_faults().unwrap();
        run_to(&mut world, "in sync again", |world, ring| is_in_sync(world, ring, member));
    }

    #[test]
    fn an_orphaned_voter_keeps_running_while_the_ring_has_only_two_voters() {
        let mut world = world();
        run_to(&mut world, "two voters", |_, ring| ring.voters.len() == 2);
        let ring = world.checks.newest().unwrap();
        let voters = ring.voters.iter().map(|voter| ring.member_of_voter(*voter).unwrap().0);
        let second = voters.max().unwrap();
        world.orphan_machine(second, 0, false);
        run_to(&mut world, "switched off", |world, _| world.orphans.is_empty());
        assert!(!world.is_ring_lost());
    }
}
