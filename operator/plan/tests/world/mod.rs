//! A simulated Kubernetes cluster for testing the planner: a scheduler, kubelets, members and a ring. Time advances in
//! turns of one second.
//!
//! It runs the production `plan` and `Ring::apply`. Members are simulated only as far as the planner can observe them.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    unreachable_pub,
    dead_code,
    reason = "a test's own world, used in part by each test"
)]

mod capacity;
mod events;
mod images;
mod kubelet;
mod migrations;
mod ring;
mod scheduler;
mod sizes;
mod volumes;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::PodTemplateSpec;
use ringmaster_plan::crd::{CacheCluster, CacheClusterSpec};
use ringmaster_plan::observed::{
    AddressService, BootstrapRecord, Defaults, Environment, Identity, LocalClock, Node, Pod, StatefulSet, Workload,
    summarize_nodes,
};
use ringmaster_plan::{
    KILL_GRACE_S, Observed, Plan, Recovery, RecoveryStep, Spec, StaleCopies, Step, Timestamp, accepted, build, plan,
    recover,
};
use ringmaster_ring::{
    Address, AddressTarget, BootId, Command, FeatureLevel, Generation, Holder, MemberId, MemberStatus, Position,
    Presence, Ring, RingEpoch, Role, Seq, ShardChange, ShardEpoch, ShardId, SlotMove, SlotRange, StableAddress,
    SyncProgress, VoterId, Work,
};

/// How many turns a spare takes to sync.
const SYNC_TURNS: u32 = 3;
const STALLED_SYNC: SyncProgress = SyncProgress { bytes_done: 0, bytes_total: 1, bytes_per_second: 0 };

#[derive(Debug)]
pub struct World {
    pub cluster: CacheCluster,
    pub identity: Option<Identity>,
    pub bootstrap: Option<BootstrapRecord>,
    pub nodes: BTreeMap<String, Node>,
    pub workloads: BTreeMap<MemberId, Workload>,
    pub storage: volumes::Storage,
    pub ring: Option<Ring>,
    /// Every ring that was published to members, by epoch. A member that missed later rings still reports an old one.
    published_rings: BTreeMap<RingEpoch, Ring>,
    processes: BTreeMap<MemberId, Process>,
    pub now: Timestamp,
    /// The Service of each stable address.
    pub addresses: BTreeMap<(ShardId, StableAddress), AddressService>,
    pub environment: Environment,
    /// The number of TLS clients that each member reports.
    pub clients_over_tls: u64,
    pub connections: ringmaster_ring::ConnectionCounts,
    /// Nodes whose members respond neither to the operator nor to other members.
    pub unreachable_nodes: BTreeSet<String>,
    /// Nodes on which nothing updates the readiness of pods, as before Kubernetes notices that a node is lost.
    pub silent_kubelets: BTreeSet<String>,
    pub pods_per_node: usize,
    /// Nodes without room for another pod. Only the scheduler sees this.
    pub full_nodes: BTreeSet<String>,
    /// The pod template of each member.
    pub templates: BTreeMap<MemberId, PodTemplateSpec>,
    /// The API server rejects all new pods, as under an exhausted quota.
    pub refuses_pods: bool,
    /// The API server rejects StatefulSets that have one of these labels.
    pub forbidden_labels: BTreeSet<String>,
    /// How many pods a quota admits. Terminating pods count.
    pub quota: usize,
    /// How many members the scheduler has preempted.
    pub preempted: usize,
    trial_pods: BTreeMap<MemberId, PodTemplateSpec>,
    /// Images that are no longer in the registry.
    pub missing_images: BTreeSet<String>,
    /// How many turns it takes to create a container. `None` means never.
    pub start_turns: Option<u32>,
    /// Nodes that are ready, but start no containers.
    pub broken_nodes: BTreeSet<String>,
    /// The Secret with the ring's identity is missing.
    pub hides_identity: bool,
    /// Nodes whose members do not respond to the operator, but still reach the other members.
    pub hidden_nodes: BTreeSet<String>,
    /// Nodes whose members cannot reach the other members, but still respond to the operator.
    pub partitioned_nodes: BTreeSet<String>,
    /// A client never refreshes its topology, and so keeps using retired members forever.
    pub has_stale_client: bool,
    /// Every key may be evicted, so that no member holds more than its limit.
    pub keys_expire: bool,
    /// How long a healthy member takes for one client request.
    pub request_ns: u64,
    /// Members report how much data their container's memory limit allows. One that cannot read its cgroup does not.
    pub reports_capacity: bool,
    /// Handovers never finish.
    pub stalls_handovers: bool,
    /// While this member is a primary, full syncs from it make no progress, as during a script that never ends.
    pub blocks_syncs: Option<MemberId>,
    /// Sets of slots, each with the number of bytes that are spread evenly over it.
    pub data: Vec<(Vec<SlotRange>, u64)>,
    /// The operator's default image for members.
    pub operator_image: String,
    /// The spec from which members are created. It is set only while the steps of a plan are executed.
    desired_spec: Option<Spec>,
    /// The feature level of members whose image is not in `levels`.
    pub level: FeatureLevel,
    /// The feature level that each image supports.
    pub levels: BTreeMap<String, FeatureLevel>,
    /// How many turns a kubelet takes to report a running container and its address.
    pub report_turns: u32,
    /// How many seconds the clocks of the API server and the kubelets are ahead of the operator's.
    pub clock_skew_s: i64,
    /// The slot migrations in progress, each with the number of turns for which it has transferred data.
    migrations: Vec<(SlotMove, u64)>,
    local_clock: RefCell<LocalClock>,
    /// The status is wiped after each of these turns.
    pub wipe_status_after: BTreeSet<u32>,
    pub turns: u32,
    next_random: u64,
    /// A human-readable log of the executed steps.
    pub log: Vec<String>,
    /// The fewest in-sync copies that a shard had since the ring was formed.
    pub fewest_copies: usize,
    pub rings_formed: u32,
}

#[derive(Clone, Debug)]
struct Process {
    boot: BootId,
    voter: VoterId,
    /// The pod whose disk the process uses.
    pod_uid: String,
    started_at: Timestamp,
    restarts: u32,
    synced_turns: u32,
    /// The process has been in sync, and has not lost its data since.
    holds_data: bool,
    generation: Generation,
    /// During a recovery, its boot ID in the old ring. The process reports it until it joins the new ring.
    former_boot: Option<BootId>,
    /// The epoch of the newest ring that the process has received.
    known_epoch: Option<RingEpoch>,
    retired_at: Option<Timestamp>,
    work: Work,
    /// The memory limit of its container.
    memory_limit: ringmaster_plan::Bytes,
    /// What the process found on its disk at startup, if it stores data there.
    disk: Option<ringmaster_ring::DiskClaim>,
}

impl World {
    pub fn new(spec: CacheClusterSpec, nodes: &[(&str, &str)]) -> Self {
        let mut cluster = CacheCluster::new("sessions", spec);
        cluster.metadata.namespace = Some("default".to_owned());
        cluster.metadata.uid = Some("6f1e5a4c-0000-4000-8000-000000000001".to_owned());
        cluster.metadata.generation = Some(1);
        let nodes = nodes.iter().map(|(name, zone)| {
            let labels = [("topology.kubernetes.io/zone", *zone), ("kubernetes.io/hostname", *name)];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            ((*name).to_owned(), Node { labels, ready: true, ..Node::default() })
        });
        Self {
            cluster,
            identity: None,
            bootstrap: None,
            nodes: nodes.collect(),
            workloads: BTreeMap::new(),
            storage: volumes::Storage::default(),
            ring: None,
            published_rings: BTreeMap::new(),
            processes: BTreeMap::new(),
            now: Timestamp::from_second(1_800_000_000).unwrap(),
            addresses: BTreeMap::new(),
            environment: Environment::default(),
            clients_over_tls: 0,
            connections: ringmaster_ring::ConnectionCounts::default(),
            unreachable_nodes: BTreeSet::new(),
            silent_kubelets: BTreeSet::new(),
            pods_per_node: usize::MAX,
            full_nodes: BTreeSet::new(),
            templates: BTreeMap::new(),
            refuses_pods: false,
            forbidden_labels: BTreeSet::new(),
            quota: usize::MAX,
            preempted: 0,
            trial_pods: BTreeMap::new(),
            missing_images: BTreeSet::new(),
            start_turns: Some(0),
            broken_nodes: BTreeSet::new(),
            hides_identity: false,
            hidden_nodes: BTreeSet::new(),
            partitioned_nodes: BTreeSet::new(),
            has_stale_client: false,
            keys_expire: false,
            request_ns: 1_000,
            reports_capacity: false,
            stalls_handovers: false,
            blocks_syncs: None,
            data: Vec::new(),
            operator_image: "ringmaster-node:1".to_owned(),
            desired_spec: None,
            level: FeatureLevel::SUPPORTED,
            levels: BTreeMap::new(),
            report_turns: 0,
            clock_skew_s: 0,
            migrations: Vec::new(),
            local_clock: RefCell::default(),
            wipe_status_after: BTreeSet::new(),
            turns: 0,
            next_random: 1,
            log: Vec::new(),
            fewest_copies: usize::MAX,
            rings_formed: 0,
        }
    }

    pub fn observed(&self) -> Observed {
        let is_observable = |id: MemberId| {
            let is_hidden = self.node_of(id).is_some_and(|node| self.hidden_nodes.contains(node));
            // The operator learns a pod's address from the kubelet's report.
            let has_address = self.pod(id).is_some_and(|pod| !pod.never_ran);
            self.is_reachable(id) && has_address && !is_hidden
        };
        let statuses = self.processes.keys().filter(|id| is_observable(**id)).map(|id| (*id, self.status(*id)));
        let known =
            self.processes.iter().filter(|(id, _)| is_observable(**id)).filter_map(|(_, process)| process.known_epoch);
        let mut observed = Observed {
            cluster: self.cluster.clone(),
            defaults: Defaults { image: self.operator_image.clone() },
            identity: self.identity.clone().filter(|_| !self.hides_identity),
            bootstrap: self.bootstrap,
            workloads: self.skewed_workloads(),
            volumes: self.storage.pvcs.clone(),
            nodes: summarize_nodes(self.nodes.clone()),
            statuses: statuses.collect(),
            ring: known.max().and_then(|epoch| self.ring_at(epoch)).cloned(),
            addresses: self.addresses.clone(),
            environment: self.environment.clone(),
        };
        accepted::hold_back(&mut observed);
        // The operator's dry run.
        let is_refused = |[new, former]: &[Spec; 2]| self.refuses(new) && !self.refuses(former);
        let refusal = accepted::member_change(&observed).filter(is_refused).map(|_| "forbidden label".to_owned());
        accepted::fall_back(&mut observed, refusal);
        observed
    }

    /// The resource with the spec that the operator last accepted.
    fn cluster_in_effect(&self) -> CacheCluster {
        let is_valid = Spec::of(&self.cluster, "any").is_ok();
        let spec = accepted::recorded(&self.cluster).filter(|_| !is_valid);
        CacheCluster { spec: spec.unwrap_or_else(|| self.cluster.spec.clone()), ..self.cluster.clone() }
    }

    fn refuses(&self, spec: &Spec) -> bool {
        spec.pod.labels.keys().any(|label| self.forbidden_labels.contains(label))
    }

    /// Returns the ring as seen by members whose newest ring has this epoch.
    fn ring_at(&self, epoch: RingEpoch) -> Option<&Ring> {
        let is_newest = self.published_rings.last_key_value().is_none_or(|(newest, _)| epoch >= *newest);
        self.published_rings.get(&epoch).filter(|_| !is_newest).or(self.ring.as_ref())
    }

    /// The feature level that a member's image supports.
    fn level_of(&self, id: MemberId) -> FeatureLevel {
        let image = self.templates[&id].spec.as_ref().and_then(|pod| pod.containers[0].image.as_ref());
        image.and_then(|image| self.levels.get(image)).copied().unwrap_or(self.level)
    }

    /// Returns the workloads with timestamps from the skewed clocks of the API server and the kubelets, translated as
    /// the operator translates them.
    fn skewed_workloads(&self) -> BTreeMap<MemberId, Workload> {
        let mut workloads = self.workloads.clone();
        if self.clock_skew_s != 0 {
            let add_skew =
                |time: &mut Timestamp| *time = Timestamp::from_second(time.as_second() + self.clock_skew_s).unwrap();
            for workload in workloads.values_mut() {
                workload.set.iter_mut().for_each(|set| add_skew(&mut set.created_at));
                let Some(pod) = &mut workload.pod else { continue };
                let times = [&mut pod.ready_since, &mut pod.starting_since, &mut pod.killed_at];
                times.into_iter().flatten().for_each(add_skew);
            }
            self.local_clock.borrow_mut().translate(&mut workloads, &mut BTreeMap::new(), self.now);
        }
        workloads
    }

    /// Runs one turn: plans, executes each step for which `should_execute` returns true, stores the status, and
    /// advances one second.
    pub fn turn(&mut self, mut should_execute: impl FnMut() -> bool) -> Plan {
        let plan = plan(&self.observed(), self.now);
        self.reconcile_addresses(&plan);
        self.desired_spec = plan.spec().cloned();
        for planned in &plan.steps {
            if should_execute() {
                match self.execute(&planned.step) {
                    Ok(()) => self.log.push(planned.why.clone()),
                    Err(refusal) => self.log.push(format!("{} -- refused: {refusal}", planned.why)),
                }
            }
        }
        self.desired_spec = None;
        self.turns += 1;
        self.cluster.status = (!self.wipe_status_after.contains(&self.turns)).then(|| plan.status.clone());
        self.advance_second();
        plan
    }

    /// Creates, updates and deletes the Services of stable addresses, as the operator does.
    fn reconcile_addresses(&mut self, plan: &Plan) {
        let Some(desired) = &plan.addresses else { return };
        if plan.desired.is_none() {
            let present = self.addresses.iter_mut();
            return present.for_each(|(key, address)| address.target = desired.get(key).copied().or(address.target));
        }
        let address = |(&(shard, index), backend): (&(ShardId, StableAddress), &AddressTarget)| {
            let host = format!("10.96.{shard}.{index}");
            let created_at = self.addresses.get(&(shard, index)).map_or(self.now, |address| address.created_at);
            ((shard, index), AddressService { uid: host.clone(), created_at, host, target: Some(*backend) })
        };
        self.addresses = desired.iter().map(address).collect();
    }

    /// Whether the member's advertised stable address routes to it. Also true if it has no stable address.
    pub fn is_routed_to(&self, ring: &Ring, member: MemberId) -> bool {
        let index = ring.stable_address_of(member).map(|(shard, index, _)| (shard, index));
        index.is_none_or(|index| self.addresses[&index].target == Some(AddressTarget { member, is_fallback: false }))
    }

    pub fn settled(spec: &str) -> Self {
        let nodes = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];
        let mut world = Self::new(serde_yaml::from_str(spec).unwrap(), &nodes);
        world.settle(100);
        world.run(12);
        world
    }

    pub fn run(&mut self, turns: u32) {
        (0..turns).for_each(|_| drop(self.turn(|| true)));
    }

    /// Formats a condition's status, reason and message.
    pub fn condition(&self, kind: &str) -> String {
        let found = self.cluster.status.as_ref().unwrap().conditions.iter().find(|it| it.type_ == kind);
        found.map(|found| format!("{} {}: {}", found.status, found.reason, found.message)).unwrap_or_default()
    }

    /// Runs turns until no work is in progress. Panics after `turns_max` turns.
    pub fn settle(&mut self, turns_max: u32) -> Plan {
        for _ in 0..turns_max {
            let plan = self.turn(|| true);
            if !plan.busy {
                return plan;
            }
        }
        let plan = plan(&self.observed(), self.now);
        panic!("not settled after {turns_max} turns: {:#?}\n{}", plan.status, self.log.join("\n"));
    }

    pub fn execute(&mut self, step: &Step) -> Result<(), String> {
        match step {
            Step::CreateIdentity(identity) => {
                let is_next = self.identity.as_ref().is_none_or(|current| current.generation < identity.generation);
                if is_next {
                    self.identity = Some(identity.clone());
                    self.bootstrap = None;
                }
            }
            Step::RecordBootstrap(record) => {
                self.bootstrap.get_or_insert(*record);
            }
            Step::Form { founder, formation } => {
                let voter = self.processes.get(founder).map(|process| process.voter);
                // A member reloads its ring from disk before it responds, so a voter of the existing ring does not form
                // another.
                let is_in_ring =
                    self.ring.as_ref().is_some_and(|ring| ring.members.values().any(|m| m.voter() == voter));
                if !is_in_ring {
                    let mut ring = Ring::form(formation).map_err(|rejection| rejection.to_string())?;
                    let voter = self.processes[founder].voter;
                    ring = ring.with_voters(BTreeSet::from([voter]));
                    self.ring = Some(ring);
                    self.published_rings.clear();
                    self.rings_formed += 1;
                }
            }
            Step::Propose(command) => {
                let ring = self.ring.as_ref().ok_or("no ring")?;
                let ring = ring.apply(command).map_err(|rejection| rejection.to_string())?;
                if let Command::Shard { change: ShardChange::Handover { to }, .. } = command {
                    assert!(self.is_routed_to(&ring, to.member), "clients would be sent to another member than {to:?}");
                }
                self.count_copies(&ring);
                self.ring = Some(ring);
            }
            Step::CreateMember(new) => {
                let random = self.random();
                let resource_spec = || Spec::of(&self.cluster, &self.identity.as_ref().unwrap().image).unwrap();
                let spec = self.desired_spec.clone().unwrap_or_else(resource_spec);
                if self.refuses(new.spec(&spec)) {
                    return Err("forbidden label".to_owned());
                }
                let workload = self.workloads.entry(new.member).or_default();
                if workload.set.is_none() {
                    workload.generation = new.generation;
                    workload.shard = new.shard;
                    workload.set = Some(StatefulSet::created(format!("set-{random}"), &spec, new, self.now));
                    workload.pod.iter_mut().for_each(|pod| pod.is_orphan = false);
                    let set = build::stateful_set(&spec, new).spec.unwrap();
                    self.templates.insert(new.member, set.template);
                    self.record_pvc_templates(&spec, new);
                }
            }
            Step::ResetReplicas { member, .. } => self.scale_stateful_set(*member, 1),
            Step::KillPod { member, uid } => {
                let pod = self.workloads.get_mut(member).and_then(|workload| workload.pod.as_mut());
                match pod.filter(|pod| pod.uid == *uid) {
                    Some(pod) if pod.is_deleting() => self.kill_pod(*member),
                    Some(pod) => pod.delete_within(KILL_GRACE_S, self.now),
                    None => {}
                }
            }
            Step::SetReady { member, is_ready, .. } => {
                if let Some(pod) = self.workloads.get_mut(member).and_then(|workload| workload.pod.as_mut()) {
                    (pod.ready_since, pod.is_withdrawn) = (is_ready.then_some(self.now), !is_ready);
                }
            }
            Step::CheckRoom { like, priority_class } => self.check_room(like, priority_class),
            Step::CancelRoomCheck { member } => drop(self.environment.room_checks.remove(member)),
            Step::ResizePod { member, limit, .. } => self.resize_pod(*member, *limit),
            Step::RecordSize { member, .. } => self.record_size(*member),
            Step::Volume(step) => self.change_volume(step)?,
            Step::DeleteMember { member, uid } => {
                if let Some(workload) = self.workloads.get_mut(member)
                    && workload.set.as_ref().is_some_and(|set| set.uid == *uid)
                {
                    workload.set = None;
                    self.delete_pod(*member);
                }
            }
        }
        Ok(())
    }

    /// Like `ringmaster recover --yes`. The operator runs one turn between any two steps of the recovery.
    pub fn recover(&mut self, stale: Option<StaleCopies>) -> Result<(), String> {
        let mut records: Vec<BootstrapRecord> = Vec::new();
        let mut last_outcome = String::new();
        loop {
            let Recovery { next, outcome } = recover(&self.observed(), &records, stale, self.now)?;
            if last_outcome != outcome {
                self.log.extend(outcome.lines().map(str::to_owned));
            }
            last_outcome = outcome;
            match next {
                RecoveryStep::Restart { generation, members } => {
                    for member in members {
                        let boot = BootId(self.random());
                        let voter = VoterId(self.random());
                        let process = self.processes.get_mut(&member).unwrap();
                        let former_boot = process.former_boot.or(Some(process.boot));
                        *process = Process { boot, voter, generation, former_boot, ..process.clone() };
                    }
                }
                RecoveryStep::RecordBootstrap(record) => records.push(record),
                RecoveryStep::Succeed { founder, succession } => {
                    let ring = Ring::succeed(&succession).map_err(|rejection| rejection.to_string())?;
                    assert_eq!(ring.check(), Ok(()));
                    self.ring = Some(ring.with_voters(BTreeSet::from([self.processes[&founder].voter])));
                    self.published_rings.clear();
                    self.processes.values_mut().for_each(|process| process.former_boot = None);
                }
                RecoveryStep::CreateIdentity(identity) => {
                    self.bootstrap = records.pop();
                    self.identity = Some(identity);
                    return Ok(());
                }
            }
            self.turn(|| true);
        }
    }

    fn random(&mut self) -> u64 {
        self.next_random += 1;
        self.next_random
    }

    fn pod(&self, id: MemberId) -> Option<&Pod> {
        self.workloads.get(&id)?.pod.as_ref()
    }

    pub fn node_of(&self, id: MemberId) -> Option<&str> {
        self.pod(id)?.node.as_deref()
    }

    fn is_participating(&self, id: MemberId) -> bool {
        let is_of_ring = |ring: &Ring| self.processes[&id].generation == ring.generation;
        let is_partitioned = self.node_of(id).is_some_and(|node| self.partitioned_nodes.contains(node));
        self.is_reachable(id) && !is_partitioned && self.ring.as_ref().is_none_or(is_of_ring)
    }

    fn is_reachable(&self, id: MemberId) -> bool {
        self.processes.contains_key(&id) && self.node_of(id).is_some_and(|node| !self.unreachable_nodes.contains(node))
    }

    fn status(&self, id: MemberId) -> MemberStatus {
        let process = &self.processes[&id];
        let ring = self.ring.as_ref().filter(|_| process.known_epoch.is_some());
        let holder = Holder { member: id, boot: process.boot };
        let shard = self.workloads[&id].shard;
        let is_primary = ring.is_some_and(|ring| ring.shards.values().any(|s| s.primary == holder));
        let retired = ring.and_then(|ring| ring.members.get(&id)).is_some_and(|member| !member.is_active());
        MemberStatus {
            cluster: self.identity.as_ref().unwrap().uuid,
            generation: process.generation,
            member: id,
            shard,
            presence: self.presence(id),
            ring_epoch: process.known_epoch,
            ring_epoch_of_data: None,
            has_flushes: false,
            ring_leader: ring.filter(|ring| self.is_participating(id) && self.has_quorum(ring)).map(|_| id),
            role: match (retired, is_primary, shard) {
                (true, _, _) => Role::Retired,
                (false, true, _) => Role::Primary,
                (false, false, None) => Role::Witness,
                (false, false, Some(_)) => Role::Replica,
            },
            serves: is_primary && ring.is_some_and(|ring| self.has_quorum(ring) && has_copies_for_writes(ring, shard)),
            in_sync: ring.is_some_and(|ring| ring.is_ready(holder)),
            position: match process.holds_data && shard.is_some() {
                true => Position { epoch: ShardEpoch(1), seq: Seq(1) },
                false => Position::default(),
            },
            lag_records: 0,
            sync: ring.filter(|ring| !ring.is_ready(holder) && self.is_sync_blocked(ring)).map(|_| STALLED_SYNC),
            copies: Vec::new(),
            keys: 0,
            used_bytes: self.used_bytes(shard) - self.tier_status(id).map_or(0, |tier| tier.used_bytes),
            clients: 0,
            last_client_use_ms: self.has_stale_client.then_some(0),
            // Without a stale client, retired members do not linger in this simulation.
            retired_ms: process
                .retired_at
                .filter(|_| self.has_stale_client)
                .map(|at| (self.now.as_second() - at.as_second()).unsigned_abs() * 1_000),
            terminating: self.workloads[&id].pod.as_ref().is_some_and(Pod::is_deleting),
            disk_full: false,
            clients_over_tls: self.clients_over_tls,
            connections: self.connections,
            former_boot: process.former_boot,
            electorates: self.electorates(process),
            imports: self.imports_of(holder),
            longest_write: None,
            buckets: Default::default(),
            work: process.work.clone(),
            room_bytes: self.reports_capacity.then(|| self.data_capacity(id)),
            rates: None,
            hit_curves: Default::default(),
            compression: Default::default(),
            storage: self.storage_status(id),
        }
    }

    /// The sets of voters that the process has stored on its disk.
    fn electorates(&self, process: &Process) -> Vec<BTreeSet<VoterId>> {
        let voters = self.ring.iter().map(|ring| &ring.voters);
        voters.filter(|voters| voters.contains(&process.voter)).cloned().collect()
    }

    /// Simulates one second of everything except the operator.
    fn advance_second(&mut self) {
        self.now = Timestamp::from_second(self.now.as_second() + 1).unwrap();
        self.reconcile_volumes();
        self.schedule();
        self.schedule_trial_pods();
        self.start_processes();
        self.report_containers();
        self.advance_ring();
        self.write_disks();
        self.serve_requests();
        self.finish_terminations();
        self.workloads.retain(|_, workload| workload.set.is_some() || workload.pod.is_some());
        let ready: Vec<MemberId> = self.workloads.keys().copied().filter(|id| self.is_ready(*id)).collect();
        for (id, workload) in &mut self.workloads {
            let is_silent = |pod: &&mut Pod| pod.node.as_ref().is_some_and(|node| self.silent_kubelets.contains(node));
            let Some(pod) = workload.pod.as_mut().filter(|pod| !is_silent(pod)) else { continue };
            pod.is_withdrawn = false;
            pod.ready_since = ready.contains(id).then(|| pod.ready_since.unwrap_or(self.now));
        }
    }

    /// Updates `fewest_copies`. Must be called for every version of the ring, however short-lived.
    fn count_copies(&mut self, ring: &Ring) {
        self.fewest_copies = self.fewest_copies.min(ring.fewest_copies());
    }

    fn is_ready(&self, id: MemberId) -> bool {
        self.is_participating(id)
            && self
                .ring
                .as_ref()
                .is_some_and(|ring| ring.is_ready(Holder { member: id, boot: self.processes[&id].boot }))
    }

    /// A human-readable summary of the ring.
    pub fn summary(&self) -> String {
        let Some(ring) = &self.ring else { return "no ring".to_owned() };
        let mut lines = Vec::new();
        for (id, shard) in &ring.shards {
            let copies: Vec<String> = shard
                .in_sync
                .keys()
                .map(|member| {
                    let star = if shard.primary.member == *member { "*" } else { "" };
                    format!("{member}{star}@{}", self.node_of(*member).unwrap_or("-"))
                })
                .collect();
            let slots: usize = shard.slots.iter().map(SlotRange::count).sum();
            let share = if ring.next_shard.is_some() { format!(" ({slots} slots)") } else { String::new() };
            lines.push(format!("shard {id}{share}: {}", copies.join(" ")));
        }
        let others = ring.members.iter().filter(|(_, m)| m.shard.is_none() || !m.is_active());
        for (id, member) in others {
            lines.push(format!("{id}: {:?}, shard {:?}", member.state, member.shard));
        }
        lines.push(format!("voters: {}, copies wanted: {}", ring.voters.len(), ring.settings.copies));
        lines.join("\n")
    }
}

fn has_copies_for_writes(ring: &Ring, shard: Option<ShardId>) -> bool {
    ring.shards[&shard.unwrap()].in_sync.len() >= usize::from(ring.settings.min_in_sync)
}

fn presence(id: MemberId, process: &Process, level: FeatureLevel) -> Presence {
    let presence = Presence {
        boot: process.boot,
        voter: process.voter,
        address: Address { host: format!("10.0.0.{id}"), client_port: 6379, peer_port: 7379, http_port: 8379 },
        feature_level: level,
        pod: Some(process.pod_uid.clone()),
        disk: process.disk.clone(),
    };
    presence.at_level(level)
}
