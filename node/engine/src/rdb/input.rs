//! Reads numbers and strings from a file or a DUMP payload. Each function returns `None` on failure, with the reason in
//! `fault`.

use std::collections::BTreeMap;
use std::io::{self, BufRead};
use std::sync::Arc;

use super::compact::{take, take_array};
use super::{VERSION_OF_REDIS_7_4, VERSION_OF_VALKEY_9, checksum};
use crate::keyspace::STRING_BYTES_MAX;
use crate::resp::write_int;

/// Three bytes of LZF expand to at most 264.
const LZF_RATIO_MAX: usize = 88;

#[derive(Debug, Default)]
pub(crate) enum Fault {
    #[default]
    Format,
    Truncated,
    Io(io::Error),
    /// One string exceeds its limit.
    TooLong,
    /// The whole value exceeds its limit.
    TooLarge,
    /// The value is well-formed, but of this unsupported type.
    Foreign(String),
}

pub(crate) struct Input<'a> {
    reader: &'a mut dyn BufRead,
    /// How many bytes of the reader's buffer have been parsed. They are consumed together, because checksumming large
    /// blocks is faster.
    parsed: usize,
    consumed: u64,
    /// The checksum of the bytes consumed from a file. `None` for a payload, which is verified before it is parsed.
    checksum: Option<Box<crc_fast::Digest>>,
    compressed: Vec<u8>,
    string_bytes_max: usize,
    /// The size limit for the whole value, and the size that its compressed strings have expanded to so far.
    pub(crate) bytes_max: usize,
    expanded_bytes: usize,
    pub(crate) version: u16,
    pub(crate) fault: Fault,
    /// The lists of field names that hashes of this file refer to, by ID.
    pub(crate) hash_templates: BTreeMap<u64, Arc<[Vec<u8>]>>,
}

/// An RDB length field, which holds either a length or the code of a special string encoding.
enum Length {
    Plain(u64),
    Encoded(u8),
}

impl<'a> Input<'a> {
    pub(crate) fn of_payload(
        reader: &'a mut dyn BufRead,
        version: u16,
        string_bytes_max: usize,
        bytes_max: usize,
    ) -> Self {
        let (parsed, consumed, checksum, compressed, expanded_bytes, fault) = Default::default();
        Self {
            reader,
            parsed,
            consumed,
            checksum,
            compressed,
            string_bytes_max,
            bytes_max,
            expanded_bytes,
            version,
            fault,
            hash_templates: BTreeMap::new(),
        }
    }

    pub(crate) fn of_file(reader: &'a mut dyn BufRead) -> Self {
        Self { checksum: Some(Box::new(checksum())), ..Self::of_payload(reader, 0, STRING_BYTES_MAX, usize::MAX) }
    }

    pub(crate) fn is_file(&self) -> bool {
        self.checksum.is_some()
    }

    /// Since their fork, Redis and Valkey give different meanings to new types and opcodes.
    pub(crate) fn is_redis_dialect(&self) -> bool {
        (VERSION_OF_REDIS_7_4..VERSION_OF_VALKEY_9).contains(&self.version)
    }

    pub(crate) fn offset(&self) -> u64 {
        self.consumed + self.parsed as u64
    }

    pub(crate) fn fail<T>(&mut self, fault: Fault) -> Option<T> {
        self.fault = fault;
        None
    }

    /// Leaves the reader at the first byte that has not been parsed.
    pub(crate) fn consume(&mut self) -> Option<()> {
        // Reading from an empty buffer would block until more input arrives.
        if let Some(checksum) = self.checksum.as_mut().filter(|_| self.parsed > 0) {
            checksum.update(self.reader.fill_buf().ok()?.get(..self.parsed)?);
        }
        self.reader.consume(self.parsed);
        self.consumed += std::mem::take(&mut self.parsed) as u64;
        Some(())
    }

    /// The checksum of a file up to here.
    pub(crate) fn checksum(&mut self) -> Option<u64> {
        self.consume()?;
        Some(self.checksum.as_ref()?.finalize())
    }

    /// Passes the next `len` bytes to `sink`, in one or more parts, so that a corrupt length causes no allocation.
    #[inline]
    fn pass(&mut self, mut len: usize, mut sink: impl FnMut(&[u8])) -> Option<()> {
        while len > 0 {
            let rest = match self.reader.fill_buf() {
                Ok([]) => return self.fail(Fault::Truncated),
                Ok(buffer) => buffer.get(self.parsed..)?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return self.fail(Fault::Truncated),
                Err(error) => return self.fail(Fault::Io(error)),
            };
            if let Some(all) = rest.get(..len) {
                sink(all);
                self.parsed += len;
                break;
            }
            sink(rest);
            self.parsed += rest.len();
            len -= rest.len();
            self.consume()?;
        }
        Some(())
    }

    #[inline]
    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let mut array = [0; N];
        let mut targets = array.iter_mut();
        self.pass(N, |part| part.iter().zip(&mut targets).for_each(|(byte, target)| *target = *byte))?;
        Some(array)
    }

    #[inline]
    pub(crate) fn byte(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Replaces the contents of `out` with the next `len` bytes.
    pub(crate) fn bytes(&mut self, len: u64, out: &mut Vec<u8>) -> Option<()> {
        if self.is_file() && len > STRING_BYTES_MAX as u64 {
            return self.fail(Fault::TooLong);
        }
        out.clear();
        self.pass(usize::try_from(len).ok()?, |part| out.extend_from_slice(part))
    }

    pub(crate) fn skip(&mut self, len: u64) -> Option<()> {
        self.pass(usize::try_from(len).ok()?, |_| {})
    }

    fn length_or_encoding(&mut self) -> Option<Length> {
        let first = self.byte()?;
        Some(match first {
            0..0x40 => Length::Plain(u64::from(first)),
            0x40..0x80 => Length::Plain(u64::from(first & 0x3f) << 8 | u64::from(self.byte()?)),
            0x80 => Length::Plain(u64::from(u32::from_be_bytes(self.array()?))),
            0x81 => Length::Plain(u64::from_be_bytes(self.array()?)),
            0xc0.. => Length::Encoded(first & 0x3f),
            _ => return None,
        })
    }

    pub(crate) fn length(&mut self) -> Option<u64> {
        match self.length_or_encoding()? {
            Length::Plain(length) => Some(length),
            Length::Encoded(_) => None,
        }
    }

    pub(crate) fn skip_lengths(&mut self, count: usize) -> Option<()> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    /// Replaces the contents of `out` with a string, which may be plain, an integer, or compressed.
    pub(crate) fn string<'b>(&mut self, out: &'b mut Vec<u8>) -> Option<&'b [u8]> {
        out.clear();
        let mut put = |int: i64| out.extend_from_slice(write_int(int, &mut [0; 20]));
        match self.length_or_encoding()? {
            Length::Plain(len) => self.bytes(len, out)?,
            Length::Encoded(0) => put(i8::from_le_bytes(self.array()?).into()),
            Length::Encoded(1) => put(i16::from_le_bytes(self.array()?).into()),
            Length::Encoded(2) => put(i32::from_le_bytes(self.array()?).into()),
            Length::Encoded(3) => self.compressed_string(out)?,
            Length::Encoded(_) => return None,
        }
        Some(out)
    }

    /// Reads a count, and so many strings.
    pub(crate) fn strings(&mut self) -> Option<Vec<Vec<u8>>> {
        let mut buffer = Vec::new();
        (0..self.length()?).map(|_| self.string(&mut buffer).map(<[u8]>::to_vec)).collect()
    }

    pub(crate) fn skip_string(&mut self) -> Option<()> {
        let len = match self.length_or_encoding()? {
            Length::Plain(len) => len,
            Length::Encoded(width @ 0..3) => 1 << width,
            Length::Encoded(3) => (self.length()?, self.length()?).0,
            Length::Encoded(_) => return None,
        };
        self.skip(len)
    }

    fn compressed_string(&mut self, out: &mut Vec<u8>) -> Option<()> {
        let compressed_len = self.length()?;
        let len = usize::try_from(self.length()?).ok()?;
        self.expanded_bytes = self.expanded_bytes.saturating_add(len);
        if len > self.string_bytes_max {
            return self.fail(Fault::TooLong);
        }
        if self.expanded_bytes > self.bytes_max {
            return self.fail(Fault::TooLarge);
        }
        let mut compressed = std::mem::take(&mut self.compressed);
        self.bytes(compressed_len, &mut compressed)?;
        self.compressed = compressed;
        decompress(&self.compressed, len, out)
    }
}

/// LZF: runs of literals, and copies of earlier output. `None` unless the result has `len` bytes.
fn decompress(mut compressed: &[u8], len: usize, out: &mut Vec<u8>) -> Option<()> {
    out.reserve(len.min(compressed.len().saturating_mul(LZF_RATIO_MAX)));
    while out.len() < len {
        let [control] = take_array(&mut compressed)?;
        if control < 32 {
            out.extend_from_slice(take(&mut compressed, usize::from(control) + 1)?);
            continue;
        }
        let [extra] = if control >> 5 == 7 { take_array(&mut compressed)? } else { [0] };
        let [low] = take_array(&mut compressed)?;
        let from = out.len().checked_sub((usize::from(control & 0x1f) << 8 | usize::from(low)) + 1)?;
        let end = out.len() + usize::from(control >> 5) + usize::from(extra) + 2;
        // A copy that overlaps its own output repeats a pattern.
        while out.len() < end {
            out.extend_from_within(from..out.len().min(from + end - out.len()));
        }
    }
    (out.len() == len && compressed.is_empty()).then_some(())
}
