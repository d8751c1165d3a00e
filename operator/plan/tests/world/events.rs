//! External events in the simulated cluster: nodes are lost or removed, pods are deleted, and processes restart.

use super::*;

impl World {
    pub fn cordon(&mut self, node: &str, cordoned: bool) {
        self.nodes.get_mut(node).unwrap().unschedulable = cordoned;
    }

    /// Like `kubectl delete pod`. The process keeps running until the ring retires its member.
    pub fn delete_pod(&mut self, id: MemberId) {
        if let Some(pod) = self.workloads.get_mut(&id).and_then(|workload| workload.pod.as_mut()) {
            pod.delete(self.now);
        }
    }

    /// Like `kubectl scale statefulset`. Additional pods refuse to start, so they are not simulated.
    pub fn scale_stateful_set(&mut self, id: MemberId, replicas: u8) {
        let Some(set) = self.workloads.get_mut(&id).and_then(|workload| workload.set.as_mut()) else { return };
        set.is_scaled = replicas != 1;
        if replicas == 0 {
            self.delete_pod(id);
        }
    }

    /// Like `kubectl delete statefulset --cascade=orphan`.
    pub fn orphan(&mut self, id: MemberId) {
        let Some(workload) = self.workloads.get_mut(&id) else { return };
        workload.set = None;
        workload.pod.iter_mut().for_each(|pod| pod.is_orphan = true);
    }

    /// Deletes the CacheCluster, and creates it again with `adoptVolumesOf`.
    pub fn delete_and_adopt(&mut self) {
        self.workloads.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.kill_pod(id));
        self.workloads.clear();
        self.cluster.spec.adopt_volumes_of = self.cluster.ring_uid().to_owned();
        self.cluster.metadata.uid = Some(format!("{:08x}-0000-4000-8000-000000000002", self.random()));
        (self.cluster.status, self.identity, self.bootstrap) = (None, None, None);
        self.addresses.clear();
        self.storage.pvcs.values_mut().flatten().for_each(|pvc| pvc.is_retained = true);
    }

    /// Makes the primary of `to`'s shard hand over to `to` on its own initiative, as a terminating primary does.
    pub fn hand_over(&mut self, to: MemberId) {
        let ring = self.ring.clone().unwrap();
        let (shard, _) = ring.shard_of_member(to).unwrap();
        let to = Holder { member: to, boot: self.processes[&to].boot };
        self.ring = Some(self.change_shard(&ring, shard, ShardChange::Handover { to }).unwrap());
    }

    /// Like `kubectl delete pod --force`. The process and its emptyDir are gone immediately.
    pub fn kill_pod(&mut self, id: MemberId) {
        self.processes.remove(&id);
        if let Some(workload) = self.workloads.get_mut(&id) {
            workload.pod = None;
        }
    }

    /// Like `kill_pod`, but the next pod is scheduled and started immediately.
    pub fn replace_pod(&mut self, id: MemberId) {
        self.kill_pod(id);
        self.schedule();
        self.start_processes();
    }

    /// Restarts a member's process on the same disk.
    pub fn restart_process(&mut self, id: MemberId) {
        let boot = BootId(self.random());
        if let Some(process) = self.processes.get_mut(&id) {
            process.boot = boot;
            process.known_epoch = None;
            process.holds_data = false;
            process.started_at = self.now;
            process.restarts += 1;
        }
        self.open_disk(id);
        if let Some(pod) = self.workloads.get_mut(&id).and_then(|workload| workload.pod.as_mut()) {
            pod.ready_since = None;
        }
        self.report_containers();
    }

    pub fn lose_node(&mut self, node: &str) {
        self.nodes.get_mut(node).unwrap().ready = false;
        self.unreachable_nodes.insert(node.to_owned());
    }

    /// Brings a lost node back, with the processes that it had.
    pub fn restore_node(&mut self, node: &str) {
        self.nodes.get_mut(node).unwrap().ready = true;
        self.unreachable_nodes.remove(node);
    }

    /// Removes an empty node, as when a node pool is scaled down.
    pub fn remove_node(&mut self, node: &str) {
        assert_eq!(self.members_on(node), []);
        self.nodes.remove(node);
    }

    pub fn members_on(&self, node: &str) -> Vec<MemberId> {
        let on_node = |w: &Workload| w.pod.as_ref().is_some_and(|pod| pod.node.as_deref() == Some(node));
        self.workloads.iter().filter(|(_, w)| on_node(w)).map(|(id, _)| *id).collect()
    }
}
