//! The memory of data as applications shape it: counters, small collections, integers and streams.
//!
//! Out: for each shape, the growth of resident memory and of `used_memory`, in bytes per item.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Context as _;

use crate::benchmarks::{Bench, in_parallel, per};
use crate::results::Measure;
use crate::servers::{Kind, Server, ServerConfig};
use crate::usage::rss_bytes;

/// How many items one call of a script adds.
const BATCH_ITEMS: u64 = 2_000;

/// Each shape's name, its number of items, which take about 30 MB, and the arguments of the `redis.call` that adds item
/// `i`. In them, `k` is `i` with twelve digits, `key(n)` changes after every `n` items, and `fields(n)` gives `n`
/// fields with the value `k`.
const SHAPES: [(&str, u64, &str); 15] = [
    ("counter", 1_000_000, "'incr', key(1)"),
    ("string of 300 bytes with an expiry", 100_000, "'set', key(1), string.rep('v', 300), 'ex', 900"),
    ("string of 3 to 8 KB", 10_000, "'set', key(1), string.rep('v', 3000 + i % 5000)"),
    ("hash of 20 fields", 60_000, "'hset', key(1), fields(20)"),
    ("hash of a job", 60_000, "'hset', key(1), 'data', string.rep('v', 300), fields(6)"),
    ("field of a hash of 400 integers", 3_000_000, "'hset', key(400), i % 400, i % 200000"),
    ("field with an expiry", 400_000, "'hsetex', 'a', 'ex', 900, 'fields', 1, k, k"),
    ("member of a set of 400 integers", 6_000_000, "'sadd', key(400), i % 200000"),
    ("member of a set of 5", 1_500_000, "'sadd', key(5), k"),
    ("member of a sorted set of 50", 2_500_000, "'zadd', key(50), 1700000000 + i, i % 100000"),
    ("member of a sorted set of 300", 600_000, "'zadd', key(300), i, k"),
    ("element of a list of 200 integers", 6_000_000, "'rpush', key(200), 1000000 + i"),
    ("element of a list of 3", 1_200_000, "'rpush', key(3), k"),
    ("entry of a stream", 2_000_000, "'xadd', 'a', '*', 'sensor', i % 100, 'temperature', i % 40, 'status', 'ok'"),
    ("item of a HyperLogLog of 20", 3_000_000, "'pfadd', key(20), i"),
];

/// The Lua functions that the shapes use.
const FUNCTIONS: &str = "local i, k
    local function key(n) return string.format('k%012d', math.floor(i / n)) end
    local function fields(n) if n > 0 then return 'field' .. n, k, fields(n - 1) end end";

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut measures = Vec::new();
    for (name, items, call) in SHAPES.into_iter().filter(|(name, ..)| bench.is_selected(name)) {
        let servers = bench.start(&[Kind::Ringmaster, Kind::Valkey], ServerConfig::DEFAULT)?;
        let mut both = ["resident", "counted"].map(|kind| Measure::new_cost(format!("{name}, {kind}"), None));
        for (server, growth) in servers.iter().zip(in_parallel(&servers, |server| growth(server, items, call))?) {
            both.iter_mut().zip(growth).for_each(|(measure, bytes)| measure.record(server.kind.name(), bytes));
        }
        measures.extend(both);
    }
    Ok(measures)
}

/// Adds a quarter as many items first, so that code and buffers are already resident.
fn growth(server: &Server, items: u64, call: &str) -> anyhow::Result<[f64; 2]> {
    let mut connection = redis::Client::open(("127.0.0.1", server.port))?.get_connection()?;
    let add = format!("i, k = n, string.format('%012d', n) redis.call({call})");
    let script = format!("{FUNCTIONS} for n = ARGV[1], ARGV[1] + {BATCH_ITEMS} - 1 do {add} end");
    let mut sizes_after = |batches: std::ops::Range<u64>| {
        for batch in batches {
            redis::cmd("EVAL").arg(&script).arg(0).arg(batch * BATCH_ITEMS).exec(&mut connection)?;
        }
        // Let incremental table resizes finish.
        sleep(Duration::from_millis(500));
        let info: redis::InfoDict = redis::cmd("INFO").arg("memory").query(&mut connection)?;
        anyhow::Ok([rss_bytes(server.pid)?, info.get("used_memory").context("INFO lacks used_memory")?])
    };
    let first = items / 4 / BATCH_ITEMS;
    let batches = items / BATCH_ITEMS;
    let [resident, counted] = sizes_after(0..first)?;
    let [resident_after, counted_after] = sizes_after(first..first + batches)?;
    Ok([resident_after.saturating_sub(resident), counted_after.saturating_sub(counted)].map(|bytes| per(bytes, items)))
}
