//! Stress benchmarks: mass expiry, a full cache, and abusive clients.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;

use crate::abuse::{self, Abuse};
use crate::benchmarks::{Bench, CONNECTIONS, fill, interleave, seed};
use crate::client::StopAfter;
use crate::latency::quantile_us;
use crate::load::{Load, Request};
use crate::results::Measure;
use crate::servers::{Kind, ServerConfig};

const KINDS: [Kind; 5] = [Kind::Ringmaster, Kind::RingmasterInSync, Kind::Before, Kind::Valkey, Kind::Redis];
const ROUNDS: usize = 5;
/// The load that runs while keys expire, and its requests per second.
const EXPIRY_LOAD: Load = Load { keys: 100_000, ..Request::Get.load() };
const EXPIRY_RATE: u64 = 10_000;
/// The time from setting the first key until keys start to expire. It covers setting all keys and measuring the
/// baseline latency.
const EXPIRY_LEAD: Duration = Duration::from_secs(8);
/// How long a server may take to remove all expired keys.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long each access pattern runs.
const EVICTION_DURATION: Duration = Duration::from_secs(40);

/// Measures the worst latency just before and while a million keys expire, and the time until all are removed.
pub(crate) fn expiry(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let servers = bench.start(&KINDS, ServerConfig::DEFAULT)?;
    fill(&servers, EXPIRY_LOAD)?;
    let names = ["worst latency before, ms", "worst latency meanwhile, ms", "until all are gone, s"];
    let [mut before, mut during, mut gone] = names.map(|name| Measure::new_cost(name, None));
    for (round, server) in interleave(&servers, bench.rounds(ROUNDS)) {
        let expiry_start = SystemTime::now() + EXPIRY_LEAD;
        let from_ms = u64::try_from(expiry_start.duration_since(UNIX_EPOCH)?.as_millis())?;
        let expiring = Request::SetExpiring { from_ms }.load();
        server.client(CONNECTIONS, 1)?.closed_loop(expiring, 64, StopAfter::Count(expiring.keys))?;
        let mut client = server.client(CONNECTIONS, seed(round))?;
        let mut worst_ms = || -> anyhow::Result<f64> {
            Ok(quantile_us(&mut client.open_loop(EXPIRY_LOAD, 1, EXPIRY_RATE, bench.duration * 3)?, 1.0) / 1e3)
        };
        before.record(server.kind.name(), worst_ms()?);
        std::thread::sleep(expiry_start.duration_since(SystemTime::now()).context("the keys were not set in time")?);
        let began = Instant::now();
        during.record(server.kind.name(), worst_ms()?);
        while server.key_count()? > EXPIRY_LOAD.keys {
            anyhow::ensure!(began.elapsed() < EXPIRY_TIMEOUT, "{} keeps expired keys", server.kind.name());
            std::thread::sleep(Duration::from_millis(10));
        }
        gone.record(server.kind.name(), began.elapsed().as_secs_f64());
    }
    Ok(vec![before, during, gone])
}

pub(crate) fn eviction(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    crate::eviction::compare(bench.programs, EVICTION_DURATION)
}

/// The 99th percentile of a well-behaved client's latency, before and while another client abuses the server.
pub(crate) fn abuse(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let config = ServerConfig { memory: Some(abuse::MEMORY), ..ServerConfig::DEFAULT };
    let mut measures = Vec::new();
    for workload in Abuse::ALL {
        let [mut before, mut during] =
            ["before", "beside"].map(|when| Measure::new_cost(format!("{when} {}", workload.name()), None));
        let kinds = KINDS.into_iter().filter(|kind| bench.kinds.contains(kind) && workload.is_measurable_on(*kind));
        for (round, kind) in (0..bench.rounds(ROUNDS)).flat_map(|round| kinds.clone().map(move |kind| (round, kind))) {
            let server = bench.programs.start(kind, config)?;
            fill(std::slice::from_ref(&server), abuse::LOAD)?;
            workload.prepare(&server)?;
            let mut client = server.client(abuse::CONNECTIONS, seed(round))?;
            let mut p99_us = || -> anyhow::Result<f64> {
                Ok(quantile_us(&mut client.open_loop(abuse::LOAD, 1, abuse::RATE, bench.duration * 6)?, 0.99))
            };
            before.record(kind.name(), p99_us()?);
            let stop = AtomicBool::new(false);
            let measured = std::thread::scope(|scope| {
                scope.spawn(|| workload.run(server.port, &stop));
                let measured = p99_us();
                stop.store(true, Ordering::Relaxed);
                measured
            });
            match measured {
                Ok(p99_us) => during.record(kind.name(), p99_us),
                Err(error) if kind.is_competitor() => eprintln!("no latency of {}: {error}", kind.name()),
                Err(error) => return Err(error),
            }
            eprintln!("{}, {}: done", workload.name(), kind.name());
        }
        measures.extend([before, during]);
    }
    Ok(measures)
}
