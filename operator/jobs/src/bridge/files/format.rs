//! Decompresses an imported file, and checks for trailing bytes after its data. The format is detected from the
//! contents, not from the name.

use std::io::{BufRead, BufReader, Read};

use ringmaster_engine::BadRdb;

use crate::backup::Failure;

const BUFFER_BYTES: usize = 128 << 10;
/// The length of the EOF mark of a diskless transfer, which `redis-cli --rdb -` cannot remove from its output.
const MARK_BYTES: usize = 40;
/// The largest window that `zstd --long` uses. A window takes no more memory than the data that has passed through it.
const WINDOW_LOG_MAX: u32 = 31;
/// Unsupported formats, which are recognized for the error message. Each has the offset and the bytes of its signature.
const ARCHIVES: [(&str, usize, &[u8]); 5] = [
    ("bzip2", 0, b"BZh"),
    ("lz4", 0, b"\x04\x22\x4d\x18"),
    ("tar", 257, b"ustar"),
    ("xz", 0, b"\xfd7zXZ"),
    ("zip", 0, b"PK\x03\x04"),
];

pub(super) fn decompress<'a>(input: impl Read + 'a) -> Result<Box<dyn BufRead + 'a>, Failure> {
    let mut input = buffered(input);
    let mut input = match input.fill_buf().map_err(BadRdb::Io)? {
        [0x1f, 0x8b, ..] => buffered(flate2::bufread::MultiGzDecoder::new(input)),
        // pzstd begins with a skippable frame.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut decoder = zstd::Decoder::with_buffer(input).map_err(BadRdb::Io)?;
            decoder.window_log_max(WINDOW_LOG_MAX).map_err(BadRdb::Io)?;
            buffered(decoder)
        }
        _ => input,
    };
    let start = input.fill_buf().map_err(BadRdb::Io)?;
    let has = |at: usize, signature: &[u8]| start.get(at..).is_some_and(|rest| rest.starts_with(signature));
    if has(0, b"REDIS") || has(0, b"VALKEY") {
        return Ok(input);
    }
    if let Some((name, ..)) = ARCHIVES.iter().find(|(_, at, signature)| has(*at, signature)) {
        return Err(Failure::new(
            "NotRdb",
            format!("this file is packed with {name}: unpack it first, or use gzip or zstd"),
        ));
    }
    Ok(input)
}

/// Fails if data follows the end of the RDB data at `offset`, since it would be lost.
pub(super) fn check_end(input: impl Read, offset: u64) -> Result<(), Failure> {
    let mut rest = Vec::new();
    input.take(MARK_BYTES as u64 + 1).read_to_end(&mut rest).map_err(BadRdb::Io)?;
    if rest.is_empty() || rest.len() == MARK_BYTES && rest.iter().all(u8::is_ascii_hexdigit) {
        Ok(())
    } else {
        Err(BadRdb::Damaged { offset, what: "more data follows its end".into() }.into())
    }
}

pub(super) fn partial_aof_error() -> Failure {
    let message = "this is only a part of an append-only file (AOF): import its whole folder, with the manifest";
    Failure::new("NotRdb", message)
}

/// Whether a command or a timestamp comes next.
pub(super) fn has_commands(input: &mut dyn BufRead) -> Result<bool, Failure> {
    Ok(matches!(input.fill_buf().map_err(BadRdb::Io)?, [b'*', ..] | [b'#'] | [b'#', b'T', ..]))
}

fn buffered<'a>(input: impl Read + 'a) -> Box<dyn BufRead + 'a> {
    Box::new(BufReader::with_capacity(BUFFER_BYTES, input))
}
