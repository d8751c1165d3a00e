//! Checks on large clusters that the traffic between members grows about linearly with their number.

use crate::net::Traffic;
use crate::scenario::{Fault, FaultProfile, Scenario, Target};
use crate::violation::{Invariant, Violation};
use crate::world::{self, Options, Report};

/// The cluster is compared with one that has this many times fewer shards.
const RATIO: u16 = 4;
/// The largest allowed factor between the two clusters' traffic per shard. Quadratic growth would give [`RATIO`].
const GROWTH_MAX: f64 = 1.5;
/// How long the idle cluster is measured.
pub(crate) const IDLE_MS: u64 = 2_000;

/// A part of a run whose traffic is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Formation,
    Idle,
    /// A crashed primary, a deleted pod and a crashed leader, under load.
    Changes,
}

pub(crate) fn configure(scenario: &mut Scenario, shards: u16) {
    scenario.copies = 2;
    scenario.reset_to_baseline(shards);
    (scenario.profile, scenario.nodes, scenario.is_large) = (FaultProfile::Showers, 30, true);
    let crash = |target| Fault::Kill { target, back_after_ms: 500, loses_disk: false };
    scenario.faults = vec![
        (100, crash(Target::Primary { shard: shards.saturating_sub(1) })),
        (1_500, Fault::DeletePod { target: Target::Primary { shard: shards / 2 } }),
        (3_000, crash(Target::RingLeader)),
    ];
    scenario.duration_ms = 5_000;
}

/// Runs a seed with a quarter of `shards` and with all of them. The report has the traffic of both runs.
///
/// # Errors
/// A tokio runtime could not be created.
pub fn run(options: &Options, shards: u16) -> std::io::Result<Report> {
    let small = world::run(&Options { shards: Some(shards.div_ceil(RATIO)), ..*options })?;
    if !small.violations.is_empty() {
        return Ok(small);
    }
    let mut large = world::run(&Options { shards: Some(shards), ..*options })?;
    large
        .violations
        .extend(small.traffic.iter().zip(&large.traffic).filter_map(|(small, large)| compare(small, large)));
    large.traffic.extend(small.traffic);
    Ok(large)
}

/// The traffic between members in one phase.
#[derive(Clone, Copy, Debug)]
pub struct Measurement {
    pub shards: u16,
    pub phase: Phase,
    pub traffic: Traffic,
}

fn compare(small: &Measurement, large: &Measurement) -> Option<Violation> {
    let growth = |count: fn(Traffic) -> u64| {
        let per_shard = |measured: &Measurement| count(measured.traffic) as f64 / f64::from(measured.shards);
        per_shard(large) / per_shard(small)
    };
    let messages = growth(|traffic| traffic.messages);
    let bytes = growth(|traffic| traffic.bytes);
    // Every member needs the whole ring once, and the ring lists every member.
    let bytes_max = GROWTH_MAX * if large.phase == Phase::Formation { f64::from(RATIO) } else { 1.0 };
    (messages > GROWTH_MAX || bytes > bytes_max).then(|| Violation {
        invariant: Invariant::GrowsLinearly,
        message: format!(
            "{:?}: {messages:.1} times the messages and {bytes:.1} times the bytes per shard",
            large.phase
        ),
    })
}
