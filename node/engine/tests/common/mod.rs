//! Test helpers that act as a client without a connection: they take command lines and return replies as text.
#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "a test fails by panicking")]
#![allow(dead_code, reason = "each test file uses a part of this")]

pub mod tier;
pub mod writes;

use ringmaster_engine::{
    Access, Ctx, Cursor, Engine, EngineConfig, ExecOutcome, ParseStatus, Protocol, ReplyBuf, RequestParser, UnixMs,
    lookup, tag_of,
};
use ringmaster_ring::{Database, Slot, SlotRange};

pub const NOW: UnixMs = UnixMs(1_700_000_000_000);

pub fn engine() -> Engine {
    engine_seeded(1)
}

pub fn engine_seeded(seed: u64) -> Engine {
    Engine::new(EngineConfig { hash_seed: [seed, 2], ..EngineConfig::default() })
}

/// On the heap, because several engines would overflow the stack of an unoptimized test.
pub fn engines_seeded<const N: usize>(seeds: [u64; N]) -> [Box<Engine>; N] {
    seeds.map(|seed| Box::new(engine_seeded(seed)))
}

/// Mirrors the engine's mapping of slots to lanes, for tests that need keys in the same lane or in different ones.
pub fn lane_of(slot: Slot) -> u16 {
    (slot.number() + slot.number() / 256) % 256
}

/// Splits a line as an inline request, quotes and escapes included.
pub fn words(line: &str) -> Vec<Vec<u8>> {
    let wire = format!("{line}\r\n").into_bytes();
    let mut parser = RequestParser::new();
    let parsed = parser.advance(&wire, &Default::default()).unwrap();
    assert!(matches!(parsed, ParseStatus::Complete { .. }));
    parser.args(&wire).map(<[u8]>::to_vec).collect()
}

pub fn execute(engine: &Engine, args: &[Vec<u8>], now: UnixMs, protocol: Protocol) -> (ExecOutcome, String) {
    let (executed, reply) = execute_raw(engine, args, now, protocol);
    (executed, show(&reply))
}

/// Like `execute`, but returns the raw bytes of the reply.
pub fn execute_raw(engine: &Engine, args: &[Vec<u8>], now: UnixMs, protocol: Protocol) -> (ExecOutcome, Vec<u8>) {
    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let spec = lookup(args[0]).unwrap_or_else(|| panic!("no command {}", args[0].escape_ascii()));
    let mut reply = ReplyBuf::new(protocol);
    let executed = engine.execute(spec, &args, &Ctx::new(now, Database::ZERO, &|_| true), &mut reply);
    (executed, reply.take())
}

pub fn run_at(engine: &Engine, line: &str, now: UnixMs) -> String {
    execute(engine, &words(line), now, Protocol::Resp2).1
}

pub fn run(engine: &Engine, line: &str) -> String {
    run_at(engine, line, NOW)
}

/// Like `run_at`, but in one of the cluster's databases, or in database 0 of a spread bucket.
pub fn run_in(engine: &Engine, db: u8, line: &str, now: UnixMs) -> String {
    run_in_database(engine, Database::from_byte(db), line, now)
}

pub fn run_in_database(engine: &Engine, db: Database, line: &str, now: UnixMs) -> String {
    let owned = words(line);
    let args: Vec<&[u8]> = owned.iter().map(Vec::as_slice).collect();
    let mut reply = ReplyBuf::new(Protocol::Resp2);
    engine.execute(lookup(args[0]).unwrap(), &args, &Ctx::new(now, db, &always), &mut reply);
    show(reply.as_bytes())
}

pub const ALL_SLOTS: [SlotRange; 1] = [SlotRange { first: Slot::FIRST, last: Slot::LAST }];

/// Returns whether the flush was permitted.
pub fn flush_tag(engine: &Engine, db: u8, slots: &[SlotRange], tag: &str) -> bool {
    let ctx = Ctx { touches: false, ..Ctx::new(NOW, Database::from_byte(db), &always) };
    engine.flush_tag(slots, tag_of(tag.as_bytes()), &ctx) != ExecOutcome::NotPermitted
}

/// Frees all entries whose tags were flushed.
pub fn sweep_tags(engine: &Engine) {
    // The first call finishes any pass that is in progress.
    (0..2).for_each(|_| _ = engine.tag_cycle(usize::MAX));
}

/// Switches compression on for every string, adds a dictionary, and takes up to this many steps of the walk.
pub fn compress_eagerly(engine: &Engine, now: UnixMs, steps: usize, is_importing: bool) {
    engine.compression.configure(true, &[]);
    engine.compression.make_eager();
    let mut compressor = ringmaster_engine::Compressor::default();
    _ = (0..=steps).all(|_| compressor.step(engine, now, &|| is_importing, &always));
}

/// Performs a full sync in small chunks, without concurrent writes.
pub fn full_sync_into(primary: &Engine, copy: &Engine) {
    let mut cursor = Cursor::start();
    let end = primary.log().end();
    while !cursor.is_end() {
        let mut chunk = Vec::new();
        cursor = primary.scan_chunk(&cursor, end.seq, 100, &mut chunk).unwrap().next;
        copy.apply_chunk(&chunk).unwrap();
    }
    copy.finish_scan(end);
}

pub fn run_resp3(engine: &Engine, line: &str) -> String {
    execute(engine, &words(line), NOW, Protocol::Resp3).1
}

/// Formats one reply as text: `OK`, `(error) …`, `(nil)`, `7`, `"bulk"`, `,1.5`, `[a b]`, `{k: v}`, `<a b>`.
pub fn show(mut bytes: &[u8]) -> String {
    let text = show_one(&mut bytes);
    assert!(bytes.is_empty(), "one reply, then {:?}", bytes.escape_ascii().to_string());
    text
}

fn show_one(bytes: &mut &[u8]) -> String {
    let end = bytes.windows(2).position(|w| w == b"\r\n").unwrap();
    let (line, rest) = bytes.split_at(end);
    *bytes = &rest[2..];
    let text = String::from_utf8_lossy(&line[1..]).into_owned();
    let show_items = |count: usize, bytes: &mut &[u8]| (0..count).map(|_| show_one(bytes)).collect::<Vec<_>>();
    match line[0] {
        b'+' => text,
        b'-' => format!("(error) {text}"),
        b':' => text,
        b',' => format!(",{text}"),
        b'_' => "(null)".into(),
        b'#' => format!("#{text}"),
        b'$' | b'*' if text == "-1" => "(nil)".into(),
        b'$' => {
            let len: usize = text.parse().unwrap();
            let (bulk, rest) = bytes.split_at(len);
            *bytes = &rest[2..];
            format!("\"{}\"", bulk.escape_ascii())
        }
        b'*' => format!("[{}]", show_items(text.parse().unwrap(), bytes).join(" ")),
        b'~' => format!("<{}>", show_items(text.parse().unwrap(), bytes).join(" ")),
        b'%' => {
            let pairs = show_items(text.parse::<usize>().unwrap() * 2, bytes);
            format!("{{{}}}", pairs.chunks(2).map(|p| format!("{}: {}", p[0], p[1])).collect::<Vec<_>>().join(", "))
        }
        other => panic!("reply of kind {}", char::from(other)),
    }
}

/// The digest of each slot. It also checks the engine's invariants, so every test that compares copies does.
pub fn digests(engine: &Engine) -> Vec<u64> {
    engine.check_invariants().unwrap();
    Slot::all().map(|slot| engine.lanes.slot_digest(slot)).collect()
}

/// Sends `copy` the records that it lacks.
pub fn replicate(primary: &Engine, copy: &Engine) {
    while let Some(batch) = primary.log().read_after(copy.log().end().seq, 1000).unwrap() {
        copy.apply(&batch).unwrap();
    }
    assert_eq!(copy.log().end(), primary.log().end());
}

pub fn always(_: Access) -> bool {
    true
}
