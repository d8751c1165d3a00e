//! Fuzzes the memcached protocol. The input must parse to the same requests however it is split, and the engine must
//! execute every request that the parser accepts.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmaster_engine::memcached::{Arrival, FrameLimits, Framer, Request, ValueBlock, Words, binary};
use ringmaster_engine::{Ctx, Engine, EngineConfig, ReplyBuf, UnixMs, lookup};
use ringmaster_ring::Database;

const LIMITS: FrameLimits = FrameLimits { line_bytes_max: 1 << 14, data_bytes_max: 1 << 8 };

/// Feeds `bytes` to the framer in steps of the sizes in `pieces`. Returns the frames, up to the first fatal one.
fn frames<'a>(bytes: &'a [u8], pieces: &[usize]) -> Vec<Arrival<'a>> {
    let mut framer = Framer::default();
    let mut found = Vec::new();
    let mut begin = 0;
    let mut end = 0;
    let mut pieces = pieces.iter().copied().cycle();
    loop {
        match framer.next(&bytes[begin..end], LIMITS) {
            Arrival::Incomplete(_) if end == bytes.len() => return found,
            Arrival::Incomplete(_) => end = bytes.len().min(end + pieces.next().unwrap_or(1).max(1)),
            Arrival::Dropped(len) => begin += len,
            frame @ (Arrival::Request { len, .. } | Arrival::Binary { len, .. }) => {
                assert!(len > 0 && begin + len <= end, "a request is in what was shown");
                found.push(frame);
                begin += len;
            }
            last @ (Arrival::Malformed(_) | Arrival::LineTooLong) => {
                found.push(last);
                return found;
            }
        }
    }
}

fn execute(engine: &Engine, args: &[&[u8]], now: UnixMs) {
    let mut reply = ReplyBuf::default();
    let ctx = Ctx::new(now, Database::ZERO, &|_| true);
    let _ = engine.execute(lookup(args[0]).unwrap(), args, &ctx, &mut reply);
    assert!(!reply.is_empty() && !reply.as_bytes().starts_with(b"-ERR"), "{reply:?}");
}

fuzz_target!(|input: &[u8]| {
    let Some((pieces, bytes)) = input.split_first_chunk::<3>() else { return };
    let whole = frames(bytes, &[bytes.len()]);
    assert_eq!(frames(bytes, &pieces.map(usize::from)), whole, "it does not matter how bytes arrive");
    let engine = Engine::new(EngineConfig::default());
    for (number, frame) in whole.into_iter().enumerate() {
        let now = UnixMs(1_800_000_000_000 + 700 * number as u64);
        if let Arrival::Binary { packet, .. } = frame {
            if let binary::Request::Keyed { command, line, data } = packet.request() {
                let args = [command.as_bytes(), packet.key, line.as_bytes()].into_iter().chain(data);
                execute(&engine, &args.collect::<Vec<_>>(), now);
            }
            continue;
        }
        let Arrival::Request { text, line, data, .. } = frame else { return };
        let commands: Vec<Vec<&[u8]>> = match (line.request, data) {
            (Ok(Request::Retrieve { operation, keys }), _) => Words(keys)
                .map(|key| vec![operation.command().as_bytes(), key, &text[..text.len() - keys.len()]])
                .collect(),
            (Ok(Request::Keyed(one)), ValueBlock::None) => vec![vec![one.command().as_bytes(), one.key, text]],
            (Ok(Request::Keyed(one)), ValueBlock::Block(data)) => {
                vec![vec![one.command().as_bytes(), one.key, text, data]]
            }
            _ => Vec::new(),
        };
        commands.iter().for_each(|args| execute(&engine, args, now));
    }
});
