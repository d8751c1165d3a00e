//! Simulates a Kubernetes cluster that is short of capacity: quotas, preemption, and the trial pods that check for
//! room.

use k8s_openapi::api::core::v1::PodTemplateSpec;
use ringmaster_plan::observed::RoomCheck;
use ringmaster_plan::{NewMember, build};
use ringmaster_ring::MemberId;

use super::World;

/// The priority classes are named `low` and `high`. The class `deleted` is like `high`, but trial pods cannot use it.
pub(super) fn priority(pod: &PodTemplateSpec) -> i32 {
    match pod.spec.as_ref().unwrap().priority_class_name.as_deref() {
        None => 0,
        Some("low") => -10,
        Some(_) => 10,
    }
}

impl World {
    fn pod_count(&self) -> usize {
        self.workloads.values().filter(|workload| workload.pod.is_some()).count()
    }

    /// Lowers the quota to the pods that exist.
    pub fn fill_quota(&mut self) {
        self.quota = self.pod_count();
    }

    /// Whether the quota allows another pod. If not, records the rejection as the member's event.
    pub(super) fn quota_admits(&mut self, id: MemberId) -> bool {
        let admits = self.pod_count() < self.quota;
        match admits {
            true => self.environment.pod_rejections.remove(&id),
            false => self.environment.pod_rejections.insert(id, "exceeded quota: pods".to_owned()),
        };
        admits
    }

    fn nodes_for(&self, pod: &PodTemplateSpec) -> impl Iterator<Item = &String> {
        let rules = ringmaster_plan::crd::PlacementRules {
            node_selector: pod.spec.as_ref().unwrap().node_selector.clone().unwrap_or_default(),
            ..Default::default()
        };
        self.nodes.iter().filter(move |(name, node)| node.is_schedulable(name, &rules)).map(|(name, _)| name)
    }

    /// Preempts a pod of lower priority for the unschedulable pod of `id`. Returns whether any node is full of members.
    pub(super) fn preempt_for(&mut self, id: MemberId) -> bool {
        let on_nodes = self.nodes_for(&self.templates[&id]).map(|node| self.members_on(node));
        let on_full_nodes: Vec<MemberId> =
            on_nodes.filter(|members| members.len() >= self.pods_per_node).flatten().collect();
        let own_priority = self.pod(id).unwrap().priority;
        if let Some(victim) = on_full_nodes.iter().find(|other| self.pod(**other).unwrap().priority < own_priority) {
            self.preempted += usize::from(!self.pod(*victim).unwrap().is_deleting());
            self.delete_pod(*victim);
        }
        !on_full_nodes.is_empty()
    }

    pub(super) fn check_room(&mut self, like: &NewMember, priority_class: &str) {
        let pod = build::room_check(self.desired_spec.as_ref().unwrap(), like, priority_class).spec.unwrap().template;
        let lowest = self.workloads.values().filter_map(|workload| workload.pod.as_ref()).map(|pod| pod.priority).min();
        assert!(Some(priority(&pod)) <= lowest.max(Some(0)), "the trial pod could preempt a member");
        self.trial_pods.insert(like.member, pod);
        let check = RoomCheck { created_at: self.now, has_passed: false, lacks_class: priority_class == "deleted" };
        self.environment.room_checks.insert(like.member, check);
    }

    pub(super) fn schedule_trial_pods(&mut self) {
        self.environment.room_checks.retain(|id, _| !self.workloads.contains_key(id));
        for id in self.environment.room_checks.keys().copied().collect::<Vec<_>>() {
            let fits =
                self.nodes_for(&self.trial_pods[&id]).any(|node| self.members_on(node).len() < self.pods_per_node);
            let check = self.environment.room_checks.get_mut(&id).unwrap();
            check.has_passed |= fits && !check.lacks_class;
        }
    }
}
