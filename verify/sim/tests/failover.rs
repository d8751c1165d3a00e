//! Checks how long clients wait after a crash. It uses simulated time, so the load on the test machine does not matter.

use ringmaster_sim::scenario::{Fault, FaultProfile, Target};
use ringmaster_sim::world::{Options, run};

#[test]
fn a_killed_primary_or_leader_delays_clients_for_little_more_than_a_lease() {
    for target in [Target::Primary { shard: 0 }, Target::RingLeader] {
        let fault = Some(Fault::Kill { target, back_after_ms: 3_000, loses_disk: false });
        let wait = |seed| {
            let options = Options { profile: Some(FaultProfile::Showers), fault, ..Options::of_seed(seed) };
            let report = run(&options).expect("a runtime");
            assert!(report.violations.is_empty(), "seed {seed}: {:#?}", report.violations);
            report.counts.longest_wait_ms
        };
        let mut waits: Vec<u64> = (0..15).map(wait).collect();
        waits.sort_unstable();
        // Some of these rings were formed by an older version, and have longer leases.
        let median = waits.get(7).copied();
        let worst = waits.last().copied();
        assert!(median <= Some(360) && worst <= Some(600), "{target:?}: {waits:?}");
    }
}
