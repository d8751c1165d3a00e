//! Scripted scenarios for cases that random faults rarely reach. `--plot` selects one.
//!
//! In: a randomly generated scenario. Out: the same cluster with its faults replaced. These scenarios show that each
//! rule of the protocol is needed, and search for failures in the situations that depend on that rule.

mod moves;
mod outages;

use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_ring::{Acks, OnDataLoss};

use crate::scenario::{Fault, FaultProfile, ROUNDS, Scenario, Target};

/// A pattern of faults that repeats throughout a run. The variants' names are the values of `--plot`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptedScenario {
    /// Primaries are cut off from the other members.
    PrimariesCutOff,
    /// As `PrimariesCutOff`, with large clock drift.
    ClocksApart,
    /// As `PrimariesCutOff`, with long stalls of the serving threads.
    Naps,
    /// Primaries are stopped for about as long as a lease lasts, and disks are slow.
    PrimariesStopped,
    /// Pods of primaries are force-deleted, and their processes keep running.
    PrimariesLeftBehind,
    /// Handovers on a slow network.
    Handovers,
    /// Handovers from a primary that has just been stopped or cut off.
    HandoversInTheDark,
    /// Replicas restart, and disks are slow.
    ReplicasRestart,
    /// Packets from a primary to its replica are delayed, while either member restarts, is replaced or hands over.
    SlowReplicas,
    /// One copy is stopped until it has left the in-sync set, and the other dies about when it continues.
    LastCopiesDie,
    /// Slots migrate back and forth on a slow network.
    SlotsMove,
    /// Slots migrate while the primaries of both shards hand over, restart, and are cut off.
    SlotsMoveInStorm,
    /// Slots migrate, and a member of one of the two shards receives the new ring late.
    RingsComeLate,
    /// Slots migrate while clients read from replicas, and the source shard's replica receives the new ring late.
    ReplicasAreRead,
    /// The target shard's proposal to take over migrating slots is slow. Meanwhile the migration is aborted, its stream
    /// breaks, or a primary hands over.
    TakesAreSlow,
    /// Slots migrate from a shard without replicas, and its last records before it stops serving them arrive late.
    TailsComeLate,
    /// The target shard's primary dies just after it takes over slots, while its replica lags.
    TargetsDie,
    /// The source shard's primary dies during a slot migration, while its replica lags.
    SourcesDie,
    /// Slots migrate away from a shard whose former primary is cut off and returns later.
    SourcesComeBack,
    /// The streams of slot migrations break and restart.
    ImportsBreak,
    /// A majority of the voters is stopped for a minute.
    VotersStopped,
    /// All pods of a shard are cut off and force-deleted, and their processes renew each other's lease.
    ShardLeftBehind,
    /// All pods exit after a SIGTERM, and new ones start on the same disks.
    AllPodsRestart,
}

impl ScriptedScenario {
    pub const ALL: [Self; 23] = [
        Self::PrimariesCutOff,
        Self::ClocksApart,
        Self::Naps,
        Self::PrimariesStopped,
        Self::PrimariesLeftBehind,
        Self::Handovers,
        Self::HandoversInTheDark,
        Self::ReplicasRestart,
        Self::SlowReplicas,
        Self::LastCopiesDie,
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

    /// Replaces the scenario's random faults with the scripted ones.
    pub(crate) fn apply(self, scenario: &mut Scenario, random: &mut StdRng) {
        scenario.profile = FaultProfile::Storm;
        if self.is_outage() {
            return self.apply_outage(scenario, random);
        }
        scenario.has_early_faults = false;
        scenario.duration_ms = random.gen_range(5_000..9_000);
        scenario.failover_after_ms = 150;
        // The timing of the faults below is tuned for this lease length.
        scenario.lease_ms = 400;
        scenario.drift_ppm = if self == Self::ClocksApart { 200_000 } else { 1_000 };
        scenario.stalls_per_mille = if self == Self::Naps { 100 } else { 0 };
        if self.moves_slots() {
            scenario.moves_slots = true;
            scenario.starts_old = false;
            scenario.acks = Acks::InSync;
            scenario.nodes += 2 * scenario.copies;
            scenario.shards = 2;
            // Without replicas, the primary waits for no acknowledgements, so migrating slots are paused only briefly.
            scenario.copies = if self == Self::TailsComeLate { 1 } else { 2 };
            scenario.min_in_sync = 1;
        }
        if self == Self::LastCopiesDie {
            (scenario.on_data_loss, scenario.starts_old) = (OnDataLoss::ResumeStale, false);
            (scenario.copies, scenario.min_in_sync) = (2, 1);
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
        while at_ms < scenario.duration_ms {
            let shard = random.gen_range(0..scenario.shards);
            let (mut faults, pause_ms) = self.random_round(random, shard);
            faults.sort_by_key(|(after_ms, _)| *after_ms);
            scenario.faults.extend(faults.into_iter().map(|(after_ms, fault)| (at_ms + after_ms, fault)));
            at_ms += pause_ms;
        }
    }

    /// Generates one round of faults, each with its offset in ms, and the time until the next round.
    fn random_round(self, random: &mut StdRng, shard: u16) -> (Vec<(u64, Fault)>, u64) {
        let primary = Target::Primary { shard };
        let replica = Target::Replica { shard };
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
                let for_ms = random.gen_range(400..1_500);
                let is_cut_off = random.gen_bool(0.7);
                (vec![(0, Fault::Orphan { target: primary, for_ms, is_cut_off })], random.gen_range(1_200..2_000))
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
                let ms = random.gen_range(5..150);
                let for_ms = random.gen_range(300..900);
                let delay = Fault::Delay { from: primary, to: replica, ms, for_ms };
                let then = match random.gen_range(0..4) {
                    0 => Fault::DeletePod { target: replica },
                    1 => Fault::Kill { target: replica, back_after_ms: random.gen_range(1..60), loses_disk: false },
                    2 => Fault::Kill { target: primary, back_after_ms: random.gen_range(1..60), loses_disk: false },
                    _ => Fault::Handover { from: primary },
                };
                (vec![(0, delay), (random.gen_range(1..300), then)], random.gen_range(300..1_200))
            }
            Self::LastCopiesDie => {
                let target = if random.gen_bool(0.5) { primary } else { replica };
                let for_ms = random.gen_range(1_300..1_800);
                let kill = Fault::Kill { target: primary, back_after_ms: random.gen_range(1..60), loses_disk: false };
                (vec![(0, Fault::Stop { target, for_ms }), (for_ms - 20 + random.gen_range(0..40), kill)], 4_000)
            }
            _ => self.random_move_round(random, shard),
        }
    }
}
