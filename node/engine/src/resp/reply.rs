//! Replies: one buffer per connection, into which commands write.

use std::ops::Range;
use std::sync::Arc;

use super::shared::SharedStrings;
use super::text::push_line;
use super::{write_double, write_int};
use crate::invariant::OrBug;
use crate::keyspace::prefetch_bytes;

/// Buffers of at least this size grow by a quarter instead of doubling.
const LONG_BYTES: usize = 1 << 20;
/// A long string is copied in pieces of this size. For longer copies glibc uses an instruction that, on AMD processors,
/// takes nearly twice as long for uncached bytes.
const PIECE_BYTES: usize = 1 << 10;
/// How far ahead of the copy a long string is prefetched. The processor's own prefetcher stops at each page boundary.
const PREFETCH_AHEAD_BYTES: usize = 2 << 10;
/// The maximum size of a bulk string's header and terminator.
const FRAME_BYTES_MAX: usize = 25;
/// A shorter string is copied even if it could be shared, because that costs less than a vectored write.
const SHARED_BYTES_MIN: usize = 16 << 10;

/// Which version of RESP a connection has agreed on with HELLO.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Protocol {
    #[default]
    Resp2,
    Resp3,
}

/// Encoded replies in the order in which they were written.
///
/// The buffer stores the connection's protocol. A command writes a logical type (a map, a set, a double), and the
/// buffer encodes it for RESP2 or RESP3.
///
/// The buffer can have a size limit. Once it exceeds the limit, further writes are dropped and the reply is unusable. A
/// caller that finds it too long must close the connection or abort the script that it is for.
///
/// A buffer that [shares strings](Self::set_sharing) holds references to long stored strings instead of their bytes.
/// These count toward the limit, but not toward offsets or [`len`](Self::len), and only [`parts`](Self::parts) returns
/// them.
#[derive(Debug)]
pub struct ReplyBuf {
    bytes: Vec<u8>,
    shared: SharedStrings,
    is_sharing: bool,
    protocol: Protocol,
    marks_pushes: bool,
    bytes_max: usize,
    lookups: Lookups,
}

/// How many of the keys that commands read existed, and how many did not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lookups {
    pub hits: u64,
    pub misses: u64,
}

impl Lookups {
    #[inline]
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { hits: self.hits.wrapping_add(other.hits), misses: self.misses.wrapping_add(other.misses) }
    }
}

impl Default for ReplyBuf {
    fn default() -> Self {
        Self::new(Protocol::default())
    }
}

impl ReplyBuf {
    #[must_use]
    pub fn new(protocol: Protocol) -> Self {
        Self {
            bytes: Vec::new(),
            shared: SharedStrings::default(),
            is_sharing: false,
            protocol,
            marks_pushes: false,
            bytes_max: usize::MAX,
            lookups: Lookups::default(),
        }
    }

    #[inline]
    pub fn add_lookups(&mut self, lookups: Lookups) {
        self.lookups = self.lookups.plus(lookups);
    }

    /// Returns the key hits and misses of the commands that have written to this buffer since the last call.
    #[inline]
    pub fn take_lookups(&mut self) -> Lookups {
        std::mem::take(&mut self.lookups)
    }

    pub fn limit(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.bytes_max < usize::MAX
    }

    #[must_use]
    pub fn is_too_long(&self) -> bool {
        self.bytes.len() + self.shared_bytes() > self.bytes_max
    }

    /// How many more bytes may be written before the limit is exceeded.
    #[must_use]
    pub fn room(&self) -> usize {
        self.bytes_max.saturating_sub(self.bytes.len() + self.shared_bytes())
    }

    /// The allocated capacity, in bytes.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// The memory that the buffer keeps allocated. Shared strings count, because their keys may have changed since.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.bytes.capacity() + self.shared.held_bytes()
    }

    #[must_use]
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Applies to replies written from now on (HELLO replies in the protocol that it requests).
    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
    }

    /// From now on, encodes push messages distinguishably from replies in RESP2 too. The reader must convert them back
    /// to RESP2 arrays.
    pub fn mark_pushes(&mut self) {
        self.marks_pushes = true;
    }

    #[must_use]
    pub fn marks_pushes(&self) -> bool {
        self.marks_pushes
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Sets whether long stored strings are shared from now on, and returns the previous setting.
    pub fn set_sharing(&mut self, is_sharing: bool) -> bool {
        std::mem::replace(&mut self.is_sharing, is_sharing)
    }

    /// The size of the shared strings, without what was sent of them.
    #[inline]
    #[must_use]
    pub fn shared_bytes(&self) -> usize {
        self.shared.unsent_bytes()
    }

    /// The size of the replies from the offset `start` on, including their shared strings.
    #[inline]
    #[must_use]
    pub fn bytes_from(&self, start: usize) -> usize {
        self.bytes.len().saturating_sub(start) + self.shared.bytes_after(start)
    }

    /// What to send for a range of offsets that starts at the first unsent one and ends with a reply.
    pub fn parts(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        self.shared.parts(&self.bytes, range)
    }

    /// Records that `count` bytes of the [parts](Self::parts) from the offset `start` on were sent. Returns the first
    /// unsent offset.
    #[inline]
    pub fn advance(&mut self, start: usize, count: usize) -> usize {
        self.shared.advance(start, count)
    }

    /// Discards everything from the offset `len` on.
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        self.bytes.truncate(len);
        self.shared.truncate(len);
    }

    /// Replaces the replies in a range of offsets with encoded ones.
    pub fn replace(&mut self, range: Range<usize>, encoded: &[u8]) {
        if range.end <= self.bytes.len() {
            self.shared.replace(&range, encoded.len());
            self.bytes.splice(range, encoded.iter().copied());
        }
    }

    /// Frees the bytes before the offset `start`, which becomes 0.
    pub fn drop_front(&mut self, start: usize) {
        self.shared.replace(&(0..start), 0);
        self.bytes = self.bytes.get(start..).or_bug().to_vec();
    }

    pub fn clear(&mut self) {
        self.truncate(0);
    }

    /// Empties the buffer and frees its memory.
    pub fn shrink(&mut self) {
        (self.bytes, self.shared) = Default::default();
    }

    /// Empties the buffer, and uses the allocation of `buffer` from now on.
    pub fn reuse(&mut self, buffer: Vec<u8>) {
        self.bytes = buffer;
        self.clear();
    }

    /// Takes the bytes out, leaving the buffer empty. The protocol is unchanged.
    #[must_use]
    pub fn take(&mut self) -> Vec<u8> {
        self.shared.truncate(0);
        std::mem::take(&mut self.bytes)
    }

    /// `+text`. The text must not hold a line end.
    pub fn simple(&mut self, text: &str) {
        self.line(b'+', text.as_bytes());
    }

    pub fn ok(&mut self) {
        self.bytes.extend_from_slice(b"+OK\r\n");
    }

    /// `+text`, for text produced by a script (see [`text_of`](super::text_of)). Line ends in it become spaces.
    pub fn status(&mut self, text: &str) {
        self.bytes.push(b'+');
        push_line(text, &mut self.bytes);
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// `-text`. The text begins with its code (`ERR …`, `WRONGTYPE …`), and must embed client input through
    /// [`text_of`](super::text_of). Trailing line ends are removed, and others become spaces.
    pub fn error(&mut self, text: &str) {
        self.bytes.push(b'-');
        push_line(text.trim_end_matches(['\r', '\n']), &mut self.bytes);
        self.bytes.extend_from_slice(b"\r\n");
    }

    pub fn integer(&mut self, value: i64) {
        self.number_line(b':', value);
    }

    /// Writes a count as an integer. No real collection has a count too large for an `i64`.
    pub fn count(&mut self, value: usize) {
        self.integer(i64::try_from(value).unwrap_or(i64::MAX));
    }

    pub fn bulk(&mut self, bytes: &[u8]) {
        if self.is_too_long() {
            return;
        }
        reserve_for(&mut self.bytes, bytes.len() + FRAME_BYTES_MAX);
        self.header(b'$', bytes.len());
        if bytes.len() <= PREFETCH_AHEAD_BYTES {
            self.bytes.extend_from_slice(bytes);
        } else {
            self.copy_long(bytes);
        }
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Like [`bulk`](Self::bulk), but may keep a reference instead of a copy.
    pub(crate) fn bulk_shared(&mut self, bytes: &Arc<Vec<u8>>) {
        if !self.is_sharing || bytes.len() < SHARED_BYTES_MIN || self.is_too_long() {
            return self.bulk(bytes);
        }
        self.header(b'$', bytes.len());
        self.shared.push(self.bytes.len(), bytes);
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Appends a string that is probably not in the CPU cache, and reserves room for the line end after it.
    fn copy_long(&mut self, bytes: &[u8]) {
        self.bytes.reserve(bytes.len() + 2);
        let mut ahead = bytes.get(PREFETCH_AHEAD_BYTES..).unwrap_or_default().as_chunks::<PIECE_BYTES>().0.iter();
        for piece in bytes.chunks(PIECE_BYTES) {
            if let Some(later) = ahead.next() {
                prefetch_bytes(later, PIECE_BYTES);
            }
            self.bytes.extend_from_slice(piece);
        }
    }

    /// One bulk string that is the concatenation of `parts`.
    #[inline]
    pub(crate) fn bulk_of<const N: usize>(&mut self, parts: [&[u8]; N]) {
        if self.is_too_long() {
            return;
        }
        let len = parts.iter().map(|part| part.len()).sum();
        reserve_for(&mut self.bytes, len + FRAME_BYTES_MAX);
        self.header(b'$', len);
        parts.into_iter().for_each(|part| self.bytes.extend_from_slice(part));
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// The null bulk string of RESP2, the null of RESP3.
    pub fn null(&mut self) {
        self.bytes.extend_from_slice(match self.protocol {
            Protocol::Resp2 => b"$-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// The null array of RESP2, the null of RESP3.
    pub fn null_array(&mut self) {
        self.bytes.extend_from_slice(match self.protocol {
            Protocol::Resp2 => b"*-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// `#t` in RESP3, `:1` in RESP2.
    pub fn boolean(&mut self, value: bool) {
        self.bytes.extend_from_slice(match (self.protocol, value) {
            (Protocol::Resp2, true) => b":1\r\n",
            (Protocol::Resp2, false) => b":0\r\n",
            (Protocol::Resp3, true) => b"#t\r\n",
            (Protocol::Resp3, false) => b"#f\r\n",
        });
    }

    /// A double in RESP3, its shortest text as a bulk string in RESP2.
    pub fn double(&mut self, value: f64) {
        let mut text = Vec::with_capacity(24);
        write_double(value, &mut text);
        match self.protocol {
            Protocol::Resp2 => self.bulk(&text),
            Protocol::Resp3 => self.line(b',', &text),
        }
    }

    /// A double that is already formatted as text.
    pub fn decimal(&mut self, text: &str) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text.as_bytes()),
            Protocol::Resp3 => self.line(b',', text.as_bytes()),
        }
    }

    /// Text with a format (`txt`, `mkd`) in RESP3, a bulk string in RESP2. The format is padded with spaces to three
    /// letters.
    pub fn verbatim(&mut self, format: impl AsRef<[u8]>, text: &[u8]) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => {
                let letters = format.as_ref().iter().copied().chain(std::iter::repeat(b' ')).take(3);
                self.header(b'=', text.len() + 4);
                self.bytes.extend(letters);
                self.bytes.push(b':');
                self.bytes.extend_from_slice(text);
                self.bytes.extend_from_slice(b"\r\n");
            }
        }
    }

    /// An integer of any size, as its decimal text, which must not hold a line end.
    pub fn big_number(&mut self, digits: &[u8]) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(digits),
            Protocol::Resp3 => self.line(b'(', digits),
        }
    }

    /// Begins an array: `len` replies must follow.
    pub fn array(&mut self, len: usize) {
        self.header(b'*', len);
    }

    /// Begins a map: `len` pairs must follow. A flat array in RESP2.
    pub fn map(&mut self, len: usize) {
        match self.protocol {
            Protocol::Resp2 => self.header(b'*', len.saturating_mul(2)),
            Protocol::Resp3 => self.header(b'%', len),
        }
    }

    /// Begins a set: `len` replies must follow. An array in RESP2.
    pub fn set(&mut self, len: usize) {
        match self.protocol {
            Protocol::Resp2 => self.header(b'*', len),
            Protocol::Resp3 => self.header(b'~', len),
        }
    }

    /// Begins an out-of-band message. An array in RESP2, where only a subscribed connection may get one.
    pub fn push(&mut self, len: usize) {
        match self.protocol {
            Protocol::Resp2 if !self.marks_pushes => self.header(b'*', len),
            Protocol::Resp2 | Protocol::Resp3 => self.header(b'>', len),
        }
    }

    /// Appends replies that are encoded already.
    pub fn raw(&mut self, encoded: &[u8]) {
        if !self.is_too_long() {
            reserve_for(&mut self.bytes, encoded.len());
            self.bytes.extend_from_slice(encoded);
        }
    }

    fn header(&mut self, kind: u8, len: usize) {
        self.number_line(kind, i64::try_from(len).unwrap_or(i64::MAX));
    }

    fn number_line(&mut self, kind: u8, value: i64) {
        match value {
            _ if self.is_too_long() => {}
            // Fast path: most numbers have one digit.
            digit @ 0..10 => self.bytes.extend_from_slice(&[kind, b'0' + digit as u8, b'\r', b'\n']),
            two @ 10..100 => {
                let tens = two as u8 / 10;
                let ones = two as u8 % 10;
                self.bytes.extend_from_slice(&[kind, b'0' + tens, b'0' + ones, b'\r', b'\n']);
            }
            _ => {
                let mut digits = [0; 20];
                let text = write_int(value, &mut digits);
                self.line(kind, text);
            }
        }
    }

    fn line(&mut self, kind: u8, text: &[u8]) {
        if self.is_too_long() {
            return;
        }
        self.bytes.push(kind);
        self.bytes.extend_from_slice(text);
        self.bytes.extend_from_slice(b"\r\n");
    }
}

/// Reserves `more` bytes in a long buffer, growing it by a quarter. Doubling would use up to twice the memory that it
/// needs.
#[inline]
pub fn reserve_for(bytes: &mut Vec<u8>, more: usize) {
    if more > bytes.capacity().saturating_sub(bytes.len()) && bytes.capacity() >= LONG_BYTES {
        bytes.reserve_exact(more.max(bytes.len() / 4));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn both(write: impl Fn(&mut ReplyBuf)) -> [String; 2] {
        [Protocol::Resp2, Protocol::Resp3].map(|protocol| {
            let mut reply = ReplyBuf::new(protocol);
            write(&mut reply);
            String::from_utf8(reply.take()).unwrap()
        })
    }

    #[test]
    fn each_type_is_encoded_for_each_protocol() {
        assert_eq!(both(|r| r.null()), ["$-1\r\n", "_\r\n"]);
        assert_eq!(both(|r| r.null_array()), ["*-1\r\n", "_\r\n"]);
        assert_eq!(both(|r| r.boolean(true)), [":1\r\n", "#t\r\n"]);
        assert_eq!(both(|r| r.double(1.5)), ["$3\r\n1.5\r\n", ",1.5\r\n"]);
        assert_eq!(both(|r| r.double(f64::NEG_INFINITY)), ["$4\r\n-inf\r\n", ",-inf\r\n"]);
        assert_eq!(both(|r| r.map(2)), ["*4\r\n", "%2\r\n"]);
        assert_eq!(both(|r| r.set(2)), ["*2\r\n", "~2\r\n"]);
        assert_eq!(both(|r| r.push(2)), ["*2\r\n", ">2\r\n"]);
        assert_eq!(both(|r| r.verbatim("txt", b"hi")), ["$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"]);
    }

    #[test]
    fn a_long_string_is_copied_whole() {
        for len in (1..5).flat_map(|pieces| pieces * PIECE_BYTES - 1..=pieces * PIECE_BYTES + 1) {
            let text: String = ('a'..='w').cycle().take(len).collect();
            assert_eq!(both(|r| r.bulk(text.as_bytes()))[0], format!("${len}\r\n{text}\r\n"));
        }
    }

    #[test]
    fn a_buffer_over_its_limit_stops_growing() {
        let mut reply = ReplyBuf::new(Protocol::Resp2);
        reply.limit(20);
        for _ in 0..1_000 {
            reply.bulk(b"0123456789");
            reply.integer(5);
            reply.raw(b"+x\r\n");
        }
        assert!(reply.is_too_long() && reply.len() < 50, "{}", reply.len());
        reply.clear();
        reply.bulk(b"x");
        assert_eq!(reply.as_bytes(), b"$1\r\nx\r\n");
    }

    #[test]
    fn a_long_reply_takes_little_more_memory_than_it_is_long() {
        let mut reply = ReplyBuf::default();
        let value = vec![b'x'; 100_000];
        for count in 1..=400 {
            reply.bulk(&value);
            let spare = reply.capacity() - reply.len();
            assert!(spare <= (reply.len() / 4).max(LONG_BYTES), "{spare} bytes to spare behind {count} values");
        }
    }

    #[test]
    fn an_error_stays_on_its_line() {
        assert_eq!(both(|r| r.error("ERR a\r\n+OK")), ["-ERR a  +OK\r\n"; 2]);
        assert_eq!(both(|r| r.error("ERR a\r\n\n")), ["-ERR a\r\n"; 2]);
    }
}
