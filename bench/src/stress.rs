//! Stress benchmarks: mass expiry, a full cache, and abusive clients.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;

use crate::abuse::{self, Abuse};
use crate::client::Until;
use crate::latency::quantile_us;
use crate::load::{Load, Request};
use crate::pieces::{Bench, CONNECTIONS, fill, seed, turns};
use crate::results::Measure;
use crate::servers::{Kind, Setting};

const KINDS: [Kind; 5] = [Kind::Ringmaster, Kind::RingmasterInSync, Kind::Before, Kind::Valkey, Kind::Redis];
const ROUNDS: usize = 5;
/// The load that runs while keys expire, and its requests per second.
const BESIDE_EXPIRY: Load = Load { keys: 100_000, ..Request::Get.load() };
const EXPIRY_RATE: u64 = 10_000;
/// The time from setting the first key until keys start to expire. It covers setting all keys and measuring the
/// baseline latency.
const EXPIRY_LEAD: Duration = Duration::from_secs(8);
/// How long a server may take to remove all expired keys.
const EXPIRED_MAX: Duration = Duration::from_secs(20);
/// How long each access pattern runs.
const EVICTION_SPAN: Duration = Duration::from_secs(40);

/// Measures the worst latency just before and while a million keys expire, and the time until all are removed.
pub(crate) fn expiry(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let servers = bench.start(&KINDS, Setting::PLAIN)?;
    fill(&servers, BESIDE_EXPIRY)?;
    let names = ["worst latency before, ms", "worst latency meanwhile, ms", "until all are gone, s"];
    let [mut before, mut meanwhile, mut gone] = names.map(|name| Measure::of_cost(name, None));
    for (round, server) in turns(&servers, bench.rounds(ROUNDS)) {
        let begins = SystemTime::now() + EXPIRY_LEAD;
        let from_ms = u64::try_from(begins.duration_since(UNIX_EPOCH)?.as_millis())?;
        let expiring = Request::SetExpiring { from_ms }.load();
        server.client(CONNECTIONS, 1)?.closed(expiring, 64, Until::Count(expiring.keys))?;
        let mut client = server.client(CONNECTIONS, seed(round))?;
        let mut worst_ms = || -> anyhow::Result<f64> {
            Ok(quantile_us(&mut client.open(BESIDE_EXPIRY, 1, EXPIRY_RATE, bench.span * 3)?, 1.0) / 1e3)
        };
        before.note(server.kind.name(), worst_ms()?);
        std::thread::sleep(begins.duration_since(SystemTime::now()).context("the keys were not set in time")?);
        let began = Instant::now();
        meanwhile.note(server.kind.name(), worst_ms()?);
        while server.keys()? > BESIDE_EXPIRY.keys {
            anyhow::ensure!(began.elapsed() < EXPIRED_MAX, "{} keeps expired keys", server.kind.name());
            std::thread::sleep(Duration::from_millis(10));
        }
        gone.note(server.kind.name(), began.elapsed().as_secs_f64());
    }
    Ok(vec![before, meanwhile, gone])
}

pub(crate) fn eviction(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    crate::eviction::compare(bench.programs, EVICTION_SPAN)
}

/// The 99th percentile of a well-behaved client's latency, before and while another client abuses the server.
pub(crate) fn abuse(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let setting = Setting { threads: 1, memory: Some(abuse::MEMORY) };
    let mut measures = Vec::new();
    for way in Abuse::ALL {
        let [mut before, mut meanwhile] =
            ["before", "beside"].map(|when| Measure::of_cost(format!("{when} {}", way.name()), None));
        let kinds = KINDS.into_iter().filter(|kind| bench.kinds.contains(kind) && way.can_be_endured_by(*kind));
        for (round, kind) in (0..bench.rounds(ROUNDS)).flat_map(|round| kinds.clone().map(move |kind| (round, kind))) {
            let server = bench.programs.start(kind, setting)?;
            fill(std::slice::from_ref(&server), abuse::LOAD)?;
            way.prepare(&server)?;
            let mut client = server.client(abuse::CONNECTIONS, seed(round))?;
            let mut p99_us = || -> anyhow::Result<f64> {
                Ok(quantile_us(&mut client.open(abuse::LOAD, 1, abuse::RATE, bench.span * 6)?, 0.99))
            };
            before.note(kind.name(), p99_us()?);
            let stop = AtomicBool::new(false);
            let measured = std::thread::scope(|scope| {
                scope.spawn(|| way.go_on(server.port, &stop));
                let measured = p99_us();
                stop.store(true, Ordering::Relaxed);
                measured
            });
            match measured {
                Ok(p99_us) => meanwhile.note(kind.name(), p99_us),
                Err(error) if kind.is_peer() => eprintln!("no latency of {}: {error}", kind.name()),
                Err(error) => return Err(error),
            }
            eprintln!("{}, {}: done", way.name(), kind.name());
        }
        measures.extend([before, meanwhile]);
    }
    Ok(measures)
}
