//! Splits a memcached client's byte stream into requests.
//!
//! In: the bytes not yet consumed, split at any point. Out: one [`Arrival`] at a time. An oversized data block is never
//! buffered.

use super::binary::{HEADER_BYTES, Header, Packet, REQUEST_MAGIC};
use super::{Line, find, takes_many_keys};

/// The maximum line length for a command with at most one key.
const LINE_BYTES_MAX: usize = 8 << 10;

#[derive(Clone, Copy, Debug)]
pub struct FrameLimits {
    /// The maximum line length for a multi-key command.
    pub line_bytes_max: usize,
    pub data_bytes_max: usize,
}

#[derive(Debug, Default)]
pub struct Framer {
    /// How many bytes have already been searched without finding a line end.
    scanned: usize,
    /// The remaining length of a data block that is being discarded.
    dropping: usize,
    /// The connection's first byte decides its protocol.
    is_binary: Option<bool>,
}

#[derive(Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "nearly every frame is a request, and none is kept")]
pub enum Arrival<'a> {
    /// At least this many more bytes are needed.
    Incomplete(usize),
    /// This many bytes must be consumed and ignored.
    Dropped(usize),
    /// A request of `len` bytes, which must be consumed. `text` is its line without the terminator.
    Request { text: &'a [u8], line: Line<'a>, data: ValueBlock<'a>, len: usize },
    /// A binary-protocol request of `len` bytes, which must be consumed.
    Binary { packet: Packet<'a>, len: usize },
    /// A binary header is invalid. The rest of the stream cannot be parsed.
    Malformed(Header),
    /// The line is too long. The rest of the stream cannot be parsed.
    LineTooLong,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueBlock<'a> {
    None,
    Block(&'a [u8]),
    /// The block is discarded as it arrives, because it is too large or its line was refused.
    Dropped,
    /// The block does not end at the length that its line declared.
    BadEnd,
}

impl Framer {
    /// Returns the frame at the start of `bytes`, which must begin where the last frame ended.
    pub fn next<'a>(&mut self, bytes: &'a [u8], limits: FrameLimits) -> Arrival<'a> {
        match bytes.first() {
            None => return Arrival::Incomplete(1),
            Some(_) if self.dropping > 0 => {
                let len = self.dropping.min(bytes.len());
                self.dropping -= len;
                return Arrival::Dropped(len);
            }
            Some(first) if *self.is_binary.get_or_insert(*first == REQUEST_MAGIC) => {
                return self.next_packet(bytes, limits);
            }
            Some(_) => {}
        }
        let found = bytes.get(self.scanned..).and_then(|new| find(b'\n', new));
        self.scanned = found.map_or(bytes.len(), |found| self.scanned + found);
        if self.scanned > LINE_BYTES_MAX
            && (self.scanned > limits.line_bytes_max || !bytes.get(..LINE_BYTES_MAX).is_some_and(takes_many_keys))
        {
            return Arrival::LineTooLong;
        }
        let Some((text, [_, tail @ ..])) = bytes.split_at_checked(self.scanned) else {
            return Arrival::Incomplete(1);
        };
        let mut len = text.len() + 1;
        let text = text.strip_suffix(b"\r").unwrap_or(text);
        let line = Line::parse(text);
        let data = match line.data_bytes {
            None => ValueBlock::None,
            Some(count) if count > limits.data_bytes_max || line.request.is_err() => {
                self.dropping = count + 2;
                ValueBlock::Dropped
            }
            Some(count) => {
                let Some(block) = tail.get(..count + 2) else { return Arrival::Incomplete(count + 2 - tail.len()) };
                len += block.len();
                block.strip_suffix(b"\r\n").map_or(ValueBlock::BadEnd, ValueBlock::Block)
            }
        };
        self.scanned = 0;
        Arrival::Request { text, line, data, len }
    }

    /// Whether the next bytes belong to a request that was already answered.
    #[must_use]
    pub fn is_dropping(&self) -> bool {
        self.dropping > 0
    }

    fn next_packet<'a>(&mut self, bytes: &'a [u8], limits: FrameLimits) -> Arrival<'a> {
        let Some(header) = Header::parse(bytes) else { return Arrival::Incomplete(HEADER_BYTES - bytes.len()) };
        let Some(value_bytes) = header.value_bytes() else { return Arrival::Malformed(header) };
        let dropped = if value_bytes > limits.data_bytes_max { value_bytes } else { 0 };
        let key = header.key_range();
        let len = key.end + value_bytes - dropped;
        let parts = [HEADER_BYTES..key.start, key.clone(), key.end..len].map(|part| bytes.get(part));
        let [Some(extras), Some(key), Some(value)] = parts else { return Arrival::Incomplete(len - bytes.len()) };
        self.dropping = dropped;
        Arrival::Binary { packet: Packet { header, extras, key, value: (dropped == 0).then_some(value) }, len }
    }
}
