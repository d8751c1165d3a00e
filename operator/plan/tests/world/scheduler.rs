//! Simulates the Kubernetes scheduler and pod evictions. It implements only the rules that members use, and reads them
//! from the objects that the operator really builds.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSelectorTerm, PodTemplateSpec};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use ringmaster_plan::build;
use ringmaster_plan::crd::PlacementRules;
use ringmaster_plan::observed::{Pod, PodProblem, Workload};
use ringmaster_ring::MemberId;

use super::World;

impl World {
    pub(super) fn schedule(&mut self) {
        let pending: Vec<MemberId> =
            self.workloads.iter().filter(|(_, w)| w.set.is_some()).map(|(id, _)| *id).collect();
        for id in pending {
            if self.workloads[&id].pod.is_none() && !self.refuses_pods && self.quota_admits(id) {
                let uid = format!("pod-{}", self.random());
                let priority = super::capacity::priority(&self.templates[&id]);
                let workload = self.workloads.get_mut(&id).unwrap();
                workload.pod = Some(Pod { priority, ..Pod::created(uid) });
            }
            if self.workloads[&id].pod.as_ref().is_some_and(|pod| pod.node.is_none()) {
                let node = self.best_node(id);
                let cause = if node.is_none() && self.preempt_for(id) { ": Too many pods" } else { "" };
                let pod = self.workloads.get_mut(&id).unwrap().pod.as_mut().unwrap();
                pod.problem = node.is_none().then(|| PodProblem {
                    reason: "Unschedulable".to_owned(),
                    message: format!("0 nodes are available{cause}"),
                });
                pod.starting_since = node.is_some().then_some(self.now);
                pod.node = node;
            }
        }
    }

    /// Picks a node that satisfies the pod's rules and those of the pods already there. It prefers, in order: a node
    /// without another copy of the shard, the pod's node affinity, a zone with fewer copies, and the emptiest node.
    fn best_node(&self, id: MemberId) -> Option<String> {
        let Workload { shard, generation, .. } = self.workloads[&id];
        let peers: Vec<&str> = self
            .workloads
            .iter()
            .filter(|(other, w)| **other != id && w.shard == shard && w.generation == generation)
            .filter_map(|(other, _)| self.node_of(*other))
            .collect();
        let zone = |node: &str| self.nodes[node].labels["topology.kubernetes.io/zone"].clone();
        let pod = self.templates[&id].spec.as_ref().unwrap();
        let rules = PlacementRules {
            node_selector: pod.node_selector.clone().unwrap_or_default(),
            tolerations: pod.tolerations.clone().unwrap_or_default(),
            node_affinity: pod.affinity.as_ref().unwrap().node_affinity.clone(),
            ..PlacementRules::default()
        };
        let fitting = self.nodes.iter().filter(|(name, node)| {
            let is_refused = self.members_on(name).iter().any(|other| self.must_not_share_node(id, *other));
            let has_room = !self.full_nodes.contains(*name) && self.members_on(name).len() < self.pods_per_node;
            node.is_schedulable(name, &rules) && has_room && !is_refused && self.volumes_allow_node(id, name)
        });
        let best = fitting.min_by_key(|(name, _)| {
            let in_zone = peers.iter().filter(|peer| zone(peer) == zone(name)).count();
            let preference = preference(&self.templates[&id], name, &self.nodes[*name].labels);
            (peers.contains(&name.as_str()), Reverse(preference), in_zone, self.members_on(name).len())
        });
        best.map(|(name, _)| name.clone())
    }

    /// Like `kubectl drain`: retries each eviction until the PDBs allow it, and waits for the pods to terminate.
    pub fn drain(&mut self, node: &str, turns_max: u32) {
        self.cordon(node, true);
        for _ in 0..turns_max {
            let plan = self.turn(|| true);
            let (spec, targets) = plan.desired.unwrap();
            let pdbs = build::pdbs(&spec, &targets);
            for id in self.members_on(node) {
                if pdbs.iter().all(|pdb| self.allows_eviction(pdb, id)) {
                    self.delete_pod(id);
                }
            }
            if self.members_on(node).is_empty() {
                return;
            }
        }
        panic!("{node} is not drained after {turns_max} turns\n{}", self.log.join("\n"));
    }

    fn allows_eviction(&self, pdb: &PodDisruptionBudget, id: MemberId) -> bool {
        let pdb = pdb.spec.as_ref().unwrap();
        let Some(IntOrString::Int(min_healthy)) = pdb.min_available else { panic!("no number") };
        let is_selected = |id: &MemberId| selects(pdb.selector.as_ref(), labels(&self.templates[id]));
        let is_healthy =
            |id: &MemberId| self.pod(*id).is_some_and(|pod| pod.ready_since.is_some() && !pod.is_deleting());
        let healthy = self.workloads.keys().filter(|id| is_selected(id) && is_healthy(id)).count();
        let min_healthy = usize::try_from(min_healthy).unwrap();
        let is_admitted = match (is_healthy(&id), pdb.unhealthy_pod_eviction_policy.as_deref()) {
            (true, _) => healthy > min_healthy,
            (false, Some("AlwaysAllow")) => true,
            // Evicting an unhealthy pod does not use up the PDB. But Kubernetes never considers a PDB healthy if it
            // requires no pods.
            (false, _) => min_healthy > 0 && healthy >= min_healthy,
        };
        !is_selected(&id) || is_admitted
    }

    /// Whether the pods of two members must not share a node. A pod's required anti-affinity also binds pods that are
    /// scheduled later.
    fn must_not_share_node(&self, one: MemberId, other: MemberId) -> bool {
        let one = &self.templates[&one];
        let other = &self.templates[&other];
        has_anti_affinity(one, other) || has_anti_affinity(other, one)
    }
}

fn has_anti_affinity(pod: &PodTemplateSpec, other: &PodTemplateSpec) -> bool {
    let rules = pod.spec.as_ref().unwrap().affinity.as_ref().unwrap().pod_anti_affinity.as_ref().unwrap();
    let required = rules.required_during_scheduling_ignored_during_execution.as_deref().unwrap_or_default();
    required.iter().any(|term| selects(term.label_selector.as_ref(), labels(other)))
}

/// The total weight of the pod's preferred node affinity terms that a node matches.
fn preference(pod: &PodTemplateSpec, name: &str, labels: &BTreeMap<String, String>) -> i32 {
    let affinity = pod.spec.as_ref().unwrap().affinity.as_ref().unwrap().node_affinity.as_ref();
    let terms = affinity.and_then(|affinity| affinity.preferred_during_scheduling_ignored_during_execution.as_deref());
    let is_met = |rule: &NodeSelectorRequirement| {
        let value = if rule.key == "metadata.name" { name } else { &labels[&rule.key] };
        let is_listed = rule.values.as_ref().unwrap().iter().any(|listed| listed == value);
        is_listed == (rule.operator == "In")
    };
    let fitting = terms.unwrap_or_default().iter().filter(|term| {
        let NodeSelectorTerm { match_expressions, match_fields } = &term.preference;
        match_expressions.iter().chain(match_fields).flatten().all(is_met)
    });
    fitting.map(|term| term.weight).sum()
}

fn labels(pod: &PodTemplateSpec) -> &BTreeMap<String, String> {
    pod.metadata.as_ref().unwrap().labels.as_ref().unwrap()
}

fn selects(selector: Option<&LabelSelector>, labels: &BTreeMap<String, String>) -> bool {
    let required = selector.unwrap().match_labels.as_ref().unwrap();
    required.iter().all(|(key, value)| labels.get(key) == Some(value))
}
