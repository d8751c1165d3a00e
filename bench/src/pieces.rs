//! The pieces of the benchmark: each starts the servers it compares, measures them in turn for some rounds, and ends them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;

use crate::abuse::{self, Abuse};
use crate::accounts::{cpu_ns, rss_bytes};
use crate::client::{Done, Until};
use crate::eviction;
use crate::load::{Dialect, KEYS, LIMITER, LIMITER_SHA, Load};
use crate::results::Measure;
use crate::servers::{Kind, Programs, Server, Setting};

const CONNECTIONS: usize = 50;
/// How many items a server is given, and forgets again, before its memory is measured: code and buffers are there then.
const WARM_UP_ITEMS: u64 = 1_000;
const OPEN_RATES: [u64; 2] = [5_000, 20_000];

/// Requests a second while keys expire.
const EXPIRY_RATE: u64 = 10_000;
/// How long after the first of them is set the keys begin to expire: until then all are there, and the load has run without.
const EXPIRY_LEAD: Duration = Duration::from_secs(8);
/// How long all that has expired may take to go.
const EXPIRED_MAX: Duration = Duration::from_secs(20);
/// How long caches are asked for the keys of one shape.
const EVICTION_SPAN: Duration = Duration::from_secs(40);

/// Each takes a few minutes at most.
pub(crate) const PIECES: [&str; 12] = [
    "cpu-p1",
    "cpu-p16",
    "cpu-p16-collections",
    "threads",
    "latency-get",
    "latency-set",
    "expiry",
    "memory-strings",
    "memory-hashes",
    "memory-elements",
    "eviction",
    "abuse",
];

/// Pieces that run by their names alone, and are not on the page: memcached's protocol beside memcached, and the plainest commands for `--before`.
const ASIDE: [&str; 2] = ["memcached", "plain"];

/// How thoroughly to measure.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Effort {
    pub(crate) rounds: usize,
    /// How long one measurement takes.
    pub(crate) span: Duration,
    pub(crate) items: u64,
}

pub(crate) struct Bench<'a> {
    pub(crate) programs: &'a Programs,
    pub(crate) kinds: &'a [Kind],
    /// What the names of the loads to measure begin with; all without a name.
    pub(crate) loads: &'a [String],
    pub(crate) effort: Effort,
}

/// One measured value a server and round.
type Rounds = BTreeMap<String, Vec<f64>>;

impl Bench<'_> {
    pub(crate) fn run(&self, piece: &str) -> anyhow::Result<Vec<Measure>> {
        match piece {
            "cpu-p1" => self.cpu(&self.start(1)?, 1, &[Load::Set, Load::Get]),
            "cpu-p16" => self.cpu(&self.start(1)?, 16, &[Load::Set, Load::Get, Load::Incr, Load::Limit]),
            "cpu-p16-collections" => self.cpu(&self.start(1)?, 16, &[Load::Hset, Load::Lpush, Load::Zadd]),
            "threads" => self.threads(),
            "latency-get" => self.latency(Load::Get),
            "latency-set" => self.latency(Load::Set),
            "expiry" => self.expiry(),
            "eviction" => eviction::compare(self.programs, EVICTION_SPAN),
            "memory-strings" => self.memory(&[&[Load::FillString], &[Load::FillStringTtl]]),
            "memory-hashes" => self.memory(&[&[Load::FillHash], &[Load::FillHash, Load::ExpireHash]]),
            "memory-elements" => self.memory(&[&[Load::FillSortedSet], &[Load::FillSet], &[Load::FillList]]),
            "abuse" => self.abuse(),
            "memcached" => self.memcached(),
            "plain" => self.at_both_depths(&self.start(1)?, &[Load::Set, Load::Get, Load::Del]),
            other => anyhow::bail!("there is no {other}, only {}, {}", PIECES.join(", "), ASIDE.join(", ")),
        }
    }

    fn memcached(&self) -> anyhow::Result<Vec<Measure>> {
        let setting = Setting { threads: 1, memory: None };
        let mut member = self.programs.start(Kind::Ringmaster, setting)?;
        member.turn_to_memcached()?;
        self.at_both_depths(&[member, self.programs.start(Kind::Memcached, setting)?], &[Load::Set, Load::Get])
    }

    fn at_both_depths(&self, servers: &[Server], loads: &[Load]) -> anyhow::Result<Vec<Measure>> {
        Ok([self.cpu(servers, 1, loads)?, self.cpu(servers, 16, loads)?].concat())
    }

    /// Server CPU per operation, with one thread and every connection `depth` requests deep.
    fn cpu(&self, servers: &[Server], depth: usize, loads: &[Load]) -> anyhow::Result<Vec<Measure>> {
        let mut measures = Vec::new();
        for &load in loads.iter().filter(|load| self.measures(**load)) {
            let (mut costs, mut rates, mut copies) = (Rounds::new(), Rounds::new(), Rounds::new());
            for round in 0..self.effort.rounds {
                for server in servers.iter().filter(|server| load.is_known_to(server.dialect)) {
                    self.prepare(server, load, depth)?;
                    let mut client = server.client(CONNECTIONS, seed(round))?;
                    let copy_before = server.copy.map(cpu_ns).transpose()?;
                    let before = cpu_ns(server.pid)?;
                    let until = if load == Load::Del { Until::Count(KEYS) } else { Until::Time(self.effort.span) };
                    let Done { operations, elapsed } = client.closed(load, depth, until)?;
                    let cost = per(cpu_ns(server.pid)? - before, operations) / 1e3;
                    note(&mut costs, server.kind.name(), cost);
                    note(&mut rates, server.kind.name(), operations as f64 / elapsed.as_secs_f64());
                    if let (Some(pid), Some(before)) = (server.copy, copy_before) {
                        note(&mut copies, "Its replica", per(cpu_ns(pid)? - before, operations) / 1e3);
                    }
                    eprintln!("{} P={depth} {}: {cost:.3} µs", load.name(), server.kind.name());
                }
            }
            costs.append(&mut copies);
            let name = format!("{} P={depth}", load.name());
            let goal = match (depth, load) {
                (1, _) => 0.9,
                (_, Load::Limit) => 1.0,
                (_, Load::Set | Load::Get) => 0.5,
                _ => 0.6,
            };
            measures.push(measure("CPU per operation", &name, "µs", Some(goal), costs));
            measures.push(measure("Rate in a closed loop", &name, "a second", None, rates));
        }
        Ok(measures)
    }

    /// Throughput of servers with one thread and with two.
    fn threads(&self) -> anyhow::Result<Vec<Measure>> {
        let mut measures = Vec::new();
        for threads in [1, 2] {
            let servers = self.start(threads)?;
            for load in [Load::Set, Load::Get].into_iter().filter(|load| self.measures(*load)) {
                let (mut rates, mut costs) = (Rounds::new(), Rounds::new());
                for round in 0..self.effort.rounds {
                    for server in &servers {
                        self.prepare(server, load, 16)?;
                        let before = cpu_ns(server.pid)?;
                        let done = both(server, load, round, self.effort.span)?;
                        let cost = per(cpu_ns(server.pid)? - before, done.operations) / 1e3;
                        note(&mut costs, server.kind.name(), cost);
                        note(&mut rates, server.kind.name(), done.operations as f64 / done.elapsed.as_secs_f64());
                    }
                }
                let name = format!("{} P=16, {threads} thread{}", load.name(), if threads == 1 { "" } else { "s" });
                measures.push(measure("Throughput by threads", &name, "a second", None, rates));
                measures.push(measure("CPU per operation by threads", &name, "µs", None, costs));
            }
        }
        Ok(measures)
    }

    /// Latency at fixed rates, and at half of what Valkey reaches at most.
    fn latency(&self, load: Load) -> anyhow::Result<Vec<Measure>> {
        let servers = self.start(1)?;
        let mut rates: Vec<(String, u64)> = OPEN_RATES.iter().map(|rate| (format!("{rate} a second"), *rate)).collect();
        if let Some(valkey) = servers.iter().find(|server| server.kind == Kind::Valkey) {
            self.prepare(valkey, load, 1)?;
            let done = valkey.client(CONNECTIONS, 1)?.closed(load, 1, Until::Time(self.effort.span))?;
            let half = (done.operations as f64 / done.elapsed.as_secs_f64() / 2.0) as u64;
            rates.push((format!("half of Valkey's top rate ({half} a second)"), half));
        }
        let mut measures = Vec::new();
        for (rate_name, rate) in rates {
            let quantiles = [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999)];
            let mut found = quantiles.map(|_| Rounds::new());
            for round in 0..self.effort.rounds {
                for server in &servers {
                    self.prepare(server, load, 1)?;
                    let mut client = server.client(CONNECTIONS, seed(round))?;
                    client.open(load, rate, self.effort.span / 10)?;
                    let mut latencies = client.open(load, rate, self.effort.span)?;
                    latencies.sort_unstable();
                    for ((_, quantile), rounds) in quantiles.iter().zip(&mut found) {
                        let at = (latencies.len() as f64 * quantile) as usize;
                        let ns = latencies.get(at.min(latencies.len() - 1)).copied().unwrap_or(0);
                        note(rounds, server.kind.name(), ns as f64 / 1e3);
                    }
                }
            }
            for ((quantile, _), rounds) in quantiles.into_iter().zip(found) {
                let name = format!("{} {quantile}, {rate_name}", load.name());
                let goal = (quantile == "p99.9" && rate_name.starts_with("half")).then_some(1.0);
                measures.push(measure("Latency in an open loop", &name, "µs", goal, rounds));
            }
            eprintln!("{} at {rate_name}: done", load.name());
        }
        Ok(measures)
    }

    /// The worst latency while many keys expire at once, beside the same load just before, and how long it takes until they are gone.
    fn expiry(&self) -> anyhow::Result<Vec<Measure>> {
        let servers = self.start(1)?;
        let [mut before, mut meanwhile, mut gone] = [Rounds::new(), Rounds::new(), Rounds::new()];
        for round in 0..self.effort.rounds {
            for server in servers.iter().filter(|server| server.dialect == Dialect::Resp) {
                self.prepare(server, Load::Get, 1)?;
                let begins = SystemTime::now() + EXPIRY_LEAD;
                let from_ms = u64::try_from(begins.duration_since(UNIX_EPOCH)?.as_millis())?;
                let fill = Load::FillExpiring { from_ms };
                server.client(CONNECTIONS, 1)?.closed(fill, 64, Until::Count(self.effort.items))?;
                let mut client = server.client(CONNECTIONS, seed(round))?;
                let mut worst = || -> anyhow::Result<f64> {
                    let latencies = client.open(Load::Get, EXPIRY_RATE, self.effort.span)?;
                    Ok(latencies.into_iter().max().unwrap_or(0) as f64 / 1e6)
                };
                note(&mut before, server.kind.name(), worst()?);
                let rest = begins.duration_since(SystemTime::now()).context("the keys were not set in time")?;
                std::thread::sleep(rest);
                let began = Instant::now();
                note(&mut meanwhile, server.kind.name(), worst()?);
                while server.keys()? > KEYS {
                    anyhow::ensure!(began.elapsed() < EXPIRED_MAX, "{} keeps expired keys", server.kind.name());
                    std::thread::sleep(Duration::from_millis(10));
                }
                note(&mut gone, server.kind.name(), began.elapsed().as_secs_f64());
            }
        }
        let table = format!("{} keys that expire within a second", self.effort.items);
        let load = format!("GET, {EXPIRY_RATE} a second");
        Ok(vec![
            measure(&table, &format!("{load}, worst latency before"), "ms", None, before),
            measure(&table, &format!("{load}, worst latency meanwhile"), "ms", None, meanwhile),
            measure(&table, "until all are gone", "s", None, gone),
        ])
    }

    /// Latency of a well-behaved client, before another abuses the server and meanwhile.
    fn abuse(&self) -> anyhow::Result<Vec<Measure>> {
        let setting = Setting { threads: 1, memory: Some(abuse::MEMORY) };
        let mut measures = Vec::new();
        for way in Abuse::ALL {
            let (mut before, mut meanwhile) = (Rounds::new(), Rounds::new());
            for round in 0..self.effort.rounds {
                let endures = |kind: &&Kind| **kind != Kind::Memcached && way.can_be_endured_by(**kind);
                for &kind in self.kinds.iter().filter(endures) {
                    let server = self.programs.start(kind, setting)?;
                    self.prepare(&server, abuse::LOAD, 1)?;
                    way.prepare(&server)?;
                    let mut client = server.client(abuse::CONNECTIONS, seed(round))?;
                    let mut p99_us = || -> anyhow::Result<f64> {
                        let mut latencies = client.open(abuse::LOAD, abuse::RATE, self.effort.span * 2)?;
                        latencies.sort_unstable();
                        Ok(latencies.get(latencies.len() * 99 / 100).map_or(0.0, |ns| *ns as f64 / 1e3))
                    };
                    note(&mut before, kind.name(), p99_us()?);
                    let stop = AtomicBool::new(false);
                    let measured = std::thread::scope(|scope| {
                        scope.spawn(|| way.go_on(server.port, &stop));
                        let measured = p99_us();
                        stop.store(true, Ordering::Relaxed);
                        measured
                    });
                    match measured {
                        Ok(p99_us) => note(&mut meanwhile, kind.name(), p99_us),
                        Err(error) if kind.is_peer() => eprintln!("no latency of {}: {error}", kind.name()),
                        Err(error) => return Err(error),
                    }
                    eprintln!("{}, {}: done", way.name(), kind.name());
                }
            }
            measures.push(measure("Latency beside abuse", &format!("p99 before {}", way.name()), "µs", None, before));
            measures.push(measure(
                "Latency beside abuse",
                &format!("p99 beside {}", way.name()),
                "µs",
                None,
                meanwhile,
            ));
        }
        Ok(measures)
    }

    /// Growth of resident memory per item, in servers that were just started. Whatever they take for it counts.
    fn memory(&self, fills: &[&[Load]]) -> anyhow::Result<Vec<Measure>> {
        let mut measures = Vec::new();
        for fill in fills {
            let Some(&last) = fill.last().filter(|load| self.measures(**load)) else { continue };
            let mut bytes = Rounds::new();
            for _round in 0..self.effort.rounds {
                for &kind in self.kinds.iter().filter(|kind| **kind != Kind::RingmasterInSync) {
                    if !fill.iter().all(|load| load.is_known_to(kind.dialect())) {
                        continue;
                    }
                    let server = self.programs.start(kind, Setting { threads: 1, memory: None })?;
                    let mut client = server.client(4, 1)?;
                    // A key was set to find out whether it serves.
                    server.flush()?;
                    for &load in *fill {
                        client.closed(load, 64, Until::Count(WARM_UP_ITEMS))?;
                    }
                    server.flush()?;
                    std::thread::sleep(Duration::from_millis(300));
                    let before = rss_bytes(server.pid)?;
                    for &load in *fill {
                        client.closed(load, 64, Until::Count(self.effort.items))?;
                    }
                    // Tables that grow step by step come to rest.
                    std::thread::sleep(Duration::from_millis(500));
                    let grown = rss_bytes(server.pid)?.saturating_sub(before);
                    note(&mut bytes, kind.name(), per(grown, self.effort.items));
                    eprintln!("{}, {}: {:.1} bytes", last.name(), kind.name(), per(grown, self.effort.items));
                }
            }
            let goal = match last {
                Load::FillString => Some(0.85),
                Load::FillHash => Some(0.75),
                Load::FillSortedSet => Some(0.6),
                _ => None,
            };
            measures.push(measure("Memory per item", last.name(), "bytes", goal, bytes));
        }
        Ok(measures)
    }

    fn measures(&self, load: Load) -> bool {
        self.loads.is_empty() || self.loads.iter().any(|name| load.name().starts_with(name.as_str()))
    }

    fn start(&self, threads: u16) -> anyhow::Result<Vec<Server>> {
        let setting = Setting { threads, memory: None };
        self.kinds.iter().map(|kind| self.programs.start(*kind, setting)).collect()
    }

    /// Brings a server into the state in which a load is measured, and warms it up.
    fn prepare(&self, server: &Server, load: Load, depth: usize) -> anyhow::Result<()> {
        server.flush()?;
        if load == Load::Limit {
            let sha = server.load_script(LIMITER)?;
            anyhow::ensure!(sha.contains(LIMITER_SHA), "{} names the script {sha}", server.kind.name());
        }
        let mut client = server.client(CONNECTIONS, 7)?;
        if matches!(load, Load::Get | Load::Set | Load::Del) {
            client.closed(Load::FillString, 16, Until::Count(KEYS))?;
        }
        if load == Load::Del {
            // Warming up would take keys away.
            return Ok(());
        }
        client.closed(load, depth, Until::Time(self.effort.span / 10)).map(drop)
    }
}

/// A load from two threads of clients at once.
fn both(server: &Server, load: Load, round: usize, span: Duration) -> anyhow::Result<Done> {
    let mut clients = [server.client(CONNECTIONS / 2, seed(round))?, server.client(CONNECTIONS / 2, seed(round) + 2)?];
    let done = std::thread::scope(|scope| {
        let running = clients.each_mut().map(|client| scope.spawn(|| client.closed(load, 16, Until::Time(span))));
        running.map(|thread| thread.join().unwrap_or_else(|_| Err(anyhow::anyhow!("a client panicked"))))
    });
    let [first, second] = done;
    let (first, second) = (first?, second?);
    Ok(Done { operations: first.operations + second.operations, elapsed: first.elapsed.max(second.elapsed) })
}

fn measure(table: &str, name: &str, unit: &str, goal: Option<f64>, rounds: Rounds) -> Measure {
    Measure { table: table.to_owned(), name: name.to_owned(), unit: unit.to_owned(), goal, rounds }
}

fn note(rounds: &mut Rounds, server: &str, value: f64) {
    rounds.entry(server.to_owned()).or_default().push(value);
}

fn per(sum: u64, count: u64) -> f64 {
    sum as f64 / count.max(1) as f64
}

fn seed(round: usize) -> u64 {
    0x9e37_79b9_7f4a_7c15 ^ ((round as u64 + 1) << 20)
}
