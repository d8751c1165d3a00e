//! Fuzzes RDB files. Each is either rejected or converted to pieces that a member accepts, however its bytes are split
//! into reads.

#![no_main]

use std::io::{BufRead, BufReader};
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use ringmaster_engine::{BadRdb, Engine, EngineConfig, Pieces, RdbReader};
use ringmaster_ring::{ShardId, SlotRange};

/// Compression and shared field names let a short file describe gigabytes.
const PIECES_MAX: usize = 4;

/// Shared by all inputs, because creating an engine takes longer than running most inputs.
static ENGINE: LazyLock<Engine> = LazyLock::new(|| {
    let engine = Engine::new(EngineConfig { hash_seed: [1, 2], ..EngineConfig::default() });
    engine
});

fn read(mut input: impl BufRead, pieces: &mut Pieces, sent: &mut Vec<Vec<u8>>) -> Result<(), BadRdb> {
    let mut reader = RdbReader::new(&mut input)?;
    while let Some(key) = reader.next_key()? {
        if !key.name.starts_with(b"f") {
            reader
                .read_value(pieces, &mut |_, piece| sent.extend((sent.len() < PIECES_MAX).then(|| piece.to_vec())))?;
        }
    }
    Ok(())
}

/// Members receive pieces before the checksum is verified, so pieces that precede an error are returned too.
fn pieces_of(input: impl BufRead) -> (Vec<Vec<u8>>, Option<String>) {
    let mut pieces = Pieces::new([(ShardId(0), &SlotRange::split(1)[..])]);
    let mut sent = Vec::new();
    let error = read(input, &mut pieces, &mut sent).err().map(|error| error.to_string());
    sent.extend(pieces.take_all().iter().map(|(_, piece)| piece.to_vec()));
    sent.truncate(PIECES_MAX);
    (sent, error)
}

fuzz_target!(|file: &[u8]| {
    let whole = pieces_of(file);
    assert_eq!(pieces_of(BufReader::with_capacity(5, file)), whole);
    for piece in &whole.0 {
        ENGINE.restore(piece, &|_| true).expect("a member accepts what the reader gives");
    }
    if ENGINE.used_bytes() > 16 << 20 {
        ENGINE.begin_restore(&|_| true).expect("an engine can be emptied");
    }
    drop(ENGINE.lanes.take_garbage());
});
