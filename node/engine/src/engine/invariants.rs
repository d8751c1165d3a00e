//! Checks all of an engine's data and counts, for tests. It exists only in builds with debug assertions.

use super::Engine;
use crate::invariant::{BrokenInvariant, recount};
use crate::keyspace::{LANE_COUNT, Lane};

impl Engine {
    /// Visits every element of every key and every record of the log, one lane at a time. Any thread may call it while
    /// commands run. If a suspended script holds lanes, those lanes and the totals over all lanes are left out.
    ///
    /// # Errors
    /// The first invariant that does not hold.
    pub fn check_invariants(&self) -> Result<(), BrokenInvariant> {
        for lane in self.lanes.each_unless_busy() {
            lane.check(lane.number).map_err(|broken| broken.within(format_args!("lane {}", lane.number)))?;
        }
        self.log.check().map_err(|broken| broken.within("the log"))?;
        let guards: Result<Vec<_>, _> = (0..LANE_COUNT).map(|number| self.lanes.lock_unless_busy(number)).collect();
        let Ok(guards) = guards else { return Ok(()) };
        let lanes: Vec<&Lane> = guards.iter().map(|guard| &**guard).collect();
        let bytes = lanes.iter().map(|lane| lane.used_bytes() as u64).sum();
        recount("the bytes of all lanes", self.lanes.used_bytes(), bytes)?;
        Lane::check_shared_totals(&lanes)
    }
}
