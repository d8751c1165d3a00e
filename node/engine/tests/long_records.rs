//! Commands whose records are as large as a whole collection, on a primary and a replica with little memory. This test
//! has its own process, because it measures the peak memory of the whole process.

#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "a test fails by panicking")]

mod common;

use common::{NOW, digests, execute, replicate};
use ringmaster_engine::{Engine, EngineConfig, ExecOutcome, HeldThrough, Protocol};

const MEMORY_MAX: usize = 64 << 20;
const LOG_BYTES_MAX: usize = 8 << 20;
/// The container memory of both members. Each gets the data limit plus a quarter, the log, and the most that one client
/// may send.
const PEAK_MAX: usize = 2 * (MEMORY_MAX + MEMORY_MAX / 4 + LOG_BYTES_MAX + (32 << 20));
const ELEMENTS: usize = 60_000;

#[test]
fn long_records_reach_a_replica_and_take_no_more_memory_than_a_member_has() {
    let member = || {
        let maxmemory_bytes = MEMORY_MAX as u64;
        let log_bytes_max = LOG_BYTES_MAX;
        Engine::new(EngineConfig { maxmemory_bytes, log_bytes_max, ..EngineConfig::default() })
    };
    let primary = member();
    let replica = member();
    let run = |words: &[&[u8]]| {
        let args: Vec<Vec<u8>> = words.iter().map(|word| word.to_vec()).collect();
        let (executed, reply) = execute(&primary, &args, NOW, Protocol::Resp2);
        assert!(matches!(executed, ExecOutcome::Replied { .. }) && !reply.contains("error"), "{:?}: {reply}", args[0]);
        replicate(&primary, &replica);
        let held = replica.log().end().seq;
        primary.log().set_held(HeldThrough { in_sync: held, all: held });
        // Frees the dropped values, as background maintenance does.
        drop((primary.lanes.take_garbage(), replica.lanes.take_garbage()));
    };
    for number in 0..ELEMENTS {
        let name = format!("element-{number}");
        let value = [b'v'; 250];
        run(&[b"HSET", b"hash", name.as_bytes(), &value]);
        run(&[b"SADD", b"set", name.as_bytes(), &value[..number % 100]]);
        run(&[b"ZADD", b"board", b"1.5", name.as_bytes()]);
    }
    let long = vec![b'x'; 15 << 20];
    for _ in 0..4 {
        run(&[b"RENAME", b"hash", b"other"]);
        run(&[b"COPY", b"other", b"hash"]);
        run(&[b"DEL", b"other"]);
        run(&[b"ZUNIONSTORE", b"other", b"2", b"board", b"set"]);
        run(&[b"SUNIONSTORE", b"other", b"set"]);
        run(&[b"SET", b"other", &long]);
        run(&[b"BITOP", b"NOT", b"other", b"other"]);
        run(&[b"DEL", b"other"]);
    }
    assert_eq!(digests(&replica), digests(&primary));
    let peak = peak_bytes();
    assert!(peak < PEAK_MAX, "{peak} bytes, not {PEAK_MAX}");
}

/// The process's peak resident memory, as reported by the kernel.
fn peak_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<usize>().unwrap() << 10
}
