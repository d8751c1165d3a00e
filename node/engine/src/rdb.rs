//! The RDB format of Redis and Valkey: whole files, and single values as DUMP writes them and RESTORE reads them.
//!
//! ```text
//! payload = type:u8 value version:u16 crc:u64        the checksum (CRC-64/Jones) covers all bytes before it;
//!                                                    integers are little-endian
//! ```
//! Each type is written in its plainest form, which every version since Redis 5 reads, under the lowest version number
//! that supports that form. The reader accepts every form that Redis up to 8.8 and Valkey up to 9.1 write: plain,
//! ziplists, zipmaps, intsets, listpacks, quicklists, streams, expiring fields, compressed strings and JSON documents.
//! Arrays and the values of other modules can only be skipped.
//!
//! Source: the format is documented by its code alone (`rdb.c`, `listpack.c`, `ziplist.c`, `t_stream.c`).

pub(crate) mod compact;
mod error;
mod file;
pub(crate) mod input;
mod pieces;
pub(crate) mod read;
mod reader;
pub(crate) mod write;

pub use error::BadRdb;
pub use file::{RdbFile, RdbVersion};
use input::{Fault, Input};
pub use pieces::Pieces;
use read::{Buffers, Visit};
pub use reader::{RdbKey, RdbReader};
use write::{Offset, Piece};

use crate::invariant::OrBug;
use crate::keyspace::{ValueRef, with_value};
use crate::record::Change;
use crate::resp::{OUT_OF_MEMORY, STRING_TOO_LONG};

/// The first version that supports the plain form of every type except streams.
pub(crate) const VERSION_WRITTEN: u16 = 9;
/// The first version that has functions.
const VERSION_WRITTEN_LIBRARIES: u16 = 10;
/// From this version on, Redis has types that Valkey lacks.
const VERSION_OF_REDIS_7_4: u16 = 12;
const VERSION_OF_REDIS_8_10: u16 = 15;
/// This version added Valkey's hashes with expiring fields.
pub(crate) const VERSION_OF_VALKEY_9: u16 = 80;
const VERSION_OF_VALKEY_9_2: u16 = 81;
const FOOTER_BYTES: usize = 10;
/// The stored expiry of a field that has none.
pub(crate) const NO_EXPIRY: i64 = -1;

/// How one data type is read and written.
pub(crate) trait RdbType: Sized {
    /// The type bytes of all forms that [`read_rdb`](Self::read_rdb) reads.
    const RDB_KINDS: &'static [u8];

    /// Reads a value in the form `kind`, and visits the changes that recreate it.
    fn read_rdb(kind: u8, input: &mut Input<'_>, buffers: &mut Buffers, visit: Visit<'_>) -> Option<()>;

    /// The type byte of the form in which the value is written.
    fn rdb_kind(self, version: RdbVersion) -> u8;

    /// Writes a piece of the value, without its type. Returns where the next piece starts, if there is one.
    fn write_rdb(self, piece: Piece, out: &mut Vec<u8>) -> Option<Offset>;

    /// The lowest version that supports the form that DUMP writes.
    fn dump_version(self) -> u16 {
        VERSION_WRITTEN
    }

    /// Whether the encoding of the value between the offsets `from` and `next` depends on [`Piece::pads_lengths`].
    fn depends_on_padding(self, _from: Offset, _next: Option<Offset>) -> bool {
        false
    }
}

/// Why a payload is refused. The texts are those of Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadPayload {
    #[error("ERR DUMP payload version or checksum are wrong")]
    Frame,
    #[error("ERR DUMP payload version or checksum are wrong")]
    TooNew(u16),
    #[error("ERR Bad data format")]
    Format,
    #[error("{STRING_TOO_LONG}")]
    TooLong,
    #[error("{OUT_OF_MEMORY}")]
    TooLarge,
}

impl BadPayload {
    /// The error for a key that comes from another server.
    pub(crate) fn of_key(self, key: &[u8]) -> BadRdb {
        let what = match self {
            Self::TooNew(version) => return BadRdb::TooNew(version),
            Self::Frame => "a dump with a wrong checksum",
            Self::Format => "an unknown type or damaged data",
            Self::TooLong | Self::TooLarge => "too large a value",
        };
        BadRdb::Unsupported { key: error::quoted(key), what: what.to_owned() }
    }
}

/// Serializes a value as DUMP does: its type, the value and the footer.
pub(crate) fn dump(value: ValueRef<'_>) -> Vec<u8> {
    dump_within(value, usize::MAX).unwrap_or_default()
}

/// Like [`dump`]. `None` if elements are left once the payload has `bytes_max` bytes.
pub(crate) fn dump_within(value: ValueRef<'_>, bytes_max: usize) -> Option<Vec<u8>> {
    let mut out = vec![write::kind_of(value, RdbVersion::Valkey80)];
    if (Piece { full_at: bytes_max, ..Piece::whole(RdbVersion::Valkey80) }).write(value, &mut out).is_some() {
        return None;
    }
    let version = with_value!(value, value => value.dump_version(), _ => VERSION_WRITTEN);
    out.extend_from_slice(&version.to_le_bytes());
    let crc = crc64(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    Some(out)
}

/// Calls `visit` with the changes that recreate the value, none of which sets the key's expiry. On an error, some
/// changes may already have been visited. `string_bytes_max` limits each string, and `bytes_max` the total unpacked
/// size.
pub(crate) fn restore(
    payload: &[u8],
    string_bytes_max: usize,
    bytes_max: usize,
    visit: &mut dyn FnMut(Change<'_>),
) -> Result<(), BadPayload> {
    let (mut body, version) = checked_body(payload)?;
    let len = body.len() as u64;
    let mut is_empty = true;
    let mut input = Input::of_payload(&mut body, version, string_bytes_max, bytes_max);
    let kind = payload_kind(&mut input).ok_or(BadPayload::Format)?;
    let read = read::value(kind, &mut input, &mut Buffers::default(), &mut |change| {
        is_empty = false;
        visit(change);
    });
    match input.fault {
        _ if read.is_some() && !is_empty && input.offset() == len => Ok(()),
        Fault::TooLong => Err(BadPayload::TooLong),
        Fault::TooLarge => Err(BadPayload::TooLarge),
        Fault::Format | Fault::Truncated | Fault::Io(_) | Fault::Foreign(_) => Err(BadPayload::Format),
    }
}

/// Serializes the code of function libraries as FUNCTION DUMP does.
#[must_use]
pub fn dump_libraries<'a>(codes: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for code in codes {
        out.push(kind::LIBRARY);
        write::string(code, &mut out);
    }
    out.extend_from_slice(&VERSION_WRITTEN_LIBRARIES.to_le_bytes());
    let crc = crc64(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

/// Reads the code of the libraries in a FUNCTION DUMP payload. Compressed strings may expand to `bytes_max` in total.
///
/// # Errors
/// The text of the error reply, if the payload is invalid.
pub fn read_libraries(payload: &[u8], bytes_max: usize) -> Result<Vec<Vec<u8>>, String> {
    let (mut body, version) = checked_body(payload).map_err(|error| error.to_string())?;
    let mut input = Input::of_payload(&mut body, version, bytes_max, bytes_max);
    let mut codes = Vec::new();
    while let Some(kind) = input.byte() {
        if kind != kind::LIBRARY {
            return Err("ERR given type is not a function".into());
        }
        let mut code = Vec::new();
        input.string(&mut code).ok_or("ERR Failed loading library payload")?;
        codes.push(code);
    }
    Ok(codes)
}

/// Verifies a payload's footer, and returns its body and version.
fn checked_body(payload: &[u8]) -> Result<(&[u8], u16), BadPayload> {
    let at = payload.len().checked_sub(FOOTER_BYTES).ok_or(BadPayload::Frame)?;
    let (body, footer) = payload.split_at_checked(at).ok_or(BadPayload::Frame)?;
    let (version, crc) = footer.split_first_chunk::<2>().ok_or(BadPayload::Frame)?;
    let checked = payload.get(..at + 2).or_bug();
    let version = u16::from_le_bytes(*version);
    // Redis replicates HIMPORT as a RESTORE without a checksum.
    let is_unchecked = version == VERSION_OF_REDIS_8_10 && crc == [0; 8];
    if !is_unchecked && crc64(checked).to_le_bytes() != *crc {
        return Err(BadPayload::Frame);
    }
    if version > VERSION_OF_VALKEY_9_2 { Err(BadPayload::TooNew(version)) } else { Ok((body, version)) }
}

/// Reads the type of a payload's value.
fn payload_kind(input: &mut Input<'_>) -> Option<u8> {
    match input.byte()? {
        opcode::KEY_METADATA if input.is_redis_dialect() => {
            read::foreign::skip_key_metadata(input)?;
            input.byte()
        }
        kind => Some(kind),
    }
}

/// The type bytes that this module handles itself. Each collection lists its own in [`RdbType::RDB_KINDS`].
pub(crate) mod kind {
    pub(crate) const STRING: u8 = 0;
    pub(crate) const MODULE_2: u8 = 7;
    /// The types after this one exist only in Redis.
    pub(super) const LAST_OF_VALKEY: u8 = 22;
    pub(super) const ARRAY: u8 = 28;
    /// Not a value type: introduces the code of a function library.
    pub(super) const LIBRARY: u8 = 245;
}

/// The opcodes that appear between the keys of a file.
pub(crate) mod opcode {
    /// Only in Redis.
    pub(crate) const HASH_TEMPLATE: u8 = 242;
    /// The meaning of this opcode in Redis.
    pub(crate) const KEY_METADATA: u8 = 243;
    /// The meaning of the same opcode in Valkey.
    pub(crate) const SLOT_IMPORT: u8 = 243;
    pub(crate) const SLOT_INFO: u8 = 244;
    pub(crate) const MODULE_AUX: u8 = 247;
    pub(crate) const IDLE: u8 = 248;
    pub(crate) const FREQUENCY: u8 = 249;
    pub(crate) const AUX: u8 = 250;
    pub(crate) const RESIZE_DB: u8 = 251;
    pub(crate) const EXPIRE_MS: u8 = 252;
    pub(crate) const EXPIRE_S: u8 = 253;
    pub(crate) const SELECT_DB: u8 = 254;
    pub(crate) const EOF: u8 = 255;
}

fn crc64(bytes: &[u8]) -> u64 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Redis, bytes)
}

/// An incremental version of [`crc64`].
fn checksum() -> crc_fast::Digest {
    crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc64Redis)
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::Database;

    use super::*;
    use crate::record::{Effect, RecordWriter, effects};
    use proptest::prelude::*;

    #[test]
    fn the_checksum_matches_the_standard_check_value() {
        assert_eq!(crc64(b"123456789"), 0xe9c6_d914_c4b8_d9ca);
    }

    /// Restores a payload with this body and a valid footer, and returns its changes as text.
    fn restored(body: &[u8]) -> Result<Vec<String>, BadPayload> {
        let mut payload = body.to_vec();
        payload.extend_from_slice(&VERSION_OF_REDIS_8_10.to_le_bytes());
        let crc = crc64(&payload);
        payload.extend_from_slice(&crc.to_le_bytes());
        let mut writer = RecordWriter::default();
        restore(&payload, 1 << 20, 1 << 10, &mut |change| {
            writer.push(&Effect::Keyed { db: Database::ZERO, key: b"", change })
        })?;
        Ok(effects(writer.content())
            .map(|effect| match effect.unwrap() {
                Effect::Keyed { change: Change::Put { value, .. }, .. } => format!("put {}", value.escape_ascii()),
                Effect::Keyed { change: Change::SetAdd { member }, .. } => format!("add {}", member.escape_ascii()),
                Effect::Keyed { change: Change::ListInsert { index, value }, .. } => {
                    format!("insert {index} {}", value.escape_ascii())
                }
                Effect::Keyed { change: Change::HashSet { field, value }, .. } => {
                    format!("set {} {}", field.escape_ascii(), value.escape_ascii())
                }
                Effect::Keyed { change: Change::ZSet { member, score }, .. } => {
                    format!("score {} {score}", member.escape_ascii())
                }
                other => format!("{other:?}"),
            })
            .collect())
    }

    #[test]
    fn forms_that_are_no_longer_written_are_read() {
        // These payloads are from older servers: a ziplist of 1, "two" and -300; a zipmap of a=1, bc=22; an intset of
        // -1 and 70000; an LZF string.
        let ziplist = b"\x0a\x16\x16\0\0\0\x12\0\0\0\x03\0\0\xf2\x02\x03two\x05\xc0\xd4\xfe\xff";
        assert_eq!(restored(ziplist).unwrap(), ["insert 0 1", "insert 1 two", "insert 2 -300"]);
        let zipmap = b"\x09\x0f\x02\x01a\x01\x001\x02bc\x02\x0122x\xff";
        assert_eq!(restored(zipmap).unwrap(), ["set a 1", "set bc 22"]);
        let intset = b"\x0b\x10\x04\0\0\0\x02\0\0\0\xff\xff\xff\xff\x70\x11\x01\0";
        assert_eq!(restored(intset).unwrap(), ["add -1", "add 70000"]);
        let lzf = b"\0\xc3\x05\x0a\0a\xe0\0\0";
        assert_eq!(restored(lzf).unwrap(), ["put aaaaaaaaaa"]);
        let scores = b"\x03\x02\x01a\xfe\x01b\x031.5";
        assert_eq!(restored(scores).unwrap(), ["score a inf", "score b 1.5"]);
        assert_eq!(restored(b"\0\xc1\x39\x30").unwrap(), ["put 12345"]);
    }

    #[test]
    fn the_hashes_of_the_release_candidates_of_redis_7_4_are_read() {
        let released = restored(b"\x18\x09\0\0\0\0\0\0\0\x01\x01\x01f\x01v").unwrap();
        assert!(released[1].contains("UnixMs(9)"), "{released:?}");
        assert_eq!(restored(b"\x16\x01\x09\x01f\x01v").unwrap(), released);
        assert_eq!(restored(b"\x17\x0f\x0f\0\0\0\x03\0\x81f\x02\x81v\x02\x09\x01\xff").unwrap(), released);
    }

    #[test]
    fn an_empty_collection_and_trailing_bytes_are_refused() {
        for body in [&b"\x02\0"[..], b"\x14\x07\x07\0\0\0\0\0\xff", b"\0\x01ab"] {
            assert_eq!(restored(body), Err(BadPayload::Format));
        }
    }

    #[test]
    fn the_limit_applies_to_the_total_unpacked_size() {
        // Each member is 265 times `a`, in 5 bytes.
        let set = |count: u8| [&[2, count][..], &b"\xc3\x05\x41\x09\0a\xe0\xff\0".repeat(count.into())].concat();
        assert_eq!(restored(&set(3)).unwrap().len(), 3);
        assert_eq!(restored(&set(4)), Err(BadPayload::TooLarge));
    }

    #[test]
    fn compressed_libraries_count_together() {
        let mut payload = [b"\xf5\xc3\x05\x41\x09\0a\xe0\xff\0".repeat(4).as_slice(), b"\x0a\0"].concat();
        payload.extend(crc64(&payload).to_le_bytes());
        assert_eq!(read_libraries(&payload, 4 * 265).unwrap().len(), 4);
        assert!(read_libraries(&payload, 1_000).is_err());
    }

    proptest! {
        #[test]
        fn garbage_is_refused_or_read(kind in 0u8..30, body in prop::collection::vec(any::<u8>(), 0..120)) {
            let whole: Vec<u8> = std::iter::once(kind).chain(body).collect();
            let _ = restored(&whole);
        }
    }
}
