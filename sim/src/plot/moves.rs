//! Scripted scenarios for slot migration, aimed at rules that matter for only a few milliseconds.
//!
//! Each round waits until every shard has all its copies, and pauses the operator, which would abort a migration that
//! unbalances the shards. It then sets up one race around the migration of one slot range.

use rand::Rng;
use rand::rngs::StdRng;

use super::Plot;
use crate::scenario::{Fault, Moment, Target, draw_moves, draw_part};

/// How long a round waits for all shards to have their copies, and for a migration to reach a milestone.
const WHOLE_WITHIN_MS: u64 = 4_000;
const MOVED_WITHIN_MS: u64 = 400;
/// A primary does not freeze slots while its replicas take longer than this to acknowledge.
const FROZEN_WITHIN_MS: u64 = 20;

impl Plot {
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
    pub(super) fn draw_moves(self, random: &mut StdRng, shard: u16) -> (Vec<(u64, Fault)>, u64) {
        let part = draw_part(random);
        let source = Target::Source { part, is_replica: false };
        let destination = Target::Destination { part, is_replica: false };
        let replica_of_source = Target::Source { part, is_replica: true };
        let replica_of_destination = Target::Destination { part, is_replica: true };
        let whole = Fault::Await { moment: Moment::Whole, for_ms: WHOLE_WITHIN_MS };
        let begins = Fault::MoveSlots { part };
        let taking = Fault::Await { moment: Moment::Taking { part }, for_ms: MOVED_WITHIN_MS };
        let taken = Fault::Await { moment: Moment::Taken { part }, for_ms: MOVED_WITHIN_MS };
        let alone = |for_ms| vec![(0, whole), (0, Fault::OperatorPauses { for_ms })];
        let silence = Fault::CutOneWay { from: source, to: destination, for_ms: 100 };
        let dies = |target| Fault::PowerOff { target, back_after_ms: 40, loses_disk: false };
        match self {
            Self::SlotsMoveInStorm => {
                let (primary, replica) = (Target::Primary { shard }, Target::Replica { shard });
                let (for_ms, back_after_ms) = (random.gen_range(300..1_000), random.gen_range(1..60));
                let then = match random.gen_range(0..6) {
                    0 | 1 => Fault::Handover { from: primary },
                    2 => Fault::Kill { target: primary, back_after_ms, loses_disk: false },
                    3 => Fault::Kill { target: replica, back_after_ms, loses_disk: false },
                    4 => Fault::Stop { target: primary, for_ms },
                    _ => Fault::Isolate { target: primary, for_ms, from_clients_too: false },
                };
                let mut course = draw_moves(random);
                course.push((random.gen_range(0..60), then));
                (course, random.gen_range(200..900))
            }
            // One member receives the new ring only after the slots have migrated, or have migrated there and back.
            Self::RingsComeLate => {
                let mut course = alone(600);
                let (ms, for_ms) = (random.gen_range(40..150), 500);
                let late = |from, to| Fault::Delay { from, to, ms, for_ms };
                if random.gen_bool(0.5) {
                    course.extend([(0, late(Target::RingLeader, replica_of_source)), (0, begins)]);
                    course.extend([(0, taken), (random.gen_range(0..5), begins)]);
                    course.extend([(5, taken), (5, Fault::Handover { from: source })]);
                } else {
                    // Delay all other members too, since any with a newer ring would send it to the source.
                    let others = [replica_of_source, destination, replica_of_destination];
                    course.extend([(0, begins), (0, taking), (0, late(Target::RingLeader, source))]);
                    course.extend(others.map(|other| (0, late(other, source))));
                }
                (course, 500)
            }
            // The record that empties the slots reaches the replica before the ring that reassigns them.
            Self::ReplicasAreRead => {
                let mut course = alone(500);
                let ms = random.gen_range(100..250);
                let late = Fault::Delay { from: Target::RingLeader, to: replica_of_source, ms, for_ms: 300 };
                course.extend([(0, begins), (0, taking), (0, late)]);
                (course, 350)
            }
            // The destination's proposal is delayed, and another event happens meanwhile.
            Self::TakesAreSlow => {
                let mut course = alone(400);
                let ms = random.gen_range(25..48);
                course.push((0, Fault::Delay { from: destination, to: Target::RingLeader, ms, for_ms: 300 }));
                course.extend([(0, begins), (0, taking)]);
                let between = match random.gen_range(0..8) {
                    0 => {
                        course.push((random.gen_range(0..8), Fault::AbortMove { part }));
                        return (course, 350);
                    }
                    1..5 => Fault::Handover { from: destination },
                    _ => Fault::BreakConnections { one: source, other: destination },
                };
                course.push((0, between));
                // Drop the source's log, so that the next stream starts with a full scan. Then delay that scan.
                course.extend([3, 6, 9].map(|at_ms| (at_ms, Fault::ForgetLog { target: source })));
                let emptied = Fault::Await { moment: Moment::Emptied { part }, for_ms: 40 };
                course.extend([(9, emptied), (9, silence)]);
                (course, 350)
            }
            // The records that the source sends while the destination proposes to take over the slots arrive too late.
            Self::TailsComeLate => {
                let mut course = alone(300);
                course.extend([(0, begins), (0, taking), (0, silence)]);
                (course, 250)
            }
            // The destination loses its primary right after it takes over the slots, while its replica lags.
            Self::TargetsDie => {
                let mut course = alone(1_500);
                let ms = random.gen_range(60..200);
                let delay = Fault::Delay { from: destination, to: replica_of_destination, ms, for_ms: 1_000 };
                // By then the range has changed its shard, so `source` resolves to the former destination.
                course.extend([(0, delay), (0, begins), (0, taken), (0, dies(source))]);
                (course, 1_200)
            }
            // The source loses its primary mid-migration, after it sent the destination records that the next primary
            // lacks.
            Self::SourcesDie => {
                let mut course = alone(2_500);
                let late = Fault::Delay {
                    from: destination,
                    to: replica_of_source,
                    ms: random.gen_range(15..50),
                    for_ms: 2_500,
                };
                let cut = Fault::CutOneWay { from: source, to: replica_of_source, for_ms: 2_500 };
                let begins_at = FROZEN_WITHIN_MS + 10;
                let dies_at = begins_at + random.gen_range(20..80);
                course.extend([(0, late), (0, cut), (begins_at, begins), (dies_at, dies(source))]);
                course.push((dies_at, Fault::Await { moment: Moment::FailedOver { part }, for_ms: 1_500 }));
                course.push((dies_at + 400, Fault::LinksHeal));
                (course, dies_at + 500)
            }
            // A former primary of the source returns after the slots have migrated, with writes that no other member
            // has. It is still in the in-sync set, because it kept answering probes.
            Self::SourcesComeBack => {
                let mut course = alone(3_500);
                let cut = Fault::CutOneWay { from: source, to: replica_of_source, for_ms: 3_500 };
                course.extend([(0, cut), (0, Fault::ShutIn { target: source, for_ms: 3_500 })]);
                course.push((0, Fault::Await { moment: Moment::FailedOver { part }, for_ms: 2_000 }));
                // By then the range has changed its shard, so `destination` resolves to the former source.
                course.extend([(0, begins), (0, taken), (0, dies(destination)), (0, Fault::LinksHeal)]);
                (course, 1_500)
            }
            // The connection between source and destination breaks, and the next stream starts with a full scan.
            Self::ImportsBreak => {
                let mut course = alone(600);
                let slow = Fault::Delay {
                    from: source,
                    to: replica_of_source,
                    ms: random.gen_range(FROZEN_WITHIN_MS + 5..60),
                    for_ms: 600,
                };
                let late = Fault::Delay { from: destination, to: source, ms: random.gen_range(5..30), for_ms: 600 };
                let begins_at = FROZEN_WITHIN_MS + 40;
                let breaks_at = begins_at + random.gen_range(60..150);
                course.extend([(0, slow), (0, late), (begins_at, begins)]);
                course.push((breaks_at, Fault::BreakConnections { one: source, other: destination }));
                course.extend([2, 5, 10].map(|after| (breaks_at + after, Fault::ForgetLog { target: source })));
                course.push((breaks_at + random.gen_range(30..120), Fault::LinksHeal));
                (course, breaks_at + 250)
            }
            _ => (draw_moves(random), random.gen_range(80..300)),
        }
    }
}
