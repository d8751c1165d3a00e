//! Fuzzes the probes of the copy check. No probe from a primary may make the replica panic or change its data.

#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use ringmaster_engine::{Ctx, Engine, EngineConfig, Protocol, ReplyBuf, UnixMs, lookup};
use ringmaster_ring::Database;

/// Short names, which the fuzzer can guess.
const COMMANDS: [&str; 8] = [
    "SET a text",
    "HSET b e v",
    "SADD c e",
    "ZADD d 1 e",
    "RPUSH e e f",
    "XADD f 1-1 e v",
    "XGROUP CREATE f g 0",
    "XREADGROUP GROUP g c STREAMS f >",
];

static ENGINE: LazyLock<Engine> = LazyLock::new(|| {
    let engine = Engine::new(EngineConfig::default());
    let ctx = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
    for line in COMMANDS {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        engine.execute(lookup(args[0]).expect("a command"), &args, &ctx, &mut ReplyBuf::new(Protocol::Resp2));
    }
    assert_eq!(engine.lanes.key_count(), 6);
    engine
});

fuzz_target!(|items: &[u8]| {
    let state = || (ENGINE.log().end().seq, ENGINE.used_bytes());
    let before = state();
    ENGINE.compare(before.0, items);
    assert_eq!(state(), before);
});
