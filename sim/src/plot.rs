//! Courses that are about one thing each, for what ordinary weather meets too rarely.
//!
//! In: a scenario as a seed drew it. Out: the same cluster with other faults. They show that the rules of the protocol are needed, and
//! look for failures where each rule carries the weight.

mod moves;
mod outages;

use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_ring::Acks;

use crate::scenario::{Fault, ROUNDS, Scenario, Target, Weather};

/// What happens again and again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plot {
    /// Primaries lose sight of the other members.
    PrimariesCutOff,
    /// As before, while clocks run far apart.
    ClocksApart,
    /// As before, while serving threads are interrupted for long.
    Naps,
    /// Primaries are stopped for about as long as a lease lasts, and disks are slow.
    PrimariesStopped,
    /// Pods of primaries are deleted by force, and their processes live on.
    PrimariesLeftBehind,
    /// Handovers, under a slow network.
    Handovers,
    /// Handovers from a primary that has just been stopped or cut off.
    HandoversInTheDark,
    /// Replicas restart, and disks are slow.
    ReplicasRestart,
    /// Some members hear each other late, while others come and go.
    SlowReplicas,
    /// Slots move to and fro, under a slow network.
    SlotsMove,
    /// Slots move while the primaries of both shards hand over, restart, and lose sight of the others.
    SlotsMoveInStorm,
    /// Slots move, and a member of either shard hears of it late.
    RingsComeLate,
    /// Slots move while clients read at replicas, and the replica of the source hears of it late.
    ReplicasAreRead,
    /// Slots move, and the proposal to take them is slow, while the move is ended, its stream breaks, or a primary hands over.
    TakesAreSlow,
    /// Slots move from a shard without replicas, whose last records before a freeze are slow.
    TailsComeLate,
    /// Primaries die when they have just taken slots, and their replicas are behind.
    TargetsDie,
    /// Primaries die while they give slots away, and their replicas are behind.
    SourcesDie,
    /// Slots move away from a shard whose former primary is out of touch and comes back later.
    SourcesComeBack,
    /// Streams of slots break and begin anew.
    ImportsBreak,
    /// A majority of the voters is stopped for a minute.
    VotersStopped,
    /// All pods of a shard are cut off and force-deleted, and their processes renew each other's lease.
    ShardLeftBehind,
    /// All pods end after a SIGTERM, and new ones start on the same disks.
    AllPodsRestart,
}

impl Plot {
    pub const ALL: [Self; 22] = [
        Self::PrimariesCutOff,
        Self::ClocksApart,
        Self::Naps,
        Self::PrimariesStopped,
        Self::PrimariesLeftBehind,
        Self::Handovers,
        Self::HandoversInTheDark,
        Self::ReplicasRestart,
        Self::SlowReplicas,
        Self::SlotsMove,
        Self::SlotsMoveInStorm,
        Self::RingsComeLate,
        Self::ReplicasAreRead,
        Self::TakesAreSlow,
        Self::TailsComeLate,
        Self::TargetsDie,
        Self::SourcesDie,
        Self::SourcesComeBack,
        Self::ImportsBreak,
        Self::VotersStopped,
        Self::ShardLeftBehind,
        Self::AllPodsRestart,
    ];

    /// Puts this plot's faults in the place of the drawn ones.
    pub(crate) fn rewrite(self, scenario: &mut Scenario, random: &mut StdRng) {
        scenario.weather = Weather::Storm;
        if self.is_outage() {
            return self.arrange_outage(scenario, random);
        }
        scenario.begins_early = false;
        scenario.lasts_ms = random.gen_range(5_000..9_000);
        scenario.failover_after_ms = 150;
        // What happens and how long it takes is chosen for this length.
        scenario.lease_ms = 400;
        scenario.drift_ppm = if self == Self::ClocksApart { 200_000 } else { 1_000 };
        scenario.naps_per_mille = if self == Self::Naps { 100 } else { 0 };
        if self.moves_slots() {
            scenario.moves_slots = true;
            scenario.starts_old = false;
            scenario.acks = Acks::InSync;
            scenario.nodes += 2 * scenario.copies;
            scenario.shards = 2;
            // Without replicas nobody waits for their acknowledgements, and a freeze is short.
            scenario.copies = if self == Self::TailsComeLate { 1 } else { 2 };
            scenario.min_in_sync = 1;
        }
        if self == Self::ReplicasAreRead {
            (scenario.clients, scenario.replica_rounds) = (8, ROUNDS - 1);
        }
        scenario.slow_packets_per_mille = match self {
            Self::Handovers | Self::SlowReplicas | Self::SlotsMove => 100,
            Self::SlotsMoveInStorm => 50,
            Self::TakesAreSlow | Self::TailsComeLate => 400,
            _ => 5,
        };
        scenario.slow_syncs_per_mille = match self {
            Self::PrimariesStopped | Self::ReplicasRestart => 700,
            _ => 5,
        };
        scenario.faults.clear();
        let mut at_ms = random.gen_range(100..500);
        while at_ms < scenario.lasts_ms {
            let shard = random.gen_range(0..scenario.shards);
            let (mut faults, pause_ms) = self.draw(random, shard);
            faults.sort_by_key(|(after_ms, _)| *after_ms);
            scenario.faults.extend(faults.into_iter().map(|(after_ms, fault)| (at_ms + after_ms, fault)));
            at_ms += pause_ms;
        }
    }

    /// What happens next, when, and how long it takes until something follows.
    fn draw(self, random: &mut StdRng, shard: u16) -> (Vec<(u64, Fault)>, u64) {
        let (primary, replica) = (Target::Primary { shard }, Target::Replica { shard });
        let cut_off = |for_ms, from_clients_too| Fault::Isolate { target: primary, for_ms, from_clients_too };
        match self {
            Self::PrimariesCutOff | Self::ClocksApart => {
                (vec![(0, cut_off(random.gen_range(300..1_000), random.gen_bool(0.3)))], random.gen_range(1_200..2_000))
            }
            Self::Naps => (vec![(0, cut_off(random.gen_range(900..1_500), false))], random.gen_range(1_700..2_500)),
            Self::PrimariesStopped => {
                let stop = Fault::Stop { target: primary, for_ms: random.gen_range(150..900) };
                (vec![(0, stop)], random.gen_range(900..1_600))
            }
            Self::PrimariesLeftBehind => {
                let (for_ms, is_cut_off) = (random.gen_range(400..1_500), random.gen_bool(0.7));
                (vec![(0, Fault::LeaveBehind { target: primary, for_ms, is_cut_off })], random.gen_range(1_200..2_000))
            }
            Self::Handovers => {
                let count = random.gen_range(1..=3);
                let handovers = (0..count).map(|index: u64| (3 * index, Fault::Handover { from: primary }));
                (handovers.collect(), random.gen_range(100..500))
            }
            Self::HandoversInTheDark => {
                let for_ms = random.gen_range(200..900);
                let first = match random.gen_bool(0.5) {
                    true => cut_off(for_ms, false),
                    false => Fault::Stop { target: primary, for_ms },
                };
                (vec![(0, first), (1, Fault::Handover { from: primary })], random.gen_range(1_000..1_800))
            }
            Self::ReplicasRestart => {
                let kill = Fault::Kill { target: replica, back_after_ms: random.gen_range(1..60), loses_disk: false };
                (vec![(0, kill)], random.gen_range(200..900))
            }
            Self::SlowReplicas => {
                let (ms, for_ms) = (random.gen_range(5..150), random.gen_range(300..900));
                let delay = Fault::Delay { from: primary, to: replica, ms, for_ms };
                let then = match random.gen_range(0..4) {
                    0 => Fault::DeletePod { target: replica },
                    1 => Fault::Kill { target: replica, back_after_ms: random.gen_range(1..60), loses_disk: false },
                    2 => Fault::Kill { target: primary, back_after_ms: random.gen_range(1..60), loses_disk: false },
                    _ => Fault::Handover { from: primary },
                };
                (vec![(0, delay), (random.gen_range(1..300), then)], random.gen_range(300..1_200))
            }
            _ => self.draw_moves(random, shard),
        }
    }
}
