//! Measures memory and CPU with `memory.compression: Zstd` on real JSON or HTML, beside Valkey and beside a member
//! without compression. No server has a replica.
//!
//! In: folders of files. Out, for each folder: the growth of the resident set in bytes per key, and the CPU time in
//! microseconds to read or write 1 KB without pipelining.

mod corpus;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Context as _;

use crate::benchmarks::{Bench, interleave, per};
use crate::client::{Requests, StopAfter};
use crate::cpu::ROUNDS;
use crate::load::{ExpectedReply, Load, Protocol, Request, append_command, scrambled};
use crate::results::{Comparison, Measure};
use crate::servers::{Kind, MemoryLimit, Server, ServerConfig};
use crate::usage::rss_bytes;
use crate::valkey_benchmark::{cost_us, endless};

const MEMBER: ServerConfig = ServerConfig {
    memory: Some(MemoryLimit { max_bytes: 1 << 30, policy: "noeviction" }),
    is_cluster_mode: false,
    ..ServerConfig::DEFAULT
};
const PLAIN: &str = "plain";
const COMPRESSED: &str = "compressed";
/// The number of keys that the CPU rows use.
const HOT_KEYS: usize = 1_000;
const STORE_DEPTH: usize = 200;
/// Memory has settled once `used_memory` stays the same for this long.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// Stores each value under the prefix and its number, as `valkey-benchmark` spells `__rand_int__`.
#[derive(Clone, Copy)]
struct Sets<'a> {
    prefix: &'a str,
    values: &'a [Vec<u8>],
}

impl Requests for Sets<'_> {
    fn append(self, _: Protocol, number: u64, out: &mut Vec<u8>) -> ExpectedReply {
        let value = self.values.get(number as usize).map(Vec::as_slice).unwrap_or_default();
        append_command(out, &[b"SET", format!("{}:{number:012}", self.prefix).as_bytes(), value]);
        ExpectedReply::Exactly(b"+OK\r\n")
    }
}

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    anyhow::ensure!(!bench.corpora.is_empty(), "`compression` needs --corpus FOLDER");
    let mut measures = Vec::new();
    for folder in bench.corpora {
        let values = corpus::values(folder, bench.corpus_bytes_max).with_context(|| folder.display().to_string())?;
        let name = folder.file_name().unwrap_or_default().display();
        for measure in measure(bench, &values).with_context(|| folder.display().to_string())? {
            measures.push(Measure { name: format!("{name}: {}", measure.name), ..measure });
        }
    }
    Ok(measures)
}

fn measure(bench: &Bench<'_>, values: &[Vec<u8>]) -> anyhow::Result<Vec<Measure>> {
    let hot =
        Vec::from_iter(values.iter().filter(|value| (900..=1_100).contains(&value.len())).take(HOT_KEYS).cloned());
    let sample = hot.first().context("no value has about 1 KB")?;
    let valkey = bench.programs.start(Kind::Valkey, ServerConfig::DEFAULT)?;
    let members = [
        (PLAIN, bench.programs.start(Kind::Ringmaster, MEMBER)?),
        (COMPRESSED, bench.programs.start(Kind::Ringmaster, ServerConfig { compression: "Zstd", ..MEMBER })?),
    ];

    let mean_bytes = values.iter().map(Vec::len).sum::<usize>() as f64 / values.len() as f64;
    let mut memory = Measure::new(format!("bytes per key, for {} values of {mean_bytes:.0} bytes", values.len()));
    memory.compared = Comparison::Pair(valkey.kind.name().to_owned(), COMPRESSED.to_owned());
    memory.record(valkey.kind.name(), bytes_per_key(&valkey, values)?);
    for (name, member) in &members {
        memory.record(name, bytes_per_key(member, values)?);
    }
    members.iter().try_for_each(|(_, member)| store(member, "hot", &hot))?;

    // A command line cannot hold a zero byte.
    let noise = Vec::from_iter((0..1_000).map(|at| 1 + (scrambled(at) % 255) as u8));
    let requests: [(&str, &[&[u8]]); 3] = [
        ("GET", &[b"GET", b"hot:__rand_int__"]),
        ("SET", &[b"SET", b"new:__rand_int__", sample]),
        ("random SET", &[b"SET", b"new:__rand_int__", &noise]),
    ];
    let load = Load { keys: hot.len() as u64, ..Request::Get.load() };
    let mut measures = vec![memory];
    for (row, request) in requests {
        let mut cost = Measure::new(row);
        cost.compared = Comparison::Pair(COMPRESSED.to_owned(), PLAIN.to_owned());
        for (_, (name, member)) in interleave(&members, bench.rounds(ROUNDS)) {
            let arguments = request.iter().map(|argument| OsStr::from_bytes(argument));
            cost.record(name, cost_us(bench, member, endless(bench, member.port, load, 1).args(arguments))?);
        }
        measures.push(cost);
    }
    Ok(measures)
}

fn bytes_per_key(server: &Server, values: &[Vec<u8>]) -> anyhow::Result<f64> {
    let before = rss_bytes(server.pid)?;
    store(server, "key", values)?;
    // Wait for background compression, and for freed memory to be returned. Changes below 64 KiB are noise.
    let mut previous = None;
    loop {
        let used = server.info("memory", "used_memory")? >> 16;
        if previous.replace(used) == Some(used) {
            return Ok(per(rss_bytes(server.pid)?.saturating_sub(before), values.len() as u64));
        }
        sleep(SETTLE_TIME);
    }
}

fn store(server: &Server, prefix: &str, values: &[Vec<u8>]) -> anyhow::Result<()> {
    let count = StopAfter::Count(values.len() as u64);
    server.client(1, 1)?.closed_loop(Sets { prefix, values }, STORE_DEPTH, count).map(drop)
}
