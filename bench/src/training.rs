//! The training loads for profile-guided optimization in `ci/guided`. Code that they never run is optimized for size
//! rather than speed.

use crate::benchmarks::{Bench, CONNECTIONS, fill, seed};
use crate::client::StopAfter;
use crate::load::{Load, Request};
use crate::results::Measure;
use crate::servers::{Kind, ServerConfig};

/// More keys than fit in the CPU caches, so that the prefetching code runs.
const KEYS: u64 = 200_000;

/// Runs the training loads. Returns no measures.
pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    use Request::{FillHash, FillSet, FillSortedSet, Get, Hset, Incr, Lpush, Mix, RateLimit, Set, SetWithExpiry, Zadd};
    let short = |request: Request| Load { keys: KEYS, ..request.load() };
    let long = |keys, value_bytes| Load { keys, value_bytes, ..Mix(1).load() };
    let all = [Set, Get, Mix(9), SetWithExpiry, Incr, Hset, Lpush, Zadd, RateLimit].map(short);
    let all = [&all[..], &[long(KEYS, 1 << 10), long(KEYS / 20, 16 << 10)]].concat();
    let write_loads = [Set, Mix(9), Hset].map(short);
    for (kind, loads) in
        [(Kind::Ringmaster, &all[..]), (Kind::RingmasterInSync, &write_loads), (Kind::RingmasterVolume, &write_loads)]
    {
        let servers = bench.start(&[kind], ServerConfig::DEFAULT)?;
        for server in &servers {
            for (round, load) in loads.iter().enumerate() {
                fill(&servers, *load)?;
                for depth in [1, 16] {
                    server.client(CONNECTIONS, seed(round))?.closed_loop(
                        *load,
                        depth,
                        StopAfter::Time(bench.duration),
                    )?;
                }
            }
            // The last of these data sets stays, so that the spares' full sync has data to copy.
            for request in [FillHash, FillSet, FillSortedSet] {
                fill(&servers, short(request))?;
            }
            server.replace_members()?;
        }
    }
    Ok(Vec::new())
}
