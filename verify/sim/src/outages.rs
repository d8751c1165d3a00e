//! Faults that hit a whole shard, a majority of the voters or all pods, and the checks of availability during them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringmaster_replica::{Access, Admission};
use ringmaster_ring::{MemberId, Ring, Shard, ShardId};

use crate::faults::FaultEnd;
use crate::process::{Machine, Process};
use crate::scenario::Expectation;
use crate::violation::Invariant;
use crate::world::{CLIENTS_HOST, World};

/// Clients write to each shard several times within this time.
const WRITE_WINDOW_MS: u64 = 10_000;

impl World {
    pub(crate) fn stop(&mut self, member: MemberId, for_ms: u64) {
        let process = self.machines.get_mut(&member).and_then(|machine| machine.process.as_mut());
        if let Some(process) = process {
            self.trace.log(format_args!("stop {member}"));
            process.stop();
            let holder = process.holder;
            self.schedule_end(for_ms, FaultEnd::Resume { member, holder });
        }
    }

    /// Stops a majority of the voters, leaving one shard untouched if possible.
    pub(crate) fn stop_voters(&mut self, for_ms: u64) {
        let Some(ring) = self.checks.newest().cloned() else { return };
        let untouched = shard_with_fewest_votes(&ring);
        let mut voters: Vec<_> = ring.voters.iter().filter_map(|voter| ring.member_of_voter(*voter)).collect();
        voters.sort_by_key(|(_, member)| (member.shard == untouched, member.shard));
        voters.into_iter().take(ring.voters.len() / 2 + 1).for_each(|(member, _)| self.stop(member, for_ms));
    }

    /// Force-deletes all pods of a shard. Their processes still reach each other and their clients.
    pub(crate) fn orphan_shard(&mut self, for_ms: u64) {
        let Some(shard) = self.checks.newest().and_then(|ring| shard_with_fewest_votes(ring)) else { return };
        let machines = || self.machines.values().filter(|machine| machine.shard == Some(shard));
        let members: BTreeSet<MemberId> = machines().map(|machine| machine.member).collect();
        if machines().all(|machine| machine.process.is_some()) && self.may_lose_disks(&members) {
            self.net.cut_off(machines().map(|machine| machine.host).collect(), CLIENTS_HOST);
            members.into_iter().for_each(|member| self.orphan_machine(member, for_ms, false));
        }
    }

    /// Each member's next process runs in a new pod, on the same disks.
    pub(crate) fn recreate_pods(&mut self) {
        for (member, machine) in &mut self.machines {
            machine.pod = self.kubernetes.recreate_pod(*member);
        }
    }

    pub(crate) fn check_expectation(&mut self, expectation: Expectation, ms: u64) -> std::io::Result<()> {
        let holds = match expectation {
            Expectation::HealthyShardsServe => self.healthy_shards_serve(ms)?,
            Expectation::OrphanedPrimaryServes => {
                !self.run_until(ms, true, |world| !world.orphans.iter().any(|machine| world.is_serving(machine)))?
            }
            Expectation::AllShardsResume => self.run_until(ms, true, |world| {
                world.checks.newest().is_some_and(|ring| ring.shards.values().all(|shard| world.is_served(shard)))
            })?,
        };
        if !holds && !self.has_failed() {
            self.checks.report(Invariant::ServesThroughOutages, format!("expected {expectation:?} ({ms} ms)"));
        }
        Ok(())
    }

    /// Whether at least one shard has all its copies running, and all such shards keep their gates open and acknowledge
    /// writes for `for_ms`.
    fn healthy_shards_serve(&mut self, for_ms: u64) -> std::io::Result<bool> {
        let Some(ring) = self.checks.newest().cloned() else { return Ok(false) };
        let is_running = |member| self.machines.get(member).and_then(running_process).is_some();
        let healthy: BTreeMap<_, _> =
            ring.shards.iter().filter(|(_, shard)| shard.in_sync.keys().all(is_running)).collect();
        let last_writes =
            |world: &Self| healthy.keys().map(|id| world.workload.ledger.lock().last_write(**id)).collect::<Vec<_>>();
        // Restrict clients to the healthy shards. Otherwise they would spend most of their time waiting for the others.
        let shards = healthy.iter().map(|(id, shard)| (**id, Shard::clone(shard))).collect();
        self.workload.set_ring(Arc::new(Ring { shards, ..Ring::clone(&ring) }));
        for _ in 0..for_ms / WRITE_WINDOW_MS {
            let before = last_writes(self);
            if self.run_until(WRITE_WINDOW_MS, true, |world| !healthy.values().all(|shard| world.is_served(shard)))?
                || last_writes(self).into_iter().zip(before).any(|(now, before)| now == before)
            {
                return Ok(false);
            }
        }
        self.workload.set_ring(Arc::clone(&ring));
        Ok(!healthy.is_empty())
    }

    fn is_served(&self, shard: &Shard) -> bool {
        self.machines.get(&shard.primary.member).is_some_and(|machine| self.is_serving(machine))
    }

    fn is_serving(&self, machine: &Machine) -> bool {
        running_process(machine)
            .is_some_and(|it| it.gate().may_execute(Access::Write, it.now(self.now_ms)) == Admission::Yes)
    }
}

pub(crate) fn running_process(machine: &Machine) -> Option<&Process> {
    machine.process.as_ref().filter(|process| !process.is_stopped())
}

fn shard_with_fewest_votes(ring: &Ring) -> Option<ShardId> {
    let votes = |id| ring.members_of(id).filter_map(|(_, member)| member.voter()).filter(|it| ring.voters.contains(it));
    ring.shards.keys().copied().min_by_key(|id| votes(*id).count())
}
