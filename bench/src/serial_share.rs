//! Measures the serial stages of a write, in microseconds, and calculates how many serving threads can help one shard.
//!
//! Serving threads work in parallel, except under the log's lock. One thread sends all writes to the replica, and one
//! applies them there. The slowest of these three stages limits a shard, however many threads serve it.

mod log_lock;

use anyhow::Context as _;

use crate::benchmarks::{Bench, SMALL_CACHE};
use crate::cpu::ROUNDS;
use crate::load::{Load, Request};
use crate::results::Measure;
use crate::servers::{Kind, ServerConfig};
use crate::usage::thread_cpu_ns;
use crate::valkey_benchmark::{SteadyLoad, endless, fill};

const SETS: Load = Load { value_bytes: 100, ..Request::Set.load() };
const DEPTHS: [usize; 3] = [1, 16, 128];
/// The columns for the results of [`log_lock::times_us`].
const ENGINE_TIMES: [&str; 3] = ["append", "SET in two engines", "SET in one engine"];
const STAGES: [&str; 3] = ["serving", "sending", "applying"];

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut engine = Measure::new("the engine alone, on two threads");
    for _ in 0..bench.rounds(ROUNDS) {
        ENGINE_TIMES.into_iter().zip(log_lock::times_us()?).for_each(|(column, us)| engine.record(column, us));
    }
    let [append, separate, shared] = medians(&engine, ENGINE_TIMES);
    // All that a second thread adds to a write counts as time under the lock. Two writes pass the lock in `shared`.
    let lock_us = (append + (shared - separate).max(0.0)).min(shared / 2.0);

    let mut depths = measure_stages(bench)?;
    // A saturated stream carries large batches, whatever the clients do, so the deepest pipeline shows its cost.
    let [_, sending, applying] = medians(depths.last().context("no depths")?, STAGES);
    let serial_us = lock_us.max(sending).max(applying);
    for depth in &mut depths {
        let [serving, ..] = medians(depth, STAGES);
        depth.record("serial share, %", 100.0 * serial_us / serving);
        depth.record("threads that can help", serving / serial_us);
    }
    let mut ceiling = Measure::new("the calculated ceiling of one shard");
    ceiling.record("under the log's lock", lock_us);
    ceiling.record("slowest serial stage", serial_us);
    ceiling.record("million writes a second", serial_us.recip());
    Ok([vec![engine], depths, vec![ceiling]].concat())
}

/// The CPU time of each stage per write, for each pipeline depth, in a pair with two serving threads.
fn measure_stages(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let pair = bench.programs.start(Kind::RingmasterInSync, ServerConfig { threads: 2, ..SMALL_CACHE })?;
    let replica = pair.replica_pid.context("no replica")?;
    fill(bench, &pair, SETS)?;
    let read_ns = || {
        Ok([thread_cpu_ns(pair.pid, "serve")?, thread_cpu_ns(pair.pid, "streams")?, thread_cpu_ns(replica, "streams")?])
    };
    let mut measures = Vec::new();
    for depth in DEPTHS {
        let mut steady = SteadyLoad::start(bench, &pair, &mut endless(bench, pair.port, SETS, depth))?;
        let mut measure = Measure::new(format!("SET, P={depth}"));
        for _ in 0..bench.rounds(ROUNDS) {
            let costs = steady.costs_us(bench.duration, read_ns)?;
            STAGES.into_iter().zip(costs).for_each(|(stage, us)| measure.record(stage, us));
        }
        measures.push(measure);
    }
    Ok(measures)
}

fn medians(measure: &Measure, columns: [&str; 3]) -> [f64; 3] {
    columns.map(|column| measure.spread(column).map_or(f64::NAN, |spread| spread.median))
}
