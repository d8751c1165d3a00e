//! A model of Kubernetes: the API server's objects, and what the scheduler, the StatefulSet controller and the kubelets
//! do with them.
//!
//! Owns nodes, StatefulSets and pods. Machines and processes are created and removed to match them. In: the planner's
//! steps, and the changes that users and faults make to pods and nodes. Out: the `Observed` state for the planner. Each
//! step in a pod's lifecycle takes a random time.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_plan::crd::{self, CacheCluster};
use ringmaster_plan::observed::{
    BootstrapRecord, Defaults, Environment, Identity, Node, Pod, PodProblem, StatefulSet, Workload, summarize_nodes,
};
use ringmaster_plan::{NewMember, Observed, Spec, Timestamp};
use ringmaster_ring::{Acks, FeatureLevel, Generation, MemberId, MemberStatus, OnDataLoss, Ring, ShardId};

use crate::process::Process;
use crate::scenario::Scenario;
use crate::world::World;

const ZONE: &str = "topology.kubernetes.io/zone";
const ZONES: u16 = 3;
/// An image that supports only the first feature level.
const OLD_IMAGE: &str = "sim:0";
/// The operator's clock runs this many times faster than simulated time. Its waits last up to tens of seconds, which
/// would make runs long.
const OPERATOR_CLOCK_SPEEDUP: u64 = 20;
/// How long each step in a pod's lifecycle may take, in ms.
const STEP_MS: std::ops::Range<u64> = 1..30;

/// The objects in the API server.
#[derive(Debug)]
pub(crate) struct Kubernetes {
    pub(crate) cluster: CacheCluster,
    /// The cached result of validating the current spec. Holds `None` if the spec is invalid.
    spec: OnceCell<Option<Spec>>,
    pub(crate) identity: Option<Identity>,
    pub(crate) bootstrap: Option<BootstrapRecord>,
    pub(crate) nodes: BTreeMap<String, Node>,
    pub(crate) workloads: BTreeMap<MemberId, Workload>,
    /// Members that must not share a Kubernetes node with another member of their shard that is also in this set.
    own_node_required: BTreeSet<MemberId>,
    /// Each member's preferred zone.
    zones: BTreeMap<MemberId, String>,
    /// The cordoned nodes, oldest first.
    cordoned: Vec<String>,
    /// The image that each member was created with.
    images: BTreeMap<MemberId, String>,
    /// When the next step in each pod's lifecycle completes.
    due: BTreeMap<MemberId, u64>,
    next_uid: u64,
}

impl Kubernetes {
    pub(crate) fn new(scenario: &Scenario) -> Result<Self, serde_json::Error> {
        // Derive this from a fault's time, which is already random. Drawing another random number would change every
        // seed's scenario.
        let canary_s = scenario.faults.first().map_or(0, |(at_ms, _)| at_ms % 2 * 2);
        let mut cluster: CacheCluster = serde_json::from_value(serde_json::json!({
            "apiVersion": "cache.ringmaster.dev/v1alpha1",
            "kind": "CacheCluster",
            "metadata": {
                "name": "sim",
                "namespace": "default",
                "uid": format!("{:032x}", crate::process::CLUSTER.0),
                "generation": 1,
            },
            "spec": {
                "shards": scenario.shards,
                "copies": scenario.copies,
                "auth": { "generatePassword": false },
                "consistency": { "minInSync": scenario.min_in_sync },
                "maintenance": { "lingerSeconds": 1, "repairAfterSeconds": 10, "maxSurge": scenario.surge, "canarySeconds": canary_s },
            },
        }))?;
        let consistency = &mut cluster.spec.consistency;
        consistency.acks = match scenario.acks {
            Acks::InSync => crd::Acks::InSync,
            Acks::Primary => crd::Acks::Primary,
        };
        consistency.on_data_loss = Some(match scenario.on_data_loss {
            OnDataLoss::Wait => crd::OnDataLoss::Wait,
            OnDataLoss::StartEmpty => crd::OnDataLoss::StartEmpty,
            OnDataLoss::ResumeStale => crd::OnDataLoss::ResumeStale,
        });
        cluster.spec.image = if scenario.starts_old { OLD_IMAGE } else { "sim:1" }.to_owned();
        let node = |number: u16| {
            let labels = BTreeMap::from([(ZONE.to_owned(), format!("z{}", number % ZONES))]);
            (format!("n{number}"), Node { labels, ready: true, ..Node::default() })
        };
        Ok(Self {
            cluster,
            spec: OnceCell::new(),
            identity: None,
            bootstrap: None,
            nodes: (0..scenario.nodes).map(node).collect(),
            workloads: BTreeMap::new(),
            own_node_required: BTreeSet::new(),
            zones: BTreeMap::new(),
            cordoned: Vec::new(),
            images: BTreeMap::new(),
            due: BTreeMap::new(),
            next_uid: 0,
        })
    }

    /// The time on the operator's clock.
    pub(crate) fn timestamp(now_ms: u64) -> Timestamp {
        let passed = i64::try_from(now_ms.saturating_mul(OPERATOR_CLOCK_SPEEDUP)).unwrap_or(i64::MAX);
        Timestamp::from_millisecond(1_800_000_000_000_i64.saturating_add(passed)).unwrap_or_default()
    }

    /// The planner's input: the current objects, with the statuses and the ring that were polled from the members
    /// earlier.
    pub(crate) fn observed(&self, statuses: BTreeMap<MemberId, MemberStatus>, ring: Option<Ring>) -> Observed {
        Observed {
            cluster: self.cluster.clone(),
            defaults: Defaults { image: "sim:0".to_owned() },
            identity: self.identity.clone(),
            bootstrap: self.bootstrap,
            workloads: self.workloads.clone(),
            volumes: BTreeMap::new(),
            nodes: summarize_nodes(self.nodes.clone()),
            statuses,
            ring,
            addresses: BTreeMap::new(),
            environment: Environment::default(),
        }
    }

    // ---- operator actions

    /// Creates a member's StatefulSet, unless there is one.
    pub(crate) fn create(&mut self, new: &NewMember, now: Timestamp) {
        let Some(spec) = self.spec() else { return };
        let mut set = StatefulSet::created(String::new(), spec, new, now);
        let image = new.spec(spec).image.clone();
        self.images.entry(new.member).or_insert(image);
        set.uid = self.new_uid();
        let NewMember { member, shard, generation, own_node_required, zone, .. } = new.clone();
        let workload = self.workloads.entry(member).or_insert(Workload { generation, shard, set: None, pod: None });
        if workload.set.is_none() {
            workload.set = Some(set);
            if own_node_required {
                self.own_node_required.insert(member);
            }
            self.zones.extend(zone.map(|zone| (member, zone)));
        }
    }

    /// Deletes a member's StatefulSet, if it still has this UID.
    pub(crate) fn delete(&mut self, member: MemberId, uid: &str) {
        if let Some(workload) = self.workloads.get_mut(&member)
            && workload.set.as_ref().is_some_and(|set| set.uid == uid)
        {
            workload.set = None;
        }
    }

    // ---- user actions

    /// Cordons a node. At most two are cordoned at a time, so that every member still fits elsewhere.
    pub(crate) fn cordon(&mut self, name: &str) {
        if self.cordoned.iter().any(|cordoned| cordoned == name) {
            return;
        }
        if self.cordoned.len() >= 2 {
            self.uncordon_oldest();
        }
        if let Some(node) = self.nodes.get_mut(name) {
            node.unschedulable = true;
            self.cordoned.push(name.to_owned());
        }
    }

    pub(crate) fn uncordon_oldest(&mut self) {
        if self.cordoned.is_empty() {
            return;
        }
        let name = self.cordoned.remove(0);
        if let Some(node) = self.nodes.get_mut(&name) {
            node.unschedulable = false;
        }
    }

    /// `kubectl delete pod`: the pod terminates gracefully.
    pub(crate) fn delete_pod(&mut self, member: MemberId, now: Timestamp) {
        if let Some(pod) = self.pod_mut(member) {
            pod.delete(now);
        }
    }

    /// Changes the image, which starts a rolling update.
    pub(crate) fn set_image(&mut self, image: u32) {
        self.change_spec(|spec| spec.image = format!("sim:{image}"));
    }

    /// Whether the spec names the image that supports only the first feature level.
    pub(crate) fn has_old_image(&self) -> bool {
        self.cluster.spec.image == OLD_IMAGE
    }

    pub(crate) fn change_spec(&mut self, change: impl FnOnce(&mut crd::CacheClusterSpec)) {
        change(&mut self.cluster.spec);
        self.spec.take();
        let generation = self.cluster.metadata.generation.unwrap_or_default();
        self.cluster.metadata.generation = Some(generation + 1);
    }

    // ---- faults

    /// Removes the pod object. Its disk is lost with it.
    pub(crate) fn lose_pod(&mut self, member: MemberId) {
        if let Some(workload) = self.workloads.get_mut(&member) {
            workload.pod = None;
        }
    }

    /// Replaces the pod by one on the same node, and returns its UID.
    pub(crate) fn recreate_pod(&mut self, member: MemberId) -> String {
        let uid = self.new_uid();
        if let Some(pod) = self.pod_mut(member) {
            pod.uid.clone_from(&uid);
        }
        uid
    }

    pub(crate) fn record_restart(&mut self, member: MemberId) {
        if let Some(pod) = self.pod_mut(member) {
            pod.restarts += 1;
            pod.ready_since = None;
        }
    }

    /// The ring generation, shard, feature level and UID of a member's pod.
    pub(crate) fn pod_details(&self, member: MemberId) -> Option<(Generation, Option<ShardId>, FeatureLevel, String)> {
        let workload = self.workloads.get(&member)?;
        let is_old = self.images.get(&member).is_some_and(|image| image == OLD_IMAGE);
        let level = if is_old { FeatureLevel::PREVIOUS_RELEASE } else { FeatureLevel::SUPPORTED };
        Some((workload.generation, workload.shard, level, workload.pod.as_ref()?.uid.clone()))
    }

    pub(crate) fn node_of(&self, member: MemberId) -> Option<&str> {
        self.workloads.get(&member)?.pod.as_ref()?.node.as_deref()
    }

    /// Why this member's pod is not in a steady state, if it is not.
    pub(crate) fn why_unsettled(&self, member: MemberId, reserved_template: &str) -> Option<&'static str> {
        let Some(pod) = self.workloads.get(&member).and_then(|workload| workload.pod.as_ref()) else {
            return Some("has no pod");
        };
        // The spec may have changed between a member's reservation and its creation.
        let set = self.workloads.get(&member).and_then(|workload| workload.set.as_ref());
        let template = set.map_or(reserved_template, |set| &set.template);
        let node = pod.node.as_ref().and_then(|node| self.nodes.get(node));
        match node {
            _ if pod.is_deleting() => Some("was asked to end"),
            None => Some("is not scheduled"),
            Some(node) if node.leave_reason().is_some() => Some("stands on a cordoned node"),
            Some(_) if self.spec().is_some_and(|spec| spec.template.0 != template) => Some("is outdated"),
            Some(_) => None,
        }
    }

    /// Stores the cluster's status. Faults can hit a canary too. Once a canary has been rolled back, this disables
    /// canaries as a user would, so that every rolling update finishes.
    pub(crate) fn write_status(&mut self, status: crd::CacheClusterStatus) {
        let aborted = status.canary.as_ref().filter(|canary| canary.phase == crd::CanaryPhase::Aborted);
        let is_rolled_back = aborted.is_some_and(|canary| status.replacing.iter().all(|it| it.spare != canary.member));
        self.cluster.status = Some(status);
        if is_rolled_back {
            self.change_spec(|spec| spec.maintenance.canary_seconds = 0);
        }
    }

    pub(crate) fn set_identity(&mut self, identity: Identity) {
        self.identity = Some(identity);
        self.bootstrap = None;
        self.spec.take();
    }

    fn spec(&self) -> Option<&Spec> {
        let image = self.identity.as_ref().map_or("sim:0", |identity| identity.image.as_str());
        self.spec.get_or_init(|| Spec::of(&self.cluster, image).ok()).as_ref()
    }

    pub(crate) fn pod_mut(&mut self, member: MemberId) -> Option<&mut Pod> {
        self.workloads.get_mut(&member)?.pod.as_mut()
    }

    fn new_uid(&mut self) -> String {
        self.next_uid += 1;
        self.next_uid.to_string()
    }

    /// Whether the pod's current lifecycle step is complete. The first call starts the step.
    fn is_step_done(&mut self, member: MemberId, now_ms: u64, random: &mut StdRng) -> bool {
        let due = *self.due.entry(member).or_insert_with(|| now_ms + random.gen_range(STEP_MS));
        let done = due <= now_ms;
        if done {
            self.due.remove(&member);
        }
        done
    }

    /// Picks a Kubernetes node for a member. Prefers, in order: a node without a copy of its shard, its preferred zone,
    /// the zone with the fewest copies, and the node with the fewest pods.
    fn best_node(&self, member: MemberId) -> Option<String> {
        let shard = self.workloads.get(&member)?.shard;
        let copies = self.workloads.iter().filter(|(other, workload)| **other != member && workload.shard == shard);
        let copies: Vec<(MemberId, &str)> = copies.filter_map(|(id, _)| Some((*id, self.node_of(*id)?))).collect();
        let zone = |name: &str| self.nodes.get(name).and_then(|node| node.labels.get(ZONE));
        let needs_own_node = |member: &MemberId| self.own_node_required.contains(member);
        let fitting = self.nodes.iter().filter(|(name, node)| {
            let is_refused =
                needs_own_node(&member) && copies.iter().any(|(copy, at)| at == name && needs_own_node(copy));
            node.ready && node.leave_reason().is_none() && !is_refused
        });
        let best = fitting.min_by_key(|(name, _)| {
            let in_zone = copies.iter().filter(|(_, at)| zone(at) == zone(name)).count();
            let pods = self.workloads.keys().filter(|other| self.node_of(**other) == Some(name)).count();
            let is_preferred = self.zones.get(&member).is_some_and(|preferred| zone(name) == Some(preferred));
            (copies.iter().any(|(_, at)| at == name), !is_preferred, in_zone, pods)
        });
        best.map(|(name, _)| name.clone())
    }
}

/// The next step in a pod's lifecycle.
enum PodStep {
    Create,
    Schedule,
    Start,
    Terminate,
    /// Removes the pod, once its process has exited or is ready to.
    Remove,
}

impl World {
    /// Advances each pod towards the state that the objects specify.
    pub(crate) fn reconcile_pods(&mut self) -> std::io::Result<()> {
        for member in self.kubernetes.workloads.keys().copied().collect::<Vec<_>>() {
            if let Some(next) = self.next_pod_step(member) {
                self.advance_pod(member, next)?;
            }
        }
        self.kubernetes.workloads.retain(|_, workload| workload.set.is_some() || workload.pod.is_some());
        self.update_readiness();
        Ok(())
    }

    fn next_pod_step(&mut self, member: MemberId) -> Option<PodStep> {
        let now = Kubernetes::timestamp(self.now_ms);
        let workload = self.kubernetes.workloads.get_mut(&member)?;
        let has_set = workload.set.is_some();
        let Some(pod) = &mut workload.pod else { return has_set.then_some(PodStep::Create) };
        if !has_set {
            pod.delete(now);
        }
        let is_deleting = pod.is_deleting();
        let is_scheduled = pod.node.is_some();
        let machine = self.machines.get(&member);
        if !is_deleting {
            return match (is_scheduled, machine) {
                (false, _) => Some(PodStep::Schedule),
                (true, None) => Some(PodStep::Start),
                (true, Some(_)) => None,
            };
        }
        let Some(machine) = machine else { return Some(PodStep::Remove) };
        match &machine.process {
            Some(process) if process.can_exit() && process.ring().is_some() => Some(PodStep::Remove),
            // Losing a disk that the ring cannot do without is outside the fault model, so such a pod's removal is
            // postponed.
            Some(process) if process.can_exit() => {
                (self.may_lose_disk(member) || self.is_membership_change_stuck()).then_some(PodStep::Remove)
            }
            Some(_) => Some(PodStep::Terminate),
            // An unreachable kubelet cannot remove its pod.
            None if machine.is_down => None,
            None => self.may_lose_disk(member).then_some(PodStep::Remove),
        }
    }

    fn advance_pod(&mut self, member: MemberId, next: PodStep) -> std::io::Result<()> {
        // SIGTERM takes no time, and a process ignores repeats of it.
        let takes_time = !matches!(next, PodStep::Terminate);
        if takes_time && !self.kubernetes.is_step_done(member, self.now_ms, &mut self.random) {
            return Ok(());
        }
        match next {
            PodStep::Create => {
                let uid = self.kubernetes.new_uid();
                let pod = Pod::created(uid);
                if let Some(workload) = self.kubernetes.workloads.get_mut(&member) {
                    workload.pod = Some(pod);
                }
            }
            PodStep::Schedule => {
                let node = self.kubernetes.best_node(member);
                let problem = PodProblem { reason: "Unschedulable".to_owned(), message: "no node fits".to_owned() };
                if let Some(pod) = self.kubernetes.pod_mut(member) {
                    pod.problem = node.is_none().then_some(problem);
                    pod.node = node;
                }
            }
            PodStep::Start => {
                self.create_machine(member);
                self.start_process(member)?;
            }
            PodStep::Remove => {
                self.trace.log(format_args!("the pod of {member} is gone"));
                self.remove_machine(member);
                self.kubernetes.lose_pod(member);
            }
            PodStep::Terminate => {
                let process = self.machines.get(&member).and_then(|machine| machine.process.as_ref());
                process.into_iter().for_each(Process::terminate);
            }
        }
        Ok(())
    }

    /// Sets each pod's readiness to what the member's probe would report.
    fn update_readiness(&mut self) {
        let now = Kubernetes::timestamp(self.now_ms);
        for (member, workload) in &mut self.kubernetes.workloads {
            let Some(pod) = &mut workload.pod else { continue };
            let process = self.machines.get(member).and_then(|machine| machine.process.as_ref());
            let is_ready =
                process.is_some_and(|process| process.ring().is_some_and(|ring| ring.is_ready(process.holder)));
            pod.ready_since = is_ready.then(|| pod.ready_since.unwrap_or(now));
        }
    }
}
