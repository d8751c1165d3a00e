//! Measures latencies in an open loop, in microseconds.

use anyhow::Context as _;

use crate::benchmarks::{Bench, CONNECTIONS, STANDALONE, fill, interleave, seed};
use crate::client::StopAfter;
use crate::load::Request;
use crate::results::{Measure, Spread};
use crate::servers::{Kind, ServerConfig};

/// A few machine stalls can dominate a round's 99.9th percentile, so latency needs more rounds than CPU time.
const ROUNDS: usize = 25;
const QUANTILES: [(&str, f64, Option<f64>); 3] = [("p50", 0.5, None), ("p99", 0.99, None), ("p99.9", 0.999, Some(1.0))];

/// Measures latency at half of the throughput that Valkey reaches without pipelining.
pub(crate) fn at_half_rate(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let servers = bench.start(&STANDALONE, ServerConfig::DEFAULT)?;
    let valkey = servers.iter().find(|server| server.kind == Kind::Valkey).context("the rate depends on Valkey")?;
    fill(&servers, Request::Set.load())?;
    let mut measures = Vec::new();
    for load in [Request::Get, Request::Set].map(Request::load) {
        let mut client = valkey.client(CONNECTIONS, 1)?;
        let peak_runs = (0..3)
            .map(|_| client.closed_loop(load, 1, StopAfter::Time(bench.duration)))
            .collect::<anyhow::Result<Vec<_>>>()?;
        let peak = Spread::of(peak_runs.iter().map(|result| result.operations as f64 / result.elapsed.as_secs_f64()));
        let rate = peak.map_or(0, |peak| peak.median as u64 / 2);
        let row_name = |quantile| format!("{} {quantile} ({rate} a second)", load.request.name());
        let mut rows = QUANTILES.map(|(quantile, _, goal)| Measure::new_cost(row_name(quantile), goal));
        for (round, server) in interleave(&servers, bench.rounds(ROUNDS)) {
            let mut client = server.client(CONNECTIONS, seed(round))?;
            client.open_loop(load, 1, rate, bench.duration / 10)?;
            let mut latencies = client.open_loop(load, 1, rate, bench.duration)?;
            for ((_, quantile, _), measure) in QUANTILES.iter().zip(&mut rows) {
                measure.record(server.kind.name(), quantile_us(&mut latencies, *quantile));
            }
        }
        measures.extend(rows);
    }
    Ok(measures)
}

/// Sorts `latencies`, which are in nanoseconds, and returns a quantile in microseconds.
pub(crate) fn quantile_us(latencies: &mut [u64], quantile: f64) -> f64 {
    latencies.sort_unstable();
    let at = (latencies.len() as f64 * quantile) as usize;
    latencies.get(at).or(latencies.last()).map_or(0.0, |ns| *ns as f64 / 1e3)
}
