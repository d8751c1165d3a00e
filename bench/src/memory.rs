//! Benchmarks of resident memory per item, and of an idle server's memory and CPU.

use std::thread::sleep;
use std::time::Duration;

use crate::benchmarks::{Bench, STANDALONE, in_parallel, per};
use crate::client::StopAfter;
use crate::cpu::{REPLICA, ROUNDS};
use crate::load::Request;
use crate::results::Measure;
use crate::servers::{Kind, Server, ServerConfig};
use crate::usage::{cpu_percent, rss_bytes};

/// This many items are written and flushed before the measurement, so that code and buffers are already resident.
const WARM_UP_ITEMS: u64 = 1_000;
/// Each kind of item: its name, the requests that create it, and the goal for its ratio.
const ITEMS: [(&str, &[Request], Option<f64>); 7] = [
    ("string of 16 + 64 bytes", &[Request::Set], Some(0.85)),
    ("string with an expiry", &[Request::SetWithExpiry], None),
    ("hash of five 16-byte fields", &[Request::FillHash], None),
    ("hash with an expiry", &[Request::FillHash, Request::ExpireHash], None),
    ("member of a sorted set, 16 bytes", &[Request::FillSortedSet], Some(0.6)),
    ("member of a set, 16 bytes", &[Request::FillSet], None),
    ("element of a list, 16 bytes", &[Request::FillList], None),
];
/// How long after their start servers count as idle.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// The growth of resident memory per item, in bytes and including all overhead, on freshly started servers.
pub(crate) fn per_item(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut measures = Vec::new();
    for (name, requests, goal) in ITEMS.into_iter().filter(|(name, ..)| bench.is_selected(name)) {
        let is_supported = |kind: &Kind| requests.iter().all(|request| request.is_supported_by(kind.protocol()));
        let kinds: Vec<Kind> = STANDALONE.into_iter().filter(is_supported).collect();
        let mut measure = Measure::new_cost(name, goal);
        // Rounds differ by only a memory page or two, so one is enough for a row without a goal.
        for _ in 0..bench.rounds(if goal.is_some() { ROUNDS } else { 1 }) {
            let servers = bench.start(&kinds, ServerConfig::DEFAULT)?;
            for (server, bytes) in servers.iter().zip(in_parallel(&servers, |server| growth(server, requests))?) {
                measure.record(server.kind.name(), bytes);
            }
        }
        measures.push(measure);
    }
    Ok(measures)
}

fn growth(server: &Server, requests: &[Request]) -> anyhow::Result<f64> {
    let mut client = server.client(4, 1)?;
    let items = Request::Set.load().keys;
    let mut create = |count| {
        requests
            .iter()
            .try_for_each(|request| client.closed_loop(request.load(), 64, StopAfter::Count(count)).map(drop))
    };
    // Remove the keys that the readiness check wrote.
    server.flush()?;
    create(WARM_UP_ITEMS)?;
    server.flush()?;
    sleep(Duration::from_millis(300));
    let before = rss_bytes(server.pid)?;
    create(items)?;
    // Let incremental table resizes finish.
    sleep(Duration::from_millis(500));
    Ok(per(rss_bytes(server.pid)?.saturating_sub(before), items))
}

/// Measures servers that have no clients and one key.
pub(crate) fn when_idle(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let servers = bench.start(&[&STANDALONE[..], &[Kind::RingmasterInSync]].concat(), ServerConfig::DEFAULT)?;
    let replicas = servers.iter().filter_map(|server| Some((REPLICA, server.replica_pid?)));
    let (names, pids): (Vec<_>, Vec<_>) =
        servers.iter().map(|server| (server.kind.name(), server.pid)).chain(replicas).unzip();
    let [mut resident, mut busy] = ["resident memory, MiB", "CPU, % of one"].map(|name| Measure::new_cost(name, None));
    sleep(SETTLE_TIME);
    for _ in 0..bench.rounds(ROUNDS) {
        for ((name, pid), percent) in names.iter().zip(&pids).zip(cpu_percent(&pids, bench.duration * 4)?) {
            busy.record(name, percent);
            resident.record(name, per(rss_bytes(*pid)?, 1 << 20));
        }
    }
    Ok(vec![resident, busy])
}
