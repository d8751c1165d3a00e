//! Measures the part of a write that serving threads cannot do in parallel, in the engine alone. All keys belong to one
//! shard of a 100-shard cluster.

use std::time::Instant;

use anyhow::Context as _;
use ringmaster_engine::{CommandSpec, Ctx, Engine, EngineConfig, ReplyBuf, UnixMs, lookup};
use ringmaster_ring::{Database, SLOT_COUNT, Seq, Slot};

const WRITES: u32 = 1_000_000;
const KEYS_PER_THREAD: usize = 5_000;

/// Returns three times in microseconds: one append under the log's lock, a `SET` on two threads that each have their
/// own engine, and a `SET` on two threads that share one.
pub(super) fn times_us() -> anyhow::Result<[f64; 3]> {
    let set = lookup(b"set").context("no SET")?;
    let keys = (0..).map(|number: u32| format!("key:{number:012}"));
    let keys = keys.filter(|key| Slot::of_key(key.as_bytes()).number() < SLOT_COUNT / 100);
    let keys = Vec::from_iter(keys.take(2 * KEYS_PER_THREAD));
    let [one, other] = [(); 2].map(|()| Engine::new(EngineConfig::default()));
    let write_ns = |engines: [&Engine; 2]| {
        ns_per_write(|| {
            std::thread::scope(|threads| {
                for (engine, keys) in engines.into_iter().zip(keys.chunks(KEYS_PER_THREAD)) {
                    threads.spawn(move || write(engine, set, keys));
                }
            });
        })
    };
    // The first run is a warm-up that fills the logs.
    let [_, separate_ns, shared_ns] = [[&one, &other], [&one, &other], [&one, &one]].map(write_ns);
    Ok([append_ns(&one)?, separate_ns, shared_ns].map(|ns| ns / 1e3))
}

fn write(engine: &Engine, set: &CommandSpec, keys: &[String]) {
    let ctx = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
    let mut reply = ReplyBuf::default();
    for (_, key) in (0..WRITES).zip(keys.iter().cycle()) {
        engine.execute(set, &[b"set", key.as_bytes(), &[b'x'; 100]], &ctx, &mut reply);
        reply.truncate(0);
    }
}

/// Times `adopt` of a single record, which does the same work as an append: lock the log, copy the record, and trim.
fn append_ns(engine: &Engine) -> anyhow::Result<f64> {
    let log = engine.log();
    let mut record = log.read_after(Seq(log.end().seq.0 - 1), 1)?.context("the log is empty")?;
    Ok(ns_per_write(|| {
        for _ in 0..WRITES {
            (record.first, record.last) = (record.first.next(), record.last.next());
            assert!(log.adopt(&record).is_ok());
        }
    }))
}

fn ns_per_write(work: impl FnOnce()) -> f64 {
    let began = Instant::now();
    work();
    began.elapsed().as_secs_f64() * 1e9 / f64::from(WRITES)
}
