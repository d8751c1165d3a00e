//! Measures the CPU cost and the speed of the background comparison of copies. The other servers have no such check.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::benchmarks::{Bench, fill};
use crate::cpu::REPLICA;
use crate::load::{Load, Request};
use crate::results::Measure;
use crate::servers::{Kind, Server, ServerConfig};
use crate::usage::cpu_percent;

/// Each data set is large enough that the check's first pass outlasts the measurement.
const DATA: [(&str, Load); 3] = [
    ("strings of 64 bytes", Load { keys: 2_000_000, ..Request::Set.load() }),
    ("strings of 1 KiB", Load { keys: 500_000, value_bytes: 1 << 10, ..Request::Set.load() }),
    ("one sorted set", Load { keys: 2_000_000, ..Request::FillSortedSet.load() }),
];
const SAMPLE_DURATION: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut measures = Vec::new();
    for (name, load) in DATA.into_iter().filter(|(name, _)| bench.is_selected(name)) {
        let server = bench.programs.start(Kind::RingmasterInSync, ServerConfig::DEFAULT)?;
        let pids = [server.pid, server.replica_pid.context("no replica")?];
        // The first pass has not started yet.
        let idle = cpu_percent(&pids, SAMPLE_DURATION)?;
        fill(std::slice::from_ref(&server), load)?;
        let filled_at = Instant::now();
        while checked_bytes(&server)? == 0.0 {
            anyhow::ensure!(filled_at.elapsed() < START_TIMEOUT, "the check does not start");
            sleep(Duration::from_secs(1));
        }
        let [mut cpu, mut speed] =
            ["CPU above idle, % of one", "minutes per GiB"].map(|metric| Measure::new(format!("{name}: {metric}")));
        for _ in 0..bench.rounds(3) {
            let before = checked_bytes(&server)?;
            let busy = cpu_percent(&pids, SAMPLE_DURATION)?;
            for ((member, busy), idle) in [server.kind.name(), REPLICA].into_iter().zip(busy).zip(&idle) {
                cpu.record(member, busy - idle);
            }
            let gibibytes = (checked_bytes(&server)? - before) / f64::from(1 << 30);
            speed.record(server.kind.name(), SAMPLE_DURATION.as_secs_f64() / 60.0 / gibibytes);
        }
        measures.extend([cpu, speed]);
    }
    Ok(measures)
}

fn checked_bytes(server: &Server) -> anyhow::Result<f64> {
    let metrics = server.member()?.request("GET", "/metrics", "")?;
    let value = metrics.lines().find_map(|line| line.strip_prefix("ringmaster_copy_check_bytes_total "));
    Ok(value.context("the member does not check copies")?.parse()?)
}
