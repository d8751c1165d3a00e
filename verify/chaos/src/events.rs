//! Applies a round's maintenance and faults to the cluster, and waits for the cluster to settle.
//!
//! No event waits for earlier maintenance to finish, so faults hit full syncs, handovers and slot migrations.

use std::time::Duration;

use anyhow::Context;
use ringmaster_ring::MemberStatus;
use ringmaster_testkit::playground::Process;
use rustix::process::{Signal, kill_process};

use crate::cluster::{Cluster, Topology, wait_for};
use crate::cut_off::cut_off;
use crate::history::History;
use crate::monitor::Monitor;

/// A maintenance step or a fault. `target` selects one of the members that are running at the time.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// Cordons a member's node, and uncordons the previous one.
    Cordon {
        target: usize,
    },
    Scale {
        shards: usize,
    },
    Kill {
        target: usize,
    },
    Pause {
        target: usize,
        duration: Duration,
    },
    /// A replica hears nothing from other members, but its clients still reach it.
    CutOff {
        target: usize,
        duration: Duration,
    },
    PowerCut,
    /// Waits until all copies are in sync.
    Settle,
    Compression {
        is_on: bool,
    },
    /// Makes the spec invalid, or corrects it.
    Typo {
        is_on: bool,
    },
}

pub struct EventRunner<'a> {
    cluster: &'a Cluster,
    monitor: &'a Monitor<'a>,
    history: &'a History,
    shards: usize,
    cordoned: Option<String>,
}

impl<'a> EventRunner<'a> {
    pub fn new(cluster: &'a Cluster, monitor: &'a Monitor<'a>, history: &'a History) -> Self {
        Self { cluster, monitor, history, shards: cluster.scenario.shards, cordoned: None }
    }

    pub fn apply(&mut self, event: Event) -> anyhow::Result<()> {
        match event {
            Event::Cordon { target } => {
                let node = self.choose(target, |topology, process| {
                    let node = &topology.ring.members.get(&process.member)?.placement.node;
                    (!node.is_empty()).then(|| node.clone())
                })?;
                if let Some(previous) = self.cordoned.replace(node.clone()) {
                    self.run(&format!("uncordon {previous}"))?;
                }
                self.run(&format!("cordon {node}"))?;
            }
            Event::Scale { shards } => {
                self.shards = shards;
                self.run(&format!("scale {shards}"))?;
            }
            Event::Kill { target } => {
                let victim = self.choose(target, |topology, process| {
                    (self.cluster.scenario.is_durable() || has_other_copy(topology, process)).then(|| process.clone())
                })?;
                self.kill(&victim);
            }
            Event::Pause { target, duration } => {
                let victim = self.choose(target, |_, process| Some(process.clone()))?;
                self.signal(&victim, Signal::STOP);
                std::thread::sleep(duration);
                self.signal(&victim, Signal::CONT);
            }
            Event::CutOff { target, duration } => {
                let victim =
                    self.choose(target, |topology, process| is_replica(topology, process).then(|| process.clone()))?;
                self.history.record(format_args!("cuts off {} for {duration:?}", victim.member));
                cut_off(victim.pid.as_raw_nonzero().get(), duration)?;
            }
            Event::Compression { is_on } => self.run(if is_on { "compression Zstd" } else { "compression None" })?,
            Event::Typo { is_on } => self.run(if is_on { "time-zone CEST" } else { "time-zone UTC" })?,
            Event::Settle => self.settle()?,
            Event::PowerCut => self.cluster.playground.processes().iter().for_each(|process| self.kill(process)),
        }
        Ok(())
    }

    /// Waits until the cluster matches its spec, and the operator has nothing left to do.
    pub fn settle(&self) -> anyhow::Result<()> {
        wait_for("the cluster to settle", || {
            let Some(topology) = self.cluster.refresh_topology() else { return Ok(None) };
            let shards = &topology.ring.shards;
            let has_all_copies = shards.values().all(|shard| {
                let live = shard.in_sync.keys().filter(|member| topology.process(**member).is_some_and(is_in_sync));
                live.count() == self.cluster.scenario.copies
            });
            let is_settled =
                has_all_copies && shards.len() == self.shards && self.cluster.playground.status()?.is_settled();
            Ok(is_settled.then_some(()))
        })
        .with_context(|| self.cluster.playground.run(&["status"]).unwrap_or_default())?;
        self.history.record("settled");
        Ok(())
    }

    /// Picks one of the processes that `accept` returns a value for, and waits if there is none.
    fn choose<T>(&self, target: usize, accept: impl Fn(&Topology, &Process) -> Option<T>) -> anyhow::Result<T> {
        wait_for("a member for the next event", || {
            let Some(topology) = self.cluster.refresh_topology() else { return Ok(None) };
            let mut candidates = topology.processes.iter().cycle().skip(target).take(topology.processes.len());
            Ok(candidates.find_map(|process| accept(&topology, process)))
        })
    }

    fn run(&self, subcommand: &str) -> anyhow::Result<()> {
        self.history.record(subcommand);
        self.cluster.playground.run(&subcommand.split(' ').collect::<Vec<_>>()).map(drop)
    }

    pub fn kill(&self, process: &Process) {
        self.monitor.expect_exit(process.pid);
        self.signal(process, Signal::KILL);
    }

    pub fn signal(&self, process: &Process, signal: Signal) {
        // A retired member may just have exited.
        let _ = kill_process(process.pid, signal);
        self.history.record(format_args!("{signal:?} to {} at port {}", process.member, process.client_port));
    }
}

/// Whether the shard of `victim` keeps its data if `victim` is killed.
fn has_other_copy(topology: &Topology, victim: &Process) -> bool {
    topology.ring.shard_of_member(victim.member).is_none_or(|(_, shard)| {
        let mut others = shard.in_sync.keys().filter(|member| **member != victim.member);
        // A copy that is being replaced may be retired at any moment.
        others.any(|other| topology.ring.spare_of(*other).is_none() && topology.process(*other).is_some_and(is_in_sync))
    })
}

fn is_replica(topology: &Topology, process: &Process) -> bool {
    let shard = topology.ring.shard_of_member(process.member);
    shard
        .is_some_and(|(_, shard)| shard.primary.member != process.member && shard.in_sync.contains_key(&process.member))
}

fn is_in_sync(process: &Process) -> bool {
    process.get::<MemberStatus>("/v1/status").is_ok_and(|status| status.in_sync)
}
