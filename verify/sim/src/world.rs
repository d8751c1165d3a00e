//! One simulation run. Advances the machines, network, clients, operator, faults and checks together, one millisecond
//! at a time.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, RngCore, SeedableRng};
use ringmaster_cluster::consensus::RaftTiming;
use ringmaster_replica::Mutations;
use ringmaster_ring::{Acks, BootId, FeatureLevel, Holder, MemberId, Ring, SlotMove, SyncMode, wanted_voters};

use crate::cache::CacheClient;
use crate::cache::ledger::CacheCounts;
use crate::checks::{Checks, Machines};
use crate::client::{Client, MEMBERS, Mode, Workload};
use crate::disk::SimDisk;
use crate::env::{Clock, Directory, EnvParts, SimEnv};
use crate::faults::FaultEnd;
use crate::growth::{self, Measurement, Phase};
use crate::kubernetes::Kubernetes;
use crate::ledger::Counts;
use crate::net::{HostId, Latency, Net, ProcessId};
use crate::operator::Operator;
use crate::panics;
use crate::process::{Machine, MemberSettings, PEER_PORT, Process, StartOptions};
use crate::runtime::SimRuntime;
use crate::scenario::{Fault, FaultProfile, Scenario};
use crate::scripted::ScriptedScenario;
use crate::time::TrueTime;
use crate::trace::Trace;
use crate::violation::{Invariant, Violation};
use crate::volume::Volume;

pub(crate) const CLIENTS_HOST: HostId = HostId(60_000);
/// How long a ring may take to form and start serving.
const FORM_TIMEOUT_MS: u64 = 10_000;
/// How long the cluster may take to become healthy after all faults have ended.
pub(crate) const RECOVERY_TIMEOUT_MS: u64 = 30_000;
/// When [`Options::fault`] is injected.
const ONLY_FAULT_AT_MS: u64 = 500;
/// The delay before a process that exited with an error is restarted.
const RESTART_MS: u64 = 200;
/// Without other options, one seed in this many runs the cache client.
const CACHE_SEED_PERIOD: u64 = 4;

/// How often the scheduler, the controllers and the kubelets reconcile the pods.
const POD_RECONCILE_INTERVAL_MS: u64 = 4;

/// The options of a run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub seed: u64,
    /// Print the trace.
    pub is_verbose: bool,
    /// The protocol rules to disable.
    pub mutations: Mutations,
    /// Use this fault profile instead of a random one.
    pub profile: Option<FaultProfile>,
    /// Inject only this fault, soon after the ring starts serving, instead of random faults.
    pub fault: Option<Fault>,
    /// Run this scripted scenario instead of random faults.
    pub scripted: Option<ScriptedScenario>,
    /// Give members volumes, and add cluster-wide power cuts to the other faults.
    pub storage: Option<SyncMode>,
    /// Migrate slots while the cache client runs. The fault profile defaults to `Storm`.
    pub moves: bool,
    /// Run this many shards, and measure their traffic under a fixed list of faults.
    pub shards: Option<u16>,
}

impl Options {
    /// The default options for a seed, with all protocol rules enabled.
    #[must_use]
    pub fn of_seed(seed: u64) -> Self {
        Self {
            seed,
            is_verbose: false,
            mutations: Mutations::none(),
            profile: None,
            fault: None,
            scripted: None,
            storage: None,
            moves: false,
            shards: None,
        }
    }

    /// Generates the seed's scenario, and applies these options to it.
    fn generate_scenario(&self, random: &mut StdRng) -> Scenario {
        let Self { seed, profile, fault, scripted, storage, moves, shards, is_verbose: _, mutations: _ } = *self;
        let required = profile.or(moves.then_some(FaultProfile::Storm));
        let mut scenario = Scenario::generate(random);
        while required.is_some_and(|required| scenario.profile != required) || (moves && !scenario.has_explicit_moves())
        {
            scenario = Scenario::generate(random);
        }
        scenario.add_outage(random);
        if let Some(fault) = fault {
            scenario.faults = vec![(ONLY_FAULT_AT_MS, fault)];
            scenario.has_early_faults = false;
        }
        if let Some(scripted) = scripted {
            scripted.apply(&mut scenario, random);
        }
        if let Some(shards) = shards {
            growth::configure(&mut scenario, shards);
        }
        if let Some(sync) = storage {
            scenario.add_storage(sync, random);
        }
        if !scripted.is_some_and(ScriptedScenario::is_outage) {
            scenario.fit_long_lease();
        }
        let is_ordinary = profile.is_none() && fault.is_none() && scripted.is_none() && shards.is_none();
        // Tags need the current feature level, and their guarantee needs `acks: inSync`.
        let may_cache = !scenario.starts_old && scenario.acks == Acks::InSync;
        scenario.has_cache_client = may_cache && (moves || (is_ordinary && seed.is_multiple_of(CACHE_SEED_PERIOD)));
        scenario
    }
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    /// Equal for two identical runs.
    pub hash: u64,
    /// Why the run failed. Empty if it passed.
    pub violations: Vec<Violation>,
    pub counts: Counts,
    pub cache: CacheCounts,
    pub simulated_ms: u64,
    /// How often a shard was declared lost.
    pub losses: u32,
    /// How many times a shard recovered from a disk.
    pub recoveries: usize,
    /// How many times a shard resumed from a stale copy.
    pub resumes: usize,
    /// The ring's last epoch.
    pub ring_epoch: u64,
    /// Whether the ring was upgraded from the first feature level.
    pub was_upgraded: bool,
    /// How often a shard changed its primary, by handover or failover.
    pub primaries_changed: u64,
    /// How many spares were created.
    pub spares: usize,
    /// How many times a slot range changed its shard.
    pub moved: usize,
    /// How many of the scenario's faults and planned changes were injected.
    pub faults: u64,
    /// Empty without [`Options::shards`].
    pub traffic: Vec<Measurement>,
}

/// Runs one seed, from the ring's bootstrap to the final reads.
///
/// # Errors
/// A tokio runtime could not be created.
pub fn run(options: &Options) -> std::io::Result<Report> {
    panics::start_recording();
    options.mutations.during(|| {
        let mut world = World::new(options)?;
        world.run_scenario()?;
        Ok(world.into_report(options.seed))
    })
}

/// The process that runs next.
#[derive(Clone, Copy, Debug)]
enum Turn {
    Clients,
    Member(MemberId),
    /// A machine whose pod was force-deleted, by its index in `World::orphans`.
    Orphan(usize),
}

/// The entire state of a run.
pub(crate) struct World {
    pub(crate) now_ms: u64,
    time: TrueTime,
    pub(crate) random: StdRng,
    pub(crate) scenario: Scenario,
    pub(crate) net: Net,
    pub(crate) trace: Trace,
    directory: Directory,
    pub(crate) machines: BTreeMap<MemberId, Machine>,
    /// Machines whose pods were force-deleted while their processes kept running.
    pub(crate) orphans: Vec<Machine>,
    /// Whether all machines have lost power at some point, which may have destroyed the ring's majority.
    pub(crate) had_power_cut: bool,
    next_host: u32,
    settings: MemberSettings,
    client_runtime: SimRuntime,
    pub(crate) workload: Arc<Workload>,
    pub(crate) checks: Checks,
    pub(crate) kubernetes: Kubernetes,
    /// Usually one. A stalled operator may overlap with its successor.
    pub(crate) operators: Vec<Operator>,
    /// The administrator does not delete the pods again before this time.
    pub(crate) admin_waits_until_ms: u64,
    /// Why `ringmaster recover` would refuse, while the status recommends it.
    pub(crate) recovery_refusal: Option<String>,
    /// When the newest ring was first seen.
    pub(crate) ring_changed_ms: u64,
    /// The scheduled ends of faults, by time and then by scheduling order.
    pub(crate) fault_ends: BTreeMap<(u64, u64), FaultEnd>,
    pub(crate) next_fault_end: u64,
    /// How many faults have been injected.
    pub(crate) faults: u64,
    traffic: Vec<Measurement>,
    next_process: u64,
}

impl World {
    pub(crate) fn new(options: &Options) -> std::io::Result<Self> {
        let mut random = StdRng::seed_from_u64(options.seed);
        let scenario = options.generate_scenario(&mut random);
        let time = TrueTime::default();
        let trace = Trace::new(time.clone(), options.is_verbose);
        let slow_per_mille = scenario.slow_packets_per_mille;
        let net = Net::new(random.next_u64(), Latency { slow_per_mille, ..Latency::default() }, trace.clone());
        let directory = Directory::default();
        let workload = Workload::new(Arc::clone(&directory), trace.clone(), &scenario);
        let settings = MemberSettings {
            raft: RaftTiming::default(),
            long_lease: scenario.long_lease,
            log_bytes_max: scenario.log_bytes_max,
            sync_bytes_per_second: 0,
            drift_ppm: scenario.drift_ppm,
            stalls_per_mille: scenario.stalls_per_mille,
            runs_maintenance: scenario.has_cache_client,
        };
        let has_power_cut = scenario.faults.iter().any(|(_, fault)| matches!(fault, Fault::PowerCut { .. }));
        let checks = Checks::new(&scenario, scenario.profile != FaultProfile::Storm && !has_power_cut);
        let client_runtime = start_clients(&net, &directory, &workload, &time, &scenario, random.next_u64())?;
        let kubernetes = Kubernetes::new(&scenario)?;
        trace.log(format_args!(
            "{:?}: {} shards of {} copies on {} nodes, acks {:?}, minInSync {}, onDataLoss {:?}, long lease {:?}",
            scenario.profile,
            scenario.shards,
            scenario.copies,
            scenario.nodes,
            scenario.acks,
            scenario.min_in_sync,
            scenario.on_data_loss,
            scenario.long_lease
        ));
        Ok(Self {
            now_ms: 0,
            time,
            random,
            scenario,
            net,
            trace,
            directory,
            machines: BTreeMap::new(),
            orphans: Vec::new(),
            had_power_cut: false,
            next_host: 1,
            settings,
            client_runtime,
            workload,
            checks,
            kubernetes,
            operators: vec![Operator::starting_at(0)],
            admin_waits_until_ms: 0,
            recovery_refusal: None,
            ring_changed_ms: 0,
            fault_ends: BTreeMap::new(),
            next_fault_end: 0,
            faults: 0,
            traffic: Vec::new(),
            next_process: 1,
        })
    }

    fn run_scenario(&mut self) -> std::io::Result<()> {
        if !self.form()? {
            self.fail("the ring did not form");
            return Ok(());
        }
        if self.scenario.is_large {
            self.measure(Phase::Formation);
            self.run_until(growth::IDLE_MS, true, |_| false)?;
            self.measure(Phase::Idle);
        }
        self.workload.set_mode(Mode::Work);
        self.run_faults()?;
        if self.scenario.is_large {
            self.measure(Phase::Changes);
        }
        if self.has_failed() {
            return Ok(());
        }
        self.end_all_faults()?;
        let is_healthy = self.run_until(RECOVERY_TIMEOUT_MS, true, Self::is_healthy)?;
        if !is_healthy && !self.has_failed() {
            let why = self.why_unhealthy();
            self.fail(&format!("not whole {RECOVERY_TIMEOUT_MS} ms after the last fault: {why}"));
        }
        self.run_final_checks()
    }

    fn measure(&mut self, phase: Phase) {
        self.traffic.push(Measurement {
            shards: self.scenario.shards,
            phase,
            traffic: self.net.take_traffic(PEER_PORT),
        });
    }

    // ---- bootstrap

    /// Runs from a bare `CacheCluster` until the operator has created the members and their ring serves. Returns
    /// whether that succeeded.
    pub(crate) fn form(&mut self) -> std::io::Result<bool> {
        let serves = |world: &mut Self| world.why_unhealthy().is_empty();
        if !self.run_until(FORM_TIMEOUT_MS, true, serves)? {
            let why = self.why_unhealthy();
            self.fail(&why);
            return Ok(false);
        }
        let early = self.scenario.has_early_faults;
        let settled = |world: &mut Self| world.all_have_ring() && (early || world.has_wanted_voters());
        if !self.run_until(FORM_TIMEOUT_MS, true, settled)? {
            self.fail("votes do not settle");
            return Ok(false);
        }
        if let Some(ring) = self.checks.newest() {
            self.workload.set_ring(Arc::clone(ring));
        }
        self.trace.log(format_args!("the ring serves"));
        Ok(true)
    }

    fn all_have_ring(&self) -> bool {
        self.machines.values().all(|machine| machine.process.as_ref().is_some_and(|process| process.ring().is_some()))
    }

    /// Whether the ring has the voters that it should have.
    fn has_wanted_voters(&self) -> bool {
        self.checks.newest().is_some_and(|ring| ring.voters == wanted_voters(ring))
    }

    /// Creates a machine for a member.
    pub(crate) fn create_machine(&mut self, member: MemberId) {
        let Some((generation, shard, feature_level, pod)) = self.kubernetes.pod_details(member) else { return };
        let drift = i64::from(self.scenario.drift_ppm) / 2;
        let clock = Clock {
            offset_ns: self.random.gen_range(1..1_000_000_000_000),
            drift_ppm: self.random.gen_range(-drift..=drift),
            wall_ms: 1_800_000_000_000 + self.random.gen_range(0..2_000),
        };
        let disk = SimDisk::new(self.random.next_u64(), self.scenario.slow_syncs_per_mille);
        let sync = self.scenario.sync.filter(|_| shard.is_some());
        let volume = sync.map(|sync| Volume::new(sync, self.random.next_u64()));
        let host = self.new_host();
        let (process, voter, is_down, is_lost) = Default::default();
        let machine = Machine {
            host,
            member,
            generation,
            shard,
            feature_level,
            pod,
            clock,
            disk,
            volume,
            process,
            voter,
            is_down,
            is_lost,
        };
        self.machines.insert(member, machine);
        self.publish_members();
    }

    /// Allocates an address that was never used before.
    pub(crate) fn new_host(&mut self) -> HostId {
        let host = HostId(self.next_host);
        self.next_host += 1;
        host
    }

    /// Removes a member's machine, with its process and its disks.
    pub(crate) fn remove_machine(&mut self, member: MemberId) {
        if let Some(mut machine) = self.machines.remove(&member) {
            machine.kill(&self.net);
            self.net.host_down(machine.host);
            self.publish_members();
        }
    }

    pub(crate) fn publish_members(&self) {
        let names = self.machines.values().map(|machine| machine.host.name()).collect();
        self.directory.lock().insert(MEMBERS.to_owned(), names);
    }

    pub(crate) fn start_process(&mut self, member: MemberId) -> std::io::Result<()> {
        let Some(machine) = self.machines.get_mut(&member) else { return Ok(()) };
        if machine.process.is_some() {
            return Ok(());
        }
        let process = ProcessId(self.next_process);
        self.next_process += 1;
        let boot = BootId(self.random.next_u64());
        self.trace.log(format_args!("start {member} as {boot}"));
        machine.start(StartOptions {
            net: self.net.clone(),
            directory: Arc::clone(&self.directory),
            time: self.time.clone(),
            process,
            boot,
            seed: self.random.next_u64(),
            settings: self.settings.clone(),
        })
    }

    // ---- time

    /// Advances the simulation by one millisecond.
    pub(crate) fn step(&mut self, runs_operator: bool) -> std::io::Result<()> {
        self.workload.ledger.lock().set_time(self.now_ms);
        self.net.deliver(self.now_ms);
        self.end_due_faults()?;
        let due = self.machines.iter().filter(|(_, machine)| machine.is_due());
        let mut order: Vec<Turn> = due.map(|(id, _)| Turn::Member(*id)).collect();
        let orphans = self.orphans.iter().enumerate().filter(|(_, machine)| machine.is_due());
        order.extend(orphans.map(|(index, _)| Turn::Orphan(index)));
        order.extend(self.client_runtime.is_due().then_some(Turn::Clients));
        order.shuffle(&mut self.random);
        for turn in order {
            let machine = match turn {
                Turn::Clients => {
                    self.client_runtime.run_turn();
                    None
                }
                Turn::Member(member) => self.machines.get_mut(&member),
                Turn::Orphan(index) => self.orphans.get_mut(index),
            };
            machine.into_iter().for_each(Machine::take_turn);
            for panic in panics::take() {
                self.checks.report(Invariant::NoPanic, format!("panic of {turn:?}: {panic}"));
            }
        }
        self.now_ms += 1;
        self.time.set(self.now_ms);
        self.restart_failed();
        let known = self.checks.newest().map(|ring| ring.epoch);
        let machines = Machines { present: &self.machines, orphans: &self.orphans };
        self.checks.check_all(machines, &mut self.workload.ledger.lock(), self.now_ms);
        if let Some(ring) = self.checks.newest().filter(|ring| Some(ring.epoch) != known) {
            self.ring_changed_ms = self.now_ms;
            self.trace.log(format_args!("{}", ring_summary(ring)));
        }
        if runs_operator {
            self.run_operators();
            self.follow_status_advice();
        }
        if self.now_ms.is_multiple_of(POD_RECONCILE_INTERVAL_MS) {
            self.reconcile_pods()?;
        }
        Ok(())
    }

    /// Steps until `done` returns true, a violation occurs, or `limit_ms` has passed. Returns whether `done` returned
    /// true.
    pub(crate) fn run_until(
        &mut self,
        limit_ms: u64,
        runs_operator: bool,
        mut done: impl FnMut(&mut Self) -> bool,
    ) -> std::io::Result<bool> {
        let until_ms = self.now_ms + limit_ms;
        while self.now_ms < until_ms && !self.has_failed() {
            self.step(runs_operator)?;
            if self.now_ms.is_multiple_of(8) && done(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) fn has_failed(&self) -> bool {
        !self.checks.violations().is_empty()
    }

    /// Restarts the processes that hit a fatal error. That is a violation, except in two cases: an old version started
    /// after the ring's feature level was raised, or a process in a deleted pod displaced this one.
    fn restart_failed(&mut self) {
        let level = self.checks.newest().map(|ring| ring.feature_level);
        for (member, machine) in &mut self.machines {
            let Some(why) = machine.process.as_ref().and_then(Process::failure) else { continue };
            self.trace.log(format_args!("{member} ended itself: {why}"));
            let is_displaced = self.checks.newest().is_some_and(|ring| machine.is_displaced(ring));
            if Some(machine.feature_level) >= level && !is_displaced {
                self.checks.report(Invariant::NoPanic, format!("{member} ended itself: {why}"));
            }
            machine.kill(&self.net);
            self.fault_ends
                .insert((self.now_ms + RESTART_MS, self.next_fault_end), FaultEnd::Restart { member: *member });
            self.next_fault_end += 1;
        }
    }

    /// Reports that the cluster is stuck, unless the run has already failed.
    pub(crate) fn fail(&mut self, why: &str) {
        if !self.has_failed() {
            self.checks.report(Invariant::Recovers, why.to_owned());
        }
    }

    /// Prints the state of the ring and of every member.
    fn print_state(&self) {
        if let Some((one, other)) = self.checks.ring_conflict() {
            self.trace.log(format_args!("one: {one:#?}\nother: {other:#?}"));
        }
        if let Some(ring) = self.checks.newest() {
            self.trace.log(format_args!("{ring:#?}"));
        }
        let status = self.kubernetes.cluster.status.as_ref();
        for condition in status.map_or(&[][..], |status| &status.conditions) {
            let kind = &condition.type_;
            let reason = &condition.reason;
            let message = &condition.message;
            self.trace.log(format_args!("{kind} {}: {reason}: {message}", condition.status));
        }
        for (member, machine) in &self.machines {
            let Some(process) = &machine.process else {
                self.trace.log(format_args!("member {member}: no process"));
                continue;
            };
            let known = process.ring().map(|ring| ring.epoch);
            let gate = process.gate();
            let may = gate.may_execute(ringmaster_replica::Access::Write, process.now(self.now_ms));
            let leadership = process.control().map(|control| control.consensus().leadership());
            self.trace.log(format_args!("member {member}: ring {known:?}, writes {may:?}, {leadership:?}"));
            if let Some(control) = process.control() {
                let replica_state = control.driver().inspect(|replica| format!("{replica:?}"));
                self.trace.log(format_args!("    {}", replica_state.unwrap_or_default()));
            }
        }
    }

    fn into_report(self, seed: u64) -> Report {
        let ring = self.checks.newest();
        for violation in self.checks.violations() {
            self.trace.log(format_args!("VIOLATION: {violation}"));
        }
        if self.has_failed() && self.trace.is_verbose() {
            self.print_state();
        }
        let cache = self.workload.ledger.lock().cache.counts();
        Report {
            seed,
            cache,
            hash: self.trace.hash(),
            violations: self.checks.violations().to_vec(),
            counts: self.workload.ledger.lock().counts(),
            simulated_ms: self.now_ms,
            losses: ring.map_or(0, |ring| {
                let of_shards: u32 = ring.shards.values().map(|shard| shard.losses).sum();
                of_shards + ring.generation.0.saturating_sub(1)
            }),
            ring_epoch: ring.map_or(0, |ring| ring.epoch.0),
            was_upgraded: self.scenario.starts_old
                && ring.is_some_and(|ring| ring.feature_level > FeatureLevel::PREVIOUS_RELEASE),
            primaries_changed: ring.map_or(0, |ring| ring.shards.values().map(|s| s.epoch.0.saturating_sub(1)).sum()),
            spares: self.checks.spares(),
            recoveries: self.checks.recoveries(),
            resumes: self.checks.resumes(),
            moved: self.checks.moved(),
            faults: self.faults,
            traffic: self.traffic,
        }
    }
}

/// Summarises a ring in one line.
fn ring_summary(ring: &Ring) -> String {
    let mut text = format!("ring {} of level {}: votes", ring.epoch, ring.feature_level);
    for voter in &ring.voters {
        match ring.member_of_voter(*voter) {
            Some((member, _)) => text.push_str(&format!(" {member}")),
            None => text.push_str(" (gone)"),
        }
    }
    for (id, shard) in &ring.shards {
        let in_sync: Vec<String> = shard.in_sync.keys().map(ToString::to_string).collect();
        let Holder { member, boot } = shard.primary;
        text.push_str(&format!(", shard {id} epoch {} by {member}@{boot}, in sync {}", shard.epoch, in_sync.join(" ")));
        if let Some(from) = shard.pending_from {
            text.push_str(&format!(", from {}", from.member));
        }
    }
    for SlotMove { slots, from, to, begun: _ } in &ring.moves {
        text.push_str(&format!(", {slots} from {from} to {to}"));
    }
    text
}

fn start_clients(
    net: &Net,
    directory: &Directory,
    workload: &Arc<Workload>,
    time: &TrueTime,
    scenario: &Scenario,
    seed: u64,
) -> std::io::Result<SimRuntime> {
    let runtime = SimRuntime::new(time)?;
    let process = ProcessId(0);
    net.host_up(CLIENTS_HOST);
    net.process_started(CLIENTS_HOST, process);
    let env_of = |number: u32| {
        SimEnv::new(EnvParts {
            net: net.clone(),
            host: CLIENTS_HOST,
            process,
            disk: SimDisk::new(0, 0),
            clock: Clock { offset_ns: 0, drift_ppm: 0, wall_ms: 1_800_000_000_000 },
            timers: runtime.timers().clone(),
            directory: Arc::clone(directory),
            seed: seed.wrapping_add(u64::from(number)),
        })
    };
    let clients = scenario.clients;
    for number in 0..clients {
        runtime.spawn(Client::new(env_of(number), Arc::clone(workload), number, clients).run());
    }
    if scenario.has_cache_client {
        runtime.spawn(CacheClient::new(env_of(clients), Arc::clone(workload)).run());
    }
    Ok(runtime)
}
