//! The simulated operator. It runs the production planner on stale observations, and may crash between any two actions.
//!
//! It polls the members, lists the objects, plans, and executes the plan's steps one by one. A random pause precedes
//! each action, so it may act on outdated state. It may be killed between any two actions, and its successor starts
//! from the objects that exist. It may also merely stall, and later continue alongside its successor.
//! In: members and objects. Out: objects, proposals, the status.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use ringmaster_plan::crd::CacheClusterStatus;
use ringmaster_plan::{KILL_GRACE_S, Step, plan, recover};
use ringmaster_ring::{Command, MemberId, MemberStatus, Ring};

use crate::kubernetes::Kubernetes;
use crate::net::HostId;
use crate::process::{Machine, Process};
use crate::world::World;

pub(crate) const OPERATOR_HOST: HostId = HostId(60_001);
/// How long a pod's process keeps running after the pod was force-deleted.
const KILLED_POD_RUNS_MS: u64 = 2_000;
/// The chance, in 1,000, that the operator crashes before an action.
const CRASHES_PER_MILLE: u32 = 15;
/// How long it takes until the next operator starts, in ms.
const RESTART_DELAY_MS: std::ops::Range<u64> = 10..400;

/// One process of the operator.
#[derive(Debug)]
pub(crate) struct Operator {
    /// The time of its next action.
    at_ms: u64,
    phase: Phase,
    /// Another operator holds the Lease. This one exits after finishing its current reconcile.
    has_lost_lease: bool,
}

#[derive(Debug)]
enum Phase {
    Poll,
    List { statuses: BTreeMap<MemberId, MemberStatus>, ring: Option<Arc<Ring>> },
    Act { steps: VecDeque<Step>, status: Box<CacheClusterStatus>, busy: bool },
}

impl Operator {
    pub(crate) fn starting_at(at_ms: u64) -> Self {
        Self { at_ms, phase: Phase::Poll, has_lost_lease: false }
    }

    pub(crate) fn pause_until(&mut self, at_ms: u64) {
        self.at_ms = self.at_ms.max(at_ms);
    }
}

/// A random pause: usually short, sometimes long, rarely very long.
fn pause_ms(random: &mut StdRng) -> u64 {
    match random.gen_range(0..100) {
        0..90 => random.gen_range(1..8),
        90..99 => random.gen_range(8..100),
        _ => random.gen_range(100..800),
    }
}

impl World {
    /// Runs the next action of every operator that is due.
    pub(crate) fn run_operators(&mut self) {
        for operator in std::mem::take(&mut self.operators) {
            if operator.at_ms > self.now_ms {
                self.operators.push(operator);
                continue;
            }
            if self.random.gen_range(0..1_000) < CRASHES_PER_MILLE {
                self.crash_operator(operator);
                continue;
            }
            let next = self.step_operator(operator);
            self.operators.extend(next);
        }
    }

    /// Kills an operator. If it is executing a plan, it may stall instead, and later continue unaware that it lost its
    /// Lease.
    fn crash_operator(&mut self, operator: Operator) {
        if !operator.has_lost_lease {
            let next_ms = self.now_ms + self.random.gen_range(RESTART_DELAY_MS);
            self.operators.push(Operator::starting_at(next_ms));
        }
        if matches!(operator.phase, Phase::Act { .. }) && self.random.gen_bool(0.3) {
            self.trace.log(format_args!("the operator sleeps"));
            let at_ms = self.now_ms + self.random.gen_range(RESTART_DELAY_MS);
            self.operators.push(Operator { at_ms, has_lost_lease: true, ..operator });
        } else {
            self.trace.log(format_args!("the operator dies"));
        }
    }

    /// Runs one action. Returns the operator's next state, or `None` if it exits.
    fn step_operator(&mut self, operator: Operator) -> Option<Operator> {
        let Operator { at_ms: _, phase, has_lost_lease } = operator;
        let mut pause_ms = pause_ms(&mut self.random);
        let phase = match phase {
            Phase::Poll => self.poll_members(),
            Phase::List { statuses, ring } => {
                let observed = self.kubernetes.observed(statuses, ring.map(|ring| Ring::clone(&ring)));
                let now = Kubernetes::timestamp(self.now_ms);
                let plan = plan(&observed, now);
                let advises_recovery =
                    plan.status.conditions.iter().any(|it| it.message.contains("/ringmaster recover"));
                self.recovery_refusal = advises_recovery.then(|| recover(&observed, &[], None, now).err()).flatten();
                let steps = plan.steps.into_iter().map(|note| note.step).collect();
                Phase::Act { steps, status: Box::new(plan.status), busy: plan.busy }
            }
            Phase::Act { mut steps, status, busy } => match steps.pop_front() {
                Some(step) => {
                    self.execute(step);
                    while self.scenario.is_large && matches!(steps.front(), Some(Step::CreateMember(_))) {
                        steps.pop_front().into_iter().for_each(|step| self.execute(step));
                    }
                    Phase::Act { steps, status, busy }
                }
                None => {
                    self.kubernetes.write_status(*status);
                    pause_ms += self.random.gen_range(if busy { 10..40 } else { 80..250 });
                    Phase::Poll
                }
            },
        };
        let exits = has_lost_lease && matches!(phase, Phase::Poll);
        (!exits).then_some(Operator { at_ms: self.now_ms + pause_ms, phase, has_lost_lease })
    }

    /// Collects the statuses of the reachable members, and the newest ring that any of them has.
    fn poll_members(&self) -> Phase {
        let mut statuses = BTreeMap::new();
        let mut newest = None;
        for (member, machine) in &self.machines {
            let Some(process) = self.reachable_process(machine) else { continue };
            let Some(status) = process.status() else { continue };
            let ring = process.ring();
            let version = |ring: &Option<Arc<Ring>>| ring.as_ref().map(|ring| (ring.generation, ring.epoch));
            if version(&ring) > version(&newest) {
                newest = ring;
            }
            statuses.insert(*member, status);
        }
        Phase::List { statuses, ring: newest }
    }

    /// The machine's process, if it is running and the operator can reach it.
    fn reachable_process<'a>(&self, machine: &'a Machine) -> Option<&'a Process> {
        let host = machine.host;
        let reachable = self.net.can_reach(OPERATOR_HOST, host) && self.net.can_reach(host, OPERATOR_HOST);
        machine.process.as_ref().filter(|process| reachable && !process.is_stopped())
    }

    fn execute(&mut self, step: Step) {
        match step {
            Step::CreateIdentity(identity) => {
                let known = self.kubernetes.identity.as_ref().map(|identity| identity.generation);
                if known < Some(identity.generation) {
                    self.trace.log(format_args!("operator writes {identity:?}"));
                    self.kubernetes.set_identity(identity);
                }
            }
            Step::RecordBootstrap(bootstrap) => {
                self.kubernetes.bootstrap.get_or_insert(bootstrap);
            }
            Step::Form { founder, mut formation } => {
                formation.settings.failover_after_ms = self.scenario.failover_after_ms;
                formation.settings.lease_ms = self.scenario.lease_ms;
                let machine = self.machines.get(&founder);
                let process = machine.and_then(|machine| self.reachable_process(machine));
                if let Some((process, control)) = process.and_then(|process| Some((process, process.control()?))) {
                    process.spawn(async move {
                        // The outcome shows up in the ring.
                        drop(control.form(*formation).await);
                    });
                }
            }
            Step::Propose(command) => self.propose(command),
            Step::CreateMember(new) => {
                self.trace.log(format_args!("operator creates {}", new.member));
                self.kubernetes.create(&new, Kubernetes::timestamp(self.now_ms));
            }
            // Simulated members have no containers and report no capacity, so these steps are never planned.
            Step::ResizePod { .. } | Step::RecordSize { .. } | Step::Volume(_) => {}
            Step::ResetReplicas { .. } | Step::CheckRoom { .. } | Step::CancelRoomCheck { .. } => {}
            // Simulated clients use no Service.
            Step::SetReady { .. } => {}
            Step::KillPod { member, uid } => {
                self.trace.log(format_args!("operator kills the pod of {member}"));
                match self.kubernetes.pod_mut(member).filter(|pod| pod.uid == uid) {
                    // The pod is force-deleted, and its process keeps running for a while.
                    Some(pod) if pod.is_deleting() => {
                        self.orphan_machine(member, KILLED_POD_RUNS_MS, false);
                        self.kubernetes.lose_pod(member);
                    }
                    Some(pod) => pod.delete_within(KILL_GRACE_S, Kubernetes::timestamp(self.now_ms)),
                    None => {}
                }
            }
            Step::DeleteMember { member, uid } => {
                self.trace.log(format_args!("operator deletes {member}"));
                self.kubernetes.delete(member, &uid);
            }
        }
    }

    /// Proposes a command through a random reachable member that has a ring. The proposal may fail.
    pub(crate) fn propose(&mut self, command: Command) {
        let candidates = self.machines.values().filter_map(|machine| self.reachable_process(machine));
        let candidates: Vec<&Process> = candidates.filter(|process| process.ring().is_some()).collect();
        let Some((process, control)) =
            candidates.into_iter().choose(&mut self.random).and_then(|p| Some((p, p.control()?)))
        else {
            return;
        };
        let trace = self.trace.clone();
        process.spawn(async move {
            let proposed = control.propose(command.clone()).await;
            trace.log(format_args!("operator {command:?}: {proposed:?}"));
        });
    }
}
