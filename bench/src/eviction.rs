//! Measures the miss ratio of a full cache, for each eviction policy and each synthetic access pattern.
//!
//! Every server has room for [`CAPACITY`] items of equal size, and receives GETs at the same rate. Each miss is
//! followed by a SET. The rate is low, because Redis and its forks track a key's age in whole seconds.
//! In: one server for each policy. Out: misses in percent.
//!
//! The access patterns are those that the literature uses to compare policies. Each cites its source.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use ringmaster_engine::Eviction;

use crate::benchmarks::in_parallel;
use crate::load::{append_command, decimal, numbered_key, scrambled};
use crate::results::Measure;
use crate::servers::{Kind, MemoryLimit, Programs, Server, ServerConfig};
use crate::traces::{ValueSize, column_name};

/// How many items each cache has room for.
const CAPACITY: u64 = 20_000;
const VALUE_BYTES: usize = 1_000;
/// The number of keys that are requested repeatedly.
const KEYS: u64 = 10 * CAPACITY;
const REQUESTS_PER_SECOND: u32 = 10_000;
/// Requests that are sent together.
const BATCH: usize = 32;
/// A memory limit high enough that no item is refused while the size of the data is measured.
const AMPLE_BYTES: u64 = 1 << 30;

const POLICIES: [(Kind, Eviction); 6] = [
    (Kind::Ringmaster, Eviction::AllKeysDensity),
    (Kind::Ringmaster, Eviction::AllKeysS3Fifo),
    (Kind::Ringmaster, Eviction::AllKeysLru),
    (Kind::Ringmaster, Eviction::AllKeysLfu),
    (Kind::Valkey, Eviction::AllKeysLru),
    (Kind::Valkey, Eviction::AllKeysLfu),
];

/// The order in which keys are requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessPattern {
    /// Popularity by Zipf's law (Breslau et al., "Web caching and Zipf-like distributions", INFOCOM 1999), with the
    /// constant of YCSB (Cooper et al., SoCC 2010).
    Zipf,
    /// Zipf's law, with periodic scans of a table twice as large as the cache (Megiddo and Modha, "ARC", FAST 2003).
    Scans,
    /// A loop over 1.5 times as many keys as the cache holds (Jiang and Zhang, "LIRS", SIGMETRICS 2002).
    Loop,
    /// Zipf's law, but four in ten requests are for a key that is never requested again (Yang et al., "FIFO queues are
    /// all you need", SOSP 2023).
    OneHitWonders,
    /// Zipf's law, but the set of popular keys changes over time (Yang et al., on Twitter's caches, OSDI 2020).
    Shifting,
}

impl AccessPattern {
    const ALL: [Self; 5] = [Self::Zipf, Self::Scans, Self::Loop, Self::OneHitWonders, Self::Shifting];

    fn name(self) -> &'static str {
        match self {
            Self::Zipf => "popularity by Zipf's law",
            Self::Scans => "the same with scans of a table",
            Self::Loop => "a loop over 1.5 times the room",
            Self::OneHitWonders => "Zipf's law, 40% of keys come once",
            Self::Shifting => "Zipf's law, popularity moves on",
        }
    }

    fn keys(self, count: u64) -> Vec<u64> {
        let popular = Zipf::new(KEYS);
        let unique = |number: u64| KEYS.saturating_mul(2).saturating_add(number);
        let key = |number: u64| {
            let drawn = popular.draw(scrambled(number));
            match self {
                Self::Zipf => drawn,
                Self::Scans => match number % (5 * CAPACITY) {
                    offset if offset < 3 * CAPACITY => drawn,
                    scanned => unique(scanned),
                },
                Self::Loop => number % (CAPACITY * 3 / 2),
                Self::OneHitWonders if scrambled(!number) % 10 < 4 => unique(number),
                Self::OneHitWonders => drawn,
                Self::Shifting => (drawn + number / (4 * CAPACITY) * (KEYS / 7)) % KEYS,
            }
        };
        (0..count).map(key).collect()
    }
}

/// A distribution in which rank n has a probability proportional to 1 / n^0.99.
struct Zipf {
    /// The cumulative weight of each rank.
    sums: Vec<f64>,
}

impl Zipf {
    fn new(ranks: u64) -> Self {
        let weights = (1..=ranks).scan(0.0, |sum, rank| {
            *sum += (rank as f64).powf(-0.99);
            Some(*sum)
        });
        Self { sums: weights.collect() }
    }

    fn draw(&self, random: u64) -> u64 {
        let target = random as f64 / u64::MAX as f64 * self.sums.last().copied().unwrap_or(0.0);
        self.sums.partition_point(|sum| *sum < target) as u64
    }
}

/// Returns each policy's misses in percent, for each access pattern. Each pattern runs for `duration`.
pub(crate) fn compare(programs: &Programs, duration: Duration) -> anyhow::Result<Vec<Measure>> {
    let ringmaster_bytes = CacheClient::used_bytes(programs, Kind::Ringmaster, CAPACITY)?;
    let valkey_bytes = CacheClient::used_bytes(programs, Kind::Valkey, CAPACITY)?;
    let count = u64::from(REQUESTS_PER_SECOND) * duration.as_secs();
    AccessPattern::ALL
        .into_iter()
        .map(|pattern| {
            let keys = pattern.keys(count);
            let measure_policy = |&(kind, policy): &(Kind, Eviction)| {
                let max_bytes = if kind == Kind::Ringmaster { ringmaster_bytes } else { valkey_bytes };
                let server = programs.start(
                    kind,
                    ServerConfig {
                        memory: Some(MemoryLimit { max_bytes, policy: policy.name() }),
                        ..ServerConfig::DEFAULT
                    },
                )?;
                let hits = CacheClient::connect(&server, |_| VALUE_BYTES)?.replay(&keys, REQUESTS_PER_SECOND)?;
                let misses = hits.iter().filter(|is_hit| !**is_hit).count();
                Ok((column_name(kind, policy), vec![misses as f64 * 100.0 / keys.len() as f64]))
            };
            let rounds = in_parallel(&POLICIES, measure_policy)?.into_iter().collect();
            eprintln!("{}: done", pattern.name());
            Ok(Measure { rounds, ..Measure::new(pattern.name()) })
        })
        .collect()
}

/// A cache-aside client: it reads keys, and sets those that are missing.
pub(crate) struct CacheClient {
    stream: BufReader<TcpStream>,
    out: Vec<u8>,
    sizes: ValueSize,
}

impl CacheClient {
    pub(crate) fn connect(server: &Server, sizes: ValueSize) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", server.port))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream: BufReader::new(stream), out: Vec::new(), sizes })
    }

    /// Starts a server, stores `items` items, and returns its `used_memory`.
    pub(crate) fn used_bytes(programs: &Programs, kind: Kind, items: u64) -> anyhow::Result<u64> {
        let memory = MemoryLimit { max_bytes: AMPLE_BYTES, policy: "noeviction" };
        let server = programs.start(kind, ServerConfig { memory: Some(memory), ..ServerConfig::DEFAULT })?;
        Self::connect(&server, |_| VALUE_BYTES)?.set_all(&Vec::from_iter(0..items))?;
        let info = server.query(b"INFO memory\r\n")?;
        let used = info.lines().find_map(|line| line.strip_prefix("used_memory:"));
        Ok(used.context("no used_memory")?.trim().parse()?)
    }

    /// GETs the keys at the given rate, and sets those that are missing. Returns whether each request was a hit.
    pub(crate) fn replay(&mut self, keys: &[u64], requests_per_second: u32) -> anyhow::Result<Vec<bool>> {
        let began = Instant::now();
        let mut hits = Vec::new();
        for (batch, number) in keys.chunks(BATCH).zip(0u32..) {
            let due = Duration::from_secs(1) * number * BATCH as u32 / requests_per_second;
            std::thread::sleep(due.saturating_sub(began.elapsed()));
            for key in batch {
                append_command(&mut self.out, &[b"GET", &numbered_key(b"key:", *key)]);
            }
            self.send()?;
            let mut missing = Vec::new();
            for key in batch {
                // A repeated key in one batch counts as a hit: without batching, its first miss would have set it.
                let is_hit = self.read_is_hit(*key)? || missing.contains(key);
                missing.extend((!is_hit).then_some(*key));
                hits.push(is_hit);
            }
            self.set_all(&missing)?;
        }
        Ok(hits)
    }

    fn set_all(&mut self, keys: &[u64]) -> anyhow::Result<()> {
        for batch in keys.chunks(BATCH) {
            for key in batch {
                append_command(&mut self.out, &[b"SET", &numbered_key(b"key:", *key), &vec![b'v'; (self.sizes)(*key)]]);
            }
            self.send()?;
            for _ in batch {
                let line = self.read_line()?;
                anyhow::ensure!(line == "+OK", "unexpected reply: {line}");
            }
        }
        Ok(())
    }

    fn send(&mut self) -> anyhow::Result<()> {
        self.stream.get_mut().write_all(&self.out)?;
        self.out.clear();
        Ok(())
    }

    /// Reads the reply to a GET.
    fn read_is_hit(&mut self, key: u64) -> anyhow::Result<bool> {
        let line = self.read_line()?;
        let bytes = (self.sizes)(key);
        if line == "$-1" {
            return Ok(false);
        }
        anyhow::ensure!(line.as_bytes() == [b"$", &*decimal(bytes as u64)].concat(), "unexpected reply: {line}");
        self.stream.read_exact(&mut vec![0; bytes + 2])?;
        Ok(true)
    }

    fn read_line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn access_patterns_have_the_documented_distributions() {
        let distinct = |pattern: AccessPattern| pattern.keys(100_000).into_iter().collect::<BTreeSet<u64>>().len();
        assert_eq!(distinct(AccessPattern::Loop), 30_000);
        let zipf = distinct(AccessPattern::Zipf);
        let once = distinct(AccessPattern::OneHitWonders);
        assert!(once > 40_000 && zipf < 30_000, "{once} and {zipf} different keys");
        let first = AccessPattern::Zipf.keys(100_000).into_iter().filter(|key| *key == 0).count();
        assert!((6_000..10_000).contains(&first), "the most popular key came {first} times");
    }
}
