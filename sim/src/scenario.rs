//! What happens in a run: its members, its settings, its clocks, and a list of faults with their times, all drawn from the seed.

mod outages;
mod storage;

use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_ring::{Acks, LONG_LEASE, OnDataLoss, Settings, SlotRange, SyncMode};

/// Into how many parts of equal size all slots are cut. A part moves as a whole.
pub(crate) const PARTS: u16 = 8;
/// Of how many rounds of a client [`Scenario::replica_rounds`] speaks.
pub(crate) const ROUNDS: u64 = 8;
/// How many shards there may be where slots move.
const SHARDS_MAX: u16 = 3;

/// How a run goes wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weather {
    /// Planned work alone: replacements and handovers, under clients. Nobody may notice.
    Planned,
    /// One fault at a time, each over before the next.
    Showers,
    /// Everything at once.
    Storm,
}

/// Which member something happens to, as it is when it happens.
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
    /// Of the shard that has a part of the slots, the primary or a replica.
    Source {
        part: u16,
        is_replica: bool,
    },
    /// The same of the shard to which the part moves; of another shard if it does not move.
    Destination {
        part: u16,
        is_replica: bool,
    },
}

/// A moment in the course of a move, for what is to happen just then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// Every shard has all its copies.
    Whole,
    /// The primary of the destination has asked the ring for the part.
    Taking { part: u16 },
    /// The part has another shard than when the wait began.
    Taken { part: u16 },
    /// The shard of the part has another primary than when the wait began.
    FailedOver { part: u16 },
    /// The destination has emptied the part, for an import that begins anew.
    Emptied { part: u16 },
}

/// What a plot requires of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expectation {
    /// All the time, every shard whose copies all run acknowledges writes.
    HealthyShardsServe,
    /// All the time, a primary whose pod was force-deleted serves.
    ForgottenPrimaryServes,
    /// Within the time, every shard is served from a pod that exists.
    AllShardsResume,
}

/// What a power cut leaves of the disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disks {
    Kept,
    /// One voter's disk is there, and none else. The seed decides which.
    MostLost,
    /// The one that is there is that of the member that formed the ring: tests ask for this.
    FoundersKept,
    AllLost,
}

/// What happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// kill -9; the process comes back on its disk, or its pod is deleted by force and there is another one.
    Kill { target: Target, back_after_ms: u64, loses_disk: bool },
    /// The machine stops answering, and comes back, or never: then its pod is known to be gone after a while.
    PowerOff { target: Target, back_after_ms: u64, loses_disk: bool },
    /// Every machine loses its power at once. Those that come back have another address.
    PowerCut { back_after_ms: u64, disks: Disks },
    /// After so many calls of its volume, one more than `calls` fail: there is no room, or an I/O error.
    DiskFails { target: Target, after_calls: u64, calls: u64, is_full: bool },
    /// Every volume loses its power in the middle of one of its next calls, a moment before its machine does.
    DisksEnd { within_calls: u64 },
    /// The pod is deleted by force while its machine is out of touch: for a while its process lives on beside the one that follows it.
    LeaveBehind { target: Target, for_ms: u64, is_cut_off: bool },
    /// The same for all pods of one shard, which reach only each other and the clients.
    LeaveShardBehind { for_ms: u64 },
    /// SIGTERM for every process.
    TerminateAll,
    /// While the power is off, every pod is replaced by one with the same disks.
    RecreatePods,
    /// SIGSTOP, then SIGCONT, for a majority of the voters.
    StopVoters { for_ms: u64 },
    /// What follows is put off while this is checked.
    Expect { what: Expectation, ms: u64 },
    /// SIGSTOP, then SIGCONT.
    Stop { target: Target, for_ms: u64 },
    /// No other member hears this one, nor does it hear them; clients may reach it or not.
    Isolate { target: Target, for_ms: u64, from_clients_too: bool },
    /// Members hear those of their own side alone. Each has its side from one bit of `sides`, in the order of the members.
    Split { sides: u64, for_ms: u64 },
    /// What one member sends does not reach another.
    CutOneWay { from: Target, to: Target, for_ms: u64 },
    /// What one member sends reaches another late.
    Delay { from: Target, to: Target, ms: u64, for_ms: u64 },
    /// Every connection between two members breaks, as if a machine between them had forgotten them.
    BreakConnections { one: Target, other: Target },
    /// A member can open no connections to others, while they can still open some to it.
    ShutIn { target: Target, for_ms: u64 },
    /// A member drops the records that it keeps for others, as a burst of writes would have it do.
    ForgetLog { target: Target },
    /// The operator does nothing for a while.
    OperatorPauses { for_ms: u64 },
    /// Whatever was cut or slow is so no more.
    LinksHeal,
    /// What follows is put off until this moment, by `for_ms` at most.
    Await { moment: Moment, for_ms: u64 },
    /// The member's node is cordoned.
    Cordon { target: Target },
    /// The node that was cordoned first takes pods again.
    Uncordon,
    /// `kubectl delete pod`, within its grace period.
    DeletePod { target: Target },
    /// The specification names another image, perhaps one that it named before. The image 0 is the version that knows the first feature
    /// level alone: nobody goes back to it once the ring is of a later one.
    Roll { image: u32 },
    /// Somebody asks a primary to hand over to a replica.
    Handover { from: Target },
    /// Somebody has a part of the slots move to another shard. Where it moves already, that is asked for again.
    MoveSlots { part: u16 },
    /// Somebody ends the move of a part of the slots.
    AbortMove { part: u16 },
    /// The specification asks for so many shards.
    Scale { shards: u16 },
}

/// One run's course.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub weather: Weather,
    pub shards: u16,
    pub copies: u16,
    pub acks: Acks,
    pub min_in_sync: u16,
    pub on_data_loss: OnDataLoss,
    /// None if data is in memory alone.
    pub sync: Option<SyncMode>,
    /// The first members are of a version that knows the first feature level alone. They are rolled to the present one.
    pub starts_old: bool,
    /// Slots move between the shards.
    pub moves_slots: bool,
    /// What goes wrong begins while the first votes still move.
    pub begins_early: bool,
    pub clients: u32,
    /// One more client uses tags, refill tokens and buckets.
    pub has_cache_client: bool,
    /// Of eight rounds of a client, so many are a read at any member, which may be a replica.
    pub replica_rounds: u64,
    /// How many requests a client may have under way on one connection.
    pub pipeline_max: u64,
    pub nodes: u16,
    /// How many replacements of a roll may be under way.
    pub surge: u16,
    /// When what happens, in ms after the ring serves.
    pub faults: Vec<(u64, Fault)>,
    /// When the weather clears.
    pub lasts_ms: u64,
    pub log_bytes_max: usize,
    pub slow_syncs_per_mille: u32,
    pub slow_packets_per_mille: u32,
    /// How long a primary may be silent. The product waits for longer than a lease lasts, and need not: the protocol bears both.
    pub failover_after_ms: u32,
    /// A ring that an older version formed has longer leases.
    pub lease_ms: u32,
    pub long_lease: Duration,
    /// Traffic is measured, and the operator creates all members at once.
    pub is_large: bool,
    /// By how much leases allow clocks to run apart, in parts per million. Clocks do run apart by as much.
    pub drift_ppm: u32,
    /// Of 1,000 turns of a thread that serves clients, so many are interrupted after it read the clock.
    pub naps_per_mille: u32,
}

impl Scenario {
    /// Draws a scenario.
    #[must_use]
    pub fn draw(random: &mut StdRng) -> Self {
        let weather = match random.gen_range(0..10) {
            0..3 => Weather::Planned,
            3..6 => Weather::Showers,
            _ => Weather::Storm,
        };
        let (shards, copies) = match random.gen_range(0..6) {
            0 | 1 => (1, 2),
            2 | 3 => (1, 3),
            4 => (2, 2),
            _ => (2, 3),
        };
        // Where there is one shard, slots move once the specification asks for more.
        let moves_slots = random.gen_bool(if shards > 1 { 0.75 } else { 0.15 });
        let lasts_ms = random.gen_range(2_000..3_600);
        let mut faults = Vec::new();
        let mut at_ms = random.gen_range(10..300);
        let is_storm = weather == Weather::Storm;
        if moves_slots && shards == 1 {
            faults.push((at_ms, Fault::Scale { shards: random.gen_range(2..=SHARDS_MAX) }));
        }
        while at_ms < lasts_ms {
            // In a storm everything else goes wrong in the middle of a move.
            let moves_now = moves_slots && random.gen_bool(if is_storm { 0.7 } else { 0.5 });
            if moves_now {
                faults.extend(draw_moves(random).into_iter().map(|(after_ms, fault)| (at_ms + after_ms, fault)));
            }
            let mut lasts_for_ms = 0;
            if is_storm || !moves_now {
                let fault = draw_fault(random, weather, shards);
                lasts_for_ms = fault.lasts_ms();
                faults.push((at_ms + if moves_now { random.gen_range(0..60) } else { 0 }, fault));
            }
            at_ms += match weather {
                Weather::Planned => random.gen_range(80..600),
                Weather::Showers => lasts_for_ms + random.gen_range(480..1_000),
                Weather::Storm => random.gen_range(8..360),
            };
        }
        let starts_old = random.gen_bool(0.3);
        if starts_old {
            draw_upgrade(random, lasts_ms, &mut faults);
        }
        faults.sort_by_key(|(at_ms, _)| *at_ms);
        Self {
            weather,
            shards,
            copies,
            acks: if !moves_slots && random.gen_bool(0.2) { Acks::Primary } else { Acks::InSync },
            min_in_sync: if random.gen_bool(0.3) { 2 } else { 1 },
            on_data_loss: if random.gen_bool(0.3) { OnDataLoss::Wait } else { OnDataLoss::StartEmpty },
            sync: None,
            starts_old,
            moves_slots,
            begins_early: weather != Weather::Planned,
            clients: random.gen_range(3..=6),
            has_cache_client: false,
            replica_rounds: 1,
            pipeline_max: if random.gen_bool(0.5) { random.gen_range(2..=6) } else { 1 },
            nodes: if moves_slots { SHARDS_MAX } else { shards } * copies + random.gen_range(3..6),
            surge: random.gen_range(1..=2),
            faults,
            lasts_ms,
            log_bytes_max: if random.gen_bool(0.3) { 2 << 10 } else { 1 << 20 },
            slow_syncs_per_mille: if weather == Weather::Planned { 2 } else { random.gen_range(0..30) },
            slow_packets_per_mille: if weather == Weather::Planned { 2 } else { random.gen_range(0..30) },
            failover_after_ms: if is_storm && random.gen_bool(0.5) { random.gen_range(150..400) } else { 500 },
            lease_ms: if starts_old { 400 } else { Settings::default().lease_ms },
            long_lease: LONG_LEASE,
            is_large: false,
            drift_ppm: if is_storm && random.gen_bool(0.3) { 50_000 } else { 1_000 },
            naps_per_mille: if is_storm && random.gen_bool(0.3) { random.gen_range(1..10) } else { 0 },
        }
    }

    /// Makes this a cluster of the present version with default timing, on good machines.
    pub(crate) fn calm(&mut self, shards: u16) {
        let Settings { lease_ms, failover_after_ms, .. } = Settings::default();
        (self.shards, self.nodes) = (shards, shards * self.copies + 3);
        (self.lease_ms, self.failover_after_ms, self.drift_ppm) = (lease_ms, failover_after_ms, 1_000);
        (self.starts_old, self.moves_slots, self.begins_early) = (false, false, false);
        (self.slow_packets_per_mille, self.slow_syncs_per_mille, self.naps_per_mille) = (2, 2, 0);
        (self.on_data_loss, self.log_bytes_max, self.clients) = (OnDataLoss::StartEmpty, 1 << 20, 2);
    }

    /// Whether somebody has slots move between shards that are there from the start, and of the present version.
    pub(crate) fn is_about_moves(&self) -> bool {
        let asks = self.faults.iter().any(|(_, fault)| matches!(fault, Fault::MoveSlots { .. }));
        asks && self.shards > 1 && !self.starts_old
    }
}

impl Fault {
    fn lasts_ms(&self) -> u64 {
        match *self {
            Self::Kill { back_after_ms, .. }
            | Self::PowerOff { back_after_ms, .. }
            | Self::PowerCut { back_after_ms, .. } => back_after_ms,
            Self::LeaveBehind { for_ms, .. }
            | Self::LeaveShardBehind { for_ms }
            | Self::StopVoters { for_ms }
            | Self::Stop { for_ms, .. }
            | Self::Isolate { for_ms, .. }
            | Self::Split { for_ms, .. }
            | Self::CutOneWay { for_ms, .. }
            | Self::Delay { for_ms, .. }
            | Self::ShutIn { for_ms, .. }
            | Self::OperatorPauses { for_ms } => for_ms,
            Self::BreakConnections { .. }
            | Self::ForgetLog { .. }
            | Self::DiskFails { .. }
            | Self::DisksEnd { .. }
            | Self::LinksHeal
            | Self::TerminateAll
            | Self::RecreatePods
            | Self::Expect { .. }
            | Self::Await { .. }
            | Self::Cordon { .. }
            | Self::Uncordon
            | Self::DeletePod { .. }
            | Self::Roll { .. }
            | Self::Handover { .. }
            | Self::MoveSlots { .. }
            | Self::AbortMove { .. }
            | Self::Scale { .. } => 0,
        }
    }
}

fn draw_fault(random: &mut StdRng, weather: Weather, shards: u16) -> Fault {
    let target = draw_target(random, shards);
    if weather == Weather::Planned {
        return draw_work(random, target, shards);
    }
    let for_ms = draw_duration(random);
    match random.gen_range(0..200) {
        0..38 => Fault::Kill { target, back_after_ms: for_ms, loses_disk: random.gen_bool(0.3) },
        38..58 => Fault::PowerOff { target, back_after_ms: for_ms, loses_disk: random.gen_bool(0.4) },
        58..86 => Fault::Stop { target, for_ms },
        86..110 => Fault::Isolate { target, for_ms, from_clients_too: random.gen_bool(0.5) },
        110..118 => Fault::Split { sides: random.r#gen(), for_ms },
        118..136 => Fault::CutOneWay { from: target, to: draw_target(random, shards), for_ms },
        136..148 => {
            Fault::Delay { from: target, to: draw_target(random, shards), ms: random.gen_range(5..200), for_ms }
        }
        148..154 => Fault::LeaveBehind { target, for_ms, is_cut_off: random.gen_bool(0.5) },
        154..156 => Fault::PowerCut { back_after_ms: for_ms, disks: draw_disks(random) },
        156..162 => Fault::BreakConnections { one: target, other: draw_target(random, shards) },
        162..164 => Fault::OperatorPauses { for_ms },
        164..168 => Fault::ShutIn { target, for_ms },
        _ => draw_work(random, target, shards),
    }
}

/// Somebody rolls to the present version, and may go back half way. The last step follows when the weather clears.
fn draw_upgrade(random: &mut StdRng, lasts_ms: u64, faults: &mut Vec<(u64, Fault)>) {
    let at_ms = random.gen_range(0..lasts_ms / 2);
    faults.push((at_ms, Fault::Roll { image: 1 }));
    if random.gen_bool(0.5) {
        faults.push((at_ms + random.gen_range(40..1_200), Fault::Roll { image: 0 }));
    }
}

/// What people do to a cluster that is well.
fn draw_work(random: &mut StdRng, target: Target, shards: u16) -> Fault {
    match random.gen_range(0..20) {
        0..6 => Fault::Cordon { target },
        6..8 => Fault::Uncordon,
        8..12 => Fault::DeletePod { target },
        12..14 => Fault::Roll { image: random.gen_range(1..4) },
        _ => Fault::Handover { from: Target::Primary { shard: random.gen_range(0..shards) } },
    }
}

/// What people do to slots, and when. They may think better of it in the middle.
pub(crate) fn draw_moves(random: &mut StdRng) -> Vec<(u64, Fault)> {
    let part = draw_part(random);
    let begins = Fault::MoveSlots { part };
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
            let ends_at = random.gen_range(2..60);
            let mut changes = vec![(0, begins), (ends_at, Fault::AbortMove { part })];
            if random.gen_bool(0.6) {
                changes.push((ends_at + random.gen_range(1..20), begins));
            }
            changes
        }
        8..12 => vec![(0, begins), (random.gen_range(0..30), Fault::MoveSlots { part: draw_part(random) })],
        _ => vec![(0, begins)],
    }
}

pub(crate) fn draw_part(random: &mut StdRng) -> u16 {
    random.gen_range(0..PARTS)
}

/// The slots of every part.
pub(crate) fn parts() -> Vec<SlotRange> {
    SlotRange::split(PARTS)
}

fn draw_target(random: &mut StdRng, shards: u16) -> Target {
    match random.gen_range(0..10) {
        0..4 => Target::Primary { shard: random.gen_range(0..shards) },
        4..6 => Target::Replica { shard: random.gen_range(0..shards) },
        6..8 => Target::RingLeader,
        _ => Target::Any(random.gen_range(0..100)),
    }
}

fn draw_disks(random: &mut StdRng) -> Disks {
    match random.gen_range(0..3) {
        0 => Disks::Kept,
        1 => Disks::MostLost,
        _ => Disks::AllLost,
    }
}

/// Moments, around the lease and the elections, and long.
fn draw_duration(random: &mut StdRng) -> u64 {
    match random.gen_range(0..3) {
        0 => random.gen_range(1..100),
        1 => random.gen_range(100..600),
        _ => random.gen_range(600..1_500),
    }
}
