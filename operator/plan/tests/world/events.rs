//! What people and machines do to the cluster: nodes come and go, pods are deleted, processes end.

use super::*;

impl World {
    pub fn cordon(&mut self, node: &str, cordoned: bool) {
        self.nodes.get_mut(node).unwrap().unschedulable = cordoned;
    }

    /// As `kubectl delete pod`: it goes on until the ring releases it.
    pub fn delete_pod(&mut self, id: MemberId) {
        if let Some(pod) = self.workloads.get_mut(&id).and_then(|workload| workload.pod.as_mut()) {
            pod.delete(self.now);
        }
    }

    /// As `kubectl scale statefulset`. Further pods refuse to start, and so are left out.
    pub fn scale_set(&mut self, id: MemberId, replicas: u8) {
        let Some(set) = self.workloads.get_mut(&id).and_then(|workload| workload.set.as_mut()) else { return };
        set.is_scaled = replicas != 1;
        if replicas == 0 {
            self.delete_pod(id);
        }
    }

    /// As `kubectl delete statefulset --cascade=orphan`.
    pub fn orphan(&mut self, id: MemberId) {
        let Some(workload) = self.workloads.get_mut(&id) else { return };
        workload.set = None;
        workload.pod.iter_mut().for_each(|pod| pod.is_orphan = true);
    }

    /// The CacheCluster is deleted, and created again with `adoptVolumesOf`.
    pub fn delete_and_adopt(&mut self) {
        self.workloads.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.kill_pod(id));
        self.workloads.clear();
        self.cluster.spec.adopt_volumes_of = self.cluster.ring_uid().to_owned();
        self.cluster.metadata.uid = Some(format!("{:08x}-0000-4000-8000-000000000002", self.random()));
        (self.cluster.status, self.identity, self.birth) = (None, None, None);
        self.addresses.clear();
        self.storage.claims.values_mut().flatten().for_each(|claim| claim.is_retained = true);
    }

    /// The primary of a member's shard hands over to it, as one does that was asked to end.
    pub fn hand_over(&mut self, to: MemberId) {
        let ring = self.ring.clone().unwrap();
        let (shard, _) = ring.shard_of_member(to).unwrap();
        let to = Holder { member: to, boot: self.processes[&to].boot };
        self.ring = Some(self.change_shard(&ring, shard, ShardChange::Handover { to }).unwrap());
    }

    /// As `kubectl delete pod --force`: process and emptyDir are gone at once.
    pub fn kill_pod(&mut self, id: MemberId) {
        self.processes.remove(&id);
        if let Some(workload) = self.workloads.get_mut(&id) {
            workload.pod = None;
        }
    }

    /// The same, and the next pod is on its node at once.
    pub fn replace_pod(&mut self, id: MemberId) {
        self.kill_pod(id);
        self.schedule();
        self.start_processes();
    }

    /// The process ends and is started again on the same disk.
    pub fn restart_process(&mut self, id: MemberId) {
        let boot = BootId(self.random());
        if let Some(process) = self.processes.get_mut(&id) {
            process.boot = boot;
            process.knows_ring = None;
            process.holds_data = false;
            process.started_at = self.now;
            process.restarts += 1;
        }
        self.open_disk(id);
        if let Some(pod) = self.workloads.get_mut(&id).and_then(|workload| workload.pod.as_mut()) {
            pod.ready_since = None;
        }
        self.report();
    }

    pub fn lose_node(&mut self, node: &str) {
        self.nodes.get_mut(node).unwrap().ready = false;
        self.unreachable.insert(node.to_owned());
    }

    /// A node that was lost is back, with the processes that it had.
    pub fn find_node(&mut self, node: &str) {
        self.nodes.get_mut(node).unwrap().ready = true;
        self.unreachable.remove(node);
    }

    /// A node that nothing runs on any more is taken away, as where a pool shrinks.
    pub fn remove_node(&mut self, node: &str) {
        assert_eq!(self.members_on(node), []);
        self.nodes.remove(node);
    }

    pub fn members_on(&self, node: &str) -> Vec<MemberId> {
        let on_node = |w: &Workload| w.pod.as_ref().is_some_and(|pod| pod.node.as_deref() == Some(node));
        self.workloads.iter().filter(|(_, w)| on_node(w)).map(|(id, _)| *id).collect()
    }
}
