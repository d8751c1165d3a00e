//! Benchmarks with third-party load generators: `valkey-benchmark`, and an application that uses redis-rs. Both measure
//! a server's CPU time per operation, in microseconds.

use std::time::{Duration, Instant};

use redis::Commands as _;

use crate::benchmarks::{Bench, CONNECTIONS, STANDALONE_RESP, fill, in_parallel, interleave, per, seed};
use crate::cpu::{ROUNDS, goal};
use crate::load::{Load, Request, key_of, scrambled, value_of};
use crate::results::Measure;
use crate::servers::ServerConfig;
use crate::usage::cpu_ns;
use crate::valkey_benchmark;

/// Approximate requests per second at pipeline depths 1 and 16. They are needed because `valkey-benchmark` takes a
/// number of requests, not a duration.
const RATES: [u64; 2] = [100_000, 600_000];

/// Runs `valkey-benchmark`. Its HSET, LPUSH and ZADD each use a single key, with up to a million elements.
pub(crate) fn valkey_benchmark(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let strings = [(Request::Set, 1), (Request::Set, 16), (Request::Get, 1), (Request::Get, 16)];
    let others = [Request::Incr, Request::Hset, Request::Lpush, Request::Zadd].map(|request| (request, 16));
    let mut measures = Vec::new();
    let mut servers = Vec::new();
    let mut filled = None;
    for (request, depth) in [strings, others].concat() {
        let mut measure = Measure::new_cost(format!("{}, P={depth}", request.name()), goal(request, depth));
        if !bench.is_selected(&measure.name) {
            continue;
        }
        let fill_load = request.load().fill_load();
        if filled.replace(fill_load) != Some(fill_load) {
            servers.clear();
            servers.extend(bench.start(&STANDALONE_RESP, ServerConfig::DEFAULT)?);
            in_parallel(&servers, |server| valkey_benchmark::fill(bench, server, fill_load))?;
        }
        let [single, pipelined] = RATES;
        let count = ((if depth == 1 { single } else { pipelined }) as f64 * bench.duration.as_secs_f64()) as u64;
        for (round, server) in interleave(&servers, bench.rounds(ROUNDS)) {
            let before = cpu_ns(server.pid)?;
            valkey_benchmark::run(
                bench,
                server,
                request.load(),
                count,
                &["-P", &depth.to_string(), "--seed", &(round + 1).to_string()],
            )?;
            measure.record(server.kind.name(), per(cpu_ns(server.pid)? - before, count) / 1e3);
        }
        measures.push(measure);
    }
    Ok(measures)
}

/// Simulates an application with one thread per connection. Each thread waits for a reply before its next request.
pub(crate) fn library(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let load = Load { is_zipf: true, ..Request::Mix(9).load() };
    let servers = bench.start(&STANDALONE_RESP, ServerConfig::DEFAULT)?;
    fill(&servers, load)?;
    let mut measure =
        Measure::new_cost(format!("{}, Zipf, {CONNECTIONS} threads of redis-rs", load.request.name()), None);
    for (round, server) in interleave(&servers, bench.rounds(ROUNDS)) {
        let client = redis::Client::open(("127.0.0.1", server.port))?;
        let firsts: Vec<u64> = (0..CONNECTIONS as u64).map(|thread| scrambled(seed(round) + thread) >> 8).collect();
        let before = cpu_ns(server.pid)?;
        let counts = in_parallel(&firsts, |first| run_library_client(&client, load, *first, bench.duration))?;
        measure.record(server.kind.name(), per(cpu_ns(server.pid)? - before, counts.iter().sum()) / 1e3);
    }
    Ok(vec![measure])
}

/// Sends the requests numbered from `first` for `duration`. Returns how many it sent.
fn run_library_client(client: &redis::Client, load: Load, first: u64, duration: Duration) -> anyhow::Result<u64> {
    let mut connection = client.get_connection()?;
    let began = Instant::now();
    let mut count = 0;
    while began.elapsed() < duration {
        let (request, number) = load.draw(first + count);
        let key = key_of(number);
        let (head, letters) = value_of(number, load.value_bytes);
        let value = [&head[..], letters].concat();
        if request == Request::Set {
            let () = connection.set(&key[..], value)?;
        } else {
            let actual: Vec<u8> = connection.get(&key[..])?;
            anyhow::ensure!(actual == value, "unexpected value: {}", actual.escape_ascii());
        }
        count += 1;
    }
    Ok(count)
}
