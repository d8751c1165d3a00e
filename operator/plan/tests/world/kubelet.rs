//! Simulates the kubelets: they start members' processes, report on their containers, and finish terminations.

use ringmaster_plan::observed::PodProblem;
use ringmaster_ring::{BootId, VoterId, Work};

use super::{Process, World};

impl World {
    pub(super) fn start_processes(&mut self) {
        for id in self.workloads.keys().copied().collect::<Vec<_>>() {
            let Some(pod) = self.workloads[&id].pod.clone() else { continue };
            let is_up = self.processes.get(&id).is_some_and(|process| process.pod_uid == pod.uid);
            if is_up || pod.node.is_none() || pod.is_deleting() {
                continue;
            }
            let image = self.templates[&id].spec.as_ref().unwrap().containers[0].image.as_ref().unwrap();
            if image.contains("bad") || self.missing_images.contains(image) {
                let problem = PodProblem { reason: "ImagePullBackOff".to_owned(), message: "no such image".to_owned() };
                let pod = self.workloads.get_mut(&id).unwrap().pod.as_mut().unwrap();
                (pod.problem, pod.never_ran) = (Some(problem), true);
                continue;
            }
            let waited_s = pod.starting_since.map_or(0, |since| self.now.as_second() - since.as_second());
            let is_broken = pod.node.as_ref().is_some_and(|node| self.broken_nodes.contains(node));
            if is_broken || self.start_turns.is_none_or(|turns| waited_s < i64::from(turns)) {
                continue;
            }
            self.workloads.get_mut(&id).unwrap().pod.as_mut().unwrap().starting_since = None;
            let boot = BootId(self.random());
            let voter = VoterId(self.random());
            let memory_limit = self.initial_limit(id);
            self.workloads.get_mut(&id).unwrap().pod.as_mut().unwrap().memory_limit = Some(memory_limit);
            let process = Process {
                boot,
                voter,
                pod_uid: pod.uid,
                started_at: self.now,
                restarts: 0,
                synced_turns: 0,
                holds_data: false,
                generation: self.workloads[&id].generation,
                former_boot: None,
                known_epoch: None,
                retired_at: None,
                work: Work::new(),
                memory_limit,
                disk: None,
            };
            self.processes.insert(id, process);
            self.open_disk(id);
        }
    }

    /// Simulates the kubelets, which report running containers and their restart counts.
    pub(super) fn report_containers(&mut self) {
        for (id, process) in &self.processes {
            let Some(pod) = self.workloads.get_mut(id).and_then(|workload| workload.pod.as_mut()) else { continue };
            let uptime_s = self.now.as_second() - process.started_at.as_second();
            if pod.uid == process.pod_uid && uptime_s >= i64::from(self.report_turns) {
                (pod.problem, pod.never_ran, pod.restarts) = (None, false, process.restarts);
            }
        }
    }

    /// Terminating pods exit once the ring has retired their members, or their grace period has expired.
    pub(super) fn finish_terminations(&mut self) {
        for id in self.workloads.keys().copied().collect::<Vec<_>>() {
            let Some(pod) = self.workloads[&id].pod.as_ref().filter(|pod| pod.is_deleting()) else { continue };
            let is_active =
                self.ring.as_ref().is_some_and(|ring| ring.members.get(&id).is_some_and(|member| member.is_active()));
            let process = self.processes.get(&id).filter(|process| process.pod_uid == pod.uid);
            // A process that has not received a ring exits without waiting to be retired.
            let must_wait = is_active && process.is_some_and(|process| process.known_epoch.is_some());
            let is_lost = pod.node.as_ref().is_some_and(|node| self.unreachable_nodes.contains(node));
            let is_grace_expired = pod.killed_at.is_some_and(|killed_at| self.now >= killed_at);
            if (!must_wait || is_grace_expired) && !is_lost {
                self.kill_pod(id);
            }
        }
    }
}
