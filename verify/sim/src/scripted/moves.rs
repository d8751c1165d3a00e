//! Scripted scenarios for slot migration, aimed at rules that matter for only a few milliseconds.
//!
//! Each round waits until every shard has all its copies, and pauses the operator, which would abort a migration that
//! unbalances the shards. It then sets up one race around the migration of one slot range.

use rand::Rng;
use rand::rngs::StdRng;

use super::ScriptedScenario;
use crate::scenario::{Fault, Milestone, Target, random_moves, random_range};

/// How long a round waits for all shards to have their copies, and for a migration to reach a milestone.
const REPLICATED_TIMEOUT_MS: u64 = 4_000;
const MILESTONE_TIMEOUT_MS: u64 = 400;
/// A primary does not pause slots for their transfer while its replicas take longer than this to acknowledge.
const FREEZE_LAG_MS_MAX: u64 = 20;

impl ScriptedScenario {
    /// Whether this scenario migrates slots.
    #[must_use]
    pub fn moves_slots(self) -> bool {
        matches!(
            self,
            Self::SlotsMove
                | Self::SlotsMoveInStorm
                | Self::RingsComeLate
                | Self::ReplicasAreRead
                | Self::TakesAreSlow
                | Self::TailsComeLate
                | Self::TargetsDie
                | Self::SourcesDie
                | Self::SourcesComeBack
                | Self::ImportsBreak
        )
    }

    /// As [`ScriptedScenario::random_round`], for the scenarios that migrate slots.
    pub(super) fn random_move_round(self, random: &mut StdRng, shard: u16) -> (Vec<(u64, Fault)>, u64) {
        let range = random_range(random);
        let source = Target::Source { range, is_replica: false };
        let destination = Target::Destination { range, is_replica: false };
        let replica_of_source = Target::Source { range, is_replica: true };
        let replica_of_destination = Target::Destination { range, is_replica: true };
        let replicated = Fault::Await { milestone: Milestone::FullyReplicated, for_ms: REPLICATED_TIMEOUT_MS };
        let start = Fault::MoveSlots { range };
        let proposed = Fault::Await { milestone: Milestone::TakeoverProposed { range }, for_ms: MILESTONE_TIMEOUT_MS };
        let moved = Fault::Await { milestone: Milestone::OwnerChanged { range }, for_ms: MILESTONE_TIMEOUT_MS };
        let prelude = |for_ms| vec![(0, replicated), (0, Fault::OperatorPauses { for_ms })];
        let cut_stream = Fault::CutOneWay { from: source, to: destination, for_ms: 100 };
        let power_off = |target| Fault::PowerOff { target, back_after_ms: 40, loses_disk: false };
        match self {
            Self::SlotsMoveInStorm => {
                let primary = Target::Primary { shard };
                let replica = Target::Replica { shard };
                let for_ms = random.gen_range(300..1_000);
                let back_after_ms = random.gen_range(1..60);
                let then = match random.gen_range(0..6) {
                    0 | 1 => Fault::Handover { from: primary },
                    2 => Fault::Kill { target: primary, back_after_ms, loses_disk: false },
                    3 => Fault::Kill { target: replica, back_after_ms, loses_disk: false },
                    4 => Fault::Stop { target: primary, for_ms },
                    _ => Fault::Isolate { target: primary, for_ms, from_clients_too: false },
                };
                let mut faults = random_moves(random);
                faults.push((random.gen_range(0..60), then));
                (faults, random.gen_range(200..900))
            }
            // One member receives the new ring only after the slots have migrated, or have migrated there and back.
            Self::RingsComeLate => {
                let mut faults = prelude(600);
                let ms = random.gen_range(40..150);
                let for_ms = 500;
                let late = |from, to| Fault::Delay { from, to, ms, for_ms };
                if random.gen_bool(0.5) {
                    faults.extend([(0, late(Target::RingLeader, replica_of_source)), (0, start)]);
                    faults.extend([(0, moved), (random.gen_range(0..5), start)]);
                    faults.extend([(5, moved), (5, Fault::Handover { from: source })]);
                } else {
                    // Delay all other members too, since any with a newer ring would send it to the source shard.
                    let others = [replica_of_source, destination, replica_of_destination];
                    faults.extend([(0, start), (0, proposed), (0, late(Target::RingLeader, source))]);
                    faults.extend(others.map(|other| (0, late(other, source))));
                }
                (faults, 500)
            }
            // The record that empties the slots reaches the replica before the ring that reassigns them.
            Self::ReplicasAreRead => {
                let mut faults = prelude(500);
                let ms = random.gen_range(100..250);
                let late = Fault::Delay { from: Target::RingLeader, to: replica_of_source, ms, for_ms: 300 };
                faults.extend([(0, start), (0, proposed), (0, late)]);
                (faults, 350)
            }
            // The target shard's proposal is delayed, and another event happens meanwhile.
            Self::TakesAreSlow => {
                let mut faults = prelude(400);
                let ms = random.gen_range(25..48);
                faults.push((0, Fault::Delay { from: destination, to: Target::RingLeader, ms, for_ms: 300 }));
                faults.extend([(0, start), (0, proposed)]);
                let between = match random.gen_range(0..8) {
                    0 => {
                        faults.push((random.gen_range(0..8), Fault::AbortMove { range }));
                        return (faults, 350);
                    }
                    1..5 => Fault::Handover { from: destination },
                    _ => Fault::BreakConnections { one: source, other: destination },
                };
                faults.push((0, between));
                // Drop the source shard's log, so that the next stream starts with a full scan. Then delay that scan.
                faults.extend([3, 6, 9].map(|at_ms| (at_ms, Fault::DropLog { target: source })));
                let emptied = Fault::Await { milestone: Milestone::Emptied { range }, for_ms: 40 };
                faults.extend([(9, emptied), (9, cut_stream)]);
                (faults, 350)
            }
            // The records that the source shard sends while the target shard proposes to take over the slots arrive too
            // late.
            Self::TailsComeLate => {
                let mut faults = prelude(300);
                faults.extend([(0, start), (0, proposed), (0, cut_stream)]);
                (faults, 250)
            }
            // The target shard loses its primary right after it takes over the slots, while its replica lags.
            Self::TargetsDie => {
                let mut faults = prelude(1_500);
                let ms = random.gen_range(60..200);
                let delay = Fault::Delay { from: destination, to: replica_of_destination, ms, for_ms: 1_000 };
                // By then the range has changed its shard, so `source` resolves to the migration's target shard.
                faults.extend([(0, delay), (0, start), (0, moved), (0, power_off(source))]);
                (faults, 1_200)
            }
            // The source shard loses its primary mid-migration, after that primary sent the target shard records that
            // the next primary lacks.
            Self::SourcesDie => {
                let mut faults = prelude(2_500);
                let late = Fault::Delay {
                    from: destination,
                    to: replica_of_source,
                    ms: random.gen_range(15..50),
                    for_ms: 2_500,
                };
                let cut = Fault::CutOneWay { from: source, to: replica_of_source, for_ms: 2_500 };
                let start_at = FREEZE_LAG_MS_MAX + 10;
                let dies_at = start_at + random.gen_range(20..80);
                faults.extend([(0, late), (0, cut), (start_at, start), (dies_at, power_off(source))]);
                faults.push((dies_at, Fault::Await { milestone: Milestone::FailedOver { range }, for_ms: 1_500 }));
                faults.push((dies_at + 400, Fault::HealLinks));
                (faults, dies_at + 500)
            }
            // A former primary of the source shard returns after the slots have migrated, with writes that no other
            // member has. It is still in the in-sync set, because it kept answering probes.
            Self::SourcesComeBack => {
                let mut faults = prelude(3_500);
                let cut = Fault::CutOneWay { from: source, to: replica_of_source, for_ms: 3_500 };
                faults.extend([(0, cut), (0, Fault::BlockOutbound { target: source, for_ms: 3_500 })]);
                faults.push((0, Fault::Await { milestone: Milestone::FailedOver { range }, for_ms: 2_000 }));
                // By then the range has changed its shard, so `destination` resolves to the migration's source shard.
                faults.extend([(0, start), (0, moved), (0, power_off(destination)), (0, Fault::HealLinks)]);
                (faults, 1_500)
            }
            // The connection between the source and target shards breaks, and the next stream starts with a full scan.
            Self::ImportsBreak => {
                let mut faults = prelude(600);
                let slow = Fault::Delay {
                    from: source,
                    to: replica_of_source,
                    ms: random.gen_range(FREEZE_LAG_MS_MAX + 5..60),
                    for_ms: 600,
                };
                let late = Fault::Delay { from: destination, to: source, ms: random.gen_range(5..30), for_ms: 600 };
                let start_at = FREEZE_LAG_MS_MAX + 40;
                let breaks_at = start_at + random.gen_range(60..150);
                faults.extend([(0, slow), (0, late), (start_at, start)]);
                faults.push((breaks_at, Fault::BreakConnections { one: source, other: destination }));
                faults.extend([2, 5, 10].map(|after| (breaks_at + after, Fault::DropLog { target: source })));
                faults.push((breaks_at + random.gen_range(30..120), Fault::HealLinks));
                (faults, breaks_at + 250)
            }
            _ => (random_moves(random), random.gen_range(80..300)),
        }
    }
}
