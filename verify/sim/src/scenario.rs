//! A run's scenario, generated from its seed: the cluster's shape, settings and clocks, and a timed list of faults.

mod outages;
mod storage;

use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_ring::{Acks, LONG_LEASE, OnDataLoss, Settings, SlotRange, SyncMode};

/// The slots are split into this many equal ranges. A range always migrates as a whole.
pub(crate) const SLOT_RANGES: u16 = 8;
/// The denominator of [`Scenario::replica_rounds`].
pub(crate) const ROUNDS: u64 = 8;
/// The maximum number of shards in a run that migrates slots.
const SHARDS_MAX: u16 = 3;
/// The shortest time between the end of a fault and the start of the next, if faults may not overlap.
const RECOVERY_MS: u64 = 480;

/// How severe a run's faults are. `--weather` selects one by its variant's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultProfile {
    /// Only planned maintenance: replacements and handovers under load. Clients must not notice.
    Planned,
    /// One fault at a time. Each ends before the next starts.
    Showers,
    /// Faults of all kinds, which may overlap.
    Storm,
}

/// The member that a fault hits. It is resolved when the fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Primary {
        shard: u16,
    },
    Replica {
        shard: u16,
    },
    RingLeader,
    /// The n-th of all members, modulo their number.
    Any(u32),
    /// The primary or a replica of the shard that owns this slot range.
    Source {
        range: u16,
        is_replica: bool,
    },
    /// The primary or a replica of the shard to which this slot range is migrating, or of any other shard if it is not
    /// migrating.
    Destination {
        range: u16,
        is_replica: bool,
    },
}

/// A point in a slot migration that later faults can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Milestone {
    /// Every shard has all its copies.
    FullyReplicated,
    /// The target shard's primary has proposed to take over the slot range.
    TakeoverProposed { range: u16 },
    /// The slot range has changed its shard since the wait started.
    OwnerChanged { range: u16 },
    /// The slot range has a different primary than when the wait started.
    FailedOver { range: u16 },
    /// The target shard has emptied the slot range, to restart its import.
    Emptied { range: u16 },
}

/// An availability requirement that a scripted scenario checks for a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expectation {
    /// Throughout the period, every shard whose copies are all running acknowledges writes.
    HealthyShardsServe,
    /// Throughout the period, a primary whose pod was force-deleted keeps serving.
    OrphanedPrimaryServes,
    /// Before the period ends, every shard is served from a pod that exists.
    AllShardsResume,
}

/// Which disks survive a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskLoss {
    NoneLost,
    /// Only the disk of one random voter survives.
    MostLost,
    /// Only the disk of the member that formed the ring survives. Only tests use this.
    AllButFounderLost,
    AllLost,
}

/// A fault, a planned change, or a wait in a scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `kill -9`. The process restarts on its disk. With `loses_disk`, its pod is force-deleted and replaced instead.
    Kill { target: Target, back_after_ms: u64, loses_disk: bool },
    /// The machine stops responding, and comes back later. With `loses_disk` it never does, and its pod is removed
    /// after a while.
    PowerOff { target: Target, back_after_ms: u64, loses_disk: bool },
    /// Every machine loses power at once. Those that come back have a new address.
    PowerCut { back_after_ms: u64, disks: DiskLoss },
    /// After `after_calls` calls to the member's volume, the next `calls + 1` fail, with a full disk or an I/O error.
    DiskFails { target: Target, after_calls: u64, calls: u64, is_full: bool },
    /// Every volume loses power during one of its next I/O calls, just before its machine does.
    DisksLosePower { within_calls: u64 },
    /// The pod is force-deleted while its kubelet is unreachable. Its process, now an *orphan*, keeps running for a
    /// while next to its replacement.
    Orphan { target: Target, for_ms: u64, is_cut_off: bool },
    /// As `Orphan`, for all pods of one shard. Their processes can reach only each other and the clients.
    OrphanShard { for_ms: u64 },
    /// SIGTERM for every process.
    TerminateAll,
    /// While the power is off, every pod is replaced by one with the same disks.
    RecreatePods,
    /// SIGSTOP, then SIGCONT, for a majority of the voters.
    StopVoters { for_ms: u64 },
    /// Checks an expectation for up to `ms`. Later faults are postponed meanwhile.
    Expect { expectation: Expectation, ms: u64 },
    /// SIGSTOP, then SIGCONT.
    Stop { target: Target, for_ms: u64 },
    /// Cuts the member off from all other members in both directions, and optionally from clients.
    Isolate { target: Target, for_ms: u64, from_clients_too: bool },
    /// A network partition. Bit n of `sides` gives the side of the n-th member.
    Split { sides: u64, for_ms: u64 },
    /// Blocks packets from one member to another.
    CutOneWay { from: Target, to: Target, for_ms: u64 },
    /// Delays packets from one member to another.
    Delay { from: Target, to: Target, ms: u64, for_ms: u64 },
    /// Resets every connection between two members, as if a NAT between them had lost its state.
    BreakConnections { one: Target, other: Target },
    /// The member cannot open connections, but still accepts them.
    BlockOutbound { target: Target, for_ms: u64 },
    /// The member drops its replication backlog, as it would after a burst of writes.
    DropLog { target: Target },
    /// The operator does nothing for a while.
    OperatorPauses { for_ms: u64 },
    /// Removes all cuts and delays.
    HealLinks,
    /// Postpones later faults until the milestone is reached, for at most `for_ms`.
    Await { milestone: Milestone, for_ms: u64 },
    /// The member's node is cordoned.
    Cordon { target: Target },
    /// Uncordons the node that was cordoned first.
    Uncordon,
    /// `kubectl delete pod`, within its grace period.
    DeletePod { target: Target },
    /// Changes the spec's image, possibly back to an earlier one. Image 0 supports only the first feature level, and is
    /// skipped once the ring has a higher level.
    SetImage { image: u32 },
    /// Proposes a handover from a primary to a replica.
    Handover { from: Target },
    /// Proposes to migrate a slot range to another shard. If the range is already migrating, repeats that proposal.
    MoveSlots { range: u16 },
    /// Aborts the migration of a slot range.
    AbortMove { range: u16 },
    /// Changes the number of shards in the spec.
    Scale { shards: u16 },
}

/// The configuration and the faults of one run.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub profile: FaultProfile,
    pub shards: u16,
    pub copies: u16,
    pub acks: Acks,
    pub min_in_sync: u16,
    pub on_data_loss: OnDataLoss,
    /// `None` if members keep their data in memory only.
    pub sync: Option<SyncMode>,
    /// The first members run a version that supports only the first feature level. A rolling update brings them to the
    /// current version.
    pub starts_old: bool,
    /// Slots move between the shards.
    pub moves_slots: bool,
    /// Faults start while the initial voters are still being added.
    pub has_early_faults: bool,
    pub clients: u32,
    /// Whether an extra client uses tags, refill tokens and buckets.
    pub has_cache_client: bool,
    /// How many of every eight client rounds are a read from a random member, which may be a replica.
    pub replica_rounds: u64,
    /// How many requests a client may have in flight on one connection.
    pub pipeline_max: u64,
    pub nodes: u16,
    /// How many replacements may be in progress during a rolling update.
    pub surge: u16,
    /// The faults, each with its time in ms after the ring starts serving.
    pub faults: Vec<(u64, Fault)>,
    /// When all faults end, in ms after the ring starts serving.
    pub duration_ms: u64,
    pub log_bytes_max: usize,
    pub slow_syncs_per_mille: u32,
    pub slow_packets_per_mille: u32,
    /// How long a primary may be silent before a failover. In production this is longer than a lease, but the protocol
    /// is safe either way.
    pub failover_after_ms: u32,
    /// A ring that was formed before 0.4.0 keeps its longer leases.
    pub lease_ms: u32,
    pub long_lease: Duration,
    /// Whether this is a large-cluster run, in which traffic is measured and the operator creates all members at once.
    pub is_large: bool,
    /// The clock drift that leases allow for, in parts per million. The simulated clocks really drift that much.
    pub drift_ppm: u32,
    /// How many in 1,000 iterations of a serving thread are stalled after it reads the clock.
    pub stalls_per_mille: u32,
}

impl Scenario {
    /// Generates a random scenario.
    #[must_use]
    pub fn generate(random: &mut StdRng) -> Self {
        let profile = match random.gen_range(0..10) {
            0..3 => FaultProfile::Planned,
            3..6 => FaultProfile::Showers,
            _ => FaultProfile::Storm,
        };
        let (shards, copies) = match random.gen_range(0..6) {
            0 | 1 => (1, 2),
            2 | 3 => (1, 3),
            4 => (2, 2),
            _ => (2, 3),
        };
        // With one shard, slots migrate only after the spec asks for more shards.
        let moves_slots = random.gen_bool(if shards > 1 { 0.75 } else { 0.15 });
        let duration_ms = random.gen_range(2_000..3_600);
        let mut faults = Vec::new();
        let mut at_ms = random.gen_range(10..300);
        let is_storm = profile == FaultProfile::Storm;
        if moves_slots && shards == 1 {
            faults.push((at_ms, Fault::Scale { shards: random.gen_range(2..=SHARDS_MAX) }));
        }
        while at_ms < duration_ms {
            // With the `Storm` profile, other faults are timed to hit during a slot migration.
            let moves_now = moves_slots && random.gen_bool(if is_storm { 0.7 } else { 0.5 });
            if moves_now {
                faults.extend(random_moves(random).into_iter().map(|(after_ms, fault)| (at_ms + after_ms, fault)));
            }
            let mut fault_ms = 0;
            if is_storm || !moves_now {
                let fault = random_fault(random, profile, shards);
                fault_ms = fault.duration_ms();
                faults.push((at_ms + if moves_now { random.gen_range(0..60) } else { 0 }, fault));
            }
            at_ms += match profile {
                FaultProfile::Planned => random.gen_range(80..600),
                FaultProfile::Showers => fault_ms + random.gen_range(RECOVERY_MS..1_000),
                FaultProfile::Storm => random.gen_range(8..360),
            };
        }
        let starts_old = random.gen_bool(0.3);
        if starts_old {
            add_upgrade(random, duration_ms, &mut faults);
        }
        faults.sort_by_key(|(at_ms, _)| *at_ms);
        Self {
            profile,
            shards,
            copies,
            acks: if !moves_slots && random.gen_bool(0.2) { Acks::Primary } else { Acks::InSync },
            min_in_sync: if random.gen_bool(0.3) { 2 } else { 1 },
            on_data_loss: match random.r#gen::<f64>() {
                ..0.3 => OnDataLoss::Wait,
                ..0.7 => OnDataLoss::ResumeStale,
                _ => OnDataLoss::StartEmpty,
            },
            sync: None,
            starts_old,
            moves_slots,
            has_early_faults: profile != FaultProfile::Planned,
            clients: random.gen_range(3..=6),
            has_cache_client: false,
            replica_rounds: 1,
            pipeline_max: if random.gen_bool(0.5) { random.gen_range(2..=6) } else { 1 },
            nodes: if moves_slots { SHARDS_MAX } else { shards } * copies + random.gen_range(3..6),
            surge: random.gen_range(1..=2),
            faults,
            duration_ms,
            log_bytes_max: if random.gen_bool(0.3) { 2 << 10 } else { 1 << 20 },
            slow_syncs_per_mille: if profile == FaultProfile::Planned { 2 } else { random.gen_range(0..30) },
            slow_packets_per_mille: if profile == FaultProfile::Planned { 2 } else { random.gen_range(0..30) },
            failover_after_ms: if is_storm && random.gen_bool(0.5) { random.gen_range(150..400) } else { 500 },
            lease_ms: if starts_old { 400 } else { Settings::default().lease_ms },
            long_lease: LONG_LEASE,
            is_large: false,
            drift_ppm: if is_storm && random.gen_bool(0.3) { 50_000 } else { 1_000 },
            stalls_per_mille: if is_storm && random.gen_bool(0.3) { random.gen_range(1..10) } else { 0 },
        }
    }

    /// Resets the scenario to the current version, default timing and reliable machines.
    pub(crate) fn reset_to_baseline(&mut self, shards: u16) {
        let Settings { lease_ms, failover_after_ms, .. } = Settings::default();
        (self.shards, self.nodes) = (shards, shards * self.copies + 3);
        (self.lease_ms, self.failover_after_ms, self.drift_ppm) = (lease_ms, failover_after_ms, 1_000);
        (self.starts_old, self.moves_slots, self.has_early_faults) = (false, false, false);
        (self.slow_packets_per_mille, self.slow_syncs_per_mille, self.stalls_per_mille) = (2, 2, 0);
        (self.on_data_loss, self.log_bytes_max, self.clients) = (OnDataLoss::StartEmpty, 1 << 20, 2);
    }

    /// Whether the scenario migrates slots explicitly, between shards that exist from the start and run the current
    /// version.
    pub(crate) fn has_explicit_moves(&self) -> bool {
        let has_moves = self.faults.iter().any(|(_, fault)| matches!(fault, Fault::MoveSlots { .. }));
        has_moves && self.shards > 1 && !self.starts_old
    }
}

impl Fault {
    fn duration_ms(&self) -> u64 {
        match *self {
            Self::Kill { back_after_ms, .. }
            | Self::PowerOff { back_after_ms, .. }
            | Self::PowerCut { back_after_ms, .. } => back_after_ms,
            Self::Orphan { for_ms, .. }
            | Self::OrphanShard { for_ms }
            | Self::StopVoters { for_ms }
            | Self::Stop { for_ms, .. }
            | Self::Isolate { for_ms, .. }
            | Self::Split { for_ms, .. }
            | Self::CutOneWay { for_ms, .. }
            | Self::Delay { for_ms, .. }
            | Self::BlockOutbound { for_ms, .. }
            | Self::OperatorPauses { for_ms } => for_ms,
            Self::BreakConnections { .. }
            | Self::DropLog { .. }
            | Self::DiskFails { .. }
            | Self::DisksLosePower { .. }
            | Self::HealLinks
            | Self::TerminateAll
            | Self::RecreatePods
            | Self::Expect { .. }
            | Self::Await { .. }
            | Self::Cordon { .. }
            | Self::Uncordon
            | Self::DeletePod { .. }
            | Self::SetImage { .. }
            | Self::Handover { .. }
            | Self::MoveSlots { .. }
            | Self::AbortMove { .. }
            | Self::Scale { .. } => 0,
        }
    }
}

fn random_fault(random: &mut StdRng, profile: FaultProfile, shards: u16) -> Fault {
    let target = random_target(random, shards);
    if profile == FaultProfile::Planned {
        return random_maintenance(random, target, shards);
    }
    let for_ms = random_duration(random);
    match random.gen_range(0..200) {
        0..38 => Fault::Kill { target, back_after_ms: for_ms, loses_disk: random.gen_bool(0.3) },
        38..58 => Fault::PowerOff { target, back_after_ms: for_ms, loses_disk: random.gen_bool(0.4) },
        58..86 => Fault::Stop { target, for_ms },
        86..110 => Fault::Isolate { target, for_ms, from_clients_too: random.gen_bool(0.5) },
        110..118 => Fault::Split { sides: random.r#gen(), for_ms },
        118..136 => Fault::CutOneWay { from: target, to: random_target(random, shards), for_ms },
        136..148 => {
            Fault::Delay { from: target, to: random_target(random, shards), ms: random.gen_range(5..200), for_ms }
        }
        148..154 => Fault::Orphan { target, for_ms, is_cut_off: random.gen_bool(0.5) },
        154..156 => Fault::PowerCut { back_after_ms: for_ms, disks: random_disk_loss(random) },
        156..162 => Fault::BreakConnections { one: target, other: random_target(random, shards) },
        162..164 => Fault::OperatorPauses { for_ms },
        164..168 => Fault::BlockOutbound { target, for_ms },
        _ => random_maintenance(random, target, shards),
    }
}

/// Adds a rolling update to the current version, and sometimes a rollback partway through. The final update starts when
/// all faults end.
fn add_upgrade(random: &mut StdRng, duration_ms: u64, faults: &mut Vec<(u64, Fault)>) {
    let at_ms = random.gen_range(0..duration_ms / 2);
    faults.push((at_ms, Fault::SetImage { image: 1 }));
    if random.gen_bool(0.5) {
        faults.push((at_ms + random.gen_range(40..1_200), Fault::SetImage { image: 0 }));
    }
}

/// A random planned change, of the kind that administrators make to a healthy cluster.
fn random_maintenance(random: &mut StdRng, target: Target, shards: u16) -> Fault {
    match random.gen_range(0..20) {
        0..6 => Fault::Cordon { target },
        6..8 => Fault::Uncordon,
        8..12 => Fault::DeletePod { target },
        12..14 => Fault::SetImage { image: random.gen_range(1..4) },
        _ => Fault::Handover { from: Target::Primary { shard: random.gen_range(0..shards) } },
    }
}

/// Random slot migrations or rescalings, each with its offset in ms. Some are aborted or overridden midway.
pub(crate) fn random_moves(random: &mut StdRng) -> Vec<(u64, Fault)> {
    let range = random_range(random);
    let start = Fault::MoveSlots { range };
    match random.gen_range(0..20) {
        0..3 => {
            let scale = |random: &mut StdRng| Fault::Scale { shards: random.gen_range(1..=SHARDS_MAX) };
            let mut changes = vec![(0, scale(random))];
            if random.gen_bool(0.6) {
                changes.push((random.gen_range(20..900), scale(random)));
            }
            changes
        }
        3..8 => {
            let abort_at = random.gen_range(2..60);
            let mut changes = vec![(0, start), (abort_at, Fault::AbortMove { range })];
            if random.gen_bool(0.6) {
                changes.push((abort_at + random.gen_range(1..20), start));
            }
            changes
        }
        8..12 => vec![(0, start), (random.gen_range(0..30), Fault::MoveSlots { range: random_range(random) })],
        _ => vec![(0, start)],
    }
}

pub(crate) fn random_range(random: &mut StdRng) -> u16 {
    random.gen_range(0..SLOT_RANGES)
}

/// All slot ranges. A `range` in a fault or a target is an index into this list.
pub(crate) fn slot_ranges() -> Vec<SlotRange> {
    SlotRange::split(SLOT_RANGES)
}

fn random_target(random: &mut StdRng, shards: u16) -> Target {
    match random.gen_range(0..10) {
        0..4 => Target::Primary { shard: random.gen_range(0..shards) },
        4..6 => Target::Replica { shard: random.gen_range(0..shards) },
        6..8 => Target::RingLeader,
        _ => Target::Any(random.gen_range(0..100)),
    }
}

fn random_disk_loss(random: &mut StdRng) -> DiskLoss {
    match random.gen_range(0..3) {
        0 => DiskLoss::NoneLost,
        1 => DiskLoss::MostLost,
        _ => DiskLoss::AllLost,
    }
}

/// A random fault duration: very short, close to the lease and election timeouts, or long.
fn random_duration(random: &mut StdRng) -> u64 {
    match random.gen_range(0..3) {
        0 => random.gen_range(1..100),
        1 => random.gen_range(100..600),
        _ => random.gen_range(600..1_500),
    }
}
