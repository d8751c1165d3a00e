//! Scripted scenarios for leases granted by replicas. Each is one outage of an otherwise healthy cluster, with the long
//! lease at its production length.

use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_ring::{Acks, SyncMode};

use super::Plot;
use crate::scenario::{Disks, Expectation, Fault, Scenario};

impl Plot {
    /// Whether this scenario is an outage of the ring, of a whole shard or of all pods.
    #[must_use]
    pub fn is_outage(self) -> bool {
        matches!(self, Self::VotersStopped | Self::ShardLeftBehind | Self::AllPodsRestart)
    }

    pub(super) fn arrange_outage(self, scenario: &mut Scenario, random: &mut StdRng) {
        scenario.calm(2);
        // Start the outage anywhere between two renewals of the long lease.
        let at_ms = random.gen_range(500..10_500);
        let expect = |what, ms| Fault::Expect { what, ms };
        let faults = match self {
            Self::VotersStopped => {
                vec![(0, Fault::StopVoters { for_ms: 60_000 }), (0, expect(Expectation::HealthyShardsServe, 60_000))]
            }
            Self::ShardLeftBehind => vec![
                (0, Fault::LeaveShardBehind { for_ms: 120_000 }),
                (0, expect(Expectation::ForgottenPrimaryServes, 75_000)),
                (0, expect(Expectation::AllShardsResume, 20_000)),
            ],
            _ => {
                scenario.sync = random.gen_bool(0.7).then_some(SyncMode::EverySecond);
                scenario.acks = Acks::InSync;
                vec![
                    // The operator would replace the members, since it does not know that their disks outlive their
                    // pods here.
                    (0, Fault::OperatorPauses { for_ms: 31_000 }),
                    (0, Fault::TerminateAll),
                    (500, Fault::PowerCut { back_after_ms: 200, disks: Disks::Kept }),
                    (500, Fault::RecreatePods),
                    // Members take seconds to find each other at their new addresses.
                    (500, expect(Expectation::AllShardsResume, 30_000)),
                ]
            }
        };
        scenario.faults = faults.into_iter().map(|(after_ms, fault)| (at_ms + after_ms, fault)).collect();
        scenario.lasts_ms = at_ms + 1_000;
    }
}
