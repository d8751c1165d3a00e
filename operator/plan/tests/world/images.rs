//! Simulates faulty images by their names. `crashing` exits after a minute, `slow` takes ten times as long per request,
//! `failing` returns errors, `deaf` serves no requests, and `idle` gets none.

use ringmaster_ring::log_time;

use super::*;

impl World {
    pub fn image_of(&self, id: MemberId) -> &str {
        self.templates[&id].spec.as_ref().unwrap().containers[0].image.as_ref().unwrap()
    }

    pub fn images(&self) -> BTreeSet<&str> {
        self.workloads.keys().map(|id| self.image_of(*id)).collect()
    }

    /// Simulates one second of client requests.
    pub(super) fn serve_requests(&mut self) {
        for id in self.processes.keys().copied().collect::<Vec<_>>() {
            let [crashes, is_slow, fails, is_unresponsive, is_idle] =
                ["crashing", "slow", "failing", "deaf", "idle"].map(|name| self.image_of(id).starts_with(name));
            let process = self.processes.get_mut(&id).unwrap();
            if crashes && self.now.as_second() - process.started_at.as_second() >= 60 {
                self.restart_process(id);
            } else if !is_unresponsive && !is_idle && self.ring.as_ref().is_some_and(|ring| ring.is_primary(id)) {
                let work = process.work.entry("get".to_owned()).or_default();
                work.succeeded += 320;
                work.failed += if fails { 16 } else { 0 };
                work.timed += 10;
                work.log_time += 10 * log_time(self.request_ns * if is_slow { 10 } else { 1 });
            }
        }
    }
}
