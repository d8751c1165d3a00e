//! Replays recorded cache traces: each key is read, and set if it is missing.
//!
//! In: a folder of `NAME.trace` or `NAME.trace.xz` files, each a sequence of keys as four-byte big-endian numbers.
//! Out: misses in percent, for real servers, for the engine with a simulated clock, and for reference policies.

mod engine;
mod reference;

use std::collections::HashMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use ringmaster_engine::Eviction;
use ringmaster_ring::HitCurve;

use self::engine::{Layout, Replay};
use crate::benchmarks::{Bench, in_parallel};
use crate::eviction::CacheClient;
use crate::load::scrambled;
use crate::results::{Comparison, Measure};
use crate::servers::{Kind, MemoryLimit, ServerConfig};

/// How many requests of a trace are replayed at most, on the engine and on real servers.
const ENGINE_REQUESTS_MAX: usize = 1_000_000;
const SERVER_REQUESTS_MAX: usize = 200_000;
/// At this rate a key stays cached for several seconds. Valkey needs that, as it tracks a key's age in whole seconds.
const REQUESTS_PER_SECOND: u32 = 4_000;
/// The first `1 / WARM_UP_DIVISOR` of a trace warms the cache, and is not counted.
const WARM_UP_DIVISOR: usize = 5;
/// Room for about 4,000 values of one size, or 5,000 of mixed sizes.
const UNIFORM_MEMORY_BYTES: u64 = 4 << 20;
const MIXED_MEMORY_BYTES: u64 = 16 << 20;
const VALUE_BYTES: usize = 1_000;
const VALUE_BYTES_MAX: usize = 128 << 10;

const OUR_POLICIES: [Eviction; 4] =
    [Eviction::AllKeysLru, Eviction::AllKeysLfu, Eviction::AllKeysS3Fifo, Eviction::AllKeysDensity];
const VALKEY_POLICIES: [Eviction; 3] = [Eviction::AllKeysLru, Eviction::AllKeysLfu, Eviction::AllKeysRandom];

struct Trace {
    name: String,
    /// Keys are numbered from 0 in the order of their first request.
    requests: Vec<u64>,
}

/// Returns the length of a key's value.
pub(crate) type ValueSize = fn(u64) -> usize;

/// The misses after the warm-up, in percent of requests and of bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Misses {
    requests: f64,
    bytes: f64,
}

/// Replays the traces on real servers and on the reference policies, with values of mixed sizes.
pub(crate) fn on_servers(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let ours = OUR_POLICIES.map(|policy| (Kind::Ringmaster, policy));
    let servers = [&ours[..], &VALKEY_POLICIES.map(|policy| (Kind::Valkey, policy))].concat();
    let valkey_idle_bytes = CacheClient::used_bytes(bench.programs, Kind::Valkey, 0)?;
    let mut measures = Vec::new();
    for Trace { name, requests } in read_traces(bench, SERVER_REQUESTS_MAX)? {
        let mut results = in_parallel(&servers, |&(kind, policy)| {
            let max_bytes = MIXED_MEMORY_BYTES + if kind == Kind::Valkey { valkey_idle_bytes } else { 0 };
            let memory = Some(MemoryLimit { max_bytes, policy: policy.name() });
            let server = bench.programs.start(kind, ServerConfig { memory, ..ServerConfig::DEFAULT })?;
            let hits = CacheClient::connect(&server, mixed_size)?.replay(&requests, REQUESTS_PER_SECOND)?;
            Ok((column_name(kind, policy), Misses::of(&requests, &hits, mixed_size)))
        })?;
        let valkey =
            results.iter().skip(ours.len()).min_by(|(_, one), (_, other)| one.requests.total_cmp(&other.requests));
        let best = valkey.context("no Valkey")?.0.clone();
        let bytes = Layout::MixedSizes.entry_bytes(&requests);
        for (model, replay) in reference::MODELS {
            let hits = replay(&requests, &bytes, MIXED_MEMORY_BYTES);
            results.push((model.to_owned(), Misses::of(&requests, &hits, mixed_size)));
        }
        let compared = Comparison::Pair(column_name(Kind::Ringmaster, Eviction::AllKeysDensity), best);
        let [mut by_requests, mut by_bytes] = ["requests", "bytes"]
            .map(|unit| Measure { compared: compared.clone(), ..Measure::new(format!("{name}, {unit}")) });
        for (column, misses) in results {
            by_requests.record(&column, misses.requests);
            by_bytes.record(&column, misses.bytes);
        }
        measures.extend([by_requests, by_bytes]);
    }
    Ok(measures)
}

/// Replays the traces on the engine in each key layout, and compares that with exact LRU.
pub(crate) fn by_layout(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut measures = Vec::new();
    for Trace { name, requests } in read_traces(bench, ENGINE_REQUESTS_MAX)? {
        for layout in Layout::ALL {
            let mut measure = Measure::new(format!("{name}, {}", layout.name()));
            let misses = |hits: &[bool]| Misses::of(&requests, hits, layout.value_size()).requests;
            let replay = |policy: &Eviction| {
                let mut replay = Replay::full(layout, *policy, layout.memory_bytes())?;
                Ok((*policy, misses(&replay.run(&requests)?), replay.key_count()))
            };
            let bytes = layout.entry_bytes(&requests);
            let mut capacity = layout.memory_bytes();
            for (policy, misses, keys) in in_parallel(&OUR_POLICIES, replay)? {
                measure.record(policy.name(), misses);
                if policy == Eviction::AllKeysLru && matches!(layout, Layout::Bucket(_)) {
                    // A bucket's tables use part of its quota. Give exact LRU only the bytes that were left for
                    // entries.
                    capacity = keys * bytes.iter().sum::<u64>() / bytes.len() as u64;
                }
            }
            measure.record(reference::EXACT_LRU, misses(&reference::lru(&requests, &bytes, capacity)));
            measures.push(measure);
        }
    }
    Ok(measures)
}

/// The mean error of the engine's hit ratio estimates, in percentage points, against real replays at those memory
/// sizes.
pub(crate) fn curve_errors(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut measures = Vec::new();
    for Trace { name, requests } in read_traces(bench, ENGINE_REQUESTS_MAX)? {
        for layout in [Layout::NoTag, Layout::MixedSizes] {
            let error = |policy: &Eviction| {
                let replay = |factor: f64| {
                    let mut replay = Replay::empty(layout, *policy, (layout.memory_bytes() as f64 * factor) as u64);
                    replay.run(&requests)?;
                    replay.curve().context("no lookups")
                };
                let estimates =
                    replay(1.0)?.estimates.with_context(|| format!("{name} is too short for an estimate"))?;
                let errors = HitCurve::MEMORY_FACTORS.into_iter().zip(estimates);
                let errors = errors.map(|(factor, estimate)| Ok((replay(factor)?.hit_ratio - estimate).abs()));
                Ok(errors.sum::<anyhow::Result<f64>>()? * 100.0 / estimates.len() as f64)
            };
            let mut measure = Measure::new(format!("{name}, {}", layout.name()));
            for (policy, error) in OUR_POLICIES.iter().zip(in_parallel(&OUR_POLICIES, error)?) {
                measure.record(policy.name(), error);
            }
            measures.push(measure);
        }
    }
    Ok(measures)
}

pub(crate) fn column_name(kind: Kind, policy: Eviction) -> String {
    format!("{} {}", kind.name(), policy.name().trim_start_matches("allkeys-"))
}

impl Misses {
    fn of(requests: &[u64], hits: &[bool], value_size: ValueSize) -> Self {
        let counted = || requests.iter().zip(hits).skip(requests.len() / WARM_UP_DIVISOR);
        let percent = |weight: ValueSize| {
            let missed: usize = counted().filter(|(_, is_hit)| !**is_hit).map(|(key, _)| weight(*key)).sum();
            missed as f64 * 100.0 / counted().map(|(key, _)| weight(*key)).sum::<usize>() as f64
        };
        Self { requests: percent(|_| 1), bytes: percent(value_size) }
    }
}

/// A log-normal size with a median of 1,000 bytes and σ = 1.5. It is independent of the key's popularity.
fn mixed_size(key: u64) -> usize {
    let uniform = |salt: u64| ((scrambled(2 * key + salt) >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
    let normal = (-2.0 * uniform(1).ln()).sqrt() * (std::f64::consts::TAU * uniform(2)).cos();
    ((VALUE_BYTES as f64 * (1.5 * normal).exp()) as usize).clamp(16, VALUE_BYTES_MAX)
}

fn read_traces(bench: &Bench<'_>, requests_max: usize) -> anyhow::Result<Vec<Trace>> {
    let folder = bench.traces.context("name a folder of traces with --traces")?;
    let mut traces = Vec::new();
    for file in std::fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let path = file?.path();
        let file_name = path.file_name().unwrap_or_default().to_string_lossy();
        let name = file_name.strip_suffix(".trace.xz").or_else(|| file_name.strip_suffix(".trace"));
        if let Some(name) = name.filter(|name| bench.is_selected(name)) {
            let requests = read_requests(&path, requests_max).with_context(|| path.display().to_string())?;
            traces.push(Trace { name: name.to_owned(), requests });
        }
    }
    ensure!(!traces.is_empty(), "{} has no matching NAME.trace or NAME.trace.xz", folder.display());
    traces.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(traces)
}

fn read_requests(path: &Path, requests_max: usize) -> anyhow::Result<Vec<u64>> {
    let bytes = if path.extension().is_some_and(|extension| extension == "xz") {
        let output = Command::new("xz").args(["--decompress", "--stdout", "--"]).arg(path).output().context("xz")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        output.stdout
    } else {
        std::fs::read(path)?
    };
    let (keys, rest) = bytes.as_chunks::<4>();
    ensure!(rest.is_empty() && !keys.is_empty(), "it is not a row of four-byte keys");
    let mut numbers = HashMap::new();
    let number = |key| {
        let next = numbers.len() as u64;
        *numbers.entry(key).or_insert(next)
    };
    Ok(keys.iter().take(requests_max).map(number).collect())
}
