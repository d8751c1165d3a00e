//! Scripted scenarios for leases that replicas renew. Each is one outage of an otherwise healthy cluster, with
//! `LONG_LEASE` at its production length.

use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_ring::{Acks, SyncMode};

use super::ScriptedScenario;
use crate::scenario::{DiskLoss, Expectation, Fault, Scenario};

impl ScriptedScenario {
    /// Whether this scenario is an outage of the ring, of a whole shard or of all pods.
    #[must_use]
    pub fn is_outage(self) -> bool {
        matches!(self, Self::VotersStopped | Self::ShardLeftBehind | Self::AllPodsRestart)
    }

    pub(super) fn apply_outage(self, scenario: &mut Scenario, random: &mut StdRng) {
        scenario.reset_to_baseline(2);
        // Start the outage anywhere between two of the primary's periodic lease requests to the leader.
        let at_ms = random.gen_range(500..10_500);
        let expect = |expectation, ms| Fault::Expect { expectation, ms };
        let faults = match self {
            Self::VotersStopped => {
                vec![(0, Fault::StopVoters { for_ms: 60_000 }), (0, expect(Expectation::HealthyShardsServe, 60_000))]
            }
            Self::ShardLeftBehind => vec![
                (0, Fault::OrphanShard { for_ms: 120_000 }),
                (0, expect(Expectation::OrphanedPrimaryServes, 75_000)),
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
                    (500, Fault::PowerCut { back_after_ms: 200, disks: DiskLoss::NoneLost }),
                    (500, Fault::RecreatePods),
                    // Members take seconds to find each other at their new addresses.
                    (500, expect(Expectation::AllShardsResume, 30_000)),
                ]
            }
        };
        scenario.faults = faults.into_iter().map(|(after_ms, fault)| (at_ms + after_ms, fault)).collect();
        scenario.duration_ms = at_ms + 1_000;
    }
}
