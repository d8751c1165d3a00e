//! Simulates pods' memory limits and in-place resizing. A resize has no effect on a full node.

use ringmaster_plan::Bytes;

use super::*;

impl World {
    pub(super) fn resize_pod(&mut self, id: MemberId, limit: Bytes) {
        self.workloads.get_mut(&id).unwrap().pod.as_mut().unwrap().memory_limit = Some(limit);
        if !self.full_nodes.contains(self.node_of(id).unwrap()) {
            self.processes.get_mut(&id).unwrap().memory_limit = limit;
        }
    }

    pub(super) fn record_size(&mut self, id: MemberId) {
        let spec = self.desired_spec.as_ref().unwrap();
        let set = self.workloads.get_mut(&id).unwrap().set.as_mut().unwrap();
        (set.template, set.recipe) = (spec.template.0.clone(), Some(spec.recipe()));
    }

    pub(super) fn initial_limit(&self, id: MemberId) -> Bytes {
        let resources = self.templates[&id].spec.as_ref().unwrap().containers[0].resources.as_ref().unwrap();
        Bytes::parse(&resources.limits.as_ref().unwrap()["memory"].0).unwrap()
    }

    pub(super) fn data_capacity(&self, id: MemberId) -> u64 {
        let mut variables = self.templates[&id].spec.as_ref().unwrap().containers[0].env.iter().flatten();
        let overhead = variables.find(|variable| variable.name == "RINGMASTER_MEMORY_BESIDE_DATA").unwrap();
        (self.processes[&id].memory_limit.0 - overhead.value.as_ref().unwrap().parse::<u64>().unwrap()) * 4 / 5
    }
}
