//! Compares the engine's memory accounting with the kernel's. This is the only test in its binary, because other tests
//! would allocate at the same time.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use ringmaster_engine::{Ctx, Engine, EngineConfig, ExecOutcome, Protocol, ReplyBuf, UnixMs, lookup};
use ringmaster_node::heap::Purger;
use ringmaster_ring::Database;

const PAGE_BYTES: u64 = 4 << 10;
/// The maximum relative difference between `used_memory` and the growth of the process.
const ERROR_MAX: f64 = 0.03;

#[test]
fn used_memory_matches_process_growth_and_is_released_when_another_thread_drops_the_data() {
    let engine = Arc::new(Engine::new(EngineConfig::default()));
    // Keep no replication backlog, like a member without replicas.
    engine.log().set_retaining(false);
    // Warm up: allocate the tables of all slots, and this thread's buffers.
    fill(&engine, 1_000);
    run(&engine, &[b"FLUSHALL"]);
    drop(engine.lanes.take_garbage());

    let resident = resident_bytes();
    let used = engine.used_bytes();
    fill(&engine, 200_000);
    let grown = resident_bytes() - resident;
    let accounted = engine.used_bytes() - used;
    let error = accounted as f64 / grown as f64 - 1.0;
    assert!(grown > 150 << 20, "{grown} bytes are too few to tell");
    assert!(
        error.abs() < ERROR_MAX,
        "used_memory grew by {accounted}, the process by {grown}: {:.1}% off",
        error * 100.0
    );

    let mut purger = Purger::default();
    purger.poll(engine.used_bytes());
    run(&engine, &[b"FLUSHALL"]);
    let shared_engine = Arc::clone(&engine);
    thread::spawn(move || drop(shared_engine.lanes.take_garbage())).join().unwrap();
    // The allocator purges freed pages after a short delay.
    for _ in 0..3 {
        purger.poll(engine.used_bytes());
        thread::sleep(Duration::from_millis(50));
    }
    let kept = resident_bytes().saturating_sub(resident);
    assert!(kept < grown / 10, "the process keeps {kept} of {grown} bytes without data");
}

/// Writes keys of several types and many sizes.
fn fill(engine: &Engine, count: u64) {
    for number in 0..count {
        let name = number.to_string();
        let long = "v".repeat(number as usize * 7_919 % 900);
        let member = format!("element-{number:08}");
        let key = |kind: &str| format!("{kind}:{name}").into_bytes();
        run(engine, &[b"SET", &key("short"), &[b'v'; 64]]);
        run(engine, &[b"SET", &key("long"), long.as_bytes(), b"EX", b"1000"]);
        run(
            engine,
            &[b"HSET", &key("hash"), b"name", member.as_bytes(), b"other", b"value", b"third", name.as_bytes()],
        );
        run(engine, &[b"ZADD", b"board", name.as_bytes(), member.as_bytes()]);
        run(engine, &[b"SADD", b"set", member.as_bytes()]);
        run(engine, &[b"RPUSH", b"list", member.as_bytes()]);
    }
}

fn run(engine: &Engine, args: &[&[u8]]) {
    let spec = lookup(args.first().unwrap()).unwrap();
    let mut reply = ReplyBuf::new(Protocol::Resp2);
    let executed = engine.execute(spec, args, &Ctx::new(UnixMs(1), Database::ZERO, &|_| true), &mut reply);
    assert!(matches!(executed, ExecOutcome::Replied { .. }) && !reply.as_bytes().starts_with(b"-"));
}

/// The resident memory of this process, as the kernel reports it.
fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * PAGE_BYTES
}
