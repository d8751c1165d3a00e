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
/// How long the process of a pod runs on after the pod was deleted by force.
const KILLED_POD_RUNS_MS: u64 = 2_000;
/// The chance, in 1,000, that the operator crashes before an action.
const DEATHS_PER_MILLE: u32 = 15;
/// How long it takes until the next operator starts, in ms.
const SUCCESSOR_MS: std::ops::Range<u64> = 10..400;

/// One process of the operator.
#[derive(Debug)]
pub(crate) struct Operator {
    /// The time of its next action.
    at_ms: u64,
    doing: Doing,
    /// Another operator holds the Lease. This one exits after finishing its current reconcile.
    is_deposed: bool,
}

#[derive(Debug)]
enum Doing {
    Ask,
    List { statuses: BTreeMap<MemberId, MemberStatus>, ring: Option<Arc<Ring>> },
    Act { steps: VecDeque<Step>, status: Box<CacheClusterStatus>, busy: bool },
}

impl Operator {
    pub(crate) fn begins_at(at_ms: u64) -> Self {
        Self { at_ms, doing: Doing::Ask, is_deposed: false }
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
    pub(crate) fn operate(&mut self) {
        for operator in std::mem::take(&mut self.operators) {
            if operator.at_ms > self.now_ms {
                self.operators.push(operator);
                continue;
            }
            if self.random.gen_range(0..1_000) < DEATHS_PER_MILLE {
                self.end_operator(operator);
                continue;
            }
            let next = self.let_act(operator);
            self.operators.extend(next);
        }
    }

    /// Kills an operator. If it is executing a plan, it may stall instead, and later continue unaware that it lost its
    /// Lease.
    fn end_operator(&mut self, operator: Operator) {
        if !operator.is_deposed {
            let next_ms = self.now_ms + self.random.gen_range(SUCCESSOR_MS);
            self.operators.push(Operator::begins_at(next_ms));
        }
        if matches!(operator.doing, Doing::Act { .. }) && self.random.gen_bool(0.3) {
            self.trace.line(format_args!("the operator sleeps"));
            let at_ms = self.now_ms + self.random.gen_range(SUCCESSOR_MS);
            self.operators.push(Operator { at_ms, is_deposed: true, ..operator });
        } else {
            self.trace.line(format_args!("the operator dies"));
        }
    }

    /// Runs one action. Returns the operator's next state, or `None` if it exits.
    fn let_act(&mut self, operator: Operator) -> Option<Operator> {
        let Operator { at_ms: _, doing, is_deposed } = operator;
        let mut pause_ms = pause_ms(&mut self.random);
        let doing = match doing {
            Doing::Ask => self.ask_members(),
            Doing::List { statuses, ring } => {
                let observed = self.kubernetes.observed(statuses, ring.map(|ring| Ring::clone(&ring)));
                let now = Kubernetes::timestamp(self.now_ms);
                let plan = plan(&observed, now);
                let is_advised = plan.status.conditions.iter().any(|it| it.message.contains("/ringmaster recover"));
                self.recovery_refusal = is_advised.then(|| recover(&observed, &[], None, now).err()).flatten();
                let steps = plan.steps.into_iter().map(|note| note.step).collect();
                Doing::Act { steps, status: Box::new(plan.status), busy: plan.busy }
            }
            Doing::Act { mut steps, status, busy } => match steps.pop_front() {
                Some(step) => {
                    self.take(step);
                    while self.scenario.is_large && matches!(steps.front(), Some(Step::CreateMember(_))) {
                        steps.pop_front().into_iter().for_each(|step| self.take(step));
                    }
                    Doing::Act { steps, status, busy }
                }
                None => {
                    self.kubernetes.write_status(*status);
                    pause_ms += self.random.gen_range(if busy { 10..40 } else { 80..250 });
                    Doing::Ask
                }
            },
        };
        let ends = is_deposed && matches!(doing, Doing::Ask);
        (!ends).then_some(Operator { at_ms: self.now_ms + pause_ms, doing, is_deposed })
    }

    /// Collects the statuses of the reachable members, and the newest ring that any of them has.
    fn ask_members(&self) -> Doing {
        let mut statuses = BTreeMap::new();
        let mut newest = None;
        for (member, machine) in &self.machines {
            let Some(process) = self.answering(machine) else { continue };
            let Some(status) = process.status() else { continue };
            let ring = process.ring();
            let version = |ring: &Option<Arc<Ring>>| ring.as_ref().map(|ring| (ring.generation, ring.epoch));
            if version(&ring) > version(&newest) {
                newest = ring;
            }
            statuses.insert(*member, status);
        }
        Doing::List { statuses, ring: newest }
    }

    /// The machine's process, if it is running and the operator can reach it.
    fn answering<'a>(&self, machine: &'a Machine) -> Option<&'a Process> {
        let host = machine.host;
        let reachable = self.net.reaches(OPERATOR_HOST, host) && self.net.reaches(host, OPERATOR_HOST);
        machine.process.as_ref().filter(|process| reachable && !process.is_stopped())
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::CreateIdentity(identity) => {
                let known = self.kubernetes.identity.as_ref().map(|identity| identity.generation);
                if known < Some(identity.generation) {
                    self.trace.line(format_args!("operator writes {identity:?}"));
                    self.kubernetes.identify(identity);
                }
            }
            Step::RecordBootstrap(birth) => {
                self.kubernetes.birth.get_or_insert(birth);
            }
            Step::Form { founder, mut formation } => {
                formation.settings.failover_after_ms = self.scenario.failover_after_ms;
                formation.settings.lease_ms = self.scenario.lease_ms;
                let machine = self.machines.get(&founder);
                let process = machine.and_then(|machine| self.answering(machine));
                if let Some((process, control)) = process.and_then(|process| Some((process, process.control()?))) {
                    process.spawn(async move {
                        // The outcome shows up in the ring.
                        drop(control.form(*formation).await);
                    });
                }
            }
            Step::Propose(command) => self.propose(command),
            Step::CreateMember(new) => {
                self.trace.line(format_args!("operator creates {}", new.member));
                self.kubernetes.create(&new, Kubernetes::timestamp(self.now_ms));
            }
            // Simulated members have no containers and report no capacity, so these steps are never planned.
            Step::ResizePod { .. } | Step::RecordSize { .. } | Step::Volume(_) => {}
            Step::ResetReplicas { .. } | Step::CheckRoom { .. } | Step::CancelRoomCheck { .. } => {}
            Step::KillPod { member, uid } => {
                self.trace.line(format_args!("operator kills the pod of {member}"));
                match self.kubernetes.pod_mut(member).filter(|pod| pod.uid == uid) {
                    // The pod is deleted by force, and its process runs on for a while.
                    Some(pod) if pod.is_deleting() => {
                        self.forget_machine(member, KILLED_POD_RUNS_MS, false);
                        self.kubernetes.lose_pod(member);
                    }
                    Some(pod) => pod.delete_within(KILL_GRACE_S, Kubernetes::timestamp(self.now_ms)),
                    None => {}
                }
            }
            Step::DeleteMember { member, uid } => {
                self.trace.line(format_args!("operator deletes {member}"));
                self.kubernetes.delete(member, &uid);
            }
        }
    }

    /// Proposes a command through a random reachable member that has a ring. The proposal may fail.
    pub(crate) fn propose(&mut self, command: Command) {
        let knowing = self.machines.values().filter_map(|machine| self.answering(machine));
        let knowing: Vec<&Process> = knowing.filter(|process| process.ring().is_some()).collect();
        let Some((process, control)) =
            knowing.into_iter().choose(&mut self.random).and_then(|p| Some((p, p.control()?)))
        else {
            return;
        };
        let trace = self.trace.clone();
        process.spawn(async move {
            let proposed = control.propose(command.clone()).await;
            trace.line(format_args!("operator {command:?}: {proposed:?}"));
        });
    }
}
