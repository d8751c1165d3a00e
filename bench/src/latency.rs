//! Measures latencies in an open loop, in microseconds.

use anyhow::Context as _;

use crate::client::Until;
use crate::load::Request;
use crate::pieces::{ALONE, Bench, CONNECTIONS, fill, seed, turns};
use crate::results::{Measure, Spread};
use crate::servers::{Kind, Setting};

/// A few machine stalls can dominate a round's 99.9th percentile, so latency needs more rounds than CPU time.
const ROUNDS: usize = 25;
const QUANTILES: [(&str, f64, Option<f64>); 3] = [("p50", 0.5, None), ("p99", 0.99, None), ("p99.9", 0.999, Some(1.0))];

/// Measures latency at half of the throughput that Valkey reaches without pipelining.
pub(crate) fn at_half_rate(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let servers = bench.start(&ALONE, Setting::PLAIN)?;
    let valkey = servers.iter().find(|server| server.kind == Kind::Valkey).context("the rate depends on Valkey")?;
    fill(&servers, Request::Set.load())?;
    let mut measures = Vec::new();
    for load in [Request::Get, Request::Set].map(Request::load) {
        let mut client = valkey.client(CONNECTIONS, 1)?;
        let tops =
            (0..3).map(|_| client.closed(load, 1, Until::Time(bench.span))).collect::<anyhow::Result<Vec<_>>>()?;
        let top = Spread::of(tops.iter().map(|done| done.operations as f64 / done.elapsed.as_secs_f64()));
        let rate = top.map_or(0, |top| top.median as u64 / 2);
        let named = |quantile| format!("{} {quantile} ({rate} a second)", load.request.name());
        let mut found = QUANTILES.map(|(quantile, _, goal)| Measure::of_cost(named(quantile), goal));
        for (round, server) in turns(&servers, bench.rounds(ROUNDS)) {
            let mut client = server.client(CONNECTIONS, seed(round))?;
            client.open(load, 1, rate, bench.span / 10)?;
            let mut latencies = client.open(load, 1, rate, bench.span)?;
            for ((_, quantile, _), measure) in QUANTILES.iter().zip(&mut found) {
                measure.note(server.kind.name(), quantile_us(&mut latencies, *quantile));
            }
        }
        measures.extend(found);
    }
    Ok(measures)
}

/// Sorts `latencies`, which are in nanoseconds, and returns a quantile in microseconds.
pub(crate) fn quantile_us(latencies: &mut [u64], quantile: f64) -> f64 {
    latencies.sort_unstable();
    let at = (latencies.len() as f64 * quantile) as usize;
    latencies.get(at).or(latencies.last()).map_or(0.0, |ns| *ns as f64 / 1e3)
}
